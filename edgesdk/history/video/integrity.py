"""Tests whether a camera's newest recording can be decoded. It runs in a process of its own."""

from __future__ import annotations

import time
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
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
_MAX_REFRESH_PACKETS = 600  # FFmpeg shows nothing of an intra refresh until the image is whole
_KEYFRAME_ATTEMPTS = 2  # one lost slice is no fault of the stream
_MAX_UNWRITTEN_SHARE = 0.002
_PADDING = 16  # rows and columns of chroma, which firmware may leave zero in an aligned buffer

_Verdict = Literal["intact", "corrupt", "incomplete", "invalid"]


def judge_folders(request: bytes) -> bytes:
    """Takes cameras' folders by name, and returns :func:`is_decodable` by name; both as JSON."""
    folders = msgspec.json.decode(request, type=dict[str, str])
    return msgspec.json.encode({name: is_decodable(Path(path)) for name, path in folders.items()})


def is_decodable(camera: Path) -> bool | None:
    """Returns whether one of the newest videos in a *camera*'s folder has intact frames; None if
    there is no video of this hour or the last, or too little to tell."""
    files = []
    now_ns = time.time_ns()
    for hour in hour_folder(camera, now_ns - HOUR), hour_folder(camera, now_ns):
        files += [hour / name for name in sorted(names_in(hour)) if video_ms(name) is not None]
    if not files:
        return None

    # The last file may have only just begun, and an intra refresh may take a whole file.
    for count in range(1, _NEWEST_FILES + 1):
        if verdict := _has_intact_frames(files[-count:]):
            return True
    return None if verdict is None and len(files) <= _NEWEST_FILES else False


def _has_intact_frames(files: Sequence[Path]) -> bool | None:
    """Decodes consecutive *files* until most frames are intact, from the first that is shown.

    Returns None if they may end within their first intra refresh.
    """
    decoder = None
    failed_attempts = 0
    silent_packets = 0
    packets = 0
    intact = 0
    has_verdicts = False
    with closing(_packets_of(files)) as source:
        for packet, codec in source:
            if decoder is None and failed_attempts and not packet.is_keyframe:
                continue
            decoder = decoder or _decoder_like(codec)
            verdicts = _decode(decoder, packet)
            silent_packets += not verdicts
            has_verdicts = has_verdicts or bool(verdicts)
            if not intact and "incomplete" in verdicts:
                decoder = None  # later frames reuse its buffers, which hides their gaps
                failed_attempts += 1
                if failed_attempts == _KEYFRAME_ATTEMPTS:
                    return False
                continue

            intact += verdicts.count("intact")
            packets += bool(intact)
            if intact >= _INTACT_FRAMES and 2 * intact > packets:
                return True

    if decoder is not None:
        intact += _decode(decoder, None).count("intact")
    if not intact and not has_verdicts and 0 < silent_packets < _MAX_REFRESH_PACKETS:
        return None
    return 2 * intact > packets


def _packets_of(files: Sequence[Path]) -> Generator[tuple[Any, Any], None, None]:
    """Yields each packet of *files* with its stream's codec context, up to any damage."""
    for file in files:
        with suppress(CaptureError), open_video(file) as (container, stream):
            for packet in container.demux(stream):
                if packet.size:
                    yield packet, stream.codec_context


def _decode(decoder: Any, packet: Any) -> list[_Verdict]:
    """Judges each frame that *packet* completes. None flushes the decoder."""
    import av

    with suppress(av.error.FFmpegError):
        return [_judge(frame, decoder.name) for frame in decoder.decode(packet)]
    return ["invalid"]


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
    is_unwritten = ~np.logical_or(blue, red)[:-_PADDING, :-_PADDING]
    is_complete = is_unwritten.sum() <= _MAX_UNWRITTEN_SHARE * is_unwritten.size
    return "intact" if is_complete else "incomplete"


def _decoder_like(original: Any) -> Any:
    """Returns a decoder that outlives the file of the *original*."""
    import av

    decoder = av.CodecContext.create(original.name, "r")
    decoder.extradata = original.extradata
    decoder.thread_count = 1  # with more, FFmpeg does not mark a damaged frame
    return decoder
