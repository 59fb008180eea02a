"""Delivers notifications: as JSON to a web server, and through Apprise to all other services."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple
from urllib.parse import unquote

import msgspec

from edgesdk.errors import ConfigError, UsageError, without_traceback
from edgesdk.integrations.notifications.apprise_service import AppriseService, Receipts
from edgesdk.integrations.notifications.message import Notification, summary_of
from edgesdk.sinks.base import DeliveryReport, OutcomeUnknown, RecordWriter, WriterUnavailable
from edgesdk.sinks.outbox import OutboxEntry, OutboxLimits
from edgesdk.sinks.webhook import WebhookWriter
from edgesdk.support.background import loop_time
from edgesdk.support.redaction import HIDDEN, credentials, redact

log = logging.getLogger(__name__)

BACKLOG = OutboxLimits(records=1000, bytes=32 << 20)

_MAX_BURST = 5  # more waiting notifications than this are sent as one
_MIN_SECRET_LENGTH = 4
# Each attempt without an answer may have delivered a copy, so the pauses grow with the outage.
_FIRST_UNANSWERED_PAUSE_S = 10.0
_UNANSWERED_PAUSE_S = 60.0
_PAUSE_SHARE_OF_OUTAGE = 0.5
_RELAY_AFTER_S = 20.0  # a brief failure must not move a camera
_DOWN_MEMORY_S = 300.0  # once a peer has sent the backlog, no attempt can show the outage's end


class Unsent(NamedTuple):
    """Holds a waiting *notification* without its image, and the *receipts* that it has."""

    notification: Notification
    receipts: frozenset[str]


class _Progress(NamedTuple):
    """Holds the *receipts* of a notification that has failed, and when to repeat it."""

    receipts: frozenset[str] = frozenset()
    due_s: float = 0.0


class NotificationWriter(RecordWriter):
    """Sends the notifications of the rule *name* to *url*, and a backlog as one summary.

    The notifications that the same recipients lack join one summary, which is repeated only to
    those. *restored* are the entries that an earlier writer has left. *relay* is ``Relay.send``.

    Any part of a URL may be its secret, so only the scheme is ever shown. Raises ConfigError.

    Attributes:
        working_peers: The nodes that have reached the service since this one has failed to.
        warning: Says why the last image was dropped; empty if it was delivered.
    """

    kind = "notification"
    batch_records = BACKLOG.records
    batch_bytes = BACKLOG.bytes
    longest_pause_s = 60.0

    def __init__(
        self,
        name: str,
        url: str,
        *,
        restored: Sequence[Unsent] = (),
        relay: Callable[[Notification, set[str]], bool] | None = None,
    ) -> None:
        scheme, _, rest = url.partition("://")
        self.target = f"{scheme}://{HIDDEN}"
        parts = [part for part in re.split(r"[/?&=:@,]", rest) if len(part) >= _MIN_SECRET_LENGTH]
        self.secrets = frozenset({*parts, *map(unquote, parts), *credentials(url)})
        self.working_peers: set[str] = set()
        self.warning = ""
        self._name = name
        self._relay = relay
        self._progress = {one.notification.id: _Progress(one.receipts) for one in restored}
        self._texts: dict[str, Notification] = {}  # by id
        self._failure = ""
        self._unanswered_since_s: float | None = None
        self._down_since_s = 0.0
        self._down_until_s = 0.0
        try:
            is_web_server = scheme.lower() in ("http", "https")
            self._service = WebhookWriter(url, 1, {}) if is_web_server else AppriseService(url)
        except UsageError as error:
            reason = redact(str(error), self.secrets)
            raise ConfigError(f"notifications.{name}.url: {reason}") from None

    @property
    def is_down(self) -> bool:
        """Returns whether the latest attempt has certainly reached nobody."""
        return loop_time() < self._down_until_s

    def unsent(self, entries: Sequence[OutboxEntry]) -> list[Unsent]:
        """Describes the waiting *entries*, if one has failed. For one thread besides the sink's."""
        progress = self._progress.copy()
        texts = {}
        for entry in entries if progress else ():
            notification = self._texts.get(entry.id) or _decode(entry)
            texts[entry.id] = msgspec.structs.replace(notification, jpeg=None)
        self._texts = texts
        return [
            Unsent(text, progress.get(text.id, _Progress()).receipts) for text in texts.values()
        ]

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        # A full outbox discards its oldest entries.
        for discarded in self._progress.keys() - {entry.id for entry in entries}:
            del self._progress[discarded]
        has_new_entry = len(self._progress) < len(entries)

        report = DeliveryReport()
        for group in self._groups(entries):
            progress = self._progress.get(group[-1].id, _Progress())
            if has_new_entry or progress.due_s <= loop_time():
                self._attempt(group, set(progress.receipts), report)
            if (failed := self._progress.get(group[-1].id)) and not failed.receipts:
                break  # the later ones join it

        if not self._progress:
            self._unanswered_since_s = None
        elif report.away is None:
            pause_s = min(progress.due_s for progress in self._progress.values()) - loop_time()
            report.away = WriterUnavailable(self._failure, min(pause_s, self.longest_pause_s))
        return report

    def _groups(self, entries: Sequence[OutboxEntry]) -> list[list[OutboxEntry]]:
        """Returns the entries of each message to send, with those that nobody has at the end."""
        by_receipts: dict[frozenset[str], list[OutboxEntry]] = {}
        for entry in entries:
            receipts = self._progress.get(entry.id, _Progress()).receipts
            by_receipts.setdefault(receipts, []).append(entry)

        for_all = by_receipts.pop(frozenset(), [])
        if len(for_all) > _MAX_BURST or any(entry.id in self._progress for entry in for_all):
            return [*by_receipts.values(), for_all]
        return [*by_receipts.values(), *([entry] for entry in for_all)]

    def _attempt(
        self, group: list[OutboxEntry], receipts: Receipts, report: DeliveryReport
    ) -> None:
        """Sends *group* as one message, and adds the outcome to *report*."""
        try:
            refusal = self._send_or_relay(summary_of(list(map(_decode, group))), receipts)
        except WriterUnavailable as error:
            self._failure = str(error)
            due_s = 0.0
            if isinstance(error, OutcomeUnknown):
                due_s = loop_time() + self._unanswered_pause_s()
            else:
                report.away = without_traceback(error)
            self._progress |= {entry.id: _Progress(frozenset(receipts), due_s) for entry in group}
            return

        for entry in group:
            self._progress.pop(entry.id, None)
            if refusal:
                report.refused[entry.sequence] = refusal
            else:
                report.done.append(entry.sequence)

    def _unanswered_pause_s(self) -> float:
        if self._unanswered_since_s is None:
            self._unanswered_since_s = loop_time()
            return _FIRST_UNANSWERED_PAUSE_S
        outage_s = loop_time() - self._unanswered_since_s
        return max(_UNANSWERED_PAUSE_S, outage_s * _PAUSE_SHARE_OF_OUTAGE)

    def _send_or_relay(self, notification: Notification, receipts: Receipts) -> str:
        """Calls :meth:`send`, and turns to the peers if that keeps reaching nobody."""
        is_for_all = not receipts
        try:
            refusal = self.send(notification, receipts)
        except WriterUnavailable as error:
            if is_for_all:
                self._note_down(is_down=not receipts and not isinstance(error, OutcomeUnknown))
            has_lasted = self.is_down and loop_time() - self._down_since_s >= _RELAY_AFTER_S
            if (
                is_for_all
                and has_lasted
                and self._relay
                and self._relay(notification, self.working_peers)
            ):
                return ""
            raise
        self._note_down(is_down=False)
        return refusal

    def _note_down(self, *, is_down: bool) -> None:
        if not self.is_down:
            self._down_since_s = loop_time()
            self.working_peers = set()
        self._down_until_s = loop_time() + _DOWN_MEMORY_S if is_down else 0.0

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


def _decode(entry: OutboxEntry) -> Notification:
    return msgspec.json.decode(entry.payload, type=Notification)
