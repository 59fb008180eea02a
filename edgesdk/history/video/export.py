"""Saves a period of a camera's recording as a file, for ``edgesdk export``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from edgesdk.errors import UsageError
from edgesdk.history.store.spans import Span
from edgesdk.history.video.clips import clip_file, find_segments, write_clip
from edgesdk.history.video.overlay import Overlay, stored_overlay
from edgesdk.support.durations import format_seconds, format_size, format_time
from edgesdk.support.time_units import MILLISECOND, SECOND

# Each reading of packed results starts a process.
_OVERLAY_NS = 300_000_000_000


class OverlayReader:
    """Returns the stored boxes of consecutive periods of the *camera* folder, up to *end_ns*.

    ``has_boxes`` is whether any application had an output with detections.
    """

    def __init__(self, camera: Path, end_ns: int) -> None:
        self.has_boxes = False
        self._camera = camera
        self._end_ns = end_ns
        self._span = 0, 0
        self._overlay: Overlay = {}

    def __call__(self, start_ns: int, end_ns: int) -> Overlay:
        if not self._span[0] <= start_ns <= end_ns <= self._span[1]:
            read_end_ns = max(end_ns, min(start_ns + _OVERLAY_NS, self._end_ns))
            self._span = start_ns, read_end_ns + SECOND  # a track moves towards its next box
            self._overlay = stored_overlay(self._camera, *self._span)
            self.has_boxes |= bool(self._overlay)
        return self._overlay


def export_clip(
    span: Span,
    camera: str,
    target: Path,
    *,
    boxes: bool = False,
    overwrite: bool = False,
    progress: Callable[[float], None] = lambda share: None,
) -> tuple[str, list[str]]:
    """Writes the video of *camera* in *span* to *target*. Returns a description, and warnings.

    Raises UsageError and HistoryError, and then leaves no file.
    """
    if target.suffix.lower() not in (".mp4", ".m4v", ".mov") and not target.is_dir():
        raise UsageError(f"{target}: a clip is an MP4 file; name it {target.stem}.mp4")
    span.archive.check_version([camera])

    segments = find_segments(span.archive, camera, span.start_ns, span.end_ns)
    overlay = OverlayReader(span.archive.root / camera, span.end_ns) if boxes else None
    with clip_file(target, overwrite=overwrite) as file:
        clip = write_clip(segments, file, overlay=overlay, progress=progress)

    warnings = [f"{file} is damaged; some of its frames are missing" for file in clip.damaged]
    if overlay is not None and not overlay.has_boxes:
        warnings.append("no boxes were drawn: no stored result of that period has detections")

    _, first_ms = clip.marks[0]
    since = format_time(round(first_ms) * MILLISECOND)
    until = format_time(round(clip.end_ms) * MILLISECOND)
    facts = [format_seconds(clip.seconds), format_size(target.stat().st_size), clip.codec]
    facts.append(f"re-encoded {clip.reencoded}" if clip.reencoded else "stream copy")
    if clip.gaps:
        facts.append(f"{clip.gaps} {'gap' if clip.gaps == 1 else 'gaps'} in the recording left out")
    return f"{target}: {camera} from {since} to {until} ({', '.join(facts)})", warnings
