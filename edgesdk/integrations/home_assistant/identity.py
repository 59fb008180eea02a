"""Decides which of several nodes with the same name owns a Home Assistant device.

A device's id is ``edgesdk_NAME``. Every state message names its publisher, so a node notices when
another one uses its id. The later of the two adds a random suffix, and both store their ids.

A node whose host has a new name keeps its id, as a restored backup must. If it is a clone instead,
it gives that id back as soon as it meets the original.
"""

from __future__ import annotations

import logging
import re
import secrets
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any, Literal

import msgspec

from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger(__name__)


class StateSender(msgspec.Struct, frozen=True):
    """The sender of a state message.

    Attributes:
        since: The Unix time at which its installation first used the id.
        session: Differs between processes, including those of a cloned installation.
        is_renamed: Whether it has the id from a time when its host had another name.
    """

    since: float
    session: str
    cameras: list[str] = []
    is_renamed: bool = False


class _State(msgspec.Struct):
    publisher: StateSender | None = None  # earlier releases send none
    outputs: dict[str, Any] = {}


class _Claim(msgspec.Struct):
    id: str
    since: float


class _ClaimsFile(msgspec.Struct):
    schema: int = 1
    devices: dict[str, _Claim] = {}  # by the id without a suffix


class DeviceIdentity:
    """The device id of the node *name*, stored in the folder *state* if given. Not thread-safe.

    *is_host_name* means that the user has not chosen *name*. Raises UsageError if the stored file
    has a newer format.
    """

    def __init__(self, name: str, state: Path | None, *, is_host_name: bool = False) -> None:
        self._base = "edgesdk_" + re.sub(r"[^a-zA-Z0-9_-]", "_", name)
        self._file = None if state is None else state / "home-assistant.json"
        self._stored = _ClaimsFile()
        if self._file is not None:
            saved = read_dispensable_document(self._file, _ClaimsFile, self._stored.schema)
            self._stored = saved or self._stored
        claim = self._stored.devices.get(self._base)
        if claim is None and is_host_name:  # the claim that was used last comes last
            claim = next(reversed(self._stored.devices.values()), None)
        self.id = self._base if claim is None else claim.id
        self._since = None if claim is None else claim.since
        self.session = secrets.token_hex(6)

    @property
    def is_renamed(self) -> bool:
        return re.fullmatch(rf"{self._base}(_[0-9a-f]{{6}})?", self.id) is None

    @property
    def suffix(self) -> str:
        return "" if self.is_renamed else self.id.removeprefix(self._base).lstrip("_")

    def claim(self) -> float:
        """Stores the id as this installation's, and returns since when it is."""
        if self._since is None:
            self._since = round(time.time(), 3)
        claim = _Claim(self.id, self._since)
        devices = self._stored.devices
        if next(reversed(devices.items()), None) != (self._base, claim):
            devices.pop(self._base, None)
            devices[self._base] = claim
            try:
                if self._file is not None:
                    data = msgspec.json.encode(self._stored)
                    write_atomically(self._file, data, mode=0o600, durable=True)
            except OSError as error:
                log.warning("%s cannot be written: %s", self._file, error.strerror)
        return self._since

    def take_other_id(self) -> None:
        """Switches to the id of its present name, or else to one that no other node has."""
        self.id = self._base if self.is_renamed else f"{self._base}_{secrets.token_hex(3)}"
        self._since = None

    def judge(
        self, payload: bytes, cameras: Collection[str], *, retained: bool, publishing: bool
    ) -> Literal["own", "stale", "keep", "yield"]:
        """Decides what a message on the device's state topic means.

        *cameras* are this node's. If *retained*, the broker stored the message before this node
        connected. If *publishing*, this node has already published under the id.

        Returns ``own`` for this process's message, and ``stale`` for one that a previous process of
        this node may have left. Otherwise another node uses the id: this one is to ``keep`` it, or
        to ``yield``.
        """
        try:
            state = msgspec.json.decode(payload, type=_State)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
            return "own"  # not a node's message

        other = state.publisher
        if other is None:  # an earlier release, which cannot step aside
            own_prefixes = tuple(f"{camera} " for camera in cameras)
            is_alike = not state.outputs or any(
                name.startswith(own_prefixes) for name in state.outputs
            )
            return "stale" if retained and (is_alike or self._since is not None) else "yield"
        if other.session == self.session:
            return "own"

        # The same cameras suggest this node, after it lost its state folder or was restored.
        is_alike = sorted(cameras) == other.cameras or not set(cameras).isdisjoint(other.cameras)
        if self._since is None or (self.is_renamed and not other.is_renamed):
            return "stale" if retained and is_alike else "yield"
        if other.is_renamed and not self.is_renamed:
            return "stale" if retained else "keep"
        if other.since != self._since:
            return "yield" if other.since < self._since else "keep"
        if retained:
            return "stale"
        return "keep" if publishing and self.session < other.session else "yield"  # a clone
