"""Runs the search by description. It is imported only once a setting or a request needs it."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.errors import UsageError
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.runtime.service import NodeService
from edgesdk.support.problems import NodeProblem, texts_of
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.runtime import Node
    from edgesdk.site.search.answers import SiteSearch
    from edgesdk.site.search.indexer import Indexer
    from edgesdk.site.search.messages import SearchAnswer

# Those of site.search.messages.
_VERBS = tuple(f"search.{name}" for name in ("model", "text", "upload", "crop", "rank", "site"))


class SearchService(NodeService):
    """Indexes the events of *node*, and answers searches and the peers of *member*."""

    def __init__(self, node: Node, member: Member | None) -> None:
        self._node = node
        self._member = member
        self._first_config = node.config  # the two folders need a restart
        self._lock = threading.Lock()
        self._site: SiteSearch | None = None
        self._indexer: Indexer | None = None
        self._is_closed = False

    def start(self) -> None:
        self.reload()

    def reload(self) -> None:
        config = self._node.config
        is_used = config.searches_all or any(camera.search for camera in config.cameras.values())
        if is_used and self._indexer is None and (tracks := self._open().tracks):
            from edgesdk.site.search.indexer import Indexer

            self._indexer = Indexer(tracks, self._open().holders)
        self._wake_indexer()

    def search(self, query: Mapping[str, Any]) -> SearchAnswer:
        """Answers an untrusted TextQuery. Raises EdgeError."""
        return self._open().search(query)

    def verbs(self) -> Mapping[str, Verb]:
        return {
            name: Verb(partial(self._answer, name), for_nodes=True, with_caller=True)
            for name in _VERBS
        }

    def _answer(self, verb: str, call: tuple[str, Any]) -> object:
        return self._open().verbs()[verb].answer(call)

    def problems(self) -> Iterable[NodeProblem]:
        return () if self._indexer is None else self._indexer.problems.current

    def peer_joined(self, peer: Peer) -> None:
        self._wake_indexer()

    def _hasten_indexer(self) -> Iterable[str]:
        self._wake_indexer()
        return texts_of(self.problems())

    def _wake_indexer(self) -> None:
        if self._indexer is not None:
            self._indexer.wake()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        if self._indexer is not None:
            self._indexer.close()
        if self._site is not None:
            self._site.holders.close()

    def _open(self) -> SiteSearch:
        from edgesdk.history.camera_access import CameraAccess
        from edgesdk.site.search.answers import SiteSearch

        with self._lock:
            if self._is_closed:
                raise UsageError("the node is stopping")
            if self._site is None:
                history = self._first_config.history
                root = None if history is None else Path(history.path)
                access = CameraAccess(root or Path(), self._node)
                cache = cache_directory(self._first_config.node)
                self._site = SiteSearch(root, access, cache, self._member, self._hasten_indexer)
            return self._site
