"""Remembers each peer's cameras and when it was last seen, also across a power cut."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from edgesdk.support.files import write_atomically
from edgesdk.support.snapshot import CameraLabel
from edgesdk.support.stores import read_dispensable_document

log = logging.getLogger(__name__)

_FORMAT = 1


class KnownNode(msgspec.Struct, frozen=True):
    """Describes a peer. *last_seen* is a Unix time, and one that *has_stopped* did so cleanly."""

    last_seen: Annotated[int, msgspec.Meta(ge=0, lt=1 << 36)] = 0
    cameras: tuple[CameraLabel, ...] = ()
    is_optional: bool = False
    has_stopped: bool = False
    shared: tuple[str, ...] = ()
    are_cameras_optional: bool = False
    is_restricted: bool = False

    @property
    def has_required_cameras(self) -> bool:
        return bool(self.cameras) and not self.are_cameras_optional


class _RegisterFile(msgspec.Struct, frozen=True):
    schema: Literal[1] = 1
    nodes: Mapping[str, KnownNode] = {}


class NodeRegister:
    """Stores the peers of the *cluster*, a fingerprint, in the folder *state*. Not thread-safe.

    Raises UsageError if the file has a newer format.
    """

    def __init__(self, state: Path, cluster: str) -> None:
        self._file = state / f"presence-{cluster[:16]}.json"
        document = read_dispensable_document(self._file, _RegisterFile, _FORMAT)
        self.saved = {} if document is None else document.nodes

    def save(self, nodes: Mapping[str, KnownNode]) -> None:
        """Writes *nodes*, if they have changed."""
        if nodes == self.saved:
            return
        self.saved = nodes
        data = msgspec.json.encode(_RegisterFile(nodes=nodes))
        try:
            write_atomically(self._file, data, mode=0o600, durable=True)
        except OSError as error:
            log.warning("%s cannot be written: %s", self._file, error.strerror)
