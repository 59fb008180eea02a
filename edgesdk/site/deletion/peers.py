"""Finds the nodes that may have recordings of a shared camera, and deletes a time span on them.

The command asks each node itself, so that its own node need not run. The answering node decides
whether the caller may delete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.cluster.administration import own_address
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.roster import Roster
from edgesdk.cluster.transport.requests import request
from edgesdk.config import Config, state_directory
from edgesdk.errors import ClusterError, EdgeError, HistoryError, UsageError
from edgesdk.support.node_requests import (
    LONG_REQUEST_S,
    NodeRequest,
    NodeTooOld,
    Replies,
    fan_out,
)
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:  # a node imports the history's modules when it is first asked
    from edgesdk.history.retention.deletion import Erasure
    from edgesdk.runtime import Node

Holders = dict[str, tuple[str, int] | None]
"""Nodes that may have recordings of a camera, each with its last address if that is known."""


class _Span(msgspec.Struct, frozen=True):
    camera: str
    start_ns: int
    end_ns: int
    dry_run: bool


_HOLDERS = NodeRequest[str, Holders]("history.holders", Holders, 5.0, total_s=12.0, body_type=str)
_ERASE = NodeRequest[_Span, "Erasure"]("history.erase", Any, LONG_REQUEST_S, body_type=_Span)


def shared_forget_verbs(config: Config, node: Callable[[], Node]) -> dict[str, Verb]:
    """Returns the verbs of *node*. *config* is the one that it started with, as its history is."""

    def folders(camera: str) -> list[Path]:
        from edgesdk.history.retention.deletion import own_folders

        return own_folders(config, camera)

    def holders(caller: str, camera: str) -> Holders:
        return holders_of(node().config, camera, folders(camera))

    def erase(caller: str, span: _Span) -> Any:
        from edgesdk.history.counts.copies import sharing_nodes
        from edgesdk.history.questions import answer_forget
        from edgesdk.history.store.location import check_mounted

        root = None if config.history is None else config.history.path
        if root is not None:  # or its recordings and waiting results would outlast the request
            check_mounted(config, Path(root))

        recorded = folders(span.camera)
        camera = node().config.cameras.get(span.camera)
        if not (camera and camera.nodes) and not sharing_nodes(recorded):
            return {}  # it has never shared a camera of that name
        if camera and not camera.nodes:
            raise UsageError(f"{span.camera} was shared, but is that node's own camera now")
        if caller and caller not in _current_nodes(node().config, span.camera):
            raise UsageError(f"it does not know {caller} as one of the nodes of {span.camera}")

        body = msgspec.structs.asdict(span) | {"details": True}
        names = [folder.name for folder in recorded]
        places = node().host.places()
        return answer_forget(root, body, dry_run=span.dry_run, places=places, folders=names)

    return {**_HOLDERS.serve(holders, for_nodes=True), **_ERASE.serve(erase, for_nodes=True)}


def _current_nodes(config: Config, camera: str) -> set[str]:
    """Returns the listed nodes and spares of *camera*; none if it is the node's own."""
    from edgesdk.site.edits.entry_store import open_entry_store
    from edgesdk.site.edits.overlay import merge_entries

    nodes: set[str] = set()
    entries = open_entry_store(config)
    if entries is not None and entries.applied is not None:
        if entries.follows_entries(config):  # a command has only the node's file
            config = merge_entries(config, entries.node, entries.applied, str).config
        if indexed := entries.applied.signed.index().cameras.get(camera):
            nodes.update(indexed.holders)

    if camera not in config.cameras:
        return nodes
    listed = config.cameras[camera].nodes
    return nodes.union(listed) if listed else set()


def holders_of(config: Config, camera: str, folders: Iterable[Path]) -> Holders:
    """Returns the present nodes of *camera*, and the former ones that its *folders* name, as far
    as they are still in the cluster of *config*. Raises EdgeError."""
    from edgesdk.history.counts.copies import sharing_nodes

    assert config.cluster is not None
    credentials = Credentials.read(config.cluster.bundle)
    current = _current_nodes(config, camera)
    former = sharing_nodes(folders)
    if credentials.node_id not in current and camera not in config.cameras and not former:
        return {}  # whatever it has under that name was its own camera

    roster = Roster(state_directory(config.node), credentials)
    nodes = current | former.intersection(name for _, name in roster.members())
    return {name: roster.address_of(name) for name in nodes if not roster.is_removed(name)}


class CameraPeers:
    """Reaches the other nodes of *camera* from the machine of the node with *config*.

    ``node`` is the name of that node, and ``names`` has the others. Raises BundleError.
    """

    def __init__(self, config: Config, camera: str) -> None:
        assert config.cluster is not None
        self._camera = camera
        self._own_credentials = self._credentials = Credentials.load(config.cluster.bundle)
        self.node = self._credentials.node_id
        if config.effective_authority is not None:
            with suppress(EdgeError):  # the node's own certificate serves in most cases
                operator = Credentials.load(Path(config.effective_authority, "operator.bundle"))
                if operator.fingerprint == self._credentials.fingerprint:
                    self._credentials = operator

        self._roster = Roster(state_directory(config.node), self._own_credentials)
        self._addresses: Holders = {self.node: own_address(config.cluster.listen)}
        self._asked: set[tuple[str, object]] = set()
        self._errors: dict[str, EdgeError] = {}

    @property
    def names(self) -> list[str]:
        return sorted(self._addresses.keys() - {self.node})

    def find(self, names: Iterable[str] = ()) -> bool:
        """Adds the nodes of these *names*, and all that they or this machine's node know of.
        Returns whether the latter has answered."""
        self._add({name: self._roster.address_of(name) for name in names})
        while unasked := dict(self._addresses.items() - self._asked):
            self._asked.update(unasked.items())
            replies = _HOLDERS.ask_all(self._send, unasked, self._camera)
            self._errors |= replies.errors
            for node, holders in replies.answers.items():
                self._errors.pop(node, None)  # it may have had no address in an earlier round
                self._add(holders)
        return self.node not in self._errors

    def _add(self, holders: Holders) -> None:
        for name, address in holders.items():
            self._addresses[name] = self._addresses.get(name) or address

    def forget(self, span: tuple[int, int], *, dry_run: bool) -> Replies[str, Erasure]:
        """Deletes *span* on all of them at once, or in a *dry_run* only counts."""
        return fan_out(partial(self._forget_on, _Span(self._camera, *span, dry_run)), self.names)

    def _forget_on(self, span: _Span, node: str) -> Erasure:
        from edgesdk.history.cluster_wide import forget_on_node
        from edgesdk.history.retention.deletion import Erasure

        error = self._errors.get(node)
        if error is None:
            return replace(_ERASE, reply_type=Erasure).ask(self._send, node, span)
        if not isinstance(error, NodeTooOld):
            raise error
        if self._credentials is self._own_credentials:
            raise HistoryError("its edgesdk is too old to delete for any node but the editor")

        # Release 0.10 deletes whatever has that name, also a camera of its own.
        forget = partial(forget_on_node, self._send, node, span.camera, span.start_ns, span.end_ns)
        if self._old_node_shares(node):
            return forget(dry_run=span.dry_run)
        if forget(dry_run=True):
            raise HistoryError(
                f"its edgesdk is too old, and its {span.camera} may be another camera"
            )
        return Erasure()

    def _old_node_shares(self, node: str) -> bool:
        """Returns whether the camera of that name on *node* is or was the shared one."""
        status = self._send(node, "deploy.status", None, _HOLDERS.total_s)
        if isinstance(status, dict) and self._camera in status.get("camera_nodes", ()):
            return True
        # A former node offers its counts to the others, unless the name is its own camera's now.
        body = {"camera": self._camera, "day": 0}
        offer = self._send(node, "history.copies", body, _HOLDERS.total_s, self._own_credentials)
        return offer is not None

    def _send(
        self, node: str, verb: str, body: Any, timeout_s: float, sender: Credentials | None = None
    ) -> Any:
        if (address := self._addresses[node]) is None:
            raise ClusterError(
                "its address is unknown; it has never connected, or --config is missing"
            )
        credentials = sender or self._credentials
        return request(credentials, address, verb, body, timeout=timeout_s, expected=node)
