"""The requests about its history that a node answers.

The handlers import their modules on first use, because most nodes never receive one. The types of
the bodies are in those modules, which therefore validate them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.errors import UsageError
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.replay.segment_server import FillServer
    from edgesdk.history.web_view import HistoryPage
    from edgesdk.runtime import Node

_COPIES_BYTES = 8 << 20  # two hours of all shared cameras, at 30 bytes per count
_VIEW_BYTES = 64 << 10  # the periods of a report of counts

# A command asks the node on its machine which peers may have the video in a camera's folder, and
# why the others may not.
RECIPIENTS = NodeRequest[str, list[tuple[str, str, int]]](
    "history.recipients", list[tuple[str, str, int]], timeout_s=10
)
NON_RECIPIENTS = NodeRequest[str, dict[str, str]](
    "history.non_recipients", dict[str, str], RECIPIENTS.timeout_s
)


def history_verbs(config: Config, node: Callable[[], Node]) -> dict[str, Verb]:
    """Returns the verbs of *node*. *config* is the one that it started with, because a new history
    path requires a restart."""
    server = _HistoryServer(config, node)
    return {
        **RECIPIENTS.serve(server.recipients, for_nodes=True),
        **NON_RECIPIENTS.serve(server.non_recipients, for_nodes=True),
        "history.copies": _for_nodes(server.copies, _COPIES_BYTES),
        "history.counts": _for_nodes(server.counts),
        "history.tracks": _for_nodes(server.tracks),
        "history.view": _for_nodes(server.view, _VIEW_BYTES),
        "history.segment": _for_nodes(server.segment),
        "history.query": Verb(server.query),
        "history.forget": Verb(server.forget),
        "history.preview": Verb(partial(server.forget, dry_run=True)),
    }


def _for_nodes(answer: Callable[[str, Any], object], max_bytes: int | None = None) -> Verb:
    return Verb(lambda call: answer(*call), for_nodes=True, max_bytes=max_bytes, with_caller=True)


class _HistoryServer:
    """Passes each request to the part of the history that answers it. Thread-safe."""

    def __init__(self, config: Config, node: Callable[[], Node]) -> None:
        self._config = config
        self._node = node
        self._root = None if config.history is None else config.history.path
        self._creation_lock = threading.Lock()
        self._fill_server: FillServer | None = None
        self._page: HistoryPage | None = None

    def query(self, body: Any) -> object:
        from edgesdk.history.questions import answer_query

        return answer_query(self._root, body)

    def forget(self, body: Any, *, dry_run: bool = False) -> object:
        from edgesdk.history.questions import answer_forget
        from edgesdk.history.store.location import check_mounted

        if self._root is not None:  # or its recordings and waiting results would outlast it
            check_mounted(self._config, Path(self._root))
        return answer_forget(self._root, body, dry_run=dry_run, places=self._node().host.places())

    def segment(self, caller: str, body: Any) -> object:
        return self._open_fill_server().step(body)

    def view(self, caller: str, body: Any) -> object:
        return self._open_page().answer_peer(caller, body)

    def counts(self, caller: str, body: Any) -> object:
        """Answers ``edgesdk counts`` on this node's machine, which has the node's certificate."""
        if caller != self._access().node:
            raise UsageError("only this node's own machine may ask for the counts of its site")
        return self._open_page().counts(body)

    def recipients(self, caller: str, folder: str) -> list[tuple[str, str, int]]:
        if not self._may_ask_about(caller, folder):
            return []
        return self._access().recipients(Path(folder))

    def non_recipients(self, caller: str, folder: str) -> dict[str, str]:
        if not self._may_ask_about(caller, folder):
            return {}
        return self._access().non_recipients(Path(folder))

    def copies(self, caller: str, body: Any) -> object:
        exchange = self._node().host.count_exchange()
        return None if exchange is None else exchange.answer(caller, body)

    def tracks(self, caller: str, body: Any) -> object:
        from edgesdk.history.overlaps.site_tracks import answer_tracks

        return answer_tracks(self._root, self._node(), caller, body)

    def _may_ask_about(self, caller: str, folder: object) -> bool:
        """Returns whether *caller* has this node's own certificate, and *folder* is a path."""
        is_path = isinstance(folder, str) and "\0" not in folder
        return self._root is not None and is_path and caller == self._access().node

    def _access(self) -> CameraAccess:
        from edgesdk.history.camera_access import CameraAccess

        return CameraAccess(Path(self._root or ""), self._node())

    def _open_fill_server(self) -> FillServer:
        from edgesdk.history.replay.segment_server import FillServer

        with self._creation_lock:
            if self._fill_server is None:
                self._fill_server = FillServer(self._node)
            return self._fill_server

    def _open_page(self) -> HistoryPage:
        from edgesdk.history.web_view import HistoryPage

        with self._creation_lock:
            if self._page is None:
                root = None if self._root is None else Path(self._root)
                self._page = HistoryPage(root, lambda: self._node().plan, self._node())
            return self._page
