"""Writes the results and the video of simple scenes into a history folder."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import numpy as np

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from tests.history.stored import HOUR, SECOND

SIZE = 160, 120
_OPTIONS = {
    "libx264": {"g": "10", "bf": "2", "x264-params": "b-adapt=0:scenecut=0"},
    "libx265": {"x265-params": "keyint=10:log-level=none:pools=none", "preset": "ultrafast"},
    "mjpeg": {},
}


def box_at(utc_ns: int) -> list[int]:
    """Returns the bright square of that time. It moves a pixel per frame, and wraps after 10 s."""
    x = round(utc_ns / 1e8) % 100
    return [x, 40, x + 40, 80]


def store_tracks(
    camera: Path,
    frames: Iterable[tuple[int, Mapping[int, str]]],
    *,
    app: str = "people",
    incarnation: int = 1,
    first: int | None = None,
    extra: Mapping[int, Mapping[str, Any]] = {},
) -> None:
    """Appends a result for each time and its classes by track id. *extra* has further outputs by
    time. Sequences count from *first*, and by default follow the time."""
    for number, (utc_ns, tracks) in enumerate(frames):
        items = [
            {"box": box_at(utc_ns), "score": 0.9, "label_id": 0, "label": label, "track_id": track}
            for track, label in tracks.items()
        ]
        record = {
            "app": app,
            "camera": camera.name,
            "incarnation": incarnation,
            "sequence": utc_ns // 10**8 if first is None else first + number,
            "state": "ok",
            "captured": {"utc_ns": utc_ns, "mono_ns": utc_ns},
            "width": SIZE[0],
            "height": SIZE[1],
            "outputs": {"tracks": {"type": "detections", "items": items}, **extra.get(utc_ns, {})},
        }
        file = hour_folder(camera, utc_ns) / f"{app}.jsonl"
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as lines:
            print(json.dumps(record), file=lines)


def seen(start_ns: int, seconds: int, tracks: Mapping[int, str]) -> list[tuple[int, Any]]:
    """Returns one frame with *tracks* per second."""
    return [(start_ns + second * SECOND, tracks) for second in range(seconds)]


def record(
    camera: Path,
    start_ns: int,
    seconds: int,
    codec: str = "libx264",
    scale: int = 1,
    *,
    stamped_fps: int = 10,
    arrival: Callable[[np.ndarray], np.ndarray] = lambda utc_ns: utc_ns,
    draw: Callable[[int], np.ndarray] | None = None,
    tags: Mapping[str, str] = {},
    incarnation: int = 1,
) -> Path:
    """Adds a segment with ten frames per second that show :func:`box_at`, or what *draw* returns
    for their numbers.

    The camera stamps them as *stamped_fps*, and the index has the *arrival* of their true times.
    """
    folder, file_ms = hour_folder(camera, start_ns), start_ns % HOUR // 10**6
    folder.mkdir(parents=True, exist_ok=True)
    file, times = folder / video_name(file_ms), start_ns + np.arange(10 * seconds) * 10**8
    options = {"movflags": "frag_every_frame+empty_moov+delay_moov", "use_editlist": "0"}
    with av.open(str(file), "w", options=options) as output:
        output.metadata.update(tags)
        stream = output.add_stream(codec, rate=stamped_fps, options=_OPTIONS[codec])
        stream.codec_context.width = SIZE[0] * scale
        stream.codec_context.height = SIZE[1] * scale
        stream.codec_context.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
        for number, utc_ns in enumerate(times.tolist()):
            image = np.full(
                (stream.codec_context.height, stream.codec_context.width, 3), 40, np.uint8
            )
            x1, y1, x2, y2 = (scale * corner for corner in box_at(utc_ns))
            image[y1:y2, x1:x2] = 230
            frame = av.VideoFrame.from_ndarray(draw(number) if draw else image, "bgr24")
            frame.pts, frame.time_base = number, Fraction(1, stamped_fps)
            output.mux(stream.encode(frame))
        output.mux(stream.encode())
    rows = np.zeros(len(times), FRAME_ROW)
    with av.open(str(file)) as video:
        packets = (packet for packet in video.demux() if packet.size)
        found = sorted((round(p.pts * p.time_base * 10**6), p.is_keyframe) for p in packets)
    rows["file_us"], rows["key"] = zip(*found, strict=True)
    rows["file_ms"], rows["rate"], rows["incarnation"] = file_ms, 10, incarnation
    rows["width"], rows["height"] = SIZE[0] * scale, SIZE[1] * scale
    rows["utc_ns"], rows["mono_ns"], rows["sequence"] = *[arrival(times)] * 2, times // 10**8
    with (folder / FRAMES_FILE).open("ab") as index:
        index.write(rows.tobytes())
    return file
