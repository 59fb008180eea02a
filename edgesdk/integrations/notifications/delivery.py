"""Delivers notifications: as JSON to a web server, and through Apprise to all other services."""

from __future__ import annotations

import hashlib
import logging
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import unquote

import msgspec

from edgesdk.errors import ConfigError, UsageError, without_traceback
from edgesdk.integrations.notifications.apprise_service import (
    AppriseService,
    PartlyUnanswered,
    Receipts,
)
from edgesdk.integrations.notifications.message import Notification, summary_of
from edgesdk.integrations.notifications.probe import ServiceProbe
from edgesdk.sinks.base import DeliveryReport, OutcomeUnknown, RecordWriter, WriterUnavailable
from edgesdk.sinks.outbox import OutboxEntry, OutboxLimits
from edgesdk.sinks.silence import Silence
from edgesdk.sinks.webhook import WebhookWriter
from edgesdk.support.background import loop_time
from edgesdk.support.redaction import HIDDEN, credentials, redact

log = logging.getLogger(__name__)

BACKLOG = OutboxLimits(records=1000, bytes=32 << 20)

_MAX_BURST = 5  # more waiting notifications than this are sent as one
_MIN_SECRET_LENGTH = 4
# Each attempt without an answer may have delivered a copy. The pauses before the second and the
# third attempt count from the service's latest silence. The last one outlasts an outage
# that no probe can see, and ends early when the service accepts another message.
_UNANSWERED_PAUSES_S = (10.0, 900.0)
# These apply while a probe finds the service down. They are finite because it may be wrong.
_OUTAGE_PAUSES_S = (60.0, 86_400.0)
_MAX_UNANSWERED = len(_UNANSWERED_PAUSES_S) + 1
_GIVEN_UP = f"{_MAX_UNANSWERED} attempts had no answer, but may have arrived"
_RELAY_AFTER_S = 20.0  # a brief failure must not move a camera
_DOWN_MEMORY_S = 300.0  # once a peer has sent the backlog, no attempt can show the outage's end


class Unsent(NamedTuple):
    """Holds a waiting *notification* without its image, and its :class:`_Progress`."""

    notification: Notification
    receipts: frozenset[str]
    unanswered: int = 0


class _Progress(NamedTuple):
    """Holds the *receipts* of a notification that has failed, and counts its *unanswered* attempts,
    alone or in a summary, by this node or a peer. *silent* is that of PartlyUnanswered, for as long
    as another service lacks the notification."""

    receipts: frozenset[str] = frozenset()
    unanswered: int = 0
    silent: frozenset[str] = frozenset()

    @property
    def has_spare_attempt(self) -> bool:
        return self.unanswered < _MAX_UNANSWERED - 1


class NotificationWriter(RecordWriter):
    """Sends the notifications of the rule *name* to *url*, and a backlog as one summary.

    The notifications that the same recipients lack join one summary, which is repeated only to
    those. A notification is given up after three attempts without an answer.

    *restored* are the entries that an earlier writer has left, and *outages* has its
    :meth:`outages`. *relay* is ``Relay.send``. *save* is called before each attempt to store
    :meth:`unsent`, so that an interrupted attempt counts too. *on_outcome* gets the id of a
    notification after each attempt, and whether it is delivered.

    Any part of a URL may be its secret, so only the scheme is ever shown. Raises ConfigError.

    Attributes:
        working_peers: The nodes that have reached the service since this one has failed to.
        warning: Says why the last image was dropped; empty if it was delivered.
    """

    kind = "notification"
    batch_records = BACKLOG.records
    batch_bytes = BACKLOG.bytes

    def __init__(
        self,
        name: str,
        url: str,
        *,
        restored: Sequence[Unsent] = (),
        outages: Mapping[str, Silence] | None = None,
        relay: Callable[[Notification, set[str]], bool] | None = None,
        save: Callable[[], None] = lambda: None,
        on_outcome: Callable[[str, bool], None] = lambda _id, _is_delivered: None,
    ) -> None:
        scheme, _, rest = url.partition("://")
        self.target = f"{scheme}://{HIDDEN}"
        parts = [part for part in re.split(r"[/?&=:@,]", rest) if len(part) >= _MIN_SECRET_LENGTH]
        self.secrets = frozenset({*parts, *map(unquote, parts), *credentials(url)})
        self.working_peers: set[str] = set()
        self.warning = ""
        self._name = name
        self._relay = relay
        self._save = save
        self._on_outcome = on_outcome
        self._progress = {
            one.notification.id: _Progress(one.receipts, one.unanswered) for one in restored
        }
        self._resumed: dict[str, _Progress] = {}
        self._in_flight: frozenset[str] = frozenset()  # ids that may be reaching the service now
        self._ended: set[str] = set()  # ids that the sink has yet to remove from its outbox
        self._texts: dict[str, Notification] = {}  # by id
        self._failure = ""
        self._last_silence_s = -math.inf  # also once the service has answered again
        self._down_since_s = 0.0
        self._down_until_s = 0.0

        self._url = url
        self._outage_key = hashlib.blake2b(f"{name} {url}".encode(), digest_size=8).hexdigest()
        self._probe: ServiceProbe | None = None
        self._is_in_outage = False
        if restored and (silence := (outages or {}).get(self._outage_key)):
            self._start_probing(silence)
            self._is_in_outage = self._probe is not None
            self._last_silence_s = loop_time()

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

    def outages(self) -> dict[str, Silence]:
        """Returns the silence that is being probed, by a key that changes with the URL."""
        probe = self._probe
        return {} if probe is None else {self._outage_key: probe.silence}

    def unsent(self, entries: Sequence[OutboxEntry]) -> list[Unsent]:
        """Describes the waiting *entries*, if one has failed. For one thread at a time."""
        in_flight = self._in_flight
        progress_by_id = self._progress.copy()
        texts = {}
        unsent = []
        for entry in entries if progress_by_id else ():
            if entry.id in self._ended:
                continue
            notification = self._texts.get(entry.id) or _decode(entry)
            texts[entry.id] = msgspec.structs.replace(notification, jpeg=None)
            receipts, unanswered, _ = progress_by_id.get(entry.id, _Progress())
            if entry.id in in_flight:
                unanswered += 1
            unsent.append(Unsent(texts[entry.id], receipts, unanswered))
        self._texts = texts
        return unsent

    def resume(self, notification_id: str, receipts: Receipts, *, is_unanswered: bool) -> None:
        """Takes the outcome of an attempt that was made before queueing. Any thread."""
        self._resumed[notification_id] = _Progress(frozenset(receipts), int(is_unanswered))

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        self._ended = set()
        for entry in entries:
            if entry.id in self._resumed:
                self._progress[entry.id] = self._resumed.pop(entry.id)

        # A full outbox discards its oldest entries.
        for discarded in self._progress.keys() - {entry.id for entry in entries}:
            del self._progress[discarded]

        if self._probe is not None and len(self._progress) == len(entries):  # a new one never waits
            self._check_service(self._probe)

        report = DeliveryReport()
        due = self._due(entries)
        for group in self._held_groups(entries, due):
            self._attempt_without_silent(group, report)
        for group in self._groups(due):
            self._attempt(group, report)
            if self._progress.get(group[-1].id) == _Progress():
                break  # it has certainly reached nobody, so the later ones join it
        self._give_up_exhausted(entries, report)
        if not self._progress:
            self._stop_probing()

        if self._progress and report.away is None:
            pause_s = min(map(self._due_s, self._progress.values())) - loop_time()
            pause_s = min(pause_s, _UNANSWERED_PAUSES_S[0])  # other services may return sooner
            if self._probe and not (self._is_in_outage or self._is_too_early_for(self._probe)):
                pause_s = 0.0  # only a probe that has seen the outage can see its end
            report.away = WriterUnavailable(self._failure, max(0.0, pause_s))
        return report

    def _is_too_early_for(self, probe: ServiceProbe) -> bool:
        """Returns whether *probe* could use up the second attempt before that is due."""
        is_due = loop_time() >= self._last_silence_s + _UNANSWERED_PAUSES_S[0]
        return probe.silence.kind == "timeout" and not (is_due or self._is_in_outage)

    def _check_service(self, probe: ServiceProbe) -> None:
        """Holds the repetitions back during an outage, and makes them due when it ends."""
        if self._is_too_early_for(probe):
            return

        finding = probe.check()
        if finding == "pending":
            # A device that acts on any request has acted on this one, so it is the second attempt.
            for key, progress in list(self._progress.items()):
                if progress.unanswered and progress.has_spare_attempt:
                    self._progress[key] = progress._replace(unanswered=progress.unanswered + 1)

        if finding in ("down", "pending"):
            self._is_in_outage = True
            return
        if finding == "up" and self._is_in_outage:
            self._last_silence_s = -math.inf
        self._stop_probing()

    def _start_probing(self, silence: Silence | None) -> None:
        if silence is None or self._is_in_outage:
            return
        has_spare_attempt = any(one.has_spare_attempt for one in self._progress.values())
        if silence.kind != "timeout" or has_spare_attempt:
            self._probe = ServiceProbe(self._url, silence)

    def _stop_probing(self) -> None:
        self._probe = None
        self._is_in_outage = False

    def _progress_of(self, entry: OutboxEntry) -> _Progress:
        return self._progress.get(entry.id, _Progress())

    def _due_s(self, progress: _Progress) -> float:
        if progress.unanswered == 0:
            return -math.inf
        if progress.unanswered >= _MAX_UNANSWERED:
            return math.inf
        is_held = self._is_in_outage and self._probe is not None and not self._probe.is_ambiguous
        pauses_s = _OUTAGE_PAUSES_S if is_held else _UNANSWERED_PAUSES_S
        return self._last_silence_s + pauses_s[progress.unanswered - 1]

    def _due(self, entries: Sequence[OutboxEntry]) -> list[OutboxEntry]:
        """Returns the entries to send now. A new one takes along all that can spare an attempt."""
        has_new_entry = len(self._progress) < len(entries)
        due = []
        for entry in entries:
            progress = self._progress_of(entry)
            joins_new_entry = has_new_entry and progress.has_spare_attempt
            if joins_new_entry or self._due_s(progress) <= loop_time():
                due.append(entry)
        return due

    def _groups(self, entries: Sequence[OutboxEntry]) -> list[list[OutboxEntry]]:
        """Returns the entries of each message to send, with those that nobody has at the end."""
        by_receipts: dict[frozenset[str], list[OutboxEntry]] = {}
        for entry in entries:
            by_receipts.setdefault(self._progress_of(entry).receipts, []).append(entry)

        for_all = by_receipts.pop(frozenset(), [])
        if len(for_all) > _MAX_BURST or any(entry.id in self._progress for entry in for_all):
            return [*by_receipts.values(), for_all]
        return [*by_receipts.values(), *([entry] for entry in for_all)]

    def _held_groups(
        self, entries: Sequence[OutboxEntry], due: list[OutboxEntry]
    ) -> list[list[OutboxEntry]]:
        """Groups the entries that wait for a silent service, and that another service lacks."""
        due_ids = {entry.id for entry in due}
        by_progress: dict[_Progress, list[OutboxEntry]] = {}
        for entry in entries:
            progress = self._progress_of(entry)
            if progress.silent and entry.id not in due_ids:
                by_progress.setdefault(progress, []).append(entry)
        return list(by_progress.values())

    def _attempt_without_silent(self, group: list[OutboxEntry], report: DeliveryReport) -> None:
        """Sends *group* to the other services, which need not wait for the silent ones."""
        progress = self._progress_of(group[-1])
        skipped = progress.silent - progress.receipts
        receipts = set(progress.receipts | skipped)
        try:
            self.send(_summary(group), receipts)
        except WriterUnavailable as error:
            # If these fall silent too, all wait for the last attempt together.
            is_last_left = skipped and not progress.has_spare_attempt
            if not (is_last_left and isinstance(error, OutcomeUnknown)):
                self._note_failure(group, receipts - skipped, error)
                return

        for entry in group:
            self._progress[entry.id] = _Progress(frozenset(receipts - skipped), progress.unanswered)
        if not skipped:
            self._end(group, "", report)

    def _attempt(self, group: list[OutboxEntry], report: DeliveryReport) -> None:
        """Sends *group* as one message, and adds the outcome to *report*."""
        receipts = set(self._progress_of(group[-1]).receipts)
        is_for_all = not receipts
        try:
            # While the service is down, an interrupted attempt has most likely not reached it.
            with self._saved_as_unanswered([] if self.is_down else group):
                refusal = self.send(_summary(group), receipts)
        except OutcomeUnknown as error:
            self._note_failure(group, receipts, error)
            self._last_silence_s = loop_time()
            self._start_probing(error.silence)
            if is_for_all:
                self._note_down(is_down=False)
        except WriterUnavailable as error:
            self._note_failure(group, receipts, error)
            if is_for_all:
                self._note_down(is_down=not receipts)
            if receipts or not self._relay_all(group, report):
                report.away = without_traceback(error)
        else:
            self._last_silence_s = -math.inf
            self._stop_probing()
            self._note_down(is_down=False)
            self._end(group, refusal, report)

    def _relay_all(self, group: list[OutboxEntry], report: DeliveryReport) -> bool:
        """Offers *group* to the peers if the outage has lasted. Returns whether all of it is sent.

        A peer gets no last attempt, since its silence may mean that it is unreachable too.
        """
        offered = [entry for entry in group if self._progress_of(entry).has_spare_attempt]
        has_lasted = loop_time() - self._down_since_s >= _RELAY_AFTER_S
        if self._relay is None or not offered or not has_lasted:
            return False

        try:
            is_sent = self._relay(_summary(offered), self.working_peers)
        except OutcomeUnknown as error:
            self._note_failure(offered, set(), error)
            return False

        if is_sent:
            self._end(offered, "", report)
        return is_sent and offered == group

    @contextmanager
    def _saved_as_unanswered(self, group: list[OutboxEntry]) -> Iterator[None]:
        self._in_flight = frozenset(entry.id for entry in group)
        try:
            if self._progress:
                self._save()
            yield
        finally:
            self._in_flight = frozenset()

    def _note_failure(
        self, group: list[OutboxEntry], receipts: Receipts, error: WriterUnavailable
    ) -> None:
        self._failure = str(error)
        abandoned = []
        for entry in group:
            progress = self._progress_of(entry)._replace(receipts=frozenset(receipts))
            if isinstance(error, PartlyUnanswered) and not progress.has_spare_attempt:
                # The silent services have had the last attempt, which the others keep.
                progress = _Progress(error.silent | receipts, progress.unanswered, error.silent)
                abandoned.append(entry)
            elif isinstance(error, PartlyUnanswered):
                silent = progress.silent | error.silent
                progress = _Progress(progress.receipts, progress.unanswered + 1, silent)
            elif isinstance(error, OutcomeUnknown):
                progress = _Progress(progress.receipts, progress.unanswered + 1)
            self._progress[entry.id] = progress
            self._on_outcome(entry.id, False)

        if abandoned:
            self._warn_of_giving_up(
                abandoned, f"{_GIVEN_UP}; the URL's other services still get them"
            )

    def _give_up_exhausted(self, entries: Sequence[OutboxEntry], report: DeliveryReport) -> None:
        exhausted = [one for one in entries if self._progress_of(one).unanswered >= _MAX_UNANSWERED]
        if not exhausted:
            return

        self._end(exhausted, _GIVEN_UP, report)
        self._warn_of_giving_up(exhausted, _GIVEN_UP)

    def _warn_of_giving_up(self, exhausted: list[OutboxEntry], reason: str) -> None:
        log.warning(
            "notifications.%s: giving up on %d message(s) since %s: %s; check that the service "
            "answers its requests",
            self._name,
            len(exhausted),
            f"{_decode(exhausted[0]).time:%Y-%m-%d %H:%M:%S}",
            reason,
        )

    def _end(self, group: list[OutboxEntry], refusal: str, report: DeliveryReport) -> None:
        for entry in group:
            self._ended.add(entry.id)
            self._progress.pop(entry.id, None)
            self._on_outcome(entry.id, not refusal)
            if refusal:
                report.refused[entry.sequence] = refusal
            else:
                report.done.append(entry.sequence)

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


def _summary(group: Sequence[OutboxEntry]) -> Notification:
    return summary_of([_decode(entry) for entry in group])


def _decode(entry: OutboxEntry) -> Notification:
    return msgspec.json.decode(entry.payload, type=Notification)
