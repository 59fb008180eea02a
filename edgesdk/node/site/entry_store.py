"""Saves the entries of shared cameras that a node has signed or received, across restarts."""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import Config, state_directory
from edgesdk.config.paths import SITE_FOLDER
from edgesdk.errors import BundleError, ConfigError, MalformedMessage
from edgesdk.node.site.entries import SharedRevision
from edgesdk.node.site.overlay import merge_entries
from edgesdk.runtime.programs import ProgramStore
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, read_document

log = logging.getLogger(__name__)

_FORMAT = 1
_MAX_BYTES = 256 << 20


class _File(msgspec.Struct, frozen=True):
    schema: Literal[1] = 1
    applied: SharedRevision | None = None
    pending: SharedRevision | None = None


class EntryStore:
    """Holds the revisions of the node with *credentials*, in its folder *state*.

    Raises ConfigError if the file has a newer format.

    Attributes:
        applied: The revision that the node runs.
        pending: A later one that it has not been able to apply yet.
        warnings: Those of the last :meth:`merged_into`.
    """

    def __init__(self, state: Path, credentials: Credentials) -> None:
        self._node = credentials.node_id
        self._file = state / SITE_FOLDER / f"cameras-{credentials.fingerprint[:16]}.json"
        self._programs = ProgramStore(state / SITE_FOLDER / "programs")
        saved = self._read()
        self.applied = saved.applied
        self.pending = saved.pending
        self.warnings: list[str] = []

    @property
    def latest(self) -> SharedRevision | None:
        return self.pending or self.applied

    def merged_into(self, config: Config) -> Config:
        """Returns *config* with the applied entries, unless this node is their editor."""
        warnings: list[str] = []
        if self.applied is not None and config.effective_authority is None:
            install = partial(self._install, self.applied)
            config, warnings = merge_entries(config, self._node, self.applied, install)
        for warning in warnings:
            if warning not in self.warnings:
                log.warning("%s", warning)
        self.warnings = warnings
        return config

    def defer(self) -> None:
        """Makes the applied revision pending, so that the node's next start does not depend on it.

        Raises ConfigError.
        """
        self.pending = self.latest
        self.applied = None
        self.save()

    def save(self) -> None:
        """Writes both revisions, which hold passwords, for this user only. Raises ConfigError."""
        data = msgspec.json.encode(_File(applied=self.applied, pending=self.pending))
        try:
            write_atomically(self._file, data, mode=0o600, durable=True)
        except OSError as error:
            raise ConfigError(f"{self._file} cannot be written: {error.strerror}") from None

    def _read(self) -> _File:
        try:
            saved = read_document(self._file, _File, _FORMAT, ConfigError, max_bytes=_MAX_BYTES)
            for revision in () if saved is None else (saved.applied, saved.pending):
                if revision is not None:
                    revision.signed.index()
        except (DamagedDocument, MalformedMessage, OSError) as error:
            log.warning("%s is unusable, so peers will replace it: %s", self._file, error)
            saved = None
        return saved or _File()

    def _install(self, revision: SharedRevision, address: str) -> str:
        for digest, blob in revision.blobs.items():
            if digest in address:
                self._programs.add(digest, blob)
        return self._programs.address(address)


def open_entry_store(config: Config) -> EntryStore | None:
    """Returns the store of the node with *config*; None if it is in no cluster, or its bundle is
    unusable, which its start reports. Raises ConfigError."""
    if config.cluster is None:
        return None
    try:
        credentials = Credentials.read(config.cluster.bundle)
    except BundleError:
        return None
    return EntryStore(state_directory(config.node), credentials)
