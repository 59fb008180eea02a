"""Saves the entries of shared cameras that a node has signed or received, across restarts."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import Config, state_directory
from edgesdk.config.paths import SITE_FOLDER
from edgesdk.errors import BundleError, ConfigError, MalformedMessage
from edgesdk.runtime.management.inputs import Composition
from edgesdk.runtime.programs import ProgramStore
from edgesdk.site.edits.entries import CameraIndex, SharedRevision, is_among
from edgesdk.site.edits.overlay import merge_entries, with_private_cameras_pinned
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, read_dispensable_document, read_document

log = logging.getLogger(__name__)

_FORMAT = 1
_MAX_BYTES = 256 << 20
_MAX_SEEN = 2000


class _File(msgspec.Struct, frozen=True):
    schema: Literal[1] = 1
    applied: SharedRevision | None = None
    pending: SharedRevision | None = None
    seen: list[int] | None = None


class _Takeover(msgspec.Struct, frozen=True, kw_only=True):
    """Tells the editor of *cluster* that its file has the entries of these *revisions*.

    A command writes it while the node may run, so it is a file of its own.
    """

    schema: Literal[1] = 1
    cluster: str
    site: str
    revisions: list[int]


class EntryStore:
    """Holds the revisions of the node with *credentials*, in its folder *state*.

    Raises ConfigError if the file has a newer format.

    Attributes:
        applied: The revision that the node runs.
        pending: A later one that it has not been able to apply yet.
        seen: The revisions that it has signed or taken over, as ``CameraIndex.ancestors``.
        warnings: Those of the last committed :meth:`merge`, as are the *faults* by camera.
    """

    def __init__(self, state: Path, credentials: Credentials) -> None:
        self.node = credentials.node_id
        self.cluster = credentials.fingerprint
        self._file = state / SITE_FOLDER / f"cameras-{self.cluster[:16]}.json"
        self._takeover_file = state / SITE_FOLDER / "takeover.json"
        self._programs = ProgramStore(state / SITE_FOLDER / "programs")
        saved = self._read()
        self.applied = saved.applied
        self.pending = saved.pending
        self.seen = saved.seen or self._seen_at_first()
        self.warnings: list[str] = []
        self.faults: Mapping[str, int] = {}
        self._taken_site = ""
        self._spares: tuple[SharedRevision | None, dict[str, tuple[str, ...]]] = None, {}
        self._adopt(self.read_takeover())

    @property
    def latest(self) -> SharedRevision | None:
        return self.pending or self.applied

    @property
    def has_unseen_revision(self) -> bool:
        """Returns whether the latest entries may be missing from the node's own file."""
        return self.latest is not None and not self.has_seen(self.latest.signed.index().revision)

    @property
    def site_id(self) -> str:
        site = None if self.latest is None else self.latest.signed.index().site
        return self._taken_site or (self.cluster if site is None else site.id)

    @property
    def spares(self) -> Mapping[str, tuple[str, ...]]:
        """Returns the spares of each camera in the applied revision."""
        applied = self.applied
        revision, spares = self._spares
        if applied is not revision:
            cameras = {} if applied is None else applied.signed.index().cameras
            spares = {name: camera.spares for name, camera in cameras.items()}
            self._spares = applied, spares
        return spares

    def has_seen(self, revision: int) -> bool:
        return is_among(revision, self.seen)

    def note_seen(self, revisions: list[int]) -> None:
        self.seen = self._seen_with(revisions)

    def _seen_with(self, revisions: list[int]) -> list[int]:
        newer = {revision for revision in revisions if not self.has_seen(revision)}
        return sorted({*self.seen, *newer})[-_MAX_SEEN:]

    def follows_entries(self, config: Config) -> bool:
        """Returns whether the node with *config* runs the applied entries, and not only its file.

        An editor does if it has not seen them, as after a restore from a backup.
        """
        return self.applied is not None and _follows(config, self.applied, self.seen)

    def merged_into(self, config: Config) -> Config:
        """Returns *config* with the applied entries, if the node follows them."""
        merged, commit = self.merge(config, self.applied, self.read_takeover())
        commit()
        return merged

    def merge(
        self, config: Config, revision: SharedRevision | None, takeover: _Takeover | None
    ) -> Composition:
        """Returns *config* with *revision*, if the node follows that after *takeover*. Only the
        commit applies the two to this store."""
        warnings: list[str] = []
        faults: dict[str, int] = {}
        editor = "" if config.effective_authority is None else self.node
        seen = self._seen_with([] if takeover is None else takeover.revisions)
        is_new = revision is not self.applied
        if revision is not None and _follows(config, revision, seen):
            editor = revision.signed.index().editor
            config, warnings, faults = merge_entries(
                config,
                self.node,
                revision,
                partial(self._install, revision),
                warns_of_edits=config.effective_authority is None,
            )

        def commit() -> None:
            self._adopt(takeover)
            if is_new:
                self.applied = revision
            for warning in warnings:
                if warning not in self.warnings:
                    log.warning("%s", warning)
            self.warnings = warnings
            self.faults = faults

        return Composition(with_private_cameras_pinned(config, editor), commit)

    def time_zone(self, config: Config) -> str | None:
        """Returns the time zone of the node with *config*, without installing any program."""
        if self.applied is not None and self.follows_entries(config):
            config = merge_entries(config, self.node, self.applied, str).config
        return config.node.time_zone

    def note_takeover(self, cluster: str) -> None:
        """Records that the node's file has the latest entries, for *cluster*. Raises OSError."""
        assert self.latest is not None
        revisions = revisions_of(self.latest.signed.index())
        takeover = _Takeover(cluster=cluster, site=self.site_id, revisions=revisions)
        data = msgspec.json.encode(takeover)
        write_atomically(self._takeover_file, data, mode=0o600, durable=True)

    def read_takeover(self) -> _Takeover | None:
        """Returns the note about the node's file, which is read together with that."""
        takeover = read_dispensable_document(self._takeover_file, _Takeover, _FORMAT, ConfigError)
        return takeover if takeover is not None and takeover.cluster == self.cluster else None

    def _adopt(self, takeover: _Takeover | None) -> None:
        if takeover is not None:
            self._taken_site = takeover.site
            self.note_seen(takeover.revisions)

    def _seen_at_first(self) -> list[int]:
        """Returns the revisions for a file without their list, which release 0.5 did not keep."""
        index = None if self.applied is None else self.applied.signed.index()
        return [index.revision] if index is not None and index.editor == self.node else [0]

    def defer(self) -> None:
        """Makes the applied revision pending, so that the node's next start does not depend on it.

        Raises ConfigError.
        """
        self.pending = self.latest and msgspec.structs.replace(self.latest, held_back={})
        self.applied = None
        self.save()

    def save(self) -> None:
        """Writes both revisions, which hold passwords, for this user only. Raises ConfigError."""
        data = msgspec.json.encode(
            _File(applied=self.applied, pending=self.pending, seen=self.seen)
        )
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


def _follows(config: Config, revision: SharedRevision, seen: list[int]) -> bool:
    is_seen = is_among(revision.signed.index().revision, seen)
    return config.effective_authority is None or not is_seen


def revisions_of(index: CameraIndex) -> list[int]:
    """Returns the revisions that a node has seen once it has seen *index*."""
    return [*index.ancestors, index.revision]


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
