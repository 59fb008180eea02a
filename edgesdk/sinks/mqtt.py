"""Publishes records to an MQTT 3.1.1 broker with QoS 1."""

from __future__ import annotations

import contextlib
import re
import secrets
import threading
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.errors import SinkError, UsageError
from edgesdk.sinks.base import DeliveryReport, Record, RecordWriter, Sink, WriterUnavailable
from edgesdk.sinks.mqtt_broker import MqttBroker
from edgesdk.sinks.outbox import DiskOutbox, OutboxEntry, OutboxLimits
from edgesdk.support.redaction import credentials, redact_url

if TYPE_CHECKING:
    from paho.mqtt.client import Client

_CONNECT_S = 5.0
_ACKNOWLEDGE_S = 10.0
_KEEPALIVE_S = 30
_MAX_DISCONNECTS = 8  # caused by one record, beyond which it is discarded
_TOPIC_BYTES = 65535
_WILDCARDS = "+#\x00"


class MqttSink(Sink):
    """Publishes each record as JSON to *topic* at ``mqtt://[user:password@]host[:port]``.

    ``mqtts://`` uses TLS, verified against the system's CAs or those in the file *authorities*.
    ``{app}`` and ``{camera}`` in *topic* are replaced with the record's values. A record is removed
    from the outbox file *outbox* when the broker acknowledges it (PUBACK). A record that, sent
    alone, makes the broker disconnect eight times in a row is discarded and counted.

    Raises UsageError for an invalid URL, topic or CA file, and SinkError if the outbox is in use.
    """

    def __init__(
        self,
        url: str,
        topic: str = "edgesdk/{app}/{camera}",
        *,
        outbox: Path,
        name: str | None = None,
        limits: OutboxLimits | None = None,
        authorities: str | Path | None = None,
    ) -> None:
        writer = _MqttWriter(url, topic, authorities)
        super().__init__(
            name or f"mqtt:{writer.target}",
            writer,
            DiskOutbox(outbox, limits or OutboxLimits()),
        )


class _MqttWriter(RecordWriter):
    kind = "mqtt"
    batch_bytes = 4 << 20

    def __init__(self, url: str, topic: str, authorities: str | Path | None) -> None:
        self.target = f"{redact_url(url)} {topic}"
        self.secrets = credentials(url)
        self._broker = MqttBroker(url, authorities, user_of="MQTT sink", option="authorities")
        is_too_long = len(topic.encode(errors="replace")) > _TOPIC_BYTES // 2
        if not topic or is_too_long or set(topic) & set(_WILDCARDS):
            raise UsageError(
                f"MQTT sink: topic {topic!r}: expected a topic to publish to, without + and #"
            )

        self._topic = topic
        self._client: Client | None = None
        self._changed = threading.Condition()
        self._acknowledged: set[int] = set()
        self._connected = False
        self._disconnect_reason: str | None = None
        self._aborted = False
        # The record on which the broker last disconnected, and how often in a row it did.
        self._suspect_sequence: int | None = None
        self._suspect_disconnects = 0

    def open(self) -> None:
        if find_spec("paho") is None:
            raise SinkError("the MQTT sink needs the package paho-mqtt: pip install paho-mqtt")

    def route(self, record: Record) -> str:
        topic = self._topic
        for part in ("app", "camera"):
            name = record[part] if isinstance(record, Mapping) else getattr(record, part)
            # These characters are not allowed within a topic level.
            topic = topic.replace(f"{{{part}}}", re.sub(r"[+#/\0]", "_", str(name)))
        return topic

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        client = self._connect()
        with self._changed:
            self._acknowledged.clear()
        sequence_by_mid = {
            client.publish(entry.route, entry.payload, qos=1).mid: entry.sequence
            for entry in entries
        }
        with self._changed:
            self._changed.wait_for(
                lambda: (
                    self._acknowledged >= sequence_by_mid.keys()
                    or self._disconnect_reason
                    or self._aborted
                ),
                _ACKNOWLEDGE_S,
            )
            done = [sequence_by_mid[mid] for mid in self._acknowledged & sequence_by_mid.keys()]
            disconnect_reason = self._disconnect_reason

        if len(done) == len(entries):
            self._suspect_sequence = None
            self.batch_records = 64
            return DeliveryReport(done=done)

        unavailable = WriterUnavailable(
            disconnect_reason or f"no acknowledgement from the broker within {_ACKNOWLEDGE_S:.0f} s"
        )
        delivery = self._count_disconnect(entries, done, unavailable)
        self.close()
        return delivery

    def _count_disconnect(
        self, entries: Sequence[OutboxEntry], done: list[int], unavailable: WriterUnavailable
    ) -> DeliveryReport:
        """Counts broker disconnects caused by a record, so that it is eventually discarded."""
        if done or self._aborted or self._disconnect_reason is None:
            self._suspect_sequence = None
            return DeliveryReport(done=done, away=unavailable)

        first = entries[0]
        if self._suspect_sequence == first.sequence:
            self._suspect_disconnects += 1
        else:
            self._suspect_disconnects = 1
        self._suspect_sequence = first.sequence
        self.batch_records = 1  # to find out whether this record alone is the cause
        if len(entries) == 1 and self._suspect_disconnects > _MAX_DISCONNECTS:
            self._suspect_sequence = None
            reason = (
                f"the broker closes the connection on record {first.id} ({len(first.payload)} "
                "bytes)"
            )
            return DeliveryReport(refused={first.sequence: reason})
        return DeliveryReport(away=unavailable)

    def abort(self) -> None:
        with self._changed:
            self._aborted = True
            self._changed.notify_all()

    def close(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(OSError, ValueError):
                client.disconnect()
            client.loop_stop()

    def _connect(self) -> Client:
        if self._client is not None and self._disconnect_reason is None:
            return self._client

        self.close()
        client = self._new_client()
        with self._changed:
            self._connected = False
            self._disconnect_reason = None
        try:
            client.connect(self._broker.host, self._broker.port, _KEEPALIVE_S)
        except OSError as error:
            reason = self._broker.tls_failure(error) or f"cannot reach the broker: {error}"
            raise WriterUnavailable(reason) from None
        client.loop_start()
        self._client = client

        with self._changed:
            self._changed.wait_for(
                lambda: self._connected or self._disconnect_reason or self._aborted, _CONNECT_S
            )
            if self._connected and self._disconnect_reason is None:
                return client
            disconnect_reason = self._disconnect_reason or "no response from the broker"
        self.close()
        raise WriterUnavailable(disconnect_reason)

    def _new_client(self) -> Client:
        from paho.mqtt.client import Client, MQTTv311
        from paho.mqtt.enums import CallbackAPIVersion

        client = Client(
            CallbackAPIVersion.VERSION2,
            client_id=f"edgesdk-{secrets.token_hex(6)}",
            protocol=MQTTv311,
            reconnect_on_failure=False,
        )
        client.connect_timeout = _CONNECT_S
        client.max_inflight_messages_set(64)
        self._broker.configure(client)

        def on_connect(_client: Any, _data: Any, _flags: Any, reason: Any, _details: Any) -> None:
            with self._changed:
                if reason.is_failure:
                    self._disconnect_reason = f"the broker refused the connection: {reason}"
                else:
                    self._connected = True
                self._changed.notify_all()

        def on_disconnect(
            _client: Any, _data: Any, _flags: Any, reason: Any, _details: Any
        ) -> None:
            with self._changed:
                hint = "" if self._connected else f"; {self._broker.early_close_hint()}"
                self._disconnect_reason = (
                    self._disconnect_reason or f"the broker closed the connection: {reason}{hint}"
                )
                self._changed.notify_all()

        def on_publish(_client: Any, _data: Any, mid: int, _reason: Any, _details: Any) -> None:
            with self._changed:
                self._acknowledged.add(mid)
                self._changed.notify_all()

        client.on_connect = on_connect
        client.on_disconnect = on_disconnect
        client.on_publish = on_publish
        return client
