"""Publishes a node's status, counts and events to Home Assistant by MQTT discovery.

One retained message describes the device and its entities, and one topic carries their values, so
Home Assistant needs no configuration. If this process dies, the MQTT last will marks every entity
as unavailable.

https://www.home-assistant.io/integrations/mqtt/#device-discovery-payload
"""

from __future__ import annotations

import json
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk import __version__
from edgesdk.errors import SinkError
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
    stream_problem,
    title_of,
)
from edgesdk.integrations.home_assistant.identity import DeviceIdentity, StateSender
from edgesdk.integrations.home_assistant.outputs import StreamName
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.sinks.mqtt_broker import MqttBroker
from edgesdk.support.redaction import redact_url

if TYPE_CHECKING:
    from paho.mqtt.client import Client, MQTTMessage

    from edgesdk.integrations.home_assistant.activity import ActivityTracker
    from edgesdk.support.snapshot import NodeSnapshot

__all__ = ["HomeAssistant", "home_assistant_state"]

log = logging.getLogger(__name__)

_POLL_S, _HEARTBEAT_S = 0.2, 10.0
_RETAINED_S = 1.0  # for the broker's retained messages to arrive
_RIVAL_S = _HEARTBEAT_S + 2.0  # for a running node with the same id to publish
_SUBSCRIBE_S = 3.0  # for Home Assistant to subscribe to announced entities: events are not retained
# An event entity's state is a time in ms, and an automation runs only if the state changes.
_EVENT_GAP_S = 0.02
_STATUS = "homeassistant/status"
_RATES = (
    "load",
    "detections",
    "in_time",
    "skipped",
)  # change all the time: sent with the heartbeat


class _Component(msgspec.Struct):
    p: str
    name: str | None = None


class _Discovery(msgspec.Struct):
    cmps: dict[str, _Component]


@dataclass
class _Session:
    """What the broker holds for the device, as far as one connection has shown."""

    start_s: float
    is_publishing: bool = False
    has_stale_state: bool = False
    entities: dict[str, _Component] = field(default_factory=dict)
    availability: dict[str, str] = field(default_factory=dict)
    outputs: Collection[str] = ()  # of an earlier process
    images: set[str] = field(default_factory=set)  # topics
    announced: dict[str, Any] | None = None
    announced_s: float = 0.0
    state: dict[str, Any] | None = None
    state_s: float = 0.0


class HomeAssistant:
    """Publishes changes of *snapshot* to the broker at *url*, from a dedicated thread.

    An unreachable broker is retried indefinitely. Raises UsageError for an invalid URL or CA file.

    url: ``mqtt://[user:password@]host[:port]`` or ``mqtts://``.
    node: the device's name.
    snapshot: returns the node's current state.
    authorities: the PEM file of a private CA.
    state: the folder that stores the device's id.
    streams: returns the configured streams. Default: all in the snapshot, which keeps removed ones.
    details: returns what the snapshot lacks.
    activity: the source of events and images.
    resets: the restarts of totals, if an earlier publisher has reported the same counters.
    """

    def __init__(
        self,
        url: str,
        node: str,
        snapshot: Callable[[], NodeSnapshot],
        *,
        authorities: str | Path | None = None,
        state: Path | None = None,
        streams: Callable[[], Collection[StreamName]] | None = None,
        details: Callable[[], NodeDetails] = NodeDetails,
        activity: ActivityTracker | None = None,
        resets: TotalResets | None = None,
    ) -> None:
        self._broker = MqttBroker(url, authorities, user_of="MQTT broker", option="mqtt_ca")
        self._target = redact_url(url)
        self._node, self._snapshot = node, snapshot
        self._streams = streams or (lambda: stream_outputs(snapshot()))
        self._details, self._activity, self._resets = details, activity, resets or TotalResets()
        self._identity = DeviceIdentity(node, state)
        self._outputs: dict[str, StreamName] = {}  # those that have had a value, by name
        self._session: _Session | None = None
        self._inbox: deque[MQTTMessage | None] = deque(maxlen=4096)  # None: a new connection
        self._problem = ""
        self._has_responded = False
        self._closing = threading.Event()
        self._client: Client | None = None
        self._thread = threading.Thread(target=self._run, name="home-assistant", daemon=True)

    def start(self) -> None:
        """Connects in the background. Raises SinkError if paho-mqtt is not installed."""
        self._connect()
        self._thread.start()

    def problem(self) -> str:
        """Returns why publishing currently fails, or an empty string if it works."""
        client = self._client
        if client is None or client.is_connected():
            return ""
        return f"the MQTT broker {self._target} {self._problem or 'does not answer'}"

    def close(self, *, delete_images: bool = False) -> None:
        """Publishes the offline state and disconnects. Idempotent.

        delete_images: this node will not return to the broker, to delete them later.
        """
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(1)
        client, session = self._client, self._session
        if client is not None and session is not None and session.is_publishing:
            if delete_images:
                self._announce(client, session, _without_images(session.announced or {}))
                _delete_images(client, session, keep=())
            with suppress(RuntimeError):  # not connected
                topic = availability_topic(self._identity.id)
                client.publish(topic, "offline", qos=1, retain=True).wait_for_publish(0.5)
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
        client = self._client = Client(
            CallbackAPIVersion.VERSION2, client_id=name, protocol=MQTTv311
        )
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
        client, self._client, self._session = self._client, None, None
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
        device = self._identity.id
        for topic in (_STATUS, f"homeassistant/device/{device}/+", f"edgesdk/{device}/#"):
            client.subscribe(topic, qos=1)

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

    def _run(self) -> None:
        while not self._closing.wait(_POLL_S):
            try:
                while self._inbox:
                    self._take(self._inbox.popleft())
                client, session = self._client, self._session
                if client and session and client.is_connected() and self._may_publish(session):
                    self._publish(client, session)
            except Exception:  # noqa: PERF203
                log.exception("cannot publish the status to Home Assistant")
                self._closing.wait(_HEARTBEAT_S)

    def _take(self, message: MQTTMessage | None) -> None:
        if message is None:
            self._session = _Session(time.monotonic())
            return
        session, topic, payload = self._session, message.topic, message.payload
        if session is None or not payload:
            return
        if topic == _STATUS:
            if payload == b"online":  # after a restart, it may have lost the discovery message
                session.announced = session.state = None
        elif topic == state_topic(self._identity.id):
            self._take_state(session, message)
        elif topic.endswith("/config"):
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
            is_device = topic == availability_topic(self._identity.id)
            if is_device or topic not in session.availability:
                session.availability[topic] = payload.decode(errors="replace")

    def _take_state(self, session: _Session, message: MQTTMessage) -> None:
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
            session.announced = session.state = None
        elif verdict == "yield":
            self._disconnect()  # cleanly, so that the last will does not affect the other node
            self._identity.take_unique_id()
            log.warning(
                "another node with the same name, %s, uses this MQTT broker, so this one is the "
                "device %s in Home Assistant; set [node] name to choose a name",
                self._node,
                self._identity.id,
            )
            self._connect()

    def _may_publish(self, session: _Session) -> bool:
        """Returns whether the broker has had time to show that another node uses this id."""
        is_online = session.availability.get(availability_topic(self._identity.id)) == "online"
        wait_s = _RIVAL_S if session.has_stale_state and is_online else _RETAINED_S
        return session.is_publishing or time.monotonic() - session.start_s >= wait_s

    def _cameras(self) -> list[str]:
        return sorted({camera for _, camera in self._streams()})

    def _publish(self, client: Client, session: _Session) -> None:
        session.is_publishing = True
        device, now, streams = self._identity.id, self._snapshot(), set(self._streams())
        details, numbers = self._details(), stream_outputs(now)
        state = home_assistant_state(now, streams, details)
        outputs = self._output_entities(session, streams, numbers, details)
        values = state["outputs"] = {name: state["outputs"].get(name) for name in outputs}
        totals = {n: values[n] for n, (_, kind) in details.numbers.items() if kind == "total"}
        resets = self._resets.update(totals, datetime.now(timezone.utc), details.counting_since)
        state["resets"] = resets
        self._announce(client, session, components(device, now, details, state, outputs, streams))
        urgent = {key: value for key, value in state.items() if key not in _RATES}
        if urgent != session.state or time.monotonic() - session.state_s >= _HEARTBEAT_S:
            session.state, session.state_s = urgent, time.monotonic()
            publisher = StateSender(self._identity.claim(), self._identity.session, self._cameras())
            payload = json.dumps(state | {"publisher": msgspec.to_builtins(publisher)})
            client.publish(state_topic(device), payload, qos=1, retain=True)
        payloads = dict.fromkeys(session.availability, "")  # an empty message clears a topic
        for stream in streams:
            is_available = numbers.get(stream) and not stream_problem(now, details, stream)
            payloads[availability_topic(device, stream)] = "online" if is_available else "offline"
        payloads[availability_topic(device)] = "online"
        for topic, value in payloads.items():
            if session.availability.get(topic) != value:
                client.publish(topic, value, qos=1, retain=True)
        session.availability = payloads
        image_topics = {camera: image_topic(device, camera) for camera in details.with_images}
        _delete_images(client, session, keep=image_topics.values())
        if self._activity is None or time.monotonic() - session.announced_s < _SUBSCRIBE_S:
            return
        # Images first, so that an automation finds the frame of its event. Both have QoS 0, which
        # keeps them in order, and is not repeated after a lost connection.
        images, events = self._activity.take_events()
        for camera in images.keys() & image_topics.keys():
            client.publish(image_topics[camera], images[camera], retain=True)
            session.images.add(image_topics[camera])
        for camera, attributes in events:
            payload = json.dumps(attributes | {"camera": title_of(now, camera)})
            client.publish(event_topic(device, camera), payload)
            self._closing.wait(_EVENT_GAP_S)

    def _output_entities(
        self,
        session: _Session,
        streams: set[StreamName],
        numbers: dict[StreamName, dict[str, float]],
        details: NodeDetails,
    ) -> dict[str, StreamName]:
        """Returns the stream of each output entity. The numbers of a custom operator are unknown
        until its first result, so those of a camera that is dead are taken over from the broker."""
        for stream in streams:
            self._outputs |= dict.fromkeys(numbers.get(stream, ()), stream)
        inherited = {}
        for name in session.outputs:
            owner = stream_of(name, streams)
            if owner is not None and not numbers.get(owner):
                inherited[name] = owner
        outputs = {}
        for name, stream in (inherited | self._outputs).items():
            if stream in streams and details.is_custom(name):
                outputs[name] = stream
        return outputs | {name: stream for name, (stream, _) in details.numbers.items()}

    def _announce(self, client: Client, session: _Session, current: dict[str, Any]) -> None:
        if current == session.announced and session.entities.keys() <= current.keys():
            return
        device, suffix = self._identity.id, self._identity.suffix
        name = f"edgesdk {self._node}" + (f" ({suffix})" if suffix else "")
        # A component with only a platform removes the entity. A second message then omits it.
        removed = {
            key: {"p": component.p}
            for key, component in session.entities.items()
            if key not in current
        }
        for payload_components in [current | removed, current] if removed else [current]:
            document = {
                "dev": {"ids": [device], "name": name, "sw": __version__},
                "o": {"name": "edgesdk", "sw": __version__},
                "cmps": payload_components,
                "stat_t": state_topic(device),
            }
            topic = f"homeassistant/device/{device}/config"
            client.publish(topic, json.dumps(document), qos=1, retain=True)
        session.announced, session.announced_s = current, time.monotonic()
        session.entities = {
            key: _Component(component["p"], component["name"]) for key, component in current.items()
        }


def _without_images(by_key: dict[str, Any]) -> dict[str, Any]:
    return {key: component for key, component in by_key.items() if component["p"] != "image"}


def _delete_images(client: Client, session: _Session, *, keep: Collection[str]) -> None:
    for topic in session.images.difference(keep):
        client.publish(topic, "", qos=1, retain=True)
        session.images.remove(topic)
