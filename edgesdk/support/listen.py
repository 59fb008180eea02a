"""Validates listen addresses, and opens their sockets.

A server without authentication is restricted to loopback. The ``[cluster]`` port requires mutual
TLS and ``[web] remote`` requires sign-in, so they may listen on any address, as may
``[web] monitoring``, which serves no images.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import secrets
import socket
from collections import deque
from pathlib import Path

from edgesdk.errors import UsageError
from edgesdk.support.redaction import split_url

LISTEN_FORM = 'a loopback address and a port, such as "127.0.0.1:8080" or "[::1]:8080"'

OPEN_LISTEN_FORM = 'an IP address of this machine (0.0.0.0: all) and a port, such as "0.0.0.0:8443"'

MEMBER_LISTEN_FORM = (
    'an IPv4 address of this machine (0.0.0.0: all) and a port, such as "0.0.0.0:7440"; clusters '
    "support IPv4 only"
)

ANOTHER_PORT = "choose another port, or port 0 for any free one"

_BACKLOG = 64
_SEND_BYTES = 128 << 10
_FORM = re.compile(r"(?:\[(?P<v6>[^\]\s]+)\]|(?P<host>[^\s:/\[\]]*)):(?P<port>\d{1,5})")
_MAX_RESERVED = 128
_reserved: deque[int] = deque()  # file descriptors


def parse_listen(text: str) -> tuple[str, int]:
    """Returns the host and port of *text*; port 0 selects a free port.

    ``localhost`` always means 127.0.0.1. Raises UsageError for an invalid or non-loopback address.
    """
    host, port = _split_address(text, LISTEN_FORM)
    try:
        loopback = ipaddress.ip_address(host).is_loopback
    except ValueError:
        loopback = False
    if not loopback:
        raise UsageError(
            f"cannot listen on {text!r}: expected {LISTEN_FORM}; this server has no TLS, so it "
            "listens on loopback only (other computers reach a node's web UI through "
            '[web] remote = "0.0.0.0:8443", and the portal through a reverse proxy)'
        )
    return host, port


def parse_open_listen(text: str) -> tuple[str, int]:
    """Returns the host and port of *text*, for any numeric IP address. Raises UsageError."""
    host, port = _split_address(text, OPEN_LISTEN_FORM)
    try:
        return str(ipaddress.ip_address(host)), port
    except ValueError:
        raise UsageError(f"cannot listen on {text!r}: expected {OPEN_LISTEN_FORM}") from None


def parse_member_listen(text: str) -> tuple[str, int]:
    """Returns the host and port of *text* for the cluster port, which is protected by mutual TLS.

    Any numeric IPv4 address is allowed. Raises UsageError.
    """
    host, port = _split_address(text, MEMBER_LISTEN_FORM)
    try:
        return str(ipaddress.IPv4Address(host)), port
    except ValueError:
        raise UsageError(f"cannot listen on {text!r}: expected {MEMBER_LISTEN_FORM}") from None


def open_listener(host: str, port: int, listen: str, remedy: str = ANOTHER_PORT) -> socket.socket:
    """Returns the listening socket of an HTTP server, which the caller owns.

    Raises UsageError, with the user's text *listen* and the *remedy*.
    """
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Inherited by connections. A small buffer keeps stale frames from queuing for a slow
        # viewer.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BYTES)
        # Also inherited. Without it, the body waits 40 ms for the ACK of the headers.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.bind((host, port))
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        raise UsageError(f"cannot listen on {listen!r}: {error.strerror}; {remedy}") from None
    return listener


def server_url(scheme: str, host: str, port: int) -> str:
    """Returns a URL such as ``http://127.0.0.1:8080`` or ``http://[::1]:8080``."""
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def is_loopback_url(url: str) -> bool:
    """Returns whether the host in *url* means the machine that uses it."""
    try:
        host = split_url(url).hostname or ""
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def free_port(count: int = 1) -> int:
    """Returns the first of *count* free ports in a row, for a process that will listen on
    127.0.0.1.

    It avoids the ephemeral range, where an outgoing connection could take the port first. This
    process's last 128 ports are reserved: no call returns them again, also in another process.
    """
    ephemeral_start = 0
    with contextlib.suppress(OSError, ValueError):
        ephemeral_start = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    ephemeral_start = ephemeral_start if ephemeral_start > 4096 else 32768
    while True:
        first = ephemeral_start // 2 + secrets.randbelow(ephemeral_start // 2 - count)
        with contextlib.ExitStack() as sockets, contextlib.suppress(OSError):
            for port in range(first, first + count):
                sockets.enter_context(socket.create_server(("127.0.0.1", port)))
                _reserve(port)
            return first


def _reserve(port: int) -> None:
    """Marks *port* with an abstract socket name, which like a port belongs to the network namespace
    and is freed with its process. Raises OSError if it is marked already."""
    with socket.socket(socket.AF_UNIX) as mark:
        mark.bind(f"\0edgesdk-port-{port}")
        _reserved.append(mark.detach())
    if len(_reserved) > _MAX_RESERVED:
        os.close(_reserved.popleft())


def _split_address(text: str, form: str) -> tuple[str, int]:
    match = _FORM.fullmatch(text)
    if match is None or int(match["port"]) > 65535:
        raise UsageError(f"cannot listen on {text!r}: expected {form}")
    host = match["v6"] or match["host"]
    return "127.0.0.1" if host == "localhost" else host, int(match["port"])
