"""Result sinks: JSON lines files, Python callbacks, MQTT brokers and webhooks.

Each sink has a bounded outbox and a delivery thread; see :class:`edgesdk.sinks.base.Sink`. The MQTT
and HTTP libraries are imported only when such a sink is opened.
"""

from typing import TYPE_CHECKING

from edgesdk.sinks.base import DeliveryReport, RecordWriter, Sink, SinkSet, WriterUnavailable
from edgesdk.sinks.outbox import OutboxEntry
from edgesdk.support import deprecated

__all__ = [
    "CallbackSink",
    "DeliveryReport",
    "JsonLinesSink",
    "MqttSink",
    "OutboxEntry",
    "RecordWriter",
    "Sink",
    "SinkSet",
    "WebhookSink",
    "WriterUnavailable",
]


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        return deprecated.module_attribute(__name__, name)
