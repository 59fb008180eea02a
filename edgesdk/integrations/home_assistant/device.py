"""Keeps one Home Assistant device up to date: its discovery message, state and availability.

One retained message describes the device and its entities, and one topic carries their values, so
Home Assistant needs no configuration.

https://www.home-assistant.io/integrations/mqtt/#device-discovery-payload
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk import __version__
from edgesdk.integrations.home_assistant.entities import (
    NodeDetails,
    availability_topic,
    components,
    event_topic,
    home_assistant_state,
    image_topic,
    state_topic,
    stream_of,
    stream_outputs,
    title_of,
)
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.integrations.problems import StreamName, stream_problem

if TYPE_CHECKING:
    from paho.mqtt.client import Client, MQTTMessage

    from edgesdk.integrations.home_assistant.activity import ActivityTracker
    from edgesdk.support.snapshot import NodeSnapshot

HEARTBEAT_S = 10.0
RETAINED_S = 1.0
"""The time for the broker's retained messages to arrive."""

_SUBSCRIBE_S = 3.0  # for Home Assistant to subscribe to announced entities: events are not retained
# An event entity's state is a time in ms, and an automation runs only if the state changes.
_EVENT_GAP_S = 0.02
# These change all the time, and are sent with the heartbeat.
_RATES = ("load", "detections", "in_time", "skipped")


class _Component(msgspec.Struct):
    p: str
    name: str | None = None


class _Discovery(msgspec.Struct):
    cmps: dict[str, _Component]


@dataclass
class BrokerSession:
    """What the broker holds for a device, as far as one connection has shown."""

    start_s: float = field(default_factory=time.monotonic)
    is_publishing: bool = False
    has_stale_state: bool = False
    entities: dict[str, _Component] = field(default_factory=dict)
    availability: dict[str, str] = field(default_factory=dict)
    outputs: Collection[str] = ()  # of an earlier process
    retained_outputs: Collection[str] = ()  # what a shared camera's device has left for the next
    images: set[str] = field(default_factory=set)  # topics
    announced: dict[str, Any] | None = None
    announced_s: float = 0.0
    state: dict[str, Any] | None = None
    state_s: float = 0.0


class DevicePublisher:
    """Publishes the device with the id *device*, shown as *name*. Not thread-safe."""

    retains_state = True

    def __init__(self, device: str, name: str, resets: TotalResets) -> None:
        self.device = device
        self.name = name
        self.session = BrokerSession()
        self._resets = resets
        self._outputs: dict[str, StreamName] = {}  # those that have had a value, by name

    @property
    def topic_filters(self) -> list[str]:
        return [f"homeassistant/device/{self.device}/+", f"edgesdk/{self.device}/#"]

    def repeat(self) -> None:
        """Makes the next :meth:`publish` send the discovery message and the state again."""
        self.session.announced = None
        self.session.state = None

    def take(self, message: MQTTMessage) -> None:
        """Notes what the broker holds on one of the device's topics, other than its state."""
        session = self.session
        topic = message.topic
        payload = message.payload
        if topic.endswith("/config"):
            with suppress(msgspec.DecodeError):
                announced = msgspec.json.decode(payload, type=_Discovery).cmps
                # While publishing, this may be a rival's, whose entities must be removed again.
                session.entities |= {
                    key: component for key, component in announced.items() if component.name
                }
        elif topic.endswith("/image") and message.retain:
            session.images.add(topic)
        elif topic.endswith("/available"):
            # Also corrects the late last will of a previous connection.
            is_device = topic == availability_topic(self.device)
            if is_device or topic not in session.availability:
                session.availability[topic] = payload.decode(errors="replace")

    def publish(
        self,
        client: Client,
        now: NodeSnapshot,
        streams: set[StreamName],
        details: NodeDetails,
        sender: Callable[[], Mapping[str, Any]] = dict,
    ) -> None:
        """Publishes what has changed. *sender* returns further keys for a state message."""
        session = self.session
        session.is_publishing = True
        numbers = stream_outputs(now)
        state = home_assistant_state(now, streams, details)
        outputs = self._output_entities(streams, numbers, details)
        values = {name: state["outputs"].get(name) for name in outputs}
        state["outputs"] = values
        totals = {n: values[n] for n, (_, kind) in details.numbers.items() if kind == "total"}
        utc_now = datetime.now(timezone.utc)
        state["resets"] = self._resets.update(totals, utc_now, details.counting_since)
        by_key = components(self.device, now, details, state, outputs, streams)
        self._announce(client, self._adapted(by_key))

        urgent = {key: value for key, value in state.items() if key not in _RATES}
        if urgent != session.state or self._is_state_due(time.monotonic()):
            session.state = urgent
            session.state_s = time.monotonic()
            self._publish_state(client, {**state, **sender()})

        is_available = {
            s: bool(numbers.get(s)) and not stream_problem(now, details.failures, s)
            for s in streams
        }
        self._publish_availability(client, is_available)
        self._delete_images(client, keep=[image_topic(self.device, c) for c in details.with_images])

    def publish_events(
        self,
        client: Client,
        now: NodeSnapshot,
        activity: ActivityTracker,
        cameras: Collection[str],
        with_images: Collection[str],
    ) -> None:
        """Publishes the new events of *cameras*, once Home Assistant can have subscribed."""
        if time.monotonic() - self.session.announced_s < _SUBSCRIBE_S:
            return
        # Images first, so that an automation finds the frame of its event. Both have QoS 0, which
        # keeps them in order, and is not repeated after a lost connection.
        images, events = activity.take_events(cameras)
        for camera in images.keys() & with_images:
            topic = image_topic(self.device, camera)
            client.publish(topic, images[camera], retain=True)
            self.session.images.add(topic)
        for camera, attributes in events:
            payload = json.dumps(attributes | {"camera": title_of(now, camera)})
            client.publish(event_topic(self.device, camera), payload)
            time.sleep(_EVENT_GAP_S)  # so that each event has a time of its own

    def go_offline(self, client: Client, *, delete_images: bool) -> None:
        """Marks the device as unavailable, and waits briefly for the broker."""
        if not self.session.is_publishing:
            return
        if delete_images:
            announced = self.session.announced or {}
            self._announce(client, {k: c for k, c in announced.items() if c["p"] != "image"})
            self._delete_images(client, keep=())
        with suppress(RuntimeError):  # not connected
            topic = availability_topic(self.device)
            client.publish(topic, "offline", qos=1, retain=True).wait_for_publish(0.5)

    def _is_state_due(self, now_s: float) -> bool:
        session = self.session
        # A state that is not retained is lost if it precedes Home Assistant's subscription.
        subscribed_s = session.announced_s + _SUBSCRIBE_S
        may_be_lost = not self.retains_state and session.state_s < subscribed_s <= now_s
        return may_be_lost or now_s - session.state_s >= HEARTBEAT_S

    def _publish_state(self, client: Client, state: Mapping[str, Any]) -> None:
        client.publish(
            state_topic(self.device), json.dumps(state), qos=1, retain=self.retains_state
        )

    def _adapted(self, by_key: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Returns the discovery components as this kind of device has them."""
        return by_key

    def _output_entities(
        self,
        streams: set[StreamName],
        numbers: dict[StreamName, dict[str, float | str]],
        details: NodeDetails,
    ) -> dict[str, StreamName]:
        """Returns the stream of each output entity. The numbers of a custom operator are unknown
        until its first result, so those of a camera that is dead are taken over from the broker."""
        for stream in streams:
            self._outputs |= dict.fromkeys(numbers.get(stream, ()), stream)
        inherited = {}
        for name in self.session.outputs:
            owner = stream_of(name, streams)
            if owner is not None and not numbers.get(owner):
                inherited[name] = owner
        outputs = {}
        for name, stream in (inherited | self._outputs).items():
            if stream in streams and details.is_custom(name):
                outputs[name] = stream
        return outputs | {name: stream for name, (stream, _) in details.numbers.items()}

    def _announce(self, client: Client, current: dict[str, Any]) -> None:
        session = self.session
        if current == session.announced and session.entities.keys() <= current.keys():
            return
        # A component with only a platform removes the entity. A second message then omits it.
        removed = {
            key: {"p": component.p}
            for key, component in session.entities.items()
            if key not in current
        }
        for payload_components in [current | removed, current] if removed else [current]:
            document = {
                "dev": {"ids": [self.device], "name": self.name, "sw": __version__},
                "o": {"name": "edgesdk", "sw": __version__},
                "cmps": payload_components,
                "stat_t": state_topic(self.device),
            }
            client.publish(discovery_topic(self.device), json.dumps(document), qos=1, retain=True)
        session.announced = current
        session.announced_s = time.monotonic()
        session.entities = {
            key: _Component(component["p"], component["name"]) for key, component in current.items()
        }

    def _publish_availability(self, client: Client, streams: Mapping[StreamName, bool]) -> None:
        payloads = dict.fromkeys(self.session.availability, "")  # an empty message clears a topic
        for stream, is_available in streams.items():
            topic = availability_topic(self.device, stream)
            payloads[topic] = "online" if is_available else "offline"
        payloads[availability_topic(self.device)] = "online"
        for topic, value in payloads.items():
            if self.session.availability.get(topic) != value:
                client.publish(topic, value, qos=1, retain=True)
        self.session.availability = payloads

    def _delete_images(self, client: Client, *, keep: Collection[str]) -> None:
        for topic in self.session.images.difference(keep):
            client.publish(topic, "", qos=1, retain=True)
            self.session.images.remove(topic)


def discovery_topic(device: str) -> str:
    return f"homeassistant/device/{device}/config"
