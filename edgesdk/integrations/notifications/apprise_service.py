"""Sends a notification through Apprise, to those of its recipients that do not have it yet."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import sys
import traceback
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from edgesdk.errors import UsageError
from edgesdk.integrations.notifications.message import Notification
from edgesdk.sinks.base import OutcomeUnknown, WriterUnavailable
from edgesdk.sinks.silence import Silence, SilenceKind, origin_of
from edgesdk.support.files import memory_file

if TYPE_CHECKING:
    from apprise import AppriseResult, NotifyLogEntry
    from apprise.attachment.base import AttachBase

Receipts = set[str]
"""The parts of one notification that recipients have accepted."""

_ANSWER_S = 30.0  # Apprise's own 4 s are too short for a service that stores an image
_RECIPIENT_S = 2 * _ANSWER_S
# How the log of Apprise shows a request that was sent, but not answered by the service itself.
_UNANSWERED = re.compile(
    r"Read timed out|Connection (aborted|broken|unexpectedly closed)|error=504"
)
# The functions of urllib3 and smtplib that fail with the same texts before a message is sent.
_SETUP_FUNCTIONS = frozenset({"connect", "ehlo", "starttls", "login"})


class PartlyUnanswered(OutcomeUnknown):
    """Some of a URL's services have not answered, and another certainly lacks the notification.

    *silent* are the receipts with which a later attempt skips the former.
    """

    def __init__(self, message: str, silent: frozenset[str], silence: Silence | None) -> None:
        super().__init__(message, silence=silence)
        self.silent = silent


class AppriseService:
    """Sends to the service at *url*. Not thread-safe. Raises UsageError.

    Attributes:
        takes_images: Whether Apprise can send attachments to it.
    """

    def __init__(self, url: str) -> None:
        try:
            import apprise
        except ModuleNotFoundError:
            raise UsageError("needs Apprise: install edgesdk with its extra [notify]") from None

        apprise_log = logging.getLogger("apprise")
        apprise_log.propagate = False  # its messages contain parts of URLs
        apprise_log.setLevel(logging.DEBUG)  # only these tell a timeout from a refusal
        asset = apprise.AppriseAsset(
            app_id="edgesdk", app_desc="edgesdk", async_mode=False, service_timeout=0
        )
        asset.image_url_mask = ""  # or some services would show Apprise's logo
        self._apprise = apprise.Apprise(asset=asset)
        if not self._apprise.add(url):
            raise UsageError(
                "Apprise cannot use it; see the form of each service's URL in Apprise's manual"
            )

        self._url = unquote(url)
        self._plugins: list[Any] = list(self._apprise)  # Apprise splits a list of URLs
        self.takes_images = any(plugin.attachment_support for plugin in self._plugins)
        for plugin in self._plugins:
            plugin.retry = 0
            if "rto=" not in url:
                plugin.socket_read_timeout = _ANSWER_S

    def send(self, notification: Notification, receipts: Receipts) -> None:
        """Sends what *receipts* lacks, and adds what is accepted to them.

        Raises WriterUnavailable, or OutcomeUnknown, unless every recipient now has it.
        """
        from apprise import NotifyFormat

        silent: set[str] = set()
        silence: Silence | None = None
        foreign_entries: set[NotifyLogEntry] = set()  # their times tell equal texts apart

        def note_silence(entry: NotifyLogEntry, plugin: Any) -> None:
            nonlocal silence
            if _is_in_finalizer():
                foreign_entries.add(entry)
            elif _UNANSWERED.search(entry.message) and not _is_handling_setup_error():
                silent.update(one.service_receipt for one in checklists if one.plugin is plugin)
                silence = silence or _logged_silence(entry.message, plugin.verify_certificate)

        checklists = [
            _Checklist(plugin, place, receipts) for place, plugin in enumerate(self._plugins)
        ]
        image, close_image = _attachment(notification.jpeg) if notification.jpeg else (None, None)
        result = self._apprise.notify(
            body=notification.message,
            title=notification.title,
            body_format=NotifyFormat.TEXT,
            attach=image,
            timeout=_RECIPIENT_S * sum(map(len, self._plugins)),
            log_level=logging.DEBUG,
            log_callback=note_silence,
        )
        if close_image and not result.timeout_count:  # or else a thread of Apprise may yet open it
            close_image()

        with result:
            if not result:
                entries = [one for one in result.logs() if one not in foreign_entries]
                raise self._failure(result, entries, checklists, frozenset(silent), silence)

    def _failure(
        self,
        result: AppriseResult,
        entries: list[NotifyLogEntry],
        checklists: list[_Checklist],
        silent: frozenset[str],
        silence: Silence | None,
    ) -> WriterUnavailable:
        warnings = [entry.message for entry in entries if entry.level in ("WARNING", "ERROR")]
        reason = warnings[0] if warnings else "the service has not accepted the notification"
        if names := self._failing_recipients(checklists):
            reason = f"{names}: {reason}"

        if 0 < len(silent) < result.failed_count and not result.timeout_count:
            return PartlyUnanswered(reason, silent, silence)
        if silent or result.timeout_count:
            return OutcomeUnknown(reason, silence=silence)
        return WriterUnavailable(reason)

    def _failing_recipients(self, checklists: list[_Checklist]) -> str:
        """Names them by their places in the URL, because a topic or a chat's id is a secret."""
        has_failed: dict[int, bool] = {}  # by offset in the URL
        for checklist in checklists:
            for key, is_accepted in checklist.outcomes():
                offset = _offset_in(self._url, key)
                if offset is not None:
                    has_failed[offset] = has_failed.get(offset, False) or not is_accepted

        failures = [has_failed[offset] for offset in sorted(has_failed)]
        if all(failures):
            return ""
        places = [str(place) for place, failed in enumerate(failures, 1) if failed]
        return f"recipient {', '.join(places)} of {len(failures)}" if places else ""


class _Checklist:
    """Replaces the record of delivered parts that *plugin* keeps for the retries within one call.

    A plugin asks for each recipient before it sends, and marks it afterwards. With *receipts* as
    the record, a later call skips that recipient too. *service_receipt* stands for all recipients.
    """

    def __init__(self, plugin: Any, place: int, receipts: Receipts) -> None:
        self.plugin = plugin
        self._plugin_id = place, plugin.url_id()
        self._receipts = receipts
        self._piece = 0  # of a long message that is split
        self._keys: dict[str, object] = {}  # by receipt
        self.service_receipt = self._receipt(object(), per_message=True)
        plugin.is_delivered = self._is_delivered
        plugin.mark_delivered = self._mark_delivered

    def outcomes(self) -> list[tuple[object, bool]]:
        """Returns each key that the plugin has asked for, and whether that part is delivered."""
        return [(key, receipt in self._receipts) for receipt, key in self._keys.items()]

    def _is_delivered(self, key: object, per_message: bool = False) -> bool:
        if type(key) is object:  # Apprise's marker for a whole piece, which begins now
            self._piece += 1
        receipt = self._receipt(key, per_message)
        self._keys[receipt] = key
        return receipt in self._receipts or self.service_receipt in self._receipts

    def _mark_delivered(self, key: object, per_message: bool = False) -> None:
        self._receipts.add(self._receipt(key, per_message))

    def _receipt(self, key: object, per_message: bool) -> str:
        """Returns a text that is the same after a restart, and does not show the recipient."""
        name = "" if type(key) is object else repr(key)
        part = self._plugin_id, None if per_message else self._piece, name
        return hashlib.blake2b(repr(part).encode(), digest_size=8).hexdigest()


def _is_in_finalizer() -> bool:
    """A discarded Matrix plugin logs out when it is collected, which may be in any delivery."""
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_code.co_name == "__del__" for frame, _ in frames)


def _is_handling_setup_error() -> bool:
    """Returns whether the exception that a plugin is logging arose while it was connecting."""
    error = sys.exc_info()[1]
    while error is not None:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if frame.f_code.co_name in _SETUP_FUNCTIONS:
                return True
        error = error.__context__
    return False


def _logged_silence(message: str, verifies: bool) -> Silence | None:
    """Describes the HTTP request whose failure a plugin is logging, if there is one.

    Only the plugin's response or exception has the server: an Apprise URL's host may be a token.
    """
    from requests import RequestException, Response

    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not frame.f_globals.get("__name__", "").startswith("apprise.plugins."):
            continue
        for value in (sys.exc_info()[1], *frame.f_locals.values()):
            if isinstance(value, Response):
                return Silence(origin_of(value.url), "gateway", verifies)
            if isinstance(value, RequestException) and value.request is not None:
                kind: SilenceKind = "timeout" if "timed out" in message else "closed"
                return Silence(origin_of(str(value.request.url)), kind, verifies)
    return None


def _offset_in(url: str, key: object) -> int | None:
    """Returns where *url* names the recipient that a plugin's *key* is or contains, if it does."""
    for part in key if isinstance(key, tuple) else [key]:
        # Apprise numbers the attachments, and adds or drops the sign of a room or phone number.
        name = str(part).lstrip("#@!+") if isinstance(part, str | int) and part else ""
        if name and (matches := list(re.finditer(rf"(?<!\w){re.escape(name)}(?!\w)", url))):
            return matches[-1].start()
    return None


def _attachment(jpeg: bytes) -> tuple[AttachBase, Callable[[], object]]:
    """Returns *jpeg* as a file in memory, and a function that closes it before it is collected.

    Matrix, Mailgun and others open an attachment by its path. Raises OSError.
    """
    from apprise.attachment.file import AttachFile

    descriptor = memory_file("notification")
    path = f"/proc/self/fd/{descriptor}"
    image = AttachFile(path, name="event.jpg", mimetype="image/jpeg")  # type: ignore[no-untyped-call]
    close = weakref.finalize(image, os.close, descriptor)
    os.write(descriptor, jpeg)
    return image, close
