"""Implements the web UI's history requests; see :class:`edgesdk.support.snapshot.HistoryView`.

Every node with a web UI has one, so the modules that do the work are imported on first use.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.node_requests import NodeRequest, NodeTooOld

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.counts.report import CountReport
    from edgesdk.history.operations import HistoryOperations
    from edgesdk.history.shared_recordings import SharedRecordings
    from edgesdk.history.store.archive import Archive
    from edgesdk.runtime import Node
    from edgesdk.support.snapshot import OwnerPeriod

_VERB = "history.view"
_TIMEOUTS = {
    "counts": 10.0,
    "events": 6.0,
    "export": 300.0,
    "learning": 6.0,
    "locate": 3.0,
    "timeline": 8.0,
}
_TIMEOUT_SECONDS = 30.0
_CLIP_PART_S = 1.0
_CSV_PATIENCE_S = 60.0
_NO_HISTORY = "this node stores no results; set path in a [history] table"
_NO_MARKS = "its release cannot take marks from other nodes or learn from them; upgrade it"
_NO_ZONES = "its release cannot filter by zone; upgrade it"


class _PeerRequest(msgspec.Struct):
    operation: str
    body: dict[str, Any]


def _view_request(operation: str) -> NodeRequest[dict[str, Any], Any]:
    """Returns the request for a peer's *operation*, whose caller validates the reply."""
    return NodeRequest(_VERB, Any, _TIMEOUTS.get(operation, _TIMEOUT_SECONDS))


class HistoryPage:
    """Implements :class:`~edgesdk.support.snapshot.HistoryView` over the folder *root*, which is
    None for a node without a history. Thread-safe.

    *plan* returns what the node runs now. *node* supplies camera settings and peers; without one,
    *config* supplies the cameras' titles.
    """

    def __init__(
        self,
        root: Path | None,
        plan: Callable[[], ExecutionPlan | None],
        node: Node | None = None,
        *,
        config: Config | None = None,
    ) -> None:
        self._config = config
        self._root = root
        self._plan = plan
        self._node = node
        self._peers: Any = None
        if node is not None:
            self._peers = getattr(node.inference.member, "peer_requests", None)
        self._lock = threading.Lock()
        self._loaded: tuple[CameraAccess, HistoryOperations | None] | None = None
        self._shared_recordings: SharedRecordings | None = None

    @property
    def has_history(self) -> bool:
        """Returns whether this node stores results."""
        return self._root is not None

    def call(self, operation: str, body: Mapping[str, Any], node: str = "") -> Any:
        """Runs *operation* on *node*, by default this one; ``events``, ``counts`` and ``learning``
        on all, and one that reads a shared camera wherever it was recorded. ``csv`` returns the
        chunks of a local query's result, and ``counts_csv`` those of the counts. Raises EdgeError.
        """
        from edgesdk.history.mark_operations import CHANGES, CameraLearning

        if operation == "events":
            return self._events(body)
        if operation == "counts":
            return self._counts(body)
        if operation == "counts_csv":
            return self._counts_csv(body)
        if operation == "csv":
            return self._csv(body["sql"])

        access = self._access()
        node = node or access.node
        if operation == "learning":
            cameras, absent = self._ask_all(operation, {}, list[CameraLearning])
            return {"node": access.node, "nodes": cameras, "absent": absent}
        if operation in CHANGES:
            try:
                return self._ask(node, operation, body)
            except NodeTooOld:
                raise UsageError(f"node {node}: {_NO_MARKS}") from None

        shared = access.shared_cameras()
        if operation == "timeline" and shared:
            return self._shared().timeline(body, node)
        if operation != "thumbnail" and body.get("camera") in shared:  # an event names its node
            return self._shared().run(operation, body, node)
        return self._ask(node, operation, body)

    def _shared(self) -> SharedRecordings:
        from edgesdk.history.shared_recordings import SharedRecordings

        assert self._node is not None
        name = self._access().node
        with self._lock:
            if self._shared_recordings is None:
                self._shared_recordings = SharedRecordings(self._node, name, self._ask)
            return self._shared_recordings

    def _ask(self, node: str, operation: str, body: Mapping[str, Any]) -> Any:
        if node == self._access().node:
            return self._run(operation, body, None)
        if self._peers is None:
            raise UsageError(f"there is no node {node[:80]!r}: this node is not in a cluster")
        from edgesdk.history.mark_operations import CHANGES
        from edgesdk.history.operation_body import checked_body

        arguments = checked_body(body, CHANGES.get(operation))
        if operation == "read":
            return self._read_clip(node, arguments)
        request = {"operation": operation, "body": arguments}
        return self._peers.ask(node, _view_request(operation), request)

    def _read_clip(self, node: str, arguments: dict[str, Any]) -> dict[str, Any] | None:
        """Runs ``read`` on a peer, in chunks that yield to live frames.

        Over a slow link it returns fewer bytes than requested, so that a player gets them soon.
        """
        from edgesdk.history.operation_body import ClipChunk, converted

        data = bytearray()
        deadline_s = time.monotonic() + _CLIP_PART_S
        with self._peers.connect_for_download(node, _TIMEOUT_SECONDS) as client:
            while True:
                length = min(client.chunk_bytes(), arguments["length"] - len(data))
                body = {**arguments, "offset": arguments["offset"] + len(data), "length": length}
                answer = client.transfer(_VERB, {"operation": "read", "body": body})
                chunk = converted(answer, ClipChunk | None)
                if chunk is None:
                    return None

                data += chunk.data
                is_complete = len(data) >= arguments["length"] or len(chunk.data) < length
                if is_complete or time.monotonic() > deadline_s:
                    return {"size": chunk.size, "data": bytes(data)}

    def answer_peer(self, caller: str, request: Any) -> Any:
        """Runs the operation that the node *caller* has requested. Raises EdgeError."""
        from edgesdk.history.operation_body import converted

        peer_request = converted(request, _PeerRequest)
        return self._run(peer_request.operation, peer_request.body, caller)

    def timeline(self, start_ns: int, end_ns: int) -> Mapping[str, Any]:
        """Returns each camera's recorded periods, and its detection counts per time step."""
        reply: Mapping[str, Any] = self.call(
            "timeline", {"at": start_ns / 1e6, "until": end_ns / 1e6}
        )
        return reply

    def image(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the frame nearest to *utc_ns* as a JPEG."""
        reply: bytes | None = self.call("image", {"camera": camera, "at": utc_ns / 1e6})
        return reply

    def frame_outputs(self, camera: str, utc_ns: int) -> Mapping[str, Any] | None:
        """Returns the operators' outputs for the processed frame nearest to *utc_ns*."""
        reply: Mapping[str, Any] | None = self.call(
            "moment", {"camera": camera, "at": utc_ns / 1e6}
        )
        return reply

    def judge(self, body: bytes) -> None:
        """Stores an annotation, given as JSON of
        :class:`~edgesdk.history.store.frame_annotations.Verdict`. Raises UsageError.
        """
        try:
            self.call("annotate", msgspec.json.decode(body))
        except msgspec.MsgspecError as error:
            raise UsageError(f"invalid annotation: {error}") from None

    def export(self) -> bytes:
        """Returns all annotations and their images as a ZIP archive in COCO format."""
        from edgesdk.history.annotation_export import export_coco
        from edgesdk.history.store.frame_annotations import read_verdicts

        archive = self._archive()
        with tempfile.TemporaryFile() as zip_file:
            export_coco(archive.root, read_verdicts(archive.verdicts()), zip_file)
            zip_file.seek(0)
            return zip_file.read()

    def query(self, sql: str) -> Mapping[str, Any]:
        """Returns ``columns`` and ``rows`` of one SELECT, and whether further rows were
        ``truncated``; ``warnings`` names damaged files. Raises UsageError."""
        from edgesdk.history.sql.query import MAX_ROWS, ask

        result = ask(self._archive().root, sql)
        return {**msgspec.structs.asdict(result), "truncated": len(result.rows) == MAX_ROWS}

    def _csv(self, sql: str) -> Iterator[bytes]:
        from edgesdk.history.sql.query_csv import table_csv

        result = self.query(sql)
        notes = []
        if result["truncated"]:
            row_count = len(result["rows"])
            notes.append(
                f"Incomplete: only {row_count} rows; use edgesdk query --csv for all of them"
            )
        notes += [f"Incomplete: {warning}" for warning in result["warnings"]]
        return table_csv(result["columns"], [*result["rows"], *([note] for note in notes)])

    def _archive(self) -> Archive:
        from edgesdk.history.store.archive import Archive

        if self._root is None:
            raise UsageError(_NO_HISTORY)
        return Archive(self._root)

    def _access(self) -> CameraAccess:
        access, _ = self._load()
        return access

    def _load(self) -> tuple[CameraAccess, HistoryOperations | None]:
        from edgesdk.history.camera_access import CameraAccess
        from edgesdk.history.operations import HistoryOperations

        with self._lock:
            if self._loaded is None:
                access = CameraAccess(self._root or Path(), self._node, self._config)
                operations = None
                if self.has_history:
                    operations = HistoryOperations(self._archive(), self._plan, access, self._node)
                self._loaded = access, operations
            return self._loaded

    def _run(self, operation: str, body: Any, caller: str | None) -> Any:
        from edgesdk.history.mark_operations import CHANGES

        _, operations = self._load()
        if operations is not None:
            return operations.run(operation, body, caller)
        if operation in CHANGES:
            raise UsageError(_NO_HISTORY)
        timeline = {"step_ms": 1, "cameras": {}, "note": _NO_HISTORY, "complete": True}
        return {"counts": {}, "events": {}, "learning": [], "timeline": timeline}.get(operation)

    def _ask_all(
        self, operation: str, request: object, reply_type: Any
    ) -> tuple[dict[str, Any], dict[str, str]]:
        """Runs *operation* here and on all peers. Returns the replies, and the reason for each
        node that gave none, by name."""
        from edgesdk.history.operation_body import converted

        body = msgspec.to_builtins(request)
        own_name = self._access().node
        answers: dict[str, Any] = {}
        absent: dict[str, str] = {}
        with ThreadPoolExecutor(1, operation) as thread:
            local = thread.submit(self._run, operation, body, None)
            if self._peers is not None:
                peer_request = {"operation": operation, "body": body}
                answers, absent = self._peers.ask_all(_view_request(operation), peer_request)

        replies = {}
        for node in (own_name, *answers):
            try:
                answer = local.result() if node == own_name else answers[node]
                replies[node] = converted(answer, reply_type)
            except EdgeError as error:  # noqa: PERF203
                absent[node] = str(error)
        return replies, absent

    def _owner_periods(self) -> Sequence[OwnerPeriod]:
        return () if self._node is None else self._node.host.owner_periods()

    def _events(self, body: Mapping[str, Any]) -> Any:
        from edgesdk.history.cluster_events import merge_events
        from edgesdk.history.events.index import EventQuery
        from edgesdk.history.operation_body import converted
        from edgesdk.history.operations import NodeEvents
        from edgesdk.history.shared_periods import missing_periods

        query = converted(body, EventQuery)
        pages, absent = self._ask_all("events", query, NodeEvents)
        for node, page in list(pages.items()):
            if query.zone and page.zones is None and page.cameras is not None:
                absent[node] = _NO_ZONES
                del pages[node]

        span = query.start_us / 1000, query.end_us / 1000
        missing = missing_periods(self._owner_periods(), absent, query.camera, span)
        own_name = self._access().node
        return {**merge_events(pages, absent, query.limit, own_name), "missing": missing}

    def _counts(self, body: Mapping[str, Any]) -> CountReport:
        from edgesdk.history.counts.node_counts import CountRequest, NodeCounts
        from edgesdk.history.counts.periods import CountQuery, report_periods
        from edgesdk.history.counts.report import merge_counts
        from edgesdk.history.operation_body import converted

        query = converted(body, CountQuery)
        now_s = time.time()
        periods = report_periods(query, now_s)
        request = CountRequest(periods.requested(), query.camera, query.name, picks_copies=True)
        answers, absent = self._ask_all("counts", request, NodeCounts)

        report = merge_counts(periods, answers, absent, self._owner_periods(), now_s)
        if not report.counters and not self.has_history:
            report.notes.append(_NO_HISTORY)
        return report

    def _counts_csv(self, body: Mapping[str, Any]) -> Iterator[bytes]:
        from edgesdk.history.counts.report import report_csv

        deadline_s = time.monotonic() + _CSV_PATIENCE_S
        report = self._counts(body)
        while not report.complete and time.monotonic() < deadline_s:
            report = self._counts(body)  # each request continues where the last one stopped
        return report_csv(report)
