"""Brings edits of shared cameras from the editor to the other nodes, also by way of each other."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timezone
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import ApplicationConfig
from edgesdk.errors import Cancelled, EdgeError, MalformedMessage, UsageError
from edgesdk.runtime.management.inputs import Change
from edgesdk.runtime.service import NodeService
from edgesdk.site.edits.entries import (
    CameraIndex,
    SharedRevision,
    SignedIndex,
    digest_of,
    with_applications_held_back,
)
from edgesdk.site.edits.entry_store import EntryStore, revisions_of
from edgesdk.site.edits.node_lists import spares_of
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.time_units import MILLISECOND
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.runtime.agent import Agent

log = logging.getLogger(__name__)

_RETRY_S = 20.0  # an edit that cannot run yet, as when its model is missing, may run later
_BUILD_POLL_S = 0.2
_SUBJECT = "shared cameras"
_NOT_APPLIED = "the latest edit of the shared cameras is not applied here"
_INDEX = NodeRequest[None, SignedIndex]("cameras.index", SignedIndex, timeout_s=5.0)
_BLOB = NodeRequest[str, bytes]("cameras.entry", bytes, timeout_s=15.0)


class _LaterRevision(Exception):
    """Ends the wait for a revision's build, because another revision has been fetched."""


class SharedEdits(NodeService):
    """Distributes the entries of shared cameras. Thread-safe.

    If *agent* holds the authority, this signs its shared cameras. Otherwise it follows the
    revisions that the peers of *member* announce. So does an editor that has not seen a revision,
    until ``edgesdk cluster take-over`` has copied that into its file.

    Attributes:
        revision: The latest revision that this node can pass on; 0 for none.
        on_revision: Is called when that has changed.
        is_applying: It is reloading the node with a new revision.
    """

    def __init__(self, agent: Agent, member: Member, store: EntryStore) -> None:
        self._agent = agent
        self._member = member
        self._store = store
        cluster = agent.own_config.cluster
        self._bundle = None if cluster is None else cluster.bundle
        self._packed: dict[str, tuple[object, tuple[ApplicationConfig, bytes]]] = {}
        self.revision = 0 if store.latest is None else store.latest.signed.index().revision
        self.on_revision: Callable[[], object] = lambda: None
        self._peer_revisions: dict[str, int] = {}
        self._own_spares: tuple[object, Mapping[str, tuple[str, ...]]] = None, {}
        self._problem = ""
        self.is_applying = False
        self._loop = BackgroundLoop(
            "shared camera edits", self._step, lambda: _RETRY_S if self._problem else None
        )

    @property
    def warnings(self) -> list[str]:
        return [*self._store.warnings, *filter(None, [self._problem])]

    @property
    def editor(self) -> str:
        """The node that has signed the shared cameras; empty if none has."""
        latest = self._store.latest
        return "" if latest is None else _editor_of(latest.signed)

    @property
    def has_entries(self) -> bool:
        latest = self._store.latest
        return latest is not None and bool(latest.blobs)

    @property
    def spares(self) -> Mapping[str, tuple[str, ...]]:
        """Returns the spares of each camera. The editor needs them before it has signed them, or
        it would close a camera whose list it has just left."""
        config = self._agent.node.config
        if self._authority is None:
            return self._store.spares
        known_config, spares = self._own_spares
        if known_config is not config:
            spares = self._store.spares
            if not self._store.follows_entries(config):
                with suppress(EdgeError):  # the signing reports it
                    spares = spares_of(config)
            self._own_spares = config, spares
        return spares

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        self._own_spares = None, {}
        if not self._loop.is_current:
            self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def verbs(self) -> Mapping[str, Verb]:
        return {
            **_INDEX.serve(lambda caller, body: self._latest().signed, for_nodes=True),
            **_BLOB.serve(self._answer_blob, for_nodes=True),
        }

    def peer_left(self, peer: Peer) -> None:
        self._peer_revisions.pop(peer.node_id, None)

    def note_revision(self, node: str, revision: int) -> None:
        """Takes the *revision* that *node* has announced. Never blocks."""
        is_new = self._peer_revisions.get(node) != revision
        self._peer_revisions[node] = revision
        if is_new and self._is_wanted(revision):
            self._loop.wake()

    @property
    def _authority(self) -> str | None:
        return self._agent.own_config.effective_authority

    def _is_wanted(self, revision: int) -> bool:
        """Returns whether to fetch a peer's *revision*. An editor's own may be the later one, and
        yet lack its edits."""
        if self._authority is None:
            return revision > self.revision or (revision == self.revision and self._lacks_entries())
        is_outdated = self._store.has_unseen_revision and revision <= self.revision
        return not is_outdated and not self._store.has_seen(revision)

    def _lacks_entries(self) -> bool:
        """Returns whether the stored revision lacks entries: release 0.8 stored none on a spare."""
        latest = self._store.latest
        if latest is None:
            return False
        return not latest.signed.index().digests_for(self._store.node) <= latest.blobs.keys()

    def _latest(self) -> SharedRevision:
        if self._store.latest is None:
            raise UsageError("this node has no shared cameras")
        return self._store.latest

    def _answer_blob(self, caller: str, digest: object) -> bytes:
        latest = self._latest()
        is_listed = isinstance(digest, str) and digest in latest.signed.index().digests_for(caller)
        if not is_listed or digest not in latest.blobs:
            raise UsageError(f"this node has no such entry for {caller or 'an administrator'}")
        return latest.blobs[digest]

    def _step(self) -> None:
        try:
            problem = self._update()
        except _LaterRevision:  # it replaces the pending change, and so continues its build
            self._loop.wake()
            return

        reconfigurer = self._agent.reconfigurer
        if outdated_change := reconfigurer.pending(_SUBJECT):
            reconfigurer.withdraw(outdated_change)
        if problem and problem != self._problem and not self._loop.is_stopped:
            log.warning("%s", problem)
        self._problem = problem

    def _update(self) -> str:
        """Does what is due, and returns why that has failed."""
        cluster = self._agent.own_config.cluster
        if cluster is not None and cluster.bundle != self._bundle:
            return ""  # it may belong to another cluster, which takes a restart

        problems = []
        try:
            self._fetch()
        except EdgeError as error:
            problems.append(f"{_NOT_APPLIED}: {error}")

        authority = self._authority
        if authority is not None:
            try:
                problems.append(self._sign(Path(authority)))
            except EdgeError as error:
                problems.append(f"edits of shared cameras do not reach the other nodes: {error}")

        if authority is None or self._store.has_unseen_revision:
            try:
                self._apply_pending()
                problems += self._release_held_back()
            except EdgeError as error:
                problems.append(f"{_NOT_APPLIED}: {error}")
        return "; ".join(line for problem in problems for line in problem.splitlines())

    def _sign(self, authority: Path) -> str:
        """Makes a new revision if the shared cameras differ from the last one, unless that would
        undo edits which this node has not seen. Returns the warning for those."""
        config = self._agent.own_config
        store = self._store
        if store.latest is None and not any(camera.nodes for camera in config.cameras.values()):
            return ""
        if store.applied is not None and store.follows_entries(config):
            return _unseen_warning(store.applied.signed.index())
        from edgesdk.site.edits.editor import build_entries, site_settings

        administrator = Credentials.load(authority / "operator.bundle")
        self._packed = {name: one for name, one in self._packed.items() if name in config.apps}
        cameras, blobs = build_entries(
            config, self._agent.node.spec.pairs, administrator, self._pack
        )
        site = site_settings(config, store.site_id)
        if store.pending is not None and store.has_unseen_revision:
            unseen = store.pending.signed.index()
            signed_cameras = {} if store.applied is None else store.applied.signed.index().cameras
            for name, camera in unseen.cameras.items():
                if camera not in (cameras.get(name), signed_cameras.get(name)):
                    return _unseen_warning(unseen)
            store.note_seen(revisions_of(unseen))

        latest = None if store.latest is None else store.latest.signed.index()
        if latest is not None and store.pending is None:
            is_current = (latest.editor, latest.cameras, latest.site) == (store.node, cameras, site)
            if is_current and latest.revision == store.seen[-1]:
                return ""

        index = CameraIndex(
            cluster=administrator.fingerprint,
            editor=store.node,
            revision=max(store.seen[-1] + 1, time.time_ns() // MILLISECOND),
            cameras=cameras,
            ancestors=store.seen,
            site=site,
        )
        signed = SignedIndex.signed_by(administrator, msgspec.json.encode(index))
        store.note_seen([index.revision])
        store.applied = SharedRevision(signed, blobs)
        store.pending = None
        self._announce(index.revision)
        store.save()
        return ""

    def _pack(self, name: str, entry: ApplicationConfig) -> tuple[ApplicationConfig, bytes]:
        """Packs an application once after each reload, since its file may hold a draft later."""
        from edgesdk.site.edits.editor import portable_application

        version = self._agent.reconfigurer.reads, msgspec.structs.replace(entry, cameras=None)
        packed_version, packed = self._packed.get(name, (None, None))
        if packed is None or packed_version != version:
            packed = portable_application(name, entry)
            self._packed[name] = version, packed
        return packed

    def _fetch(self) -> None:
        """Fetches the latest revision that a peer has and this node wants."""
        revisions = self._peer_revisions.copy()
        holders = [node for node, revision in revisions.items() if self._is_wanted(revision)]
        holders.sort(key=revisions.__getitem__, reverse=True)
        errors = []
        for node in holders:
            try:
                self._fetch_from(node, holders)
            except EdgeError as error:  # noqa: PERF203
                errors.append(error)
            else:
                return
        if errors:
            raise errors[0]

    def _fetch_from(self, node: str, holders: list[str]) -> None:
        credentials = self._member.credentials
        signed = self._member.peer_requests.ask(node, _INDEX, None)
        signed.check_signature(credentials, datetime.now(timezone.utc))
        index = signed.index()
        if index.cluster != credentials.fingerprint or not self._is_wanted(index.revision):
            raise MalformedMessage(f"{node} has sent an outdated camera index")
        is_continuation = index.revision == self.revision or index.follows(self.revision)
        if self._authority is None and not is_continuation:
            raise UsageError(
                f"{index.editor} has made it without the edits that this node has; see the "
                "warning there"
            )

        blobs = {}
        for digest in index.digests_for(credentials.node_id):
            blobs[digest] = self._fetch_blob(digest, holders)
        self._store.pending = SharedRevision(signed, blobs)
        self._announce(index.revision)

    def _fetch_blob(self, digest: str, holders: list[str]) -> bytes:
        latest = self._store.latest
        if latest is not None and digest in latest.blobs:
            return latest.blobs[digest]
        for node in holders:
            with suppress(EdgeError):  # it is not listed for that camera
                blob = self._member.peer_requests.ask(node, _BLOB, digest)
                if digest_of(blob) == digest:
                    return blob
        raise UsageError("no reachable node has all of its entries")

    def _apply_pending(self) -> None:
        """Reloads the node with the pending revision, if need be without its new applications.

        After an error, the node has the previous revision.
        """
        store = self._store
        pending = store.pending
        if pending is None:
            return
        self.is_applying = not self._problem
        try:
            self._reload_with(pending)
        except EdgeError as error:
            reduced = with_applications_held_back(pending, store.applied, store.node)
            if isinstance(error, Cancelled) or not reduced.held_back:
                raise
            self._reload_with(reduced)
        finally:
            self.is_applying = False
            store.save()

    def _release_held_back(self) -> list[str]:
        """Tries the applications of each camera by themselves. Returns why they cannot run."""
        store = self._store
        problems = []
        for camera in [] if store.applied is None else list(store.applied.held_back):
            assert store.applied is not None
            held_back = dict(store.applied.held_back)
            del held_back[camera]
            try:
                self._reload_with(msgspec.structs.replace(store.applied, held_back=held_back))
            except EdgeError as error:
                problems.append(f"the latest edit of camera {camera} is not applied here: {error}")
            else:
                store.save()
        return problems

    def _reload_with(self, revision: SharedRevision) -> None:
        """Raises EdgeError, and _LaterRevision if one arrives while this one awaits a build."""
        store = self._store
        reconfigurer = self._agent.reconfigurer
        change = Change(_SUBJECT, lambda inputs: replace(inputs, shared=revision), recomposes=True)
        submitted = reconfigurer.submit(change)

        known_revision = store.pending
        while reconfigurer.awaits_build(submitted) and not self._loop.is_stopped:
            self._loop.sleep(_BUILD_POLL_S)
            with suppress(EdgeError):  # the next step reports it
                self._fetch()
            if store.pending is not known_revision:
                raise _LaterRevision

        reconfigurer.wait(submitted)
        store.pending = None

    def _announce(self, revision: int) -> None:
        self.revision = revision
        self.on_revision()


@lru_cache(maxsize=1)  # it is asked for several times a second
def _editor_of(signed: SignedIndex) -> str:
    return signed.index().editor


def _unseen_warning(index: CameraIndex) -> str:
    return (
        f"this node's file may lack the latest settings of the shared cameras "
        f"({', '.join(index.cameras) or 'none'}), so it runs those and passes no edits on. To copy "
        "them into the file, run: edgesdk cluster take-over --config FILE"
    )
