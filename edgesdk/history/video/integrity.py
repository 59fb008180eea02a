"""Tests whether a camera's newest recording can be decoded. It runs in a process of its own."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec
import numpy as np

from edgesdk.capture.recording.files import hour_folder, video_ms
from edgesdk.errors import CaptureError
from edgesdk.history.store.hour_folders import names_in
from edgesdk.history.video.reader import open_video
from edgesdk.support.time_units import HOUR

_INTACT_FRAMES = 5  # a keyframe alone says nothing about the frames that depend on it
_NEWEST_FILES = 3
_MAX_UNWRITTEN_SHARE = 0.002
_PADDING = 16  # rows and columns of chroma, which firmware may leave zero in an aligned buffer

_Verdict = Literal["intact", "corrupt", "incomplete"]


def judge_folders(request: bytes) -> bytes:
    """Takes cameras' folders by name, and returns :func:`is_decodable` by name; both as JSON."""
    folders = msgspec.json.decode(request, type=dict[str, str])
    return msgspec.json.encode({name: is_decodable(Path(path)) for name, path in folders.items()})


def is_decodable(camera: Path) -> bool | None:
    """Returns whether one of the newest videos in a *camera*'s folder has intact frames; None if
    there is no video of this hour or the last."""
    files = []
    now_ns = time.time_ns()
    for hour in hour_folder(camera, now_ns - HOUR), hour_folder(camera, now_ns):
        files += [hour / name for name in sorted(names_in(hour)) if video_ms(name) is not None]
    if not files:
        return None
    # The last file may have only just begun, and an intra refresh may take a whole file.
    return any(_has_intact_frames(files[-count:]) for count in range(1, _NEWEST_FILES + 1))


def _has_intact_frames(files: Sequence[Path]) -> bool:
    """Decodes consecutive *files* until most frames are intact, from the first that is shown."""

    decoder = None
    packets = 0
    intact = 0
    for file in files:
        with suppress(CaptureError), open_video(file) as (container, stream):
            decoder = decoder or _decoder_like(stream.codec_context)
            for packet in container.demux(stream):
                if packet.size:
                    verdicts = _decode(decoder, packet)
                    if not intact and "incomplete" in verdicts:
                        return False  # later frames reuse buffers, which hides their gaps
                    intact += verdicts.count("intact")
                    packets += bool(intact)
                if intact >= _INTACT_FRAMES and 2 * intact > packets:
                    return True

    if decoder is not None:
        intact += _decode(decoder, None).count("intact")
    return 2 * intact > packets


def _decode(decoder: Any, packet: Any) -> list[_Verdict]:
    """Judges each frame that *packet* completes. None flushes the decoder."""
    import av

    with suppress(av.error.FFmpegError):
        return [_judge(frame, decoder.name) for frame in decoder.decode(packet)]
    return []


def _judge(frame: Any, codec: str) -> _Verdict:
    """FFmpeg does not mark an H.265 frame that lacks a slice, but leaves its part of a new buffer
    zero. No colour of a camera has zero in both chroma planes."""
    if frame.is_corrupt:
        return "corrupt"
    if codec != "hevc" or len(frame.planes) < 3:
        return "intact"

    sample = np.uint8 if frame.format.components[0].bits <= 8 else np.uint16
    blue, red = (
        np.frombuffer(plane, sample).reshape(plane.height, -1)[:, : plane.width]
        for plane in frame.planes[1:3]
    )
    is_unwritten = (blue | red)[:-_PADDING, :-_PADDING] == 0
    is_complete = is_unwritten.sum() <= _MAX_UNWRITTEN_SHARE * is_unwritten.size
    return "intact" if is_complete else "incomplete"


def _decoder_like(original: Any) -> Any:
    """Returns a decoder that outlives the file of the *original*."""
    import av

    decoder = av.CodecContext.create(original.name, "r")
    decoder.extradata = original.extradata
    decoder.thread_count = 1  # with more, FFmpeg does not mark a damaged frame
    return decoder
