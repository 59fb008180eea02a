"""Brings edits of shared cameras from the editor to the other nodes, also by way of each other."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.errors import EdgeError, MalformedMessage, UsageError
from edgesdk.node.site.entries import CameraIndex, SharedRevision, SignedIndex, digest_of
from edgesdk.node.site.entry_store import EntryStore
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.time_units import MILLISECOND
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.runtime.agent import Agent

log = logging.getLogger(__name__)

_RETRY_S = 20.0
_INDEX = NodeRequest[None, SignedIndex]("cameras.index", SignedIndex, timeout_s=5.0)
_BLOB = NodeRequest[str, bytes]("cameras.entry", bytes, timeout_s=15.0)


class SharedEdits(NodeService):
    """Distributes the entries of shared cameras. Thread-safe.

    If *agent* holds the authority, this signs its shared cameras. Otherwise it follows the
    revisions that the peers of *member* announce.

    *reloading* returns a context that excludes other reloads.

    Attributes:
        revision: The latest revision that this node can pass on; 0 for none.
        on_revision: Is called when that has changed.
    """

    def __init__(
        self,
        agent: Agent,
        member: Member,
        store: EntryStore,
        reloading: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._agent = agent
        self._member = member
        self._store = store
        self._reloading = reloading
        self.revision = 0 if store.latest is None else store.latest.signed.index().revision
        self.on_revision: Callable[[], object] = lambda: None
        self._peer_revisions: dict[str, int] = {}
        self._problem = ""
        self._may_overrule = True
        self._loop = BackgroundLoop(
            "shared camera edits", self._step, lambda: _RETRY_S if self._problem else None
        )

    @property
    def warnings(self) -> list[str]:
        return [*self._store.warnings, *filter(None, [self._problem])]

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        if not self._loop.is_current:
            self._may_overrule = True
            self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def verbs(self) -> Mapping[str, Verb]:
        return {
            _INDEX.verb: Verb(lambda body: self._latest().signed, for_nodes=True),
            _BLOB.verb: Verb(self._answer_blob, for_nodes=True, with_caller=True),
        }

    def peer_left(self, peer: Peer) -> None:
        self._peer_revisions.pop(peer.node_id, None)

    def note_revision(self, node: str, revision: int) -> None:
        """Takes the *revision* that *node* has announced. Never blocks."""
        is_new = self._peer_revisions.get(node) != revision
        self._peer_revisions[node] = revision
        if is_new and revision > self.revision:
            self._loop.wake()

    def _latest(self) -> SharedRevision:
        if self._store.latest is None:
            raise UsageError("this node has no shared cameras")
        return self._store.latest

    def _answer_blob(self, request: tuple[str, Any]) -> bytes:
        caller, digest = request
        latest = self._latest()
        is_listed = isinstance(digest, str) and digest in latest.signed.index().digests_for(caller)
        if not is_listed or digest not in latest.blobs:
            raise UsageError(f"this node has no such entry for {caller or 'an administrator'}")
        return latest.blobs[digest]

    def _step(self) -> None:
        problem = self._update()
        if problem and problem != self._problem and not self._loop.is_stopped:
            log.warning("%s", problem)
        self._problem = problem

    def _update(self) -> str:
        """Does what is due, and returns why that has failed."""
        authority = self._agent.own_config.effective_authority
        try:
            if authority is not None:
                self._sign(Path(authority))
            else:
                self._fetch()
                self._apply()
        except EdgeError as error:
            reason = "; ".join(str(error).splitlines())
            if authority is not None:
                return f"edits of shared cameras do not reach the other nodes: {reason}"
            return f"the latest edit of the shared cameras is not applied here: {reason}"
        return ""

    def _sign(self, authority: Path) -> None:
        """Makes a new revision if the shared cameras differ from the last one."""
        config = self._agent.own_config
        latest = self._store.latest
        if latest is None and not any(camera.nodes for camera in config.cameras.values()):
            return
        from edgesdk.node.site.editor import build_entries

        administrator = Credentials.load(authority / "operator.bundle")
        cameras, blobs = build_entries(config, self._agent.node.spec.pairs, administrator)
        # After a restore from a backup, peers have a later revision, which this node overrules. It
        # does so once per reload, so that two editors do not overrule each other forever.
        peers_revision = max(self._peer_revisions.copy().values(), default=0)
        overrules = self._may_overrule and peers_revision > self.revision
        if latest is not None and latest.signed.index().cameras == cameras and not overrules:
            return

        revision = max(self.revision + 1, time.time_ns() // MILLISECOND)
        if overrules:
            self._may_overrule = False
            revision = max(revision, peers_revision + 1)
        index = CameraIndex(
            cluster=administrator.fingerprint,
            editor=self._member.credentials.node_id,
            revision=revision,
            cameras=cameras,
        )
        signed = SignedIndex.signed_by(administrator, msgspec.json.encode(index))
        self._store.applied = SharedRevision(signed, blobs)
        self._store.pending = None
        self._announce(revision)
        self._store.save()

    def _fetch(self) -> None:
        """Fetches the latest revision that a peer has, if that is later than this node's."""
        revisions = self._peer_revisions.copy()
        holders = [node for node, revision in revisions.items() if revision > self.revision]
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
        if index.cluster != credentials.fingerprint or index.revision <= self.revision:
            raise MalformedMessage(f"{node} has sent an outdated camera index")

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

    def _apply(self) -> None:
        """Reloads the node with the pending revision. After an error, it has the previous one."""
        store = self._store
        if store.pending is None:
            return
        with self._reloading():
            previous = store.applied
            store.applied = store.pending
            try:
                self._agent.reload(keep_quarantine=True)
                store.pending = None
            except BaseException:
                store.applied = previous
                raise
            finally:
                store.save()

    def _announce(self, revision: int) -> None:
        self.revision = revision
        self.on_revision()
