"""Delivers notifications: as JSON to a web server, and through Apprise to all other services."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from urllib.parse import unquote

import msgspec

from edgesdk.errors import ConfigError, UsageError, without_traceback
from edgesdk.integrations.notifications.apprise_service import AppriseService, Receipts
from edgesdk.integrations.notifications.message import Notification, summary_of
from edgesdk.sinks.base import DeliveryReport, OutcomeUnknown, RecordWriter, WriterUnavailable
from edgesdk.sinks.outbox import OutboxEntry, OutboxLimits
from edgesdk.sinks.webhook import WebhookWriter
from edgesdk.support.redaction import HIDDEN, credentials, redact

log = logging.getLogger(__name__)

BACKLOG = OutboxLimits(records=1000, bytes=32 << 20)

_MAX_BURST = 5  # more waiting notifications than this are sent as one
_MIN_SECRET_LENGTH = 4
# Each attempt without an answer may have delivered a copy. The pauses outlast a service's restart.
_UNANSWERED_PAUSES_S = (10.0, 60.0)
_MAX_INCOMPLETE = 5


@dataclass
class _Message:
    """Holds what is sent for the entries with these *sequences*, and how far that has got."""

    notification: Notification
    sequences: list[int]
    receipts: Receipts = field(default_factory=set)
    unanswered: int = 0

    @property
    def may_have_arrived(self) -> bool:
        return bool(self.receipts or self.unanswered)


class NotificationWriter(RecordWriter):
    """Sends the notifications of the rule *name* to *url*, and a backlog as one summary.

    A message that some recipient may have is incomplete. It joins no summary, delays no later
    message, and is repeated only to those who lack it.

    Any part of a URL may be its secret, so only the scheme is ever shown. Raises ConfigError.

    Attributes:
        is_down: Whether the newest message has reached nobody.
        warning: Says why the last image was dropped; empty if it was delivered.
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
        self.is_down = False
        self.warning = ""
        self._name = name
        self._incomplete: list[_Message] = []  # the oldest first
        try:
            is_web_server = scheme.lower() in ("http", "https")
            self._service = WebhookWriter(url, 1, {}) if is_web_server else AppriseService(url)
        except UsageError as error:
            reason = redact(str(error), self.secrets)
            raise ConfigError(f"notifications.{name}.url: {reason}") from None

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        waiting = {entry.sequence: entry for entry in entries}
        # A full outbox discards its oldest entries.
        self._incomplete = [one for one in self._incomplete if one.sequences[-1] in waiting]
        for message in self._incomplete:
            for sequence in message.sequences:
                waiting.pop(sequence, None)

        report = DeliveryReport()
        while self._incomplete and self._attempt(self._incomplete[0], report):
            del self._incomplete[0]

        for message in self._messages_of(list(waiting.values())):
            has_ended = self._attempt(message, report)
            self.is_down = not has_ended and not message.may_have_arrived
            if self.is_down:
                break
            if not has_ended:
                self._incomplete.append(message)

        while len(self._incomplete) > _MAX_INCOMPLETE:
            report.refused |= dict.fromkeys(self._incomplete.pop(0).sequences, str(report.away))
        return report

    def _messages_of(self, entries: Sequence[OutboxEntry]) -> list[_Message]:
        is_backlog = bool(entries) and (self.is_down or len(entries) > _MAX_BURST)
        messages = []
        for group in [entries] if is_backlog else [[entry] for entry in entries]:
            backlog = [msgspec.json.decode(entry.payload, type=Notification) for entry in group]
            messages.append(_Message(summary_of(backlog), [entry.sequence for entry in group]))
        return messages

    def _attempt(self, message: _Message, report: DeliveryReport) -> bool:
        """Sends *message*, and adds the outcome to *report*. Returns whether that is final."""
        try:
            refusal = self.send(message.notification, message.receipts)
        except WriterUnavailable as error:
            is_unanswered = isinstance(error, OutcomeUnknown)
            message.unanswered += is_unanswered
            if message.unanswered <= len(_UNANSWERED_PAUSES_S):
                if is_unanswered:
                    error.retry_after = _UNANSWERED_PAUSES_S[message.unanswered - 1]
                report.away = without_traceback(error)
                return False
            refusal = f"{message.unanswered} attempts had no answer, but may have arrived: {error}"

        if refusal:
            report.refused |= dict.fromkeys(message.sequences, refusal)
        else:
            report.done += message.sequences
        return True

    def send(self, notification: Notification, receipts: Receipts) -> str:
        """Sends *notification* to the recipients without *receipts*, if need be without its image.

        Returns why the service has rejected it for good; empty if all have taken it. Raises
        WriterUnavailable. Its message and the result may contain :attr:`secrets`.
        """
        if notification.jpeg is None:
            return self._send_once(notification, receipts)

        if isinstance(self._service, WebhookWriter):  # the server may limit the size
            image_loss = self._send_once(notification, receipts)
        else:
            image_loss = self._send_with_attachment(self._service, notification, receipts)

        refusal = ""
        if image_loss:
            refusal = self._send_once(msgspec.structs.replace(notification, jpeg=None), receipts)
        if not refusal:
            self._note_image(image_loss)
        return refusal

    def _note_image(self, loss: str) -> None:
        previous = self.warning
        reason = redact(loss, self.secrets).rstrip(".")
        self.warning = loss and (
            f"notifications.{self._name} was sent without its image: {reason}; "
            "allow attachments on the service, or set image = false"
        )
        if self.warning and self.warning != previous:
            log.warning("%s", self.warning)

    @staticmethod
    def _send_with_attachment(
        service: AppriseService, notification: Notification, receipts: Receipts
    ) -> str:
        """Returns why it must be sent without its image; empty if it was sent."""
        if not service.takes_images:
            return "the service takes no attachments"
        try:
            service.send(notification, receipts)
        except OutcomeUnknown:
            raise
        except (WriterUnavailable, OSError) as error:  # Apprise does not say if the image is why
            return str(error)
        return ""

    def _send_once(self, notification: Notification, receipts: Receipts) -> str:
        if isinstance(self._service, AppriseService):
            self._service.send(notification, receipts)
            return ""

        entry = OutboxEntry(0, notification.id, "", msgspec.json.encode(notification))
        report = self._service.deliver([entry])
        if report.away is not None:
            raise report.away
        return report.refused.get(entry.sequence, "")

    def abort(self) -> None:
        if isinstance(self._service, WebhookWriter):
            self._service.abort()

    def close(self) -> None:
        if isinstance(self._service, WebhookWriter):
            self._service.close()
