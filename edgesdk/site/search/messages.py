"""Defines a search's query and answer, and the requests between nodes."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from edgesdk.errors import UsageError
from edgesdk.history.events.listing import EventQuery, EventRow
from edgesdk.history.operation_body import converted
from edgesdk.history.view_requests import NodeEvents
from edgesdk.models.siglip.files import DIMENSIONS
from edgesdk.models.siglip.processes import CALL_TIMEOUT_S
from edgesdk.support.node_requests import NodeRequest

MAX_TEXT_LENGTH = 1000
MAX_MATCHES = 500
MAX_CROP_BYTES = 256 << 10

Vector = Annotated[bytes, Meta(min_length=DIMENSIONS, max_length=DIMENSIONS)]


class TextQuery(msgspec.Struct, frozen=True):
    """Asks for the tracks among those of *filters* that best match *text*."""

    text: str
    filters: EventQuery = EventQuery()


def read_query(body: object) -> TextQuery:
    """Validates an untrusted query, and tidies its text. Raises UsageError."""
    query: TextQuery = converted(body, TextQuery)
    text = " ".join(query.text.encode(errors="replace").decode().split())
    if not text:
        raise UsageError('the description is empty; describe an object, such as "a white van"')
    if len(text) > MAX_TEXT_LENGTH:
        raise UsageError(
            f"the description has {len(text)} characters, and the limit is {MAX_TEXT_LENGTH}; "
            "describe one object in a few words"
        )
    if query.filters.kind not in ("", "track"):
        raise UsageError(
            "a description finds tracks, not line crossings or events; leave out the type"
        )
    if query.filters.limit > MAX_MATCHES:
        raise UsageError(f"the limit is {query.filters.limit}; expected 1 to {MAX_MATCHES}")
    return TextQuery(text, query.filters)


class SearchAnswer(msgspec.Struct, kw_only=True):
    """The best matches of a search. There are always some, even if nothing fits the description.

    Attributes:
        text: The description.
        events: The tracks, best first, with the fields that the route ``/past/events`` has.
        has_more: Whether a higher limit would return further tracks.
        unindexed: The number of tracks that cannot be found, because they are not indexed yet.
        is_estimate: Whether there were too many of those to count them exactly.
        absent: The reason for each node that did not answer, by its name.
        notes: Other reasons why events may be missing.
        node: The node that was asked.
        nodes: The nodes with a history that answered.
        cameras: The ``node``, ``name``, ``title`` and ``place`` of their cameras.
    """

    text: str
    events: list[EventRow]
    has_more: bool
    unindexed: int
    is_estimate: bool
    absent: dict[str, str]
    notes: list[str]
    node: str
    nodes: list[str]
    cameras: list[dict[str, Any]]


class VectorQuery(msgspec.Struct, frozen=True):
    """Is a :class:`TextQuery` whose text has been embedded by *model*."""

    model: str
    vector: Vector
    filters: EventQuery


class NodeMatches(msgspec.Struct):
    """Holds one node's best tracks in *page*, and their *similarities* by id."""

    page: NodeEvents = msgspec.field(default_factory=NodeEvents)
    similarities: dict[str, float] = {}
    has_more: bool = False
    unindexed: Annotated[int, Meta(ge=0)] = 0
    is_estimate: bool = False


class CropPart(msgspec.Struct, frozen=True):
    """Replaces the caller's JPEG image from *offset* on."""

    offset: Annotated[int, Meta(ge=0, le=MAX_CROP_BYTES)]
    data: Annotated[bytes, Meta(max_length=MAX_CROP_BYTES)]


HELD_MODEL = NodeRequest[None, str]("search.model", str, timeout_s=3)
EMBED_TEXT = NodeRequest[str, tuple[bytes, bool]](
    "search.text",
    tuple[Vector, bool],
    timeout_s=20,
    body_type=Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)],
)
SEND_CROP = NodeRequest[CropPart, None]("search.upload", None, timeout_s=10, body_type=CropPart)
# It embeds the image that the caller has sent, and replies with None if that is damaged.
EMBED_CROP = NodeRequest[None, bytes | None]("search.crop", Vector | None, 2 * CALL_TIMEOUT_S)
RANK = NodeRequest[VectorQuery, NodeMatches](
    "search.rank", NodeMatches, timeout_s=15, body_type=VectorQuery
)
# A command asks the node on its machine, which knows the peers.
SEARCH_SITE = NodeRequest[TextQuery, SearchAnswer]("search.site", SearchAnswer, timeout_s=90)
