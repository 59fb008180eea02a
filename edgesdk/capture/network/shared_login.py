"""Lets the capture workers of a node take turns at logging in, through a small file."""

from __future__ import annotations

import fcntl
import hashlib
import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import TypeVar

import msgspec

from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.policies.logins import AccountState
from edgesdk.capture.source import Source
from edgesdk.capture.status import WRONG_LOGIN
from edgesdk.support.files import memory_file
from edgesdk.support.redaction import split_url

_POLL_S = 0.05
_REFUSED_POLL_S = 0.25

_Connection = TypeVar("_Connection")


def account_key(source: Source) -> str:
    """Returns a digest of the host, port, user and password of *source*; empty without a login."""
    if source.is_network_camera and (url := split_url(source.location)).password:
        return hashlib.sha256(url.netloc.removesuffix(":554").encode()).hexdigest()
    return ""


class LoginTable:
    """Owns the file, which has no name, and so ends with its process. Workers open its *path*."""

    def __init__(self) -> None:
        self._descriptor = memory_file("edgesdk-logins")
        os.fchmod(self._descriptor, 0o600)
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def note_peers(self, key: str, logins: int, *, is_following: bool) -> None:
        """Calls :meth:`AccountState.note_peers` for the account with that :func:`account_key`."""
        with _account(self.path, key) as account:
            account.note_peers(logins, is_following=is_following)

    def close(self) -> None:
        os.close(self._descriptor)


class SharedLogin:
    """Connects the stream *source* in its turn among those with its host, port, user and password.

    *table* is the path of a :class:`LoginTable`. Without that, it connects at once.
    """

    def __init__(self, table: str, source: Source) -> None:
        self._source = source
        self._stream = secrets.randbits(32) + 1
        self._is_denied_alone = False  # as a channel for which the account has no right
        self._was_connected = False
        self._key = account_key(source)
        self._table = table if self._key else ""

    def connect(
        self,
        open_stream: Callable[[], _Connection],
        sleep: Callable[[float], None],
        report_refusal: Callable[[Exception], None],
    ) -> _Connection:
        """Returns or raises what *open_stream* does. While it waits because the camera has refused
        another stream, it calls *report_refusal* once."""
        has_reported = False
        while not self._is_denied_alone:
            with _account(self._table, self._key) as account:
                if self._was_connected:
                    self._was_connected = False
                    account.note_drop(time.monotonic())
                turn = account.take_turn(self._stream, time.monotonic())
            if turn == "go":
                break
            if turn == "refused" and not has_reported:
                has_reported = True
                message = f"{self._source.redacted}: {WRONG_LOGIN}"
                report_refusal(CameraRefusal(message, HTTPStatus.UNAUTHORIZED))
            sleep(_REFUSED_POLL_S if turn == "refused" else _POLL_S)

        began_s = time.monotonic()
        try:
            connection = open_stream()
        except Exception as error:
            self._note_error(error, began_s)
            raise
        self._is_denied_alone = False
        self._was_connected = True
        with _account(self._table, self._key) as account:
            account.note_success(time.monotonic())
        return connection

    def _note_error(self, error: Exception, began_s: float) -> None:
        with _account(self._table, self._key) as account:
            if not isinstance(error, CameraRefusal) or error.status != HTTPStatus.UNAUTHORIZED:
                account.note_failure(began_s)
            elif self._is_denied_alone or account.has_accepted_at(began_s):
                self._is_denied_alone = True
            else:
                account.note_refusal(self._stream, time.monotonic(), error.logins)


@contextmanager
def _account(table: str, key: str) -> Iterator[AccountState]:
    """Yields the state under the table's lock, and stores it afterwards."""
    file = None
    with suppress(OSError):  # a program may keep other processes from opening its files
        file = open(table, "r+b")  # noqa: SIM115
    if file is None:
        yield AccountState()
        return
    with file:
        fcntl.flock(file, fcntl.LOCK_EX)
        accounts: dict[str, AccountState] = {}
        with suppress(msgspec.DecodeError):  # it is new, or its last writer was killed
            accounts = msgspec.json.decode(file.read(), type=dict[str, AccountState])
        yield accounts.setdefault(key, AccountState())
        file.seek(0)
        file.write(msgspec.json.encode(accounts))
        file.truncate()
