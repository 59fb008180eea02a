"""Delivers notifications: as JSON to a web server, and through Apprise to all other services."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from urllib.parse import unquote

import msgspec

from edgesdk.errors import ConfigError, UsageError
from edgesdk.integrations.notifications.message import Notification, summary_of
from edgesdk.sinks.base import DeliveryReport, RecordWriter, WriterUnavailable
from edgesdk.sinks.outbox import OutboxEntry, OutboxLimits
from edgesdk.sinks.webhook import WebhookWriter
from edgesdk.support.redaction import HIDDEN, credentials, redact

BACKLOG = OutboxLimits(records=1000, bytes=32 << 20)

_MAX_BURST = 5  # more waiting notifications than this are sent as one
_MIN_SECRET_LENGTH = 4
_SEND_TIMEOUT_S = 60


class NotificationWriter(RecordWriter):
    """Sends the notifications of the rule *name* to *url*, and a backlog as one summary.

    Any part of a URL may be its secret, so only the scheme is ever shown. Raises ConfigError.
    """

    kind = "notification"
    batch_records = BACKLOG.records
    batch_bytes = BACKLOG.bytes
    longest_pause_s = 60.0

    def __init__(self, name: str, url: str) -> None:
        scheme, _, rest = url.partition("://")
        self.target = f"{scheme}://{HIDDEN}"
        parts = [part for part in re.split(r"[/?&=:@,]", rest) if len(part) >= _MIN_SECRET_LENGTH]
        self.secrets = frozenset({*parts, *map(unquote, parts), *credentials(url)})
        self._has_failed = False
        try:
            is_web_server = scheme.lower() in ("http", "https")
            self._service = WebhookWriter(url, 1, {}) if is_web_server else _AppriseWriter(url)
        except UsageError as error:
            reason = redact(str(error), self.secrets)
            raise ConfigError(f"notifications.{name}.url: {reason}") from None

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        is_backlog = self._has_failed or len(entries) > _MAX_BURST
        groups = [entries] if is_backlog else [[entry] for entry in entries]

        report = DeliveryReport()
        for group in groups:
            backlog = [msgspec.json.decode(entry.payload, type=Notification) for entry in group]
            try:
                refusal = self.send(summary_of(backlog))
            except WriterUnavailable as error:
                report.away = error
                break
            sequences = [entry.sequence for entry in group]
            if refusal:
                report.refused |= dict.fromkeys(sequences, refusal)
            else:
                report.done += sequences
        self._has_failed = report.away is not None
        return report

    def send(self, notification: Notification) -> str:
        """Returns why the service has rejected *notification* for good; empty if it has taken it.

        Raises WriterUnavailable. Its message and the result may contain :attr:`secrets`.
        """
        entry = OutboxEntry(0, notification.id, "", msgspec.json.encode(notification))
        report = self._service.deliver([entry])
        if report.away is not None:
            raise report.away
        if report.refused and notification.jpeg is not None:  # the server may limit the size
            return self.send(msgspec.structs.replace(notification, jpeg=None))
        return report.refused.get(entry.sequence, "")

    def abort(self) -> None:
        self._service.abort()

    def close(self) -> None:
        self._service.close()


class _AppriseWriter(RecordWriter):
    def __init__(self, url: str) -> None:
        try:
            import apprise
        except ModuleNotFoundError:
            raise UsageError("needs Apprise: install edgesdk with its extra [notify]") from None

        logging.getLogger("apprise").propagate = False  # its messages contain parts of URLs
        asset = apprise.AppriseAsset(app_id="edgesdk", app_desc="edgesdk", async_mode=False)
        asset.image_url_mask = ""  # or some services would show Apprise's logo
        self._apprise = apprise.Apprise(asset=asset)
        if not self._apprise.add(url):
            raise UsageError(
                "Apprise cannot use it; see the form of each service's URL in Apprise's manual"
            )

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        (entry,) = entries
        notification = msgspec.json.decode(entry.payload, type=Notification)
        failure = self._notify(notification, notification.jpeg)
        if failure and notification.jpeg is not None:  # the service may accept no attachments
            failure = self._notify(notification, None)
        if failure:
            return DeliveryReport(away=WriterUnavailable(failure))
        return DeliveryReport(done=[entry.sequence])

    def _notify(self, notification: Notification, jpeg: bytes | None) -> str:
        """Returns why sending has failed; empty if it has not."""
        from apprise import NotifyFormat
        from apprise.attachment.memory import AttachMemory

        image = None
        if jpeg is not None:
            image = AttachMemory(jpeg, "event.jpg", "image/jpeg")  # type: ignore[no-untyped-call]
        result = self._apprise.notify(
            body=notification.message,
            title=notification.title,
            body_format=NotifyFormat.TEXT,
            attach=image,
            timeout=_SEND_TIMEOUT_S,
        )
        if result:
            return ""
        messages = [entry.message for entry in result.logs()]
        return messages[0] if messages else "the service has not accepted the notification"
