"""Presents the recordings that several nodes have of a shared camera as those of one camera."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.operation_body import ClipChunk, OperationBody, converted
from edgesdk.history.shared_periods import (
    RecordedPart,
    missing_periods,
    recorded_parts,
    united,
)
from edgesdk.support.node_requests import Replies, fan_out

if TYPE_CHECKING:
    from edgesdk.history.video.playback import HeldClips
    from edgesdk.runtime import Node

# No node's name has it, and a clip's id from one node has only hexadecimal digits.
_CLIP_SEPARATOR = "~"
_CHUNK_BYTES = 4 << 20
_GAP_MS = 2000

AskNode = Callable[[str, str, Mapping[str, Any]], Any]
"""Runs an operation with its body on the node of that name. Raises EdgeError."""


class _Row(msgspec.Struct):
    title: str = ""
    video: list[tuple[int, int]] = []
    found: list[tuple[int, int, int]] = []
    refusal: str = ""


class NodeTimeline(msgspec.Struct):
    """Holds what one node has recorded and detected, by camera."""

    step_ms: float = 1.0
    cameras: dict[str, _Row] = {}
    complete: bool = True


class _Clip(msgspec.Struct):
    id: str
    size: Annotated[int, msgspec.Meta(ge=0)]
    marks: Annotated[list[tuple[float, float]], msgspec.Meta(min_length=1)]
    end_ms: float
    reencoded: str = ""
    gaps: int = 0
    damaged: int = 0


class SharedRecordings:
    """Runs the web UI's operations on the shared cameras of *node*, named *name*. Thread-safe.

    Methods raise EdgeError.
    """

    def __init__(self, node: Node, name: str, ask: AskNode) -> None:
        self._node = node
        self._name = name
        self._ask = ask

    @cached_property
    def _joined_clips(self) -> HeldClips:
        from edgesdk.history.video.playback import HeldClips  # loads FFmpeg

        return HeldClips()

    def timeline(self, body: Mapping[str, Any], node: str) -> dict[str, Any]:
        """Returns the timeline of *node*, with the shared cameras' rows from all of their nodes.

        Such a row also lists the periods that are ``missing`` because their node does not answer.
        """
        request: OperationBody = converted(body, OperationBody)
        shared = self._node.pipeline_manager.shared
        nodes = {holder for camera in shared for holder in self._holders(camera)}
        replies = fan_out(lambda name: self._ask(name, "timeline", body), [node, *sorted(nodes)])
        if node in replies.errors:
            raise replies.errors[node]

        timeline = dict(replies.answers[node])
        timeline["cameras"] = dict(timeline["cameras"])
        timelines = {
            name: converted(reply, NodeTimeline) for name, reply in replies.answers.items()
        }

        for camera in shared:
            holders = self._holders(camera)
            rows = []
            for name, node_timeline in timelines.items():
                if name in holders and camera in node_timeline.cameras:
                    rows.append(node_timeline.cameras[camera])
            missing = self._missing(camera, replies, request)
            if rows or missing:
                title = self._node.spec.cameras[camera].title
                timeline["cameras"][camera] = {
                    **_merged_row(rows),
                    "title": title,
                    "missing": missing,
                }
                timeline["note"] = ""

        timeline["step_ms"] = max(part.step_ms for part in timelines.values())
        timeline["complete"] = all(part.complete for part in timelines.values())
        return timeline

    def run(self, operation: str, body: Mapping[str, Any], preferred: str) -> Any:
        """Runs an operation of a shared camera on the node that has the requested time, which is
        *preferred* if that has it too."""
        request: OperationBody = converted(body, OperationBody)
        if operation == "read":
            return self._read(request, body, preferred)
        if operation == "export":
            return self._export(request, body, preferred)

        node = self._locate(request, preferred)
        reply = self._ask(node, operation, body)
        if operation == "playback":
            return _with_node_in_id(reply, node)
        if operation == "moment" and isinstance(reply, Mapping):
            return {**reply, "node": "" if node == self._name else node}
        return reply

    def _holders(self, camera: str) -> list[str]:
        """Returns the nodes that may have recordings of *camera*, including former ones."""
        former_nodes = (
            period.node for period in self._node.host.owner_periods() if period.camera == camera
        )
        listed_nodes = self._node.pipeline_manager.shared.get(camera, ())
        return list(dict.fromkeys((self._name, *listed_nodes, *former_nodes)))

    def _missing(
        self, camera: str, replies: Replies[str, Any], request: OperationBody
    ) -> list[dict[str, Any]]:
        periods = self._node.host.owner_periods()
        return missing_periods(periods, replies.errors, camera, (request.at, request.until))

    def _locate(self, request: OperationBody, preferred: str) -> str:
        """Returns the node whose frame is nearest to the requested time."""
        body = {"camera": request.camera, "at": request.at, "seek": request.seek}
        nodes = [preferred, *self._holders(request.camera)]
        replies = fan_out(
            lambda node: converted(self._ask(node, "locate", body), float | None), nodes
        )
        distances = {
            node: abs(time_ms - request.at)
            for node, time_ms in replies.answers.items()
            if time_ms is not None
        }
        return min(distances, key=distances.__getitem__, default=preferred)

    def _read(self, request: OperationBody, body: Mapping[str, Any], preferred: str) -> Any:
        node, separator, clip = request.clip.rpartition(_CLIP_SEPARATOR)
        if separator and not node:
            return self._joined_clips.read(request.camera, clip, request.offset, request.length)
        return self._ask(node or preferred, "read", {**body, "clip": clip})

    def _export(self, request: OperationBody, body: Mapping[str, Any], preferred: str) -> Any:
        from edgesdk.history.video.playback import check_export

        check_export(request.at_ns, request.until_ns)
        camera = request.camera
        span = {"at": request.at, "until": request.until}

        replies = fan_out(
            lambda node: converted(self._ask(node, "timeline", span), NodeTimeline),
            self._holders(camera),
        )
        rows = {
            node: timeline.cameras.get(camera, _Row()) for node, timeline in replies.answers.items()
        }
        parts = recorded_parts({node: row.video for node, row in rows.items()})
        missing = self._missing(camera, replies, request)

        if not parts and missing:
            raise UsageError(f"the video of that period is on {missing[0]['node']}, which is off")
        if len(parts) > 1:
            parts[-1] = parts[-1]._replace(end_ms=request.until)
            clip = _with_node_in_id(self._join(parts, body), "")
        else:
            node = parts[0].node if parts else preferred
            clip = _with_node_in_id(self._ask(node, "export", body), node)
        if clip is None:
            return None
        return {**clip, "missing": missing}

    def _join(self, parts: Sequence[RecordedPart], body: Mapping[str, Any]) -> dict[str, Any]:
        """Has each node export its part, and makes one clip of these."""
        from edgesdk.history.video.clips import segment_of_clip
        from edgesdk.history.video.playback import EXPORT_BYTES

        camera = body["camera"]
        clips: list[_Clip] = []
        segments = []
        try:
            with tempfile.TemporaryDirectory(prefix="edgesdk-parts-") as folder:
                for number, part in enumerate(parts):
                    # The end is exclusive, and a recorded period ends at its last frame.
                    span = {"at": part.start_ms, "until": max(part.end_ms, part.start_ms + 1)}
                    clips.append(converted(self._ask(part.node, "export", {**body, **span}), _Clip))
                    if sum(clip.size for clip in clips) > EXPORT_BYTES:
                        raise UsageError(
                            "that is too much video for a download; shorten the period"
                        )
                    file = Path(folder, f"{number}.mp4")
                    self._download(part.node, camera, clips[-1], file)
                    segments.append(segment_of_clip(file, clips[-1].marks))
                joined = self._joined_clips.join(camera, segments)
        except OSError as error:
            raise HistoryError(f"the clip cannot be written: {error.strerror}") from None
        return joined | _joined_facts(joined, clips)

    def _download(self, node: str, camera: str, clip: _Clip, file: Path) -> None:
        with file.open("wb") as output:
            while output.tell() < clip.size:
                body = {
                    "camera": camera,
                    "clip": clip.id,
                    "offset": output.tell(),
                    "length": _CHUNK_BYTES,
                }
                chunk = converted(self._ask(node, "read", body), ClipChunk | None)
                if chunk is None or not chunk.data:
                    raise HistoryError(f"the part of the clip on {node} has expired; try again")
                output.write(chunk.data)


def _joined_facts(joined: Mapping[str, Any], clips: Sequence[_Clip]) -> dict[str, Any]:
    """Returns the facts that the clip *joined* of *clips* inherits from them."""
    marks = []
    for (offset_s, _), clip in zip(joined["marks"], clips, strict=False):
        marks += [(offset_s + seconds, captured_ms) for seconds, captured_ms in clip.marks]
    pauses_ms = [later.marks[0][1] - earlier.end_ms for earlier, later in pairwise(clips)]
    reasons = [joined["reencoded"], *(clip.reencoded for clip in clips)]
    return {
        "marks": marks,
        "end_ms": clips[-1].end_ms,
        "gaps": sum(clip.gaps for clip in clips) + sum(pause > _GAP_MS for pause in pauses_ms),
        "damaged": sum(clip.damaged for clip in clips),
        "reencoded": next(filter(None, reasons), ""),
    }


def _merged_row(rows: Sequence[_Row]) -> dict[str, Any]:
    """Returns one timeline row for *rows*. A time step has the highest of their counts."""
    peaks = sorted(peak for row in rows for peak in row.found)
    highest_by_step = {peak[0]: peak for peak in peaks}
    refusals = [row.refusal for row in rows]
    return {
        "video": united(period for row in rows for period in row.video),
        "found": list(highest_by_step.values()),
        "refusal": refusals[0] if refusals and all(refusals) else "",
    }


def _with_node_in_id(clip: Any, node: str) -> dict[str, Any] | None:
    """Returns *clip* with an id that leads to *node*; to the joined clips if that is empty."""
    if not isinstance(clip, Mapping):
        return None
    return {**clip, "id": f"{node}{_CLIP_SEPARATOR}{clip.get('id')}"}
