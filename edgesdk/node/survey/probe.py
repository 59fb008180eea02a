"""Finds the video files of a survey, and reads their tags and the times of their frames."""

from __future__ import annotations

import glob
import hashlib
import os
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import numpy as np
from av.error import FFmpegError
from msgspec.structs import replace
from numpy.typing import NDArray

from edgesdk.capture.clock import JUMP_NS, JUMP_RATIO
from edgesdk.capture.frames import DEFAULT_FPS
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.capture.readers.ffmpeg_open import open_container
from edgesdk.capture.recording.links import LinkOptions
from edgesdk.capture.source import Kind, Source, parse_source
from edgesdk.errors import CaptureError, UsageError
from edgesdk.node.loop.sources import is_video
from edgesdk.node.survey.names import filming_order
from edgesdk.node.survey.timeline import FRAME_TIME_TAG, TIME_TAGS
from edgesdk.node.survey.video_file import FileFrames, ProbedFile
from edgesdk.support.time_units import MINUTE, SECOND

_DAHUA_FORMAT = "dhav"
# FFmpeg invents the timestamps of these formats, or cannot seek in them.
_FORMATS_WITHOUT_TIMES = ("h264", "hevc", "mjpeg", "mpjpeg", "jpeg_pipe", _DAHUA_FORMAT)
_DIGESTED_BYTES = 1 << 16
_NO_STAMP = np.iinfo(np.int64).min

_Column = NDArray[np.int64]


def find_videos(arguments: Sequence[str], camera: Source, study: Path) -> list[Source]:
    """Returns each video of the files, folders and wildcards in *arguments* once, except those in
    the folder *study*.

    They have the rotation and aspect of *camera*, unless an argument has its own. Raises EdgeError.
    """
    found: dict[str, Source] = {}
    for argument in arguments:
        source = Source(kind=Kind.FILE, location=argument, redacted=argument)
        if not os.path.exists(argument):
            source = parse_source(argument)
        if source.kind is not Kind.FILE or source.loop:
            raise UsageError(f"{source.redacted}: expected a video file or a folder, without loop")
        rotate = camera.rotate if source.rotate is None else source.rotate
        source = replace(source, rotate=rotate, aspect=source.aspect or camera.aspect)

        paths = _paths_at(os.path.expanduser(source.location))
        paths = [
            path for path in paths if study.resolve() not in Path(path).parent.resolve().parents
        ]
        if not paths:
            raise CaptureError(f"{source.redacted}: no video is there; expected files such as .mp4")
        for path in filming_order(paths):
            if (shown := path.encode(errors="replace").decode()) != path:
                raise UsageError(f"{shown}: the name is not UTF-8; rename the file or its folder")
            found[os.path.realpath(path)] = replace(source, location=path, redacted=path)

    by_path = {source.location: source for source in found.values()}
    # A shell lists the files of a wildcard in the order of the alphabet, which is not the user's.
    if any(list(by_path) == sorted(by_path, key=key) for key in (str, str.casefold, _letters_of)):
        return [by_path[path] for path in filming_order(list(by_path))]
    return list(by_path.values())


def _letters_of(path: str) -> str:
    """Returns what locales such as en_US sort by: they ignore case and punctuation."""
    return "".join(filter(str.isalnum, path)).casefold()


def _paths_at(location: str) -> list[str]:
    if os.path.isfile(location):
        return [location]
    patterns = [location]
    if os.path.isdir(location):  # a card has its videos in subfolders
        patterns = [os.path.join(glob.escape(location), wildcard) for wildcard in ("*", "**")]
    for pattern in patterns:
        paths = glob.glob(pattern, recursive=True)
        if videos := [path for path in paths if is_video(path) and os.path.isfile(path)]:
            return videos
    return []


def digest_of(path: str) -> str:
    """Returns a digest of the size and both ends of a file; empty if it cannot be read."""
    with suppress(OSError), open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        head = file.read(_DIGESTED_BYTES)
        file.seek(max(0, size - _DIGESTED_BYTES))
        return hashlib.sha256(b"%d %s%s" % (size, head, file.read())).hexdigest()[:32]
    return ""


def probe(source: Source) -> ProbedFile:
    """Reads all packets of the file *source*, and decodes its first frame. Raises EdgeError."""
    with closing(FFmpegReader(source, qp=False)) as reader:
        frame = next(iter(reader), None)
        own_rate = reader.raw_rate
    if frame is None:
        raise CaptureError(f"{source.location}: no frame can be decoded; leave this file out")
    fps = frame.frame_rate or DEFAULT_FPS

    with open_container(source) as container:
        stream = container.streams.video[0]
        shown_ns, decoded_ns, is_key, missing_count = _packets(container, stream)
        container_format = container.format.name
        has_decoding_times_only = container_format == "avi" and stream.codec_context.has_b_frames
        tags = {key: text for key, text in container.metadata.items() if key in TIME_TAGS}

    stamps_ns = np.where(decoded_ns == _NO_STAMP, shown_ns, decoded_ns)
    known_ns = stamps_ns[stamps_ns != _NO_STAMP]
    uses_stamps = not source.fps and own_rate is None and len(known_ns) > 0
    goes_back = bool((np.diff(known_ns) < -JUMP_NS).any())
    if uses_stamps and goes_back:
        raise UsageError(
            f"{source.location}: its timestamps go back, so its times are unknown; if its frames "
            f"follow one another without a pause, add ?fps={fps:g} to its path"
        )

    indexed_ns = np.round(np.arange(len(is_key)) * SECOND / fps).astype(np.int64)
    is_seekable = not (
        container_format in _FORMATS_WITHOUT_TIMES or has_decoding_times_only or goes_back
    )
    finds_by_time = is_seekable and shown_ns.min() >= 0 and len(set(shown_ns)) == len(shown_ns)
    if finds_by_time:
        order = np.argsort(shown_ns)
        stamps_ns, is_key = shown_ns[order], is_key[order]
    file_us = ((stamps_ns if finds_by_time else indexed_ns) + 500) // 1000
    times_ns = _increasing(stamps_ns, fps) if uses_stamps else indexed_ns
    if container_format == _DAHUA_FORMAT and len(known_ns):  # FFmpeg takes its local time for UTC
        moment = datetime.fromtimestamp(known_ns[0] // SECOND, timezone.utc)
        tags[FRAME_TIME_TAG] = f"{moment:%Y-%m-%d %H:%M:%S}"

    notes = [own_rate.note] if own_rate else []
    if missing_count > 0:
        notes.append(f"the file is damaged or truncated, and lacks {missing_count} frames")
    frames = FileFrames(times_ns - times_ns[0], file_us, is_key)
    return ProbedFile(
        path=os.path.abspath(source.location),
        digest=digest_of(source.location),
        options=LinkOptions(frame.size, *source.geometry, fps=0.0 if finds_by_time else fps),
        fps=fps,
        given_fps=source.fps,
        has_assumed_rate=frame.has_assumed_rate,
        parts=parts_of(frames.times_ns, fps),
        first_stamp_ns=int(times_ns[0]) if uses_stamps else None,
        tags=tags,
        note="; ".join(notes),
        packed_frames=frames.packed(),
    )


def _packets(container: Any, stream: Any) -> tuple[_Column, _Column, _Column, int]:
    """Returns the times of display and of decoding and the keyframe flag of each packet that gives
    a frame, and how many that the container declares are missing."""
    stamps: list[tuple[int | None, int | None, bool]] = []
    has_keyframe = False
    first_key = packet_count = 0
    with suppress(FFmpegError):  # the frames up to the damage count
        for packet in container.demux(stream):
            packet_count += bool(packet.size)
            if packet.is_keyframe and not has_keyframe:
                has_keyframe, first_key = True, len(stamps)
            if packet.size and not packet.is_discard:
                stamps.append((packet.pts, packet.dts, packet.is_keyframe))

    stamps = stamps[first_key:] or stamps
    numerator, denominator = stream.time_base.numerator * SECOND, stream.time_base.denominator
    shown_ns, decoded_ns = (
        np.array(
            [_NO_STAMP if one[n] is None else one[n] * numerator // denominator for one in stamps]
        )
        for n in (0, 1)
    )
    # AVI declares the frames that its camera has skipped, too.
    declared_count = 0 if container.format.name == "avi" else stream.frames
    is_key = np.array([one[2] for one in stamps], np.int64)
    return shown_ns, decoded_ns, is_key, declared_count - packet_count


def _increasing(stamps_ns: _Column, fps: float) -> _Column:
    """Interpolates the stamps that are missing, repeat or go back."""
    highest_before = np.r_[_NO_STAMP, np.maximum.accumulate(stamps_ns)[:-1]]
    known = np.flatnonzero(stamps_ns > highest_before)
    indices = np.arange(len(stamps_ns))
    offsets_ns = np.interp(indices, known, stamps_ns[known] - stamps_ns[known[0]])
    offsets_ns += (indices - indices.clip(known[0], known[-1])) * SECOND / fps
    increasing_ns: _Column = stamps_ns[known[0]] + offsets_ns.round().astype(np.int64)
    return increasing_ns


def parts_of(times_ns: _Column, fps: float) -> tuple[tuple[int, int], ...]:
    """Returns the start and the end of each run of frames at *times_ns* that has no pause.

    A long step between others as long is no pause: some cameras lower their rate in a still scene.
    """
    steps_ns = np.diff(times_ns)
    usual_ns = int(np.median(steps_ns)) if len(steps_ns) > 2 else round(SECOND / fps)
    padded_ns = np.r_[usual_ns, steps_ns, usual_ns]
    nearby_ns = np.where(steps_ns > MINUTE, usual_ns, np.maximum(padded_ns[:-2], padded_ns[2:]))
    pauses = np.flatnonzero((steps_ns > JUMP_NS) & (steps_ns > JUMP_RATIO * nearby_ns))
    starts_ns = times_ns[np.r_[0, pauses + 1]].tolist()
    ends_ns = (times_ns[np.r_[pauses, len(times_ns) - 1]] + usual_ns).tolist()
    return tuple(zip(starts_ns, ends_ns, strict=True))
