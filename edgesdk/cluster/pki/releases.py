"""Refuses the nodes whose release is too old to work with this one, and remembers them."""

from __future__ import annotations

import re
import threading

import msgspec

from edgesdk.errors import PeerError
from edgesdk.support.background import loop_time
from edgesdk.support.node_requests import OLDEST_RELEASE, UPGRADE_REMEDY

_RELEASE = re.compile(r"([0-9]+)\.([0-9]+)")
_UNNUMBERED = ("", "0.1.0")  # what releases 0.1 to 0.3 report
_MEMORY_S = 300.0  # longer than the pause between two attempts to dial an absent node


def _numbers(version: str) -> tuple[int, ...]:
    match = _RELEASE.match(version)
    return () if match is None else tuple(map(int, match.groups()))


def is_supported(version: str) -> bool:
    """Returns whether a node that reports *version* may be a peer."""
    return _numbers(version) >= _numbers(OLDEST_RELEASE)


class OldNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is refused because of the *version* that it reports. It listens at *address*."""

    node: str
    number: int
    address: str
    version: str

    def __str__(self) -> str:
        release = "0.3 or earlier" if self.version in _UNNUMBERED else self.version
        return f"node {self.node} runs edgesdk {release}, and is refused; {UPGRADE_REMEDY}"


class OldRelease(PeerError):
    """Reports a connection with an *old_node*, whose certificate has that *serial* number."""

    def __init__(self, old_node: OldNode, serial: int) -> None:
        super().__init__(str(old_node), cause="old release")
        self.old_node = old_node
        self.serial = serial


class OldNodes:
    """Holds each node's latest refusal, until it is accepted or has long been away. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._refusals: dict[int, tuple[OldRelease, float]] = {}  # by number, with their expiry

    def note(self, refusal: OldRelease) -> None:
        with self._lock:
            self._refusals[refusal.old_node.number] = refusal, loop_time() + _MEMORY_S

    def forget(self, number: int) -> None:
        with self._lock:
            self._refusals.pop(number, None)

    def refusals(self) -> list[OldRelease]:
        now_s = loop_time()
        with self._lock:
            return [refusal for refusal, until_s in self._refusals.values() if now_s < until_s]
