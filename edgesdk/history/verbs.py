"""The requests about its history that a node answers.

The handlers import their modules on first use, because most nodes never receive one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.errors import UsageError
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.history.replay.segment_server import FillServer
    from edgesdk.history.web_view import HistoryPage
    from edgesdk.runtime import Node

# Large enough for one minute of recorded video from a peer of release 0.6 or earlier.
_FILL_BYTES = 64 << 20
_COPIES_BYTES = 8 << 20  # two hours of all shared cameras, at 30 bytes per count
_VIEW_BYTES = 64 << 10  # the periods of a report of counts


def history_verbs(config: Config, node: Callable[[], Node]) -> dict[str, Verb]:
    """Returns the verbs of *node*. *config* is the one that it started with, because a new history
    path requires a restart."""
    root = None if config.history is None else config.history.path
    creation_lock = threading.Lock()  # functools.cache may call a function twice

    def query(body: Any) -> Any:
        from edgesdk.history.questions import answer_query

        return answer_query(root, body)

    def forget(body: Any, dry_run: bool = False) -> Any:
        from edgesdk.history.questions import answer_forget
        from edgesdk.history.store.location import check_mounted

        if root is not None:  # or its recordings and waiting results would outlast the request
            check_mounted(config, Path(root))
        return answer_forget(root, body, dry_run=dry_run, places=node().host.places())

    @cache
    def fill_server() -> FillServer:
        from edgesdk.history.replay.segment_server import FillServer

        return FillServer(node)

    def fill(body: Any) -> Any:
        with creation_lock:
            server = fill_server()
        return server.answer(body)

    def segment(body: Any) -> Any:
        with creation_lock:
            server = fill_server()
        return server.step(body)

    @cache
    def page() -> HistoryPage:
        from edgesdk.history.web_view import HistoryPage

        return HistoryPage(None if root is None else Path(root), lambda: node().plan, node())

    def view(request: tuple[str, Any]) -> Any:
        with creation_lock:
            local = page()
        return local.answer_peer(*request)

    def counts(request: tuple[str, Any]) -> Any:
        """Answers ``edgesdk counts`` on this node's machine, which has the node's certificate."""
        from edgesdk.history.camera_access import CameraAccess

        caller, body = request
        if caller != CameraAccess(Path(), node()).node:
            raise UsageError("only this node's own machine may ask for the counts of its site")
        with creation_lock:
            local = page()
        return local.counts(body)

    def recipients(request: tuple[str, Any], inverse: bool = False) -> Any:
        """Answers a command on this node's machine, which has the node's own certificate."""
        from edgesdk.history.camera_access import CameraAccess

        caller, folder = request
        access = CameraAccess(Path(root or ""), node())
        is_valid = root is not None and caller == access.node and isinstance(folder, str)
        if not is_valid or "\0" in folder:
            return {} if inverse else []
        return access.non_recipients(Path(folder)) if inverse else access.recipients(Path(folder))

    def copies(request: tuple[str, Any]) -> Any:
        exchange = node().host.count_exchange()
        return None if exchange is None else exchange.answer(*request)

    def tracks(request: tuple[str, Any]) -> Any:
        from edgesdk.history.overlaps.site_tracks import answer_tracks

        return answer_tracks(root, node(), *request)

    return {
        "history.copies": Verb(copies, for_nodes=True, max_bytes=_COPIES_BYTES, with_caller=True),
        "history.recipients": Verb(recipients, for_nodes=True, with_caller=True),
        "history.non_recipients": Verb(
            partial(recipients, inverse=True), for_nodes=True, with_caller=True
        ),
        "history.segment": Verb(segment, for_nodes=True),
        "history.counts": Verb(counts, for_nodes=True, with_caller=True),
        "history.tracks": Verb(tracks, for_nodes=True, with_caller=True),
        "history.view": Verb(view, for_nodes=True, max_bytes=_VIEW_BYTES, with_caller=True),
        "history.fill": Verb(fill, for_nodes=True, max_bytes=_FILL_BYTES),
        "history.query": Verb(query),
        "history.forget": Verb(forget),
        "history.preview": Verb(partial(forget, dry_run=True)),
    }
