"""Publishes the pool's status and the applications' counts to Home Assistant by MQTT discovery.

One retained message describes the device and its entities, and one topic carries their values, so
Home Assistant needs no configuration. If this process dies, the MQTT last will marks every entity
as unavailable.

https://www.home-assistant.io/integrations/mqtt/#device-discovery-payload
"""

from __future__ import annotations

import json
import logging
import re
import threading
import zlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from edgesdk import __version__
from edgesdk.errors import SinkError, UsageError
from edgesdk.redaction import redact_url, split_url

if TYPE_CHECKING:
    from paho.mqtt.client import Client

    from edgesdk.snapshot import NodeSnapshot, PoolView


log = logging.getLogger(__name__)

_PERIOD_S = 10.0
_STATUS = "homeassistant/status"
_MEASURED = {"p": "sensor", "stat_cla": "measurement"}
_ENTITIES: dict[str, dict[str, Any]] = {
    "blind": {
        "p": "binary_sensor",
        "name": "Detection unavailable",
        "dev_cla": "problem",
        "val_tpl": "{{ 'ON' if value_json.blind else 'OFF' }}",
        "json_attr_tpl": "{{ {'reason': value_json.blind} | tojson }}",
    },
    "boxes": {**_MEASURED, "name": "Nodes online", "ic": "mdi:server-network"},
    "load": {**_MEASURED, "name": "Load", "unit_of_meas": "%", "ic": "mdi:gauge"},
    "detections": {
        **_MEASURED,
        "name": "Detections",
        "unit_of_meas": "1/s",
        "ic": "mdi:motion-sensor",
    },
    "in_time": {
        **_MEASURED,
        "name": "Responses in time",
        "unit_of_meas": "%",
        "ic": "mdi:timer-check-outline",
    },
    "skipped": {
        "p": "sensor",
        "name": "Empty responses",
        "stat_cla": "total_increasing",
        "ic": "mdi:image-off-outline",
    },
}


class HomeAssistant:
    """Publishes *snapshot* to the broker at *url* every ten seconds, from a dedicated thread.

    url: ``mqtt://[user:password@]host[:port]`` or ``mqtts://``. Raises UsageError if it is invalid.
    An unreachable broker is retried indefinitely.
    node: the device's name.
    snapshot: returns the node's current state.
    """

    def __init__(self, url: str, node: str, snapshot: Callable[[], NodeSnapshot]) -> None:
        try:
            parts = split_url(url)
        except ValueError as error:
            raise UsageError(f"MQTT broker {redact_url(url)}: {error}") from None
        if parts.scheme not in ("mqtt", "mqtts") or not parts.hostname:
            raise UsageError(f"MQTT broker {redact_url(url)}: expected mqtt://HOST[:PORT]")
        self._host, self._tls = parts.hostname, parts.scheme == "mqtts"
        self._port = parts.port or (8883 if self._tls else 1883)
        self._user = unquote(parts.username or "")
        self._password = unquote(parts.password or "")
        self._target = redact_url(url)
        self._snapshot = snapshot
        self._node = node
        self._id = "edgesdk_" + re.sub(r"[^a-zA-Z0-9_-]", "_", node)
        self._topic = f"edgesdk/{self._id}"
        self._announced: dict[str, Any] | None = None
        self._problem = ""
        self._closing = False
        self._wake = threading.Event()
        self._client: Client | None = None
        self._thread = threading.Thread(target=self._run, name="home-assistant", daemon=True)

    def start(self) -> None:
        """Connects in the background. Raises SinkError if paho-mqtt is not installed."""
        try:
            from paho.mqtt.client import Client, MQTTv311
            from paho.mqtt.enums import CallbackAPIVersion
        except ImportError:
            raise SinkError(
                "Home Assistant needs the package paho-mqtt: pip install paho-mqtt"
            ) from None
        client = self._client = Client(
            CallbackAPIVersion.VERSION2, client_id=self._id, protocol=MQTTv311
        )
        if self._user:
            client.username_pw_set(self._user, self._password)
        if self._tls:
            client.tls_set()
        client.will_set(f"{self._topic}/available", "offline", qos=1, retain=True)
        client.reconnect_delay_set(1, 30)
        client.on_connect = self._connected
        client.on_connect_fail = lambda client, _data: self._warn("does not answer")
        client.on_message = self._heard
        client.connect_async(self._host, self._port, keepalive=30)
        client.loop_start()
        self._thread.start()

    def problem(self) -> str:
        """Returns why publishing currently fails, or an empty string if it works."""
        client = self._client
        if client is None or client.is_connected():
            return ""
        return f"the MQTT broker {self._target} {self._problem or 'does not answer'}"

    def close(self) -> None:
        """Publishes the offline state and disconnects. Idempotent."""
        self._closing = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(1)
        client, self._client = self._client, None
        if client is not None:
            if client.is_connected():
                said = client.publish(f"{self._topic}/available", "offline", qos=1, retain=True)
                said.wait_for_publish(0.5)
            client.disconnect()
            client.loop_stop()

    def _run(self) -> None:
        while not self._closing:
            self._wake.wait(_PERIOD_S)  # woken early by a new connection
            self._wake.clear()
            try:
                self._publish()
            except Exception:
                log.exception("cannot publish the status to Home Assistant")

    def _publish(self) -> None:
        client = self._client
        if client is None or self._closing:
            return
        if not client.is_connected():
            self._warn(self._problem or "does not answer")
            return
        state = home_assistant_state(self._snapshot())
        components = self._components(state)
        if components != self._announced:
            document = {
                "dev": {"ids": [self._id], "name": f"edgesdk {self._node}", "sw": __version__},
                "o": {"name": "edgesdk", "sw": __version__},
                "cmps": components,
                "stat_t": f"{self._topic}/state",
                "avty_t": f"{self._topic}/available",
            }
            topic = f"homeassistant/device/{self._id}/config"
            client.publish(topic, json.dumps(document), qos=1, retain=True)
            self._announced = components
        client.publish(f"{self._topic}/state", json.dumps(state), qos=1, retain=True)
        client.publish(f"{self._topic}/available", "online", qos=1, retain=True)

    def _components(self, state: Mapping[str, Any]) -> dict[str, Any]:
        found = {
            key: {
                "uniq_id": f"{self._id}_{key}",
                "val_tpl": f"{{{{ value_json.{key} }}}}",
                **entity,
            }
            for key, entity in _ENTITIES.items()
            if key in state
        }
        if "blind" in found:
            found["blind"]["json_attr_t"] = f"{self._topic}/state"
        for name in state["outputs"]:
            # The checksum separates names that differ only in characters that an id cannot have.
            key = f"{re.sub(r'[^a-zA-Z0-9]+', '_', name)}_{zlib.crc32(name.encode()):08x}"
            found[key] = {
                **_MEASURED,
                "name": name,
                "uniq_id": f"{self._id}_{key}",
                "val_tpl": f"{{{{ value_json.outputs[{json.dumps(name)}] }}}}",
            }
        # A component with only a platform tells Home Assistant to remove the entity.
        gone = {key: {"p": "sensor"} for key in (self._announced or {}) if key not in found}
        return found | gone

    def _connected(self, client: Client, _data: Any, _flags: Any, reason: Any, _more: Any) -> None:
        if reason.is_failure:
            self._warn(f"refuses the connection: {reason}")
            return
        self._problem = ""
        log.info("publishing to Home Assistant through %s", self._target)
        client.subscribe(_STATUS, qos=1)
        self._announce_again()

    def _warn(self, problem: str) -> None:
        """Logs *problem* only when it changes, because the connection is retried every 30 s."""
        if problem != self._problem:
            self._problem = problem
            log.warning("cannot publish to Home Assistant: %s", self.problem())

    def _heard(self, client: Client, _data: Any, message: Any) -> None:
        # After a restart, Home Assistant may have lost the discovery message.
        if message.topic == _STATUS and message.payload == b"online":
            self._announce_again()

    def _announce_again(self) -> None:
        self._announced = None
        self._wake.set()


def home_assistant_state(now: NodeSnapshot) -> dict[str, Any]:
    """Returns the values of all entities: those of the pool, and each number of each application's
    outputs under ``outputs``, by names such as ``door people now``."""
    outputs = {}
    for app, summary in now.applications.items():
        for camera, frames in summary.cameras.items():
            for output, value in frames.outputs.items():
                place = f"{camera} {app}" if output == app else f"{camera} {app} {output}"
                outputs.update({f"{place} {field}": n for field, n in _numbers(value)})
    return {**({} if now.pool is None else _pool_state(now.pool)), "outputs": outputs}


def _pool_state(pool: PoolView) -> dict[str, Any]:
    present = [box for box in pool.boxes if not box.away]
    return {
        "blind": pool.blind,
        "boxes": len(present),
        "load": round(100 * sum(box.load for box in present) / max(1, len(present))),
        "detections": pool.per_second,
        "in_time": None if pool.in_time is None else round(100 * pool.in_time, 1),
        "skipped": sum(pool.nothing.values()),
    }


def _numbers(output: Any) -> list[tuple[str, float]]:
    """Returns what is countable in an output (``to_json()`` of :mod:`edgesdk.values`)."""
    if not isinstance(output, dict):
        return []
    if output.get("type") == "detections":
        return [("objects", len(output["items"]))]
    return [
        (field, value)
        for field, value in output.items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    ]
