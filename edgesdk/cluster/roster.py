"""A persistent list of all nodes seen so far, to dial them and to report those that are offline."""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from pathlib import Path

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.peer_state import Peer
from edgesdk.errors import BundleError
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger(__name__)

_FORMAT = 1


class _RosterEntry(msgspec.Struct):
    node: str
    serial: str  # hex, of its latest certificate
    address: tuple[str, int] | None = None


class _RosterFile(msgspec.Struct):
    schema: int = _FORMAT
    members: dict[int, _RosterEntry] = {}


class Roster:
    """Keeps the peers of the node with *credentials* in its directory *state*. Thread-safe.

    Raises BundleError where the file has a newer format.
    """

    def __init__(self, state: Path, credentials: Credentials) -> None:
        self._file = state / f"roster-{credentials.fingerprint[:16]}.json"
        self._revocations = credentials.revocations
        self._saving = threading.Lock()
        self._members: dict[int, _RosterEntry] = {}
        saved = read_dispensable_document(self._file, _RosterFile, _FORMAT, BundleError)
        if saved is not None:
            with suppress(ValueError):  # a damaged serial number
                self._members = {
                    number: entry
                    for number, entry in saved.members.items()
                    if int(entry.serial, 16)
                }

    def note(self, peer: Peer) -> None:
        """Remembers *peer*. Never waits: the transport's thread calls it."""
        entry = _RosterEntry(peer.node_id, f"{peer.serial:x}", peer.address)
        if self._members.get(peer.number) != entry:
            self._members[peer.number] = entry
            threading.Thread(target=self._save, name="roster", daemon=True).start()

    def members(self) -> list[tuple[int, str]]:
        """Returns number and name of the nodes that were met, and have not been removed."""
        entries = self._members.copy().items()
        return [
            (number, entry.node)
            for number, entry in entries
            if not self._revocations.revoked(int(entry.serial, 16))
        ]

    def address_of(self, name: str) -> tuple[str, int] | None:
        """Returns the last address of the node *name*, unless it is unknown or was removed."""
        return self.addresses().get(name)

    def addresses(self) -> dict[str, tuple[str, int]]:
        """Returns the last address of each of :meth:`members`, the longest known first."""
        addresses = {}
        for number, name in self.members():
            if (address := self._members[number].address) is not None:
                addresses[name] = address
        return addresses

    def is_removed(self, name: str) -> bool:
        """Returns whether the node *name* was removed, and no other has joined under its name."""
        serials = [
            int(entry.serial, 16) for entry in self._members.copy().values() if entry.node == name
        ]
        return bool(serials) and all(map(self._revocations.revoked, serials))

    def _save(self) -> None:
        with self._saving:
            data = msgspec.json.encode(_RosterFile(members=self._members.copy()))
            try:
                write_atomically(self._file, data, mode=0o600)
            except OSError as error:
                log.warning("%s cannot be written: %s", self._file, error.strerror)


def former_peers(state: Path, credentials: Credentials) -> dict[str, tuple[str, int] | None]:
    """Returns the last address of each node that this one has met in its earlier clusters."""
    addresses = {}
    for file in state.glob("roster-*.json"):
        if credentials.fingerprint[:16] not in file.name:
            saved = read_dispensable_document(file, _RosterFile, _FORMAT, BundleError)
            for entry in () if saved is None else saved.members.values():
                addresses[entry.node] = entry.address
    return addresses
