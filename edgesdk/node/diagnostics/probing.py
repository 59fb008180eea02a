"""Tries a camera's ports and URLs, without repeating a password that it has rejected."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from edgesdk.errors import EdgeError
from edgesdk.support.redaction import split_url

UDP_ADVICE = (
    "some cameras send over UDP only: add edge.transport=udp to the URL, and let UDP through any "
    "firewall"
)

_CONNECT_S = 2.0
_GUESS_TIMEOUT = "3s"  # some cameras ignore a request for an unknown path


class StreamProbe:
    """Opens streams with the *login* of a URL: ``USER:PASSWORD``, percent-encoded, or empty.

    Attributes:
        is_rejected: The camera has refused the login. Nothing is opened after that, because
            cameras lock an account after a few failures.
        failure: Why the last stream that delivered no frame did not, without credentials.
    """

    def __init__(self, login: str) -> None:
        self._login = login
        self._has_login_worked = False
        self.is_rejected = False
        self.failure = ""

    def with_login(self, url: str) -> str:
        return with_login(url, self._login)

    def frame_size(self, url: str, *, is_guess: bool = False) -> tuple[int, int] | None:
        """Returns the width and height of the first frame at *url*, which has no credentials; None
        if it delivers none."""
        with self.playing(url, is_guess=is_guess) as size:
            return size

    @contextmanager
    def playing(self, url: str, *, is_guess: bool = False) -> Iterator[tuple[int, int] | None]:
        """Like :meth:`frame_size`, and stays connected until the block ends."""
        from edgesdk.capture import parse_source
        from edgesdk.capture.frames import Silent
        from edgesdk.capture.policies.reconnection import status_of
        from edgesdk.capture.worker import open_reader

        if is_guess:
            url += f"{'&' if '?' in url else '?'}edge.timeout={_GUESS_TIMEOUT}"

        size = None
        with ExitStack() as stack:
            try:
                if not self.is_rejected:
                    reader = open_reader(parse_source(self.with_login(url)), time.sleep)
                    stack.callback(reader.close)
                    size = next((frame.size for frame in reader), None)
                    self._has_login_worked = True
            except EdgeError as error:
                # A recorder may forbid single channels to a valid account.
                status = status_of(error)
                self.is_rejected = status == 401 or (status == 403 and not self._has_login_worked)
                self.failure = str(error)
                if isinstance(error, Silent) and url.startswith("rtsp:"):
                    self.failure += f" ({UDP_ADVICE})"
            yield size


def login_of(url: str) -> str:
    return split_url(url).netloc.rpartition("@")[0]


def with_login(url: str, login: str) -> str:
    return url.replace("://", f"://{login}@", 1) if login else url


def open_ports(host: str, ports: Iterable[int]) -> list[int]:
    """Returns those of *ports* at which *host* accepts a connection, in their order."""

    def is_open(port: int) -> bool:
        try:
            socket.create_connection((host, port), _CONNECT_S).close()
        except OSError:
            return False
        return True

    candidates = list(dict.fromkeys(ports))
    with ThreadPoolExecutor(max(1, len(candidates))) as pool:
        outcomes = list(pool.map(is_open, candidates))
    return [port for port, outcome in zip(candidates, outcomes, strict=True) if outcome]


def at_host(url: str, host: str) -> str:
    """Returns the *url* that a device has reported, at the *host* under which it was reached.

    Behind NAT its own address is unreachable, and the password must go to no other machine.
    """
    parts = split_url(url)
    netloc = f"[{host}]" if ":" in host else host
    if parts.port is not None:
        netloc += f":{parts.port}"
    return parts._replace(netloc=netloc).geturl()
