"""The messages with which a node has a peer process a segment of its recorded video."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from edgesdk.support.records import Provenance

SEGMENT_VERB = "history.segment"
REQUEST_FILE = "request"
"""The name under which a segment's FillRequest is uploaded, as MessagePack, beside its video."""

_ShortText = Annotated[str, msgspec.Meta(max_length=64)]


class SegmentStep(msgspec.Struct, frozen=True):
    """Appends *data* to a *file* of the segment with the random *id*, runs it, or cancels it."""

    id: _ShortText
    action: Literal["append", "run", "cancel"]
    file: _ShortText = ""
    data: bytes = b""


class SharedApplication(msgspec.Struct, frozen=True):
    """Names an application by its *address* without folders, with its settings.

    *params* is a JSON object. *model_pins* is as in a deployment; with None, the peer finds the
    models itself. *detector* is the pinned model that replaces those of its detectors, if any.
    """

    address: str
    params: str = "{}"
    fps: float | None = None
    keyframes: bool = False
    model_pins: dict[str, str] | None = None
    detector: str = ""


class FilledValue(msgspec.Struct, frozen=True, array_like=True):
    """Holds an operator's result for a frame: packed values with provenance indices, or a gate
    decision.
    """

    operator: str
    incarnation: int
    sequence: int
    utc_ns: int
    value: bytes | bool
    provenance: list[int] = []


class FillRequest(msgspec.Struct, frozen=True):
    """Requests the values that *apps* compute on frames of *camera*.

    Attributes:
        app: Unused, like *files*. Release 0.10 requires both.
        operators: The requested ids. They differ if the peer has other code of the same name.
        rows: Rows of SELECTED_ROW. Without any, the peer only prepares for the applications.
        lead: The number of rows that only warm up gates.
        stored: The values that the caller already has. New ones must be consistent with them.
        heads: The camera's score heads, as JSON.
        by_box: Whether the caller reads the values of crops by their boxes. Release 0.11 does not.
    """

    app: str
    camera: Annotated[str, msgspec.Meta(pattern=r"^[^/\x00]{1,200}\Z")]
    operators: list[str]
    rows: bytes
    lead: int
    files: dict[str, bytes]
    apps: Annotated[list[SharedApplication], msgspec.Meta(max_length=64)] = []
    stored: list[FilledValue] = []
    heads: bytes = b"{}"
    by_box: bool = False


class FillAnswer(msgspec.Struct, frozen=True):
    """Holds the values of a video segment. *busy* means that the node has no capacity for it now.

    *done* is the number of completed rows after the lead. A node that is busy with live cameras may
    not finish a segment in time. *skipped* has the positions among them of undecodable frames.
    """

    busy: bool = False
    done: Annotated[int, msgspec.Meta(ge=0)] = 0
    values: list[FilledValue] = []
    executions: list[Provenance] = []
    skipped: list[int] = []
