"""Result sinks: JSON lines files, Python callbacks, MQTT brokers and webhooks.

Each sink has a bounded outbox and a delivery thread; see :class:`edgesdk.sinks.base.Sink`. The MQTT
and HTTP libraries are imported only when such a sink is opened.
"""

from edgesdk.sinks.base import DeliveryReport, RecordWriter, Sink, SinkSet, WriterUnavailable
from edgesdk.sinks.outbox import OutboxEntry

__all__ = [
    "DeliveryReport",
    "OutboxEntry",
    "RecordWriter",
    "Sink",
    "SinkSet",
    "WriterUnavailable",
]
