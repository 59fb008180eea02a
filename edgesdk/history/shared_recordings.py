"""Presents the recordings that several nodes have of a shared camera as those of one camera."""

from __future__ import annotations

import tempfile
from collections.abc import Container, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.events.heat_maps import HeatMap, summed_heat_maps
from edgesdk.history.operation_body import OperationBody, PreparedClip, converted
from edgesdk.history.shared_periods import RecordedPart, merged_row, missing_periods, recorded_parts
from edgesdk.history.view_requests import EXPORT, HEAT, LOCATE, MOMENT, PLAYBACK, READ, TIMELINE
from edgesdk.support.node_requests import fan_out, is_too_old

if TYPE_CHECKING:
    from edgesdk.history.operation_body import ClipChunk, NodeTimeline
    from edgesdk.history.video.playback import HeldClips
    from edgesdk.history.view_requests import HistoryRequest
    from edgesdk.history.web_view import HistoryPage
    from edgesdk.runtime import Node

# The browser knows a clip as HOLDER~ID. Neither a node's name nor its own ids have the separator.
_CLIP_SEPARATOR = "~"
_JOINED_HERE = ""  # the holder of a clip that has parts from several nodes
_CHUNK_BYTES = 4 << 20
_TOO_LARGE = "that is too much video for a download; shorten the period"


class SharedRecordings:
    """Sends the requests of *page* about the shared cameras of *node*, named *name*, to the nodes
    that have recorded them. Thread-safe. Methods raise EdgeError."""

    def __init__(self, node: Node, name: str, page: HistoryPage) -> None:
        self._node = node
        self._name = name
        self._ask = page.ask

    @cached_property
    def _joined_clips(self) -> HeldClips:
        from edgesdk.history.video.playback import HeldClips  # loads FFmpeg

        return HeldClips()

    def run(self, request: HistoryRequest[Any, Any], body: OperationBody, preferred: str) -> object:
        """Asks the node that has the requested time, which is *preferred* if that has it too."""
        if request is TIMELINE:
            return self._timeline(body, preferred)
        if request is READ:
            return self._read(body, preferred)
        if request is EXPORT:
            return self._export(body, preferred)
        if request is HEAT:
            return self._heat_map(body)

        node = self._locate(body, preferred)
        reply = self._ask(node, request, body)
        if request is PLAYBACK and reply is not None:
            return _with_holder(reply, node)
        if request is MOMENT and reply is not None:
            return {**reply, "node": "" if node == self._name else node}
        return reply

    def _timeline(self, body: OperationBody, node: str) -> NodeTimeline:
        """Returns the timeline of *node*, with the shared cameras' rows from all of their nodes."""
        shared = self._node.pipeline_manager.shared
        nodes = {holder for camera in shared for holder in self._holders(camera)}
        replies = fan_out(lambda name: self._ask(name, TIMELINE, body), [node, *sorted(nodes)])
        if node in replies.errors:
            raise replies.errors[node]

        timeline = replies.answers[node]
        for camera in shared:
            holders = self._holders(camera)
            parts = [part for name, part in replies.answers.items() if name in holders]
            rows = [part.cameras[camera] for part in parts if camera in part.cameras]
            missing = self._missing(camera, replies.errors, body)
            if rows or missing:
                title = self._node.spec.cameras[camera].title
                timeline.cameras[camera] = replace(merged_row(rows), title=title, missing=missing)
                timeline.note = ""

        timeline.step_ms = max(part.step_ms for part in replies.answers.values())
        timeline.complete = all(part.complete for part in replies.answers.values())
        return timeline

    def _heat_map(self, body: Any) -> HeatMap | None:
        replies = fan_out(lambda node: self._ask(node, HEAT, body), self._holders(body.camera))
        parts = [part for part in replies.answers.values() if part is not None]
        if not parts and replies.errors:
            raise next(iter(replies.errors.values()))
        if not parts:
            return None
        heat_map = summed_heat_maps(parts)
        for node, error in replies.errors.items():
            cause = "it is too old for heat maps; upgrade it" if is_too_old(error) else error
            heat_map.notes.append(f"the times when node {node} ran the camera are missing: {cause}")
        return heat_map

    def _holders(self, camera: str) -> list[str]:
        """Returns the nodes that may have recordings of *camera*, including former ones."""
        periods = self._node.host.owner_periods()
        former_nodes = [period.node for period in periods if period.camera == camera]
        listed_nodes = self._node.pipeline_manager.shared.get(camera, ())
        view = self._node.host.shared_cameras().get(camera)
        spares = () if view is None else view.spares  # they may have run it before this node joined
        return list(dict.fromkeys((self._name, *listed_nodes, *former_nodes, *spares)))

    def _missing(
        self, camera: str, absent: Container[str], body: OperationBody
    ) -> list[dict[str, Any]]:
        periods = self._node.host.owner_periods()
        return missing_periods(periods, absent, camera, (body.at, body.until))

    def _locate(self, body: OperationBody, preferred: str) -> str:
        """Returns the node whose frame is nearest to the requested time."""
        moment = OperationBody(camera=body.camera, at=body.at, seek=body.seek)
        nodes = [preferred, *self._holders(body.camera)]
        replies = fan_out(lambda node: self._ask(node, LOCATE, moment), nodes)

        distances_ms = {}
        for node, time_ms in replies.answers.items():
            if time_ms is not None:
                distances_ms[node] = abs(time_ms - body.at)
        return min(distances_ms, key=distances_ms.__getitem__, default=preferred)

    def _read(self, body: OperationBody, preferred: str) -> ClipChunk | None:
        if _CLIP_SEPARATOR not in body.clip:  # it was prepared before the camera was shared
            return self._ask(preferred, READ, body)

        holder, clip_id = body.clip.rsplit(_CLIP_SEPARATOR, 1)
        if holder == _JOINED_HERE:
            return self._joined_clips.read(replace(body, clip=clip_id))
        return self._ask(holder, READ, replace(body, clip=clip_id))

    def _export(self, body: OperationBody, preferred: str) -> PreparedClip | None:
        from edgesdk.history.video.playback import check_export

        check_export(body.at_ns, body.until_ns)
        span = OperationBody(at=body.at, until=body.until)
        replies = fan_out(lambda node: self._ask(node, TIMELINE, span), self._holders(body.camera))
        rows = {node: reply.cameras.get(body.camera) for node, reply in replies.answers.items()}

        parts = recorded_parts({node: row.video for node, row in rows.items() if row is not None})
        missing = self._missing(body.camera, replies.errors, body)
        if not parts and missing:
            raise UsageError(f"the video of that period is on {missing[0]['node']}, which is off")
        if len(parts) > 1:
            parts[-1] = parts[-1]._replace(end_ms=body.until)
            return replace(_with_holder(self._join(parts, body), _JOINED_HERE), missing=missing)

        holder = parts[0].node if parts else preferred
        clip = self._ask(holder, EXPORT, body)
        return None if clip is None else replace(_with_holder(clip, holder), missing=missing)

    def _join(self, parts: Sequence[RecordedPart], body: OperationBody) -> PreparedClip:
        """Has each node export its part, and makes one clip of these."""
        from edgesdk.history.video.clips import segment_of_clip
        from edgesdk.history.video.playback import EXPORT_BYTES

        clips: list[PreparedClip] = []
        segments = []
        try:
            with tempfile.TemporaryDirectory(prefix="edgesdk-parts-") as folder:
                for number, (node, start_ms, end_ms) in enumerate(parts):
                    # The end is exclusive, and a recorded period ends at its last frame.
                    span = replace(body, at=float(start_ms), until=float(max(end_ms, start_ms + 1)))
                    clips.append(converted(self._ask(node, EXPORT, span), PreparedClip))  # not None
                    if sum(clip.size for clip in clips) > EXPORT_BYTES:
                        raise UsageError(_TOO_LARGE)

                    file = Path(folder, f"{number}.mp4")
                    self._download(node, body.camera, clips[-1], file)
                    segments.append(segment_of_clip(file, clips[-1].marks))
                return self._joined_clips.join(body.camera, clips, segments)
        except OSError as error:
            raise HistoryError(f"the clip cannot be written: {error.strerror}") from None

    def _download(self, node: str, camera: str, clip: PreparedClip, file: Path) -> None:
        body = OperationBody(camera=camera, clip=clip.id, length=_CHUNK_BYTES)
        with file.open("wb") as output:
            while output.tell() < clip.size:
                chunk = self._ask(node, READ, replace(body, offset=output.tell()))
                if chunk is None or not chunk.data:
                    raise HistoryError(f"the part of the clip on {node} has expired; try again")
                output.write(chunk.data)


def _with_holder(clip: PreparedClip, holder: str) -> PreparedClip:
    return replace(clip, id=f"{holder}{_CLIP_SEPARATOR}{clip.id}")
