"""Publishes each shared camera as a device of its own, from the node that runs it.

No last will covers such a device, because the next owner carries on. If no node is left, its
sensors expire instead. Its state is not retained, because Home Assistant would take a retained one
for new at each of its own restarts.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from edgesdk.integrations.home_assistant.device import (
    HEARTBEAT_S,
    RETAINED_S,
    BrokerSession,
    DevicePublisher,
    discovery_topic,
)
from edgesdk.integrations.home_assistant.entities import (
    NodeDetails,
    availability_topic,
    camera_device,
    image_topic,
    state_topic,
    stream_outputs,
    title_of,
)
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.integrations.problems import StreamName, stream_problem

if TYPE_CHECKING:
    from paho.mqtt.client import Client, MQTTMessage

    from edgesdk.integrations.home_assistant.activity import ActivityTracker
    from edgesdk.support.snapshot import NodeSnapshot

_EXPIRE_AFTER_S = 60  # longer than a heartbeat and the slowest failover together
_EXPIRING = ("sensor", "binary_sensor")


class SharedCameraRoles(NamedTuple):
    """Names the *shared* cameras of a node in *cluster*, and those that are *reported* by it now.

    If it *is_editor*, a camera that is gone from its configuration is gone from every node.
    """

    cluster: str = ""
    shared: Collection[str] = ()
    reported: Collection[str] = ()
    is_editor: bool = False


class _CameraDevice(DevicePublisher):
    retains_state = False

    def take(self, message: MQTTMessage) -> None:
        is_state = message.topic == state_topic(self.device)
        if not is_state and message.topic != _outputs_topic(self.device):
            super().take(message)
        elif message.retain:
            self.session.has_stale_state |= is_state  # release 0.5 has retained it
            with suppress(ValueError, AttributeError):
                self.session.outputs = json.loads(message.payload).get("outputs", ())

    def _publish_state(self, client: Client, state: Mapping[str, Any]) -> None:
        session = self.session
        if session.has_stale_state:
            session.has_stale_state = False
            client.publish(state_topic(self.device), "", qos=1, retain=True)
        if list(state["outputs"]) != session.retained_outputs:
            session.retained_outputs = list(state["outputs"])
            payload = json.dumps({"outputs": session.retained_outputs})
            client.publish(_outputs_topic(self.device), payload, qos=1, retain=True)
        super()._publish_state(client, state)

    def _adapted(self, by_key: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        for component in by_key.values():
            # Home Assistant puts the device's name first.
            name = component["name"].removeprefix(f"{self.name} ")
            component["name"] = name[:1].upper() + name[1:]
            if component["p"] in _EXPIRING:
                component["exp_aft"] = _EXPIRE_AFTER_S
        return by_key


class SharedCameraDevices:
    """Holds the devices that a node reports. Not thread-safe."""

    def __init__(self, activity: ActivityTracker | None) -> None:
        self._activity = activity
        self._devices: dict[str, _CameraDevice] = {}
        self._shared: Collection[str] = ()

    def connected(self, client: Client) -> None:
        """Starts over, on a new connection."""
        for device in self._devices.values():
            device.session = BrokerSession()
            _for_each_filter(client.subscribe, device)

    def repeat(self) -> None:
        for device in self._devices.values():
            device.repeat()

    def take(self, message: MQTTMessage) -> None:
        """Notes what the broker holds for one of the devices."""
        for device in self._devices.values():
            if f"/{device.device}/" in message.topic:
                device.take(message)

    def publish(
        self,
        client: Client,
        now: NodeSnapshot,
        streams: Collection[StreamName],
        details: NodeDetails,
        roles: SharedCameraRoles,
    ) -> None:
        """Publishes the cameras that the node reports, given all of its *streams*."""
        for camera in self._devices.keys() - roles.reported:
            self._publish_events(client, now, camera, details)
            _for_each_filter(client.unsubscribe, self._devices.pop(camera))
        for camera in set(self._shared).difference(roles.shared):
            if roles.is_editor or camera in now.cameras:
                _delete_device(client, camera_device(roles.cluster, camera), camera)
        self._shared = roles.shared

        for camera in roles.reported:
            if camera not in self._devices:
                device_id = camera_device(roles.cluster, camera)
                self._devices[camera] = _CameraDevice(device_id, camera, TotalResets())
                _for_each_filter(client.subscribe, self._devices[camera])
            device = self._devices[camera]
            device.name = title_of(now, camera)
            own_streams = {stream for stream in streams if stream[1] == camera}
            if device.session.is_publishing or _has_values(device, now, own_streams, details):
                without_pool = replace(now, pool=None)
                device.publish(client, without_pool, own_streams, details.of_camera(camera))
                self._publish_events(client, now, camera, details)

    def go_offline(self, client: Client, cameras: Collection[str], *, delete_images: bool) -> None:
        """Marks those of *cameras* that the node reports as unavailable."""
        for camera in self._devices.keys() & cameras:
            self._devices[camera].go_offline(client, delete_images=delete_images)

    def _publish_events(
        self, client: Client, now: NodeSnapshot, camera: str, details: NodeDetails
    ) -> None:
        device = self._devices[camera]
        if self._activity is not None and device.session.is_publishing:
            device.publish_events(client, now, self._activity, [camera], details.with_images)


def _has_values(
    device: _CameraDevice, now: NodeSnapshot, streams: set[StreamName], details: NodeDetails
) -> bool:
    """Returns whether a new owner can replace the previous one's values without a gap."""
    waited_s = time.monotonic() - device.session.start_s
    numbers = stream_outputs(now)
    is_known = all(
        numbers.get(stream) or stream_problem(now, details.failures, stream) for stream in streams
    )
    return waited_s >= (RETAINED_S if is_known else HEARTBEAT_S)


def _outputs_topic(device: str) -> str:
    """Returns the topic that keeps the names of the device's outputs for its next publisher."""
    return f"edgesdk/{device}/outputs"


def _for_each_filter(call: Callable[[str], object], device: _CameraDevice) -> None:
    for topic_filter in device.topic_filters:
        call(topic_filter)


def _delete_device(client: Client, device: str, camera: str) -> None:
    topics = state_topic(device), availability_topic(device), image_topic(device, camera)
    for topic in (discovery_topic(device), _outputs_topic(device), *topics):
        client.publish(topic, "", qos=1, retain=True)
