"""What nodes fetch from each other: deployment records, programs, models and camera lists.

Nothing from a peer is trusted. Records are verified by the store, and programs and models by their
SHA-256 in such a record.
"""

from __future__ import annotations

import hashlib
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, NamedTuple

import msgspec

from edgesdk.cluster.models.pinned import PinnedModels
from edgesdk.cluster.models.sync import ModelSync
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.client import Addressee
from edgesdk.cluster.transport.requests import BulkClient
from edgesdk.cluster.verbs import CONNECTED_PEERS
from edgesdk.deployment.documents import LIST_CAMERAS, CameraQuestion
from edgesdk.deployment.records import (
    MALFORMED,
    Digest,
    RecordOrder,
    Release,
    SignedRecord,
)
from edgesdk.deployment.store import DeploymentStore
from edgesdk.errors import Cancelled, EdgeError, ProgramError
from edgesdk.history.sql.query import CameraRow
from edgesdk.models.card import ModelCard
from edgesdk.models.registry import ModelRegistry
from edgesdk.runtime.programs import CHUNK_BYTES, ProgramStore
from edgesdk.support.node_requests import Body, NodeRequest, Reply, Send
from edgesdk.support.verbs import Verb

log = logging.getLogger(__name__)

_TIMEOUT_S = 5.0
_MAX_NODES = 4096


class _RecordsRequest(msgspec.Struct, frozen=True):
    """The *orders* of a node's records by application, and the number of its *revocations* list."""

    orders: dict[str, RecordOrder]
    revocations: int


class _RecordsReply(msgspec.Struct, frozen=True):
    """The later *records*, and the revocation list in DER if that is later too."""

    records: list[SignedRecord]
    revocations: bytes = b""


class _Chunk(msgspec.Struct, frozen=True):
    sha256: Digest
    offset: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
    length: Annotated[int, msgspec.Meta(ge=1)] = CHUNK_BYTES


class _Member(NamedTuple):
    node_id: str
    address: tuple[str, int]


_RECORDS = NodeRequest[_RecordsRequest, _RecordsReply](
    "deploy.records", _RecordsReply, _TIMEOUT_S, body_type=_RecordsRequest, malformed=MALFORMED
)
_PROGRAM = NodeRequest[_Chunk, bytes](
    "deploy.program", bytes, _TIMEOUT_S, body_type=_Chunk, malformed=MALFORMED
)
_CAMERAS = replace(LIST_CAMERAS, timeout_s=30.0)  # the peer may have to open its cameras


class PeerExchange:
    """Serves and fetches deployments for the node with *credentials*. Thread-safe.

    *peers* returns the nodes that it is connected to, and *send* reaches them. *has_runtime* is as
    for :class:`PinnedModels`. *stopping* cancels a transfer.

    Attributes:
        peers_ahead: The nodes whose requests have shown later records. Its user removes them.
    """

    def __init__(
        self,
        credentials: Credentials,
        peers: Callable[[], Sequence[Addressee]],
        send: Send[Addressee],
        store: DeploymentStore,
        programs: ProgramStore,
        registry: ModelRegistry,
        has_runtime: Callable[[ModelCard], bool],
        stopping: threading.Event,
    ) -> None:
        self._credentials = credentials
        self.peers = peers
        self.peers_ahead: set[str] = set()
        self._send = send
        self._store = store
        self._programs = programs
        self._last_rejection = ""  # it is not logged twice in a row
        self._connect = partial(BulkClient, credentials, cancel=stopping)
        download = partial(ModelSync(registry, self._send, self._connect).download, cancel=stopping)
        self.models = PinnedModels(registry, download, has_runtime)

    def verbs(self) -> dict[str, Verb]:
        return {
            **_RECORDS.serve(self._newer_records, for_nodes=True),
            **_PROGRAM.serve(self._chunk, for_nodes=True),
        }

    def pull(self, peers: Sequence[Addressee]) -> None:
        """Stores the records of *peers* that are later than this node's."""
        revocations = self._credentials.revocations
        orders = {name: entry.signed.order() for name, entry in self._store.entries.items()}
        answers = self._ask_all(peers, _RECORDS, _RecordsRequest(orders, revocations.number))
        # Revocations first: a node that was offline may not know that a signer was removed.
        for node, reply in answers.items():
            if reply.revocations:
                self._offer_or_warn(node, revocations.offer, reply.revocations)
        for node, reply in answers.items():
            for signed in reply.records:
                self._offer_or_warn(node, self._store.offer, signed)

    def fetch(self, release: Release) -> None:
        """Fetches from peers what this node lacks of the program and the models of *release*.
        Raises EdgeError."""
        self._fetch_program(release)
        for model in release.models:
            for pin in model.cards:
                self.models.fetch(pin, model.name, self.peers())

    def _fetch_program(self, release: Release) -> None:
        if not release.size or self._programs.has_program(release.version):
            return
        for peer in self.peers():
            try:
                data = self._download(peer, release)
            except Cancelled:
                raise
            except EdgeError as error:
                log.debug("no program from %s: %s", peer.node_id, error)
                continue
            self._programs.add(release.version, data)
            return
        raise ProgramError(
            f"neither this node nor a reachable peer has version {release.version[:12]}; deploy "
            "it again from its source"
        )

    def cameras(self, *, video: bool) -> list[CameraRow]:
        """Returns the cameras of the other reachable nodes that accept programs."""
        question = CameraQuestion(video=video, deployable=True)
        answers = self._ask_all(self._other_members(), _CAMERAS, question)
        return [row._replace(node=node) for node, rows in answers.items() for row in rows]

    def _other_members(self) -> list[Addressee]:
        """Finds the other nodes through their peers, because a node is connected to only some."""
        members: dict[str, Addressee] = {peer.node_id: peer for peer in self.peers()}
        unasked: Sequence[Addressee] = list(members.values())
        while unasked and len(members) < _MAX_NODES:
            discovered = {}
            for peer_list in self._ask_all(unasked, CONNECTED_PEERS, None).values():
                for node_id, host, port in peer_list:
                    if node_id not in members:
                        discovered[node_id] = _Member(node_id, (host, port))
            unasked = list(discovered.values())[:_MAX_NODES]
            members |= {member.node_id: member for member in unasked}
        members.pop(self._credentials.node_id, None)
        return list(members.values())

    def _offer_or_warn(self, node: str, offer: Callable[[Any], object], item: object) -> None:
        try:
            offer(item)
        except EdgeError as error:
            if str(error) != self._last_rejection:
                log.warning("ignored a deployment from %s: %s", node, error)
            self._last_rejection = str(error)

    def _download(self, peer: Addressee, release: Release) -> bytes:
        data = bytearray()
        with self._connect(peer.address, timeout=_TIMEOUT_S, expected=peer.node_id) as client:
            while len(data) < release.size:
                body = _Chunk(release.version, len(data), client.chunk_bytes())
                chunk = _PROGRAM.read_reply(client.transfer(_PROGRAM.verb, body))
                if not chunk:
                    break
                data += chunk
        if hashlib.sha256(data).hexdigest() != release.version:
            raise ProgramError("its copy does not match the SHA-256 in the record")
        return bytes(data)

    def _newer_records(self, caller: str, request: _RecordsRequest) -> _RecordsReply:
        for name, order in request.orders.items():
            own = self._store.entries.get(name)
            if own is None or order > own.signed.order():
                self.peers_ahead.add(caller)

        revocations = self._credentials.revocations
        records = [
            entry.signed
            for name, entry in self._store.entries.items()
            if name not in request.orders or entry.signed.order() > request.orders[name]
        ]
        return _RecordsReply(
            records, revocations.der if revocations.number > request.revocations else b""
        )

    def _chunk(self, caller: str, request: _Chunk) -> bytes:
        return self._programs.read(request.sha256, request.offset, request.length)

    def _ask_all(
        self, peers: Sequence[Addressee], node_request: NodeRequest[Body, Reply], body: Body
    ) -> dict[str, Reply]:
        """Returns the valid responses by node."""
        replies = node_request.ask_all(self._send, peers, body)
        for peer, error in replies.errors.items():
            log.debug("%s of %s: %s", node_request.verb, peer.node_id, error)
        return {peer.node_id: reply for peer, reply in replies.answers.items()}
