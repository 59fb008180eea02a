"""The table of the requests about one node's history that its web UI and its peers may make."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Generic, cast

import msgspec

from edgesdk.errors import UsageError
from edgesdk.history.corrections.report import CameraLearning
from edgesdk.history.counts.copies import SourcedLog
from edgesdk.history.counts.node_counts import CountRequest, NodeCounts
from edgesdk.history.events.heat_maps import HeatMap
from edgesdk.history.events.listing import MAX_EVENTS, EventQuery, EventRow, Position
from edgesdk.history.events.marks import EventMark, MarkedTrack
from edgesdk.history.operation_body import (
    BoundedName,
    ClipChunk,
    HeatQuery,
    LearningAction,
    MissQuery,
    NodeTimeline,
    OperationBody,
    PreparedClip,
    converted,
)
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.support.node_requests import Body, NodeRequest, Reply

VERB = "history.view"
_TIMEOUT_S = 30.0
_PAGE_TIMEOUT_S = 6.0  # then a page shows the other nodes' answers, and names the silent one


class NodeEvents(msgspec.Struct):
    """Holds one node's page of events; see :class:`~edgesdk.history.events.index.FoundEvents`.

    *cameras* maps the names of those with stored data to their titles. It is None if the node has
    no history. *shared* names the cameras that have ``nodes``, and *places* has the place of each.
    *source* is the node's id, and *repeated* names the other sources that have a crossing too, by
    event id. Release 0.10 takes a page with cameras, but no *zones* or *places*, as unfiltered.
    """

    events: Annotated[list[EventRow], msgspec.Meta(max_length=MAX_EVENTS)] = []
    next: Position | None = None
    labels: list[BoundedName] = []
    notes: list[str] = []
    cameras: dict[BoundedName, BoundedName] | None = None
    zones: list[BoundedName] | None = None
    shared: list[BoundedName] = []
    source: BoundedName | None = None
    repeated: dict[str, list[BoundedName]] = {}
    places: dict[BoundedName, BoundedName] | None = None
    outputs: list[BoundedName] = []
    attributes: list[BoundedName] = []
    apps: dict[BoundedName, list[BoundedName]] = {}


@dataclass(frozen=True, eq=False)
class HistoryRequest(Generic[Body, Reply]):
    """One operation of the verb ``history.view``. Methods raise UsageError for invalid data."""

    name: str
    body_type: type[Body]
    reply_type: type[Reply]
    timeout_s: float = _TIMEOUT_S

    @property
    def for_peers(self) -> NodeRequest[dict[str, Any], object]:
        return NodeRequest(VERB, Any, self.timeout_s)

    def read_body(self, body: object) -> Body:
        return cast("Body", converted(body, self.body_type))

    def read_reply(self, reply: object) -> Reply:
        return cast("Reply", converted(reply, self.reply_type))

    def message(self, body: Body) -> dict[str, Any]:
        """Returns the request with *body*, as it is sent to a peer."""
        try:
            msgspec.msgpack.encode(body)
        except OverflowError:
            raise UsageError("invalid request: a number has more than 64 bits") from None
        return {"operation": self.name, "body": msgspec.to_builtins(body)}

    def bind(self, handler: Callable[[Body], Reply]) -> tuple[object, Callable[[Any], Any]]:
        """Pairs the request with its *handler*, so that the type checker compares the two."""
        return self, handler


def _frame_request(
    name: str, reply_type: type[Reply], timeout_s: float = _TIMEOUT_S
) -> HistoryRequest[OperationBody, Reply | None]:
    return HistoryRequest(name, OperationBody, cast("Any", reply_type) | None, timeout_s)


# Every member of the cluster may ask for these.
EVENTS = HistoryRequest("events", EventQuery, NodeEvents, timeout_s=_PAGE_TIMEOUT_S)
COUNTS = HistoryRequest("counts", CountRequest, NodeCounts, timeout_s=10.0)
LEARNING = HistoryRequest(
    "learning", dict[str, Any], list[CameraLearning], timeout_s=_PAGE_TIMEOUT_S
)
TIMELINE = HistoryRequest("timeline", OperationBody, NodeTimeline, timeout_s=8.0)
SUMMARIES = (EVENTS, COUNTS, LEARNING, TIMELINE)

# These need the permission to see a camera's frames. The reply is None if there are none.
IMAGE = _frame_request("image", bytes)
THUMBNAIL = _frame_request("thumbnail", bytes)
MOMENT = _frame_request("moment", dict[str, Any])
WHY = _frame_request("why", list[dict[str, Any]])
LOCATE = _frame_request("locate", float, timeout_s=3.0)
OVERLAY = _frame_request("overlay", dict[str, Any])
PLAYBACK = _frame_request("playback", PreparedClip)
EXPORT = _frame_request("export", PreparedClip, timeout_s=300.0)
READ = _frame_request("read", ClipChunk)
LOGS = _frame_request("logs", list[SourcedLog])
HEAT = HistoryRequest("heat", HeatQuery, cast("type[HeatMap | None]", HeatMap | None))
MISS = HistoryRequest("miss", MissQuery, cast("type[str | None]", str | None))
_OF_FRAMES = (IMAGE, THUMBNAIL, MOMENT, WHY, LOCATE, OVERLAY, PLAYBACK, EXPORT, READ)
FRAME_READS = (*_OF_FRAMES, LOGS, HEAT, MISS)

# These need the same permission, and change a camera's marks or its update.
ANNOTATE = HistoryRequest("annotate", Verdict, type(None))
UNMARK = HistoryRequest("unmark", Verdict, type(None))
MARK = HistoryRequest("mark", EventMark, MarkedTrack)
LEARN = HistoryRequest("learn", LearningAction, type(None))
CHANGES = (ANNOTATE, UNMARK, MARK, LEARN)

BY_NAME: dict[str, HistoryRequest[Any, Any]] = {
    request.name: request for request in (*SUMMARIES, *FRAME_READS, *CHANGES)
}
