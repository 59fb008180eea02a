"""Finds the user at the other end of a loopback TCP connection, in the kernel's socket tables."""

from __future__ import annotations

import ipaddress
import struct
from contextlib import suppress
from pathlib import Path

__all__ = ["user_of_connection"]

Endpoint = tuple[str, int]
_ALL_USERS = 2**32 - 1


def user_of_connection(client: Endpoint, server: Endpoint) -> int | None:
    """Returns the user id that owns the socket from *client* to *server*; None if that socket is
    not on this machine, is closed, or its owner cannot be told. Blocks for milliseconds."""
    try:
        near, far = ipaddress.ip_address(client[0]), ipaddress.ip_address(server[0])
    except ValueError:
        return None
    ends = [(near.packed, client[1]), (far.packed, server[1])]
    tables = {"tcp6": ends}
    if near.version == 4:  # an IPv6 socket can connect to an IPv4-mapped address
        mapped = bytes(10) + b"\xff\xff"
        tables = {"tcp": ends, "tcp6": [(mapped + address, port) for address, port in ends]}
    # A table that changes while it is read can skip a row.
    for _ in range(3):
        for table, pair in tables.items():
            user = _find(table, " ".join(_as_listed(*end) for end in pair))
            if user is not None:
                return None if _is_unmapped(user) else user
    return None


def _as_listed(address: bytes, port: int) -> str:
    words = struct.unpack(f"={len(address) // 4}I", address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"


def _find(table: str, ends: str) -> int | None:
    with suppress(OSError), open(f"/proc/self/net/{table}") as rows:
        for row in rows:
            if f": {ends} " in row:
                fields = row.split()
                # A socket that its process has closed has no inode, and may be listed as root's.
                if fields[9] != "0":
                    return int(fields[7])
    return None


def _is_unmapped(user: int) -> bool:
    """Returns whether *user* is the id under which a user namespace lists all foreign users."""
    with suppress(OSError, ValueError):
        if user == int(Path("/proc/sys/kernel/overflowuid").read_text()):
            return str(_ALL_USERS) not in Path("/proc/self/uid_map").read_text().split()
    return False
