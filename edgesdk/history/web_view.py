"""Implements the web UI's history requests; see :class:`edgesdk.support.web.views.HistoryView`.

Every node with a web UI has one, so the modules that do the work are imported on first use.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec
from msgspec.structs import replace

from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.node_requests import Body, Reply

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.camera_access import CameraAccess
    from edgesdk.history.counts.node_counts import CountRequest, NodeCounts
    from edgesdk.history.counts.report import CountReport
    from edgesdk.history.operation_body import ClipChunk, OperationBody
    from edgesdk.history.operations import HistoryOperations
    from edgesdk.history.shared_recordings import SharedRecordings
    from edgesdk.history.store.archive import Archive
    from edgesdk.history.view_requests import HistoryRequest
    from edgesdk.runtime import Node
    from edgesdk.support.snapshot import OwnerPeriod
    from edgesdk.support.web.views import TallyView

_CLIP_PART_S = 1.0
# Each part needs a handshake and TCP's slow start, which take long behind another's queue.
_CLIP_PART_HANDSHAKES = 10
_MAX_CLIP_PART_S = 4.0
_CSV_PATIENCE_S = 60.0
_NO_HISTORY = "this node stores no results; set path in a [history] table"


class _PeerRequest(msgspec.Struct):
    operation: str
    body: dict[str, Any]


class HistoryPage:
    """Implements :class:`~edgesdk.support.web.views.HistoryView` over the folder *root*, which is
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
        member = None if node is None else node.inference.member
        self._peers: Any = getattr(member, "peer_requests", None)
        self._lock = threading.Lock()
        self._loaded: tuple[CameraAccess, HistoryOperations | None] | None = None
        self._shared_recordings: SharedRecordings | None = None

    @property
    def has_history(self) -> bool:
        """Returns whether this node stores results."""
        return self._root is not None

    def forget_results(self) -> None:
        """Drops all that it has read, because the stored results were replaced."""
        with self._lock:
            self._loaded = None

    def call(self, operation: str, body: Mapping[str, Any], node: str = "") -> Any:
        """Sends the request named *operation* to *node*, by default this one. Raises EdgeError.

        It is for HTTP routes, which have an untrusted *body* and cannot import the requests. A
        shared camera is read wherever it was recorded.
        """
        from edgesdk.history.view_requests import BY_NAME, FRAME_READS, THUMBNAIL, TIMELINE

        request = BY_NAME[operation]
        access = self._access()
        node = node or access.node
        shared = access.shared_cameras()
        reads_shared = request in FRAME_READS and body.get("camera") in shared
        # A thumbnail belongs to an event, which names its node.
        if (request is TIMELINE and shared) or (reads_shared and request is not THUMBNAIL):
            return self._shared().run(request, request.read_body(body), node)
        if node == access.node:
            return self._run(operation, body, None)

        self._require_cluster(node)
        return self.ask(node, request, request.read_body(body))

    def step(self, node: str, camera: str, from_ms: int, to_ms: int) -> float | None:
        from edgesdk.history.video.steps import step_target

        def locate(at_ms: float, seek: bool) -> Any:
            return self.call("locate", {"camera": camera, "at": at_ms, "seek": seek}, node)

        return step_target(locate, from_ms, to_ms)

    def _shared(self) -> SharedRecordings:
        from edgesdk.history.shared_recordings import SharedRecordings

        assert self._node is not None
        name = self._access().node
        with self._lock:
            if self._shared_recordings is None:
                self._shared_recordings = SharedRecordings(self._node, name, self)
            return self._shared_recordings

    def ask(self, node: str, request: HistoryRequest[Body, Reply], body: Body) -> Reply:
        """Returns the reply of *node*, which is this one or a peer. Raises EdgeError."""
        from edgesdk.history.view_requests import READ

        if node == self._access().node:
            return request.read_reply(self._run(request.name, body, None))

        self._require_cluster(node)
        if request is READ:
            return cast("Reply", self._read_clip(node, READ.read_body(body)))
        return request.read_reply(self._peers.ask(node, request.for_peers, request.message(body)))

    def _require_cluster(self, node: str) -> None:
        if self._peers is None:
            raise UsageError(f"there is no node {node[:80]!r}: this node is not in a cluster")

    def _read_clip(self, node: str, body: OperationBody) -> ClipChunk | None:
        """Runs ``read`` on a peer, in chunks that yield to live frames.

        Over a slow link it returns fewer bytes than requested, so that a player gets them soon.
        """
        from edgesdk.history.view_requests import READ, VERB

        data = bytearray()
        started_s = time.monotonic()
        with self._peers.connect_for_download(node, READ.timeout_s) as client:
            part_s = max(_CLIP_PART_S, _CLIP_PART_HANDSHAKES * (time.monotonic() - started_s))
            deadline_s = started_s + min(part_s, _MAX_CLIP_PART_S)
            while True:
                length = min(client.chunk_bytes(), body.length - len(data))
                part = replace(body, offset=body.offset + len(data), length=length)
                chunk = READ.read_reply(client.transfer(VERB, READ.message(part)))
                if chunk is None:
                    return None

                data += chunk.data
                is_complete = len(data) >= body.length or len(chunk.data) < length
                if is_complete or time.monotonic() > deadline_s:
                    return replace(chunk, data=bytes(data))

    def answer_peer(self, caller: str, request: Any) -> Any:
        """Runs the operation that the node *caller* has requested. Raises EdgeError."""
        from edgesdk.history.operation_body import converted

        peer_request = converted(request, _PeerRequest)
        return self._run(peer_request.operation, peer_request.body, caller)

    def timeline(self, start_ns: int, end_ns: int) -> Mapping[str, Any]:
        """Returns each camera's recorded periods, and its detection counts per time step."""
        timeline = self.call("timeline", {"at": start_ns / 1e6, "until": end_ns / 1e6})
        return msgspec.json.decode(msgspec.json.encode(timeline), type=dict[str, Any])

    def image(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the frame nearest to *utc_ns* as a JPEG."""
        return cast("bytes | None", self.call("image", {"camera": camera, "at": utc_ns / 1e6}))

    def frame_outputs(self, camera: str, utc_ns: int) -> Mapping[str, Any] | None:
        """Returns the operators' outputs for the processed frame nearest to *utc_ns*."""
        body = {"camera": camera, "at": utc_ns / 1e6}
        return cast("Mapping[str, Any] | None", self.call("moment", body))

    def judge(self, body: bytes) -> None:
        """Stores an annotation, given as JSON of
        :class:`~edgesdk.history.store.frame_annotations.Verdict`. Raises UsageError.
        """
        try:
            self.call("annotate", msgspec.json.decode(body))
        except msgspec.MsgspecError as error:
            raise UsageError(f"invalid mark: {error}") from None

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
        ``truncated``; ``warnings`` names damaged files. Each row is JSON. Raises UsageError."""
        from edgesdk.history.sql.query import ask_encoded

        return msgspec.structs.asdict(ask_encoded(self._archive().root, sql))

    def query_csv(self, sql: str) -> Iterator[bytes]:
        from edgesdk.history.sql.query import ask_encoded
        from edgesdk.history.sql.query_csv import table_csv

        result = ask_encoded(self._archive().root, sql)
        reasons = list(result.warnings)
        if result.truncated:
            reasons.insert(
                0, f"only {len(result.rows)} rows; use edgesdk query --csv for all of them"
            )
        notes = ([f"Incomplete: {reason}"] for reason in reasons)
        return table_csv(result.columns, chain(result.decoded_rows(), notes))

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

    def _run(self, operation: str, body: object, caller: str | None) -> object:
        from edgesdk.history.view_requests import COUNTS

        reply = self._run_on_history(operation, body, caller)
        if operation == COUNTS.name:  # a node without a history may have places too
            return self._with_places(COUNTS.read_body(body), COUNTS.read_reply(reply))
        return reply

    def _with_places(self, request: CountRequest, counts: NodeCounts) -> NodeCounts:
        places = None if self._node is None else self._node.host.places()
        if places is None or not request.with_places or not request.steps:
            return counts
        try:
            return replace(counts, places=places.reports(request.periods[0], request.steps))
        except EdgeError as error:
            return replace(counts, notes=[str(error), *counts.notes])

    def places(self, node: str, correction: object = None) -> object:
        places = None if self._node is None else self._node.host.places()
        if places is None:
            raise UsageError("only edgesdk agent computes places")
        if node not in ("", self._access().node):
            self._require_cluster(node)
        return places.statuses(node, correction)

    def _run_on_history(self, operation: str, body: object, caller: str | None) -> object:
        from edgesdk.history.view_requests import BY_NAME, CHANGES

        _, operations = self._load()
        if operations is not None:
            return operations.run(operation, body, caller)
        if BY_NAME.get(operation) in CHANGES:
            raise UsageError(_NO_HISTORY)
        timeline = {"step_ms": 1, "cameras": {}, "note": _NO_HISTORY, "complete": True}
        return {"counts": {}, "events": {}, "learning": [], "timeline": timeline}.get(operation)

    def _ask_all(
        self, request: HistoryRequest[Body, Reply], body: Body, *, waits: bool = False
    ) -> tuple[dict[str, Reply], dict[str, str]]:
        """Asks this node and all peers. Returns the replies, and the reason for each node that gave
        none, by name."""
        own_name = self._access().node
        answers: dict[str, object] = {}
        absent: dict[str, str] = {}
        with ThreadPoolExecutor(1, request.name) as thread:
            local = thread.submit(self._run, request.name, body, None)
            if self._peers is not None:
                message = request.message(body)
                answers, absent = self._peers.ask_all(request.for_peers, message, waits=waits)
                for helper in self._stopped_helpers(absent):
                    del absent[helper]

        replies = {}
        for node in (own_name, *answers):
            try:
                answer = local.result() if node == own_name else answers[node]
                replies[node] = request.read_reply(answer)
            except EdgeError as error:  # noqa: PERF203
                absent[node] = str(error)
        return replies, absent

    def _stopped_helpers(self, names: Iterable[str]) -> list[str]:
        """Returns those of the absent nodes *names* that can have neither counts nor video."""
        absent = () if self._node is None else self._node.host.absent_nodes(names)
        return [one.node for one in absent if one.only_infers]

    def learning(self) -> dict[str, Any]:
        from edgesdk.history.view_requests import LEARNING

        cameras, absent = self._ask_all(LEARNING, {})
        return {"node": self._access().node, "nodes": cameras, "absent": absent}

    def tallies(self) -> TallyView:
        from edgesdk.config import state_directory
        from edgesdk.history.audit.audits import NodeTallies
        from edgesdk.history.audit.tally import TallyStore

        config = self._config if self._node is None else self._node.config
        if config is None:
            raise UsageError("only a running node or a study keeps tallies")
        store = TallyStore(state_directory(config.node) / "tallies")
        return NodeTallies(store, self.call)

    def search(self, body: Mapping[str, Any]) -> object:
        if self._node is None:
            raise UsageError("only a running node answers a search on this route")
        return self._node.host.search_events(body)

    def _owner_periods(self) -> Sequence[OwnerPeriod]:
        return () if self._node is None else self._node.host.owner_periods()

    def events(self, body: Mapping[str, Any]) -> Any:
        from edgesdk.history.cluster_events import limits_of, merge_events
        from edgesdk.history.shared_periods import missing_periods
        from edgesdk.history.view_requests import EVENTS

        unit = self._access().speed_unit
        own = {"kind": "", "only_own": True} if body.get("kind") == "event" else {}
        query = EVENTS.read_body({**body, **limits_of(body, unit), **own, "knows_events": True})
        pages, absent = self._ask_all(EVENTS, query)
        for page in pages.values():  # earlier releases ignore these filters, and have no values
            page.events = [event for event in page.events if query.is_of_output(event)]
            if not all(map(query.has_values_of, page.events)):
                page.events, page.next = [], None
        span = query.start_us / 1000, query.end_us / 1000
        missing = missing_periods(self._owner_periods(), absent, query.camera, span)
        if query.place:
            place_of = self._access().place
            missing = [gap for gap in missing if place_of(gap["camera"]) in ("", query.place)]

        own_name = self._access().node
        merged = merge_events(pages, absent, query.limit, own_name)
        return {**merged, "missing": missing, "speed_unit": unit}

    def counts(self, body: Mapping[str, Any], *, waits: bool = True) -> CountReport:
        """Returns the cluster's counts for an untrusted CountQuery. Raises UsageError.

        It *waits* for a silent peer until the request times out, which a page should not.
        """
        from edgesdk.history.counts.node_counts import CountRequest
        from edgesdk.history.counts.periods import CountQuery, report_periods, with_quarters_of
        from edgesdk.history.counts.report import merge_counts, with_only_app, with_only_place
        from edgesdk.history.operation_body import converted
        from edgesdk.history.view_requests import COUNTS

        query = converted(body, CountQuery)
        is_whole_study = self._access().is_study and not query.first and not query.last
        if is_whole_study and (extent := self._archive().extent()):
            query = with_quarters_of(query, *extent)
        now_s = time.time()
        periods = report_periods(query, now_s)
        with_places = bool(query.place) or not (query.camera or query.name)
        request = CountRequest(
            periods.requested(),
            query.camera,
            query.name,
            picks_copies=True,
            with_places=with_places,
            knows_events=True,
        )
        answers, absent = self._ask_all(COUNTS, request, waits=waits)

        unit = self._access().speed_unit
        report = merge_counts(periods, answers, absent, self._owner_periods(), now_s, unit)
        if not report.counters and not self.has_history:
            report.notes.append(_NO_HISTORY)
        if query.app:
            report = with_only_app(report, query.app)
        return with_only_place(report, query.place) if query.place else report

    def counts_csv(self, body: Mapping[str, Any]) -> Iterator[bytes]:
        from edgesdk.history.counts.report_csv import report_csv

        deadline_s = time.monotonic() + _CSV_PATIENCE_S
        report = self.counts(body)
        while not report.complete and time.monotonic() < deadline_s:
            report = self.counts(body)  # each request continues where the last one stopped
        return report_csv(report, of_places=bool(body.get("place")))
