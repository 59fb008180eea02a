"""Feeds the signals of a node's cameras from MQTT topics."""

from __future__ import annotations

import logging
import secrets
import sys
import time
from collections.abc import Iterator
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from edgesdk.errors import UsageError
from edgesdk.runtime.pipeline.feed.signals import SignalTimeline
from edgesdk.runtime.service import NodeService
from edgesdk.sinks.mqtt_broker import MqttBroker
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.redaction import redact_url

if TYPE_CHECKING:
    from paho.mqtt.client import Client, MQTTMessage

    from edgesdk.config import Config, SignalConfig
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

MAX_PAYLOAD_BYTES = 1000
_CHECK_S = 1.0
_KEEPALIVE_S = 4  # a silent broker is noticed within 10 s; with less, a slow ping is disconnected
_CONNECT_S = 3.0
_MAX_RETRY_S = 4
_LOSS_S = 30.0  # a broker's restart is shorter
_SILENCE_S = 300.0


def check_signals(config: Config) -> None:
    """Raises UsageError if a signal's CA file is unusable, or the MQTT client is missing."""
    for camera in config.cameras.values():
        for name, signal in camera.signals.items():
            _broker_of(signal, f"signal {name}")


def _broker_of(signal: SignalConfig, user: str) -> MqttBroker:
    if find_spec("paho") is None:
        raise UsageError(f"{user} needs the package paho-mqtt: pip install paho-mqtt")
    return MqttBroker(signal.mqtt, signal.mqtt_ca, user_of=user, option="mqtt_ca")


class SignalService(NodeService):
    """Subscribes to the signals of all cameras of *node*. A standby does so too, so that it knows
    their values when it takes a camera over."""

    outlives_node = True  # the last frames must not find their signals unknown

    def __init__(self, node: Node) -> None:
        self._node = node
        self._subscriptions: dict[SignalConfig, _Subscription] = {}
        self._problems = OpenProblems(log)
        self._loop = BackgroundLoop(
            "signals", lambda: self._problems.update(self._find_problems()), _CHECK_S
        )

    def start(self) -> None:
        self.reload()

    def reload(self) -> None:
        previous = self._subscriptions
        subscriptions: dict[SignalConfig, _Subscription] = {}
        timelines: dict[str, dict[str, SignalTimeline]] = {}
        for camera, name, signal in self._signals():
            if signal not in subscriptions:
                subscriptions[signal] = previous.get(signal) or _Subscription(signal)
            timelines.setdefault(camera, {})[name] = subscriptions[signal].timeline

        self._subscriptions = subscriptions
        self._node.pipeline_manager.signals.timelines = timelines
        for signal in previous.keys() - subscriptions.keys():
            previous[signal].close()
        if subscriptions:
            self._loop.start()

    def close(self) -> None:
        self._loop.stop(_CHECK_S)
        if not self._problems.current:  # a short run ends before its signals become problems
            self._problems.update(self._find_problems(is_final=True))
        subscriptions, self._subscriptions = self._subscriptions, {}
        for subscription in subscriptions.values():
            subscription.close()

    def problems(self) -> tuple[NodeProblem, ...]:
        return self._problems.current

    def _find_problems(self, *, is_final: bool = False) -> Iterator[NodeProblem]:
        subscriptions = self._subscriptions
        for camera, name, signal in self._signals():
            if signal in subscriptions and (
                reason := subscriptions[signal].problem(is_final=is_final)
            ):
                text = f"camera {camera}: the signal {name} is unknown: {reason}"
                yield NodeProblem("signal", camera, text)

    def _signals(self) -> Iterator[tuple[str, str, SignalConfig]]:
        for camera, config in self._node.spec.cameras.items():
            for name, signal in config.signals.items():
                yield camera, name, signal


class _Subscription:
    """Follows one topic on the client's own thread, and connects again after any failure."""

    def __init__(self, signal: SignalConfig) -> None:
        self.timeline = SignalTimeline()
        self._topic = signal.topic
        self._address = redact_url(signal.mqtt)
        self._is_connected = False
        self._was_refused = False
        self._unknown_since_s: float | None = time.monotonic()
        self._cause = f"{self._address} does not answer", _LOSS_S  # and when it is a problem
        self._client: Client | None = None
        try:
            self._broker = _broker_of(signal, "its broker")
        except UsageError as error:  # a shared camera's CA file may be missing on this machine
            self._cause = str(error), 0.0
        else:
            self._client = self._connect()

    def problem(self, *, is_final: bool) -> str:
        """Returns why the value has been unknown for too long, or is at the end; else nothing."""
        since_s, (reason, patience_s) = self._unknown_since_s, self._cause
        if since_s is None:
            return ""
        return reason if is_final or time.monotonic() - since_s >= patience_s else ""

    def close(self) -> None:
        if self._client is not None:
            self._client.disconnect()
            self._client.loop_stop()

    def _connect(self) -> Client:
        from paho.mqtt.client import Client
        from paho.mqtt.enums import CallbackAPIVersion

        client = Client(CallbackAPIVersion.VERSION2, client_id=f"edgesdk-{secrets.token_hex(6)}")
        client.connect_timeout = _CONNECT_S
        client.reconnect_delay_set(1, _MAX_RETRY_S)
        self._broker.configure(client)
        client.on_connect = self._on_connect
        client.on_connect_fail = self._on_connect_fail
        client.on_disconnect = self._on_disconnect
        client.on_subscribe = self._on_subscribe
        client.on_message = self._on_message
        client.connect_async(self._broker.host, self._broker.port, _KEEPALIVE_S)
        client.loop_start()
        return client

    def _lose(self, reason: str, patience_s: float = _LOSS_S) -> None:
        self.timeline.set(None)
        self._cause = reason, patience_s
        self._unknown_since_s = self._unknown_since_s or time.monotonic()

    def _on_connect(self, client: Client, _data: Any, _flags: Any, reason: Any, _more: Any) -> None:
        self._was_refused = reason.is_failure
        self._is_connected = not reason.is_failure
        if reason.is_failure:
            self._lose(f"{self._address} refuses the connection: {reason}")
            return
        remedy = "check the topic, and publish with the retain flag"
        self._lose(f"no message has arrived on {self._topic!r}; {remedy}", _SILENCE_S)
        client.subscribe(self._topic, qos=1)

    def _on_connect_fail(self, _client: Client, _data: Any) -> None:
        error = sys.exc_info()[1]  # the client calls this while it handles the error
        self._lose(self._broker.tls_failure(error) or f"{self._address} cannot be reached: {error}")

    def _on_disconnect(self, *_: Any) -> None:
        hint = "" if self._is_connected else f"; {self._broker.early_close_hint()}"
        if not self._was_refused:
            self._lose(f"the connection to {self._address} is lost{hint}")
        self._is_connected = self._was_refused = False

    def _on_subscribe(self, _client: Client, _data: Any, _id: int, codes: Any, _more: Any) -> None:
        if codes[0].is_failure:
            self._lose(f"{self._address} does not permit this user to read {self._topic!r}", 0)

    def _on_message(self, _client: Client, _data: Any, message: MQTTMessage) -> None:
        size = len(message.payload)
        if size > MAX_PAYLOAD_BYTES:
            self._lose(
                f"its last message has {size} bytes, and the limit is {MAX_PAYLOAD_BYTES}", 0
            )
        elif text := message.payload.decode("utf-8-sig", errors="replace").strip():
            self.timeline.set(text)
            self._unknown_since_s = None
        else:  # that is how a retained message is deleted
            self._lose(f"the last message on {self._topic!r} is empty", _SILENCE_S)
