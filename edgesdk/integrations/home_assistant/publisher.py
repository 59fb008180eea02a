"""Publishes a node's status, counts and events to Home Assistant by MQTT discovery.

It keeps the connection, and decides which device is the node's. If this process dies, the MQTT last
will marks that device's entities as unavailable.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections import deque
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.errors import SinkError
from edgesdk.integrations.home_assistant.device import (
    HEARTBEAT_S,
    RETAINED_S,
    BrokerSession,
    DevicePublisher,
)
from edgesdk.integrations.home_assistant.entities import (
    NodeDetails,
    availability_topic,
    home_assistant_state,
    state_topic,
    stream_outputs,
)
from edgesdk.integrations.home_assistant.identity import DeviceIdentity, StateSender
from edgesdk.integrations.home_assistant.shared_cameras import (
    SharedCameraDevices,
    SharedCameraRoles,
)
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.integrations.problems import StreamName
from edgesdk.sinks.mqtt_broker import MqttBroker
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.redaction import redact_url

if TYPE_CHECKING:
    from paho.mqtt.client import Client, MQTTMessage

    from edgesdk.integrations.home_assistant.activity import ActivityTracker
    from edgesdk.support.snapshot import NodeSnapshot

__all__ = ["HomeAssistant", "home_assistant_state"]

log = logging.getLogger(__name__)

_POLL_S = 0.2
_RIVAL_S = HEARTBEAT_S + 2.0  # for a running node with the same id to publish
_STATUS = "homeassistant/status"


class HomeAssistant:
    """Publishes changes of *snapshot* to the broker at *url*, from a dedicated thread.

    An unreachable broker is retried indefinitely. Raises UsageError for an invalid URL or CA file.

    Args:
        url: ``mqtt://[user:password@]host[:port]`` or ``mqtts://``.
        node: The device's name.
        snapshot: Returns the node's current state.
        authorities: The PEM file of a private CA.
        state: The folder that stores the device's id.
        is_host_name: Whether *node* is only the host's name, so that the device stays the same
            when that changes.
        streams: Returns the configured streams. The default is all in the snapshot, which keeps
            removed ones.
        details: Returns what the snapshot lacks.
        activity: The source of events and images.
        resets: The restarts of totals, if an earlier publisher has reported the same counters.
        roles: Returns the shared cameras, which are not part of the node's device.
    """

    def __init__(
        self,
        url: str,
        node: str,
        snapshot: Callable[[], NodeSnapshot],
        *,
        authorities: str | Path | None = None,
        state: Path | None = None,
        is_host_name: bool = False,
        streams: Callable[[], Collection[StreamName]] | None = None,
        details: Callable[[], NodeDetails] = NodeDetails,
        activity: ActivityTracker | None = None,
        resets: TotalResets | None = None,
        roles: Callable[[], SharedCameraRoles] = SharedCameraRoles,
    ) -> None:
        self._broker = MqttBroker(url, authorities, user_of="MQTT broker", option="mqtt_ca")
        self._target = redact_url(url)
        self._node = node
        self._snapshot = snapshot
        self._streams = streams or (lambda: stream_outputs(snapshot()))
        self._details = details
        self._activity = activity
        self._resets = resets or TotalResets()
        self._identity = DeviceIdentity(node, state, is_host_name=is_host_name)
        self._roles = roles
        self._device: DevicePublisher | None = None  # None until it has connected
        self._camera_devices = SharedCameraDevices(activity)
        self._inbox: deque[MQTTMessage | None] = deque(maxlen=4096)  # None: a new connection
        self._problem = ""
        self._has_responded = False
        self._client: Client | None = None
        self._loop = BackgroundLoop("Home Assistant", self._exchange_messages, _POLL_S)

    def start(self) -> None:
        """Connects in the background. Raises SinkError if paho-mqtt is not installed."""
        self._connect()
        self._loop.start()

    def problem(self) -> str:
        """Returns why publishing currently fails, or an empty string if it works."""
        client = self._client
        if client is None or client.is_connected():
            return ""
        return f"the MQTT broker {self._target} {self._problem or 'does not answer'}"

    def close(self, *, delete_images: bool = False) -> None:
        """Publishes the offline state and disconnects. Idempotent.

        Set *delete_images* if this node will not return to the broker to delete them later.
        """
        self._loop.stop(timeout_s=1.0)
        client = self._client
        device = self._device
        if client is not None and device is not None:
            reported = self._roles().reported
            self._camera_devices.go_offline(client, reported, delete_images=delete_images)
            device.go_offline(client, delete_images=delete_images)
        self._disconnect()

    def _connect(self) -> None:
        try:
            from paho.mqtt.client import Client, MQTTv311
            from paho.mqtt.enums import CallbackAPIVersion
        except ImportError:
            raise SinkError(
                "Home Assistant needs the package paho-mqtt: pip install paho-mqtt"
            ) from None

        # Unique, because a broker disconnects the previous client with the same id.
        name = f"{self._identity.id}-{self._identity.session}"
        client = Client(CallbackAPIVersion.VERSION2, client_id=name, protocol=MQTTv311)
        self._client = client
        self._broker.configure(client)
        client.will_set(availability_topic(self._identity.id), "offline", qos=1, retain=True)
        client.reconnect_delay_set(1, 30)
        client.on_connect = self._on_connected
        client.on_connect_fail = self._on_connect_failed
        client.on_disconnect = self._on_disconnected
        client.on_message = lambda _client, _data, message: self._inbox.append(message)
        client.connect_async(self._broker.host, self._broker.port, keepalive=30)
        client.loop_start()

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        self._device = None
        if client is not None:
            client.disconnect()
            client.loop_stop()
        self._inbox.clear()

    def _on_connected(
        self, client: Client, _data: Any, _flags: Any, reason: Any, _details: Any
    ) -> None:
        self._has_responded = True
        if reason.is_failure:
            self._warn(f"refuses the connection: {reason}")
            return
        self._problem = ""
        log.info("publishing to Home Assistant through %s", self._target)
        self._inbox.append(None)

    def _on_connect_failed(self, _client: Client, _data: Any) -> None:
        # paho passes no reason, but calls this while it handles the exception.
        failure = self._broker.tls_failure(sys.exc_info()[1])
        self._warn(f"is reachable, but {failure}" if failure else "does not answer")

    def _on_disconnected(
        self, _client: Client, _data: Any, _flags: Any, reason: Any, _: Any
    ) -> None:
        had_responded, self._has_responded = self._has_responded, False
        if not had_responded and self._client is not None:
            closes = f"closes the connection; {self._broker.early_close_hint()}"
            self._warn("does not answer" if reason == "Keep alive timeout" else closes)

    def _warn(self, problem: str) -> None:
        """Logs *problem* only when it changes, because the connection is retried every 30 s."""
        if problem != self._problem:
            self._problem = problem
            log.warning(
                "cannot publish to Home Assistant: the MQTT broker %s %s", self._target, problem
            )

    def _exchange_messages(self) -> None:
        while self._inbox:
            self._take(self._inbox.popleft())
        client = self._client
        device = self._device
        if client and device and client.is_connected():
            self._publish(client, device)

    def _take(self, message: MQTTMessage | None) -> None:
        device = self._device
        if message is None:
            self._begin_session()
        elif device is None or not message.payload:
            return
        elif message.topic == _STATUS:
            if message.payload == b"online":  # after a restart, it may have lost the discovery
                device.repeat()
                self._camera_devices.repeat()
        elif message.topic == state_topic(device.device):
            self._take_state(device, message)
        elif f"/{device.device}/" in message.topic:
            device.take(message)
        else:
            self._camera_devices.take(message)

    def _begin_session(self) -> None:
        client = self._client
        suffix = self._identity.suffix
        if client is None:
            return
        if self._device is None:
            name = f"edgesdk {self._node}" + (f" ({suffix})" if suffix else "")
            self._device = DevicePublisher(self._identity.id, name, self._resets)
        self._device.session = BrokerSession()
        for topic_filter in (_STATUS, *self._device.topic_filters):
            client.subscribe(topic_filter, qos=1)
        self._camera_devices.connected(client)

    def _take_state(self, device: DevicePublisher, message: MQTTMessage) -> None:
        session = device.session
        verdict = self._identity.judge(
            bytes(message.payload),
            self._cameras(),
            retained=bool(message.retain),
            publishing=session.is_publishing,
        )
        if verdict == "stale":
            session.has_stale_state = True
            session.outputs = json.loads(message.payload).get("outputs", ())
        elif verdict == "keep":  # the other node has overwritten this one's messages
            device.repeat()
        elif verdict == "yield":
            self._disconnect()  # cleanly, so that the last will does not affect the other node
            taken_id = self._identity.id
            self._identity.take_other_id()
            log.warning(
                "another node with the same name or id, %s, uses this MQTT broker, so this one is "
                "the device %s in Home Assistant; set [node] name to choose a name",
                taken_id,
                self._identity.id,
            )
            self._connect()

    def _may_publish(self, session: BrokerSession) -> bool:
        """Returns whether the broker has had time to show that another node uses this id."""
        is_online = session.availability.get(availability_topic(self._identity.id)) == "online"
        wait_s = _RIVAL_S if session.has_stale_state and is_online else RETAINED_S
        return session.is_publishing or time.monotonic() - session.start_s >= wait_s

    def _cameras(self) -> list[str]:
        """Returns the cameras of the node's own device."""
        return sorted({camera for _, camera in self._streams()}.difference(self._roles().shared))

    def _publish(self, client: Client, device: DevicePublisher) -> None:
        now = self._snapshot()
        streams = set(self._streams())
        details = self._details()
        roles = self._roles()  # after the snapshot, which must not show a reported camera as closed
        self._camera_devices.publish(client, now, streams, details, roles)
        if not self._may_publish(device.session):
            return

        own_streams = {stream for stream in streams if stream[1] not in roles.shared}
        device.publish(client, now, own_streams, details.without(roles.shared), self._sender)
        if self._activity is not None:
            cameras = {camera for _, camera in own_streams}
            device.publish_events(client, now, self._activity, cameras, details.with_images)

    def _sender(self) -> dict[str, Any]:
        identity = self._identity
        sender = StateSender(
            identity.claim(), identity.session, self._cameras(), identity.is_renamed
        )
        return {"publisher": msgspec.to_builtins(sender)}
