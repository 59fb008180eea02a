"""Clips have the frames of their period, start at zero, and play in ordinary players."""

from __future__ import annotations

import struct
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import av
import numpy as np
import pytest

from edgesdk.capture.recording.recorder import Recorder
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.spans import Span
from edgesdk.history.video.export import export_clip
from edgesdk.history.video.frames import pixels_of
from edgesdk.node.web.past.clips import byte_range
from tests.history.scenes import SIZE, box_at, record, store_tracks
from tests.history.stored import HOUR, NOW, SECOND
from tests.history.test_faults import properties

START = NOW + HOUR // 2 - 2 * SECOND  # the second segment is in the next hour


def export(root: Path, first: float, end: float, **options: Any) -> tuple[str, list[str]]:
    span = Span(Archive(root), *(START + round(at * SECOND) for at in (first, end)))
    return export_clip(span, "door", root / "clip.mp4", **options)


def played(file: Path) -> tuple[str, list[float], list[int]]:
    """Returns the codec tag, each frame's time, and the square's place in tenths of a second."""
    data = file.read_bytes()
    assert data.index(b"moov") < data.index(b"mdat")
    times, places = [], []
    with av.open(str(file)) as video:
        for frame in video.decode(video=0):
            row = frame.to_ndarray(format="gray")[frame.height // 2]
            left = round(int(np.argmax(row > 128)) * SIZE[0] / frame.width)
            times.append(round(frame.time, 2))
            places.append((left - box_at(START)[0]) % 100)
        return video.streams.video[0].codec_context.codec_tag, times, places


@pytest.mark.parametrize(("codec", "tag"), [("libx264", "avc1"), ("libx265", "hvc1")])
def test_a_stream_copy_spans_segments_hours_and_gaps(tmp_path: Path, codec: str, tag: str) -> None:
    for second in (0, 2, 7):
        record(tmp_path / "door", START + second * SECOND, 2, codec)
    summary, warnings = export(tmp_path, 1.3, 8.05)
    assert "stream copy, 1 gap" in summary
    found, times, places = played(tmp_path / "clip.mp4")
    assert (found, warnings) == (tag, [])
    assert places[:41] == [*range(10, 40), *range(70, 81)], "from the key frame before"
    assert times == [number / 10 for number in range(len(times))]


@pytest.fixture(params=[0.0, 1.5], ids=["one GOP per file", "two GOPs per file"])
def open_gops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: Any) -> Path:
    """A history with 40 frames of rising brightness in open GOPs, whose key frames arrive early."""
    with av.open(str(tmp_path / "open.mp4"), "w") as video:
        params = "keyint=10:scenecut=0:bframes=3:b-adapt=0:open-gop=1:log-level=none:pools=none"
        stream = video.add_stream("libx265", 10, {"x265-params": params}, width=64, height=64)
        for number in range(40):
            pixels = np.full((64, 64, 3), 6 * number, np.uint8)
            video.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        video.mux(stream.encode())
    monkeypatch.setattr(
        "edgesdk.capture.recording.recorder.time", SimpleNamespace(time_ns=lambda: now_ns)
    )
    monkeypatch.setattr("edgesdk.capture.recording.recorder.FILE_SECONDS", request.param)
    recorder, now_ns = Recorder(tmp_path / "door"), START
    with av.open(str(tmp_path / "open.mp4")) as video:
        for packet in (packet for packet in video.demux() if packet.size):
            now_ns += 0 if packet.is_keyframe else 10**8
            recorder.place(packet, video.streams.video[0])
            place, number = packet.opaque, round(10 * packet.pts * packet.time_base)
            recorder.write(packet)
            recorder.note(place, number, 1, properties(recorder.taken_ns(place), number), 0)
    recorder.close()
    return tmp_path


@pytest.mark.parametrize("boxes", [False, True])
def test_a_clip_of_open_gops_has_every_frame_once(open_gops: Path, boxes: bool) -> None:
    export(open_gops, 0, 10, boxes=boxes)
    assert played(open_gops / "clip.mp4")[1] == [number / 10 for number in range(40)]


@pytest.mark.slow
def test_every_frame_of_open_gops_can_be_shown(open_gops: Path) -> None:
    rows = Archive(open_gops).frame_rows("door", START, START + HOUR)
    greys = [pixels_of(open_gops / "door", row).mean() for row in rows]
    assert greys == pytest.approx(range(0, 240, 6), abs=4)


def test_changing_formats_and_mjpeg_are_encoded_exactly(tmp_path: Path) -> None:
    record(tmp_path / "door", START, 1)
    record(tmp_path / "door", START + SECOND, 1, scale=2)
    record(tmp_path / "door", START + 2 * SECOND, 1, "mjpeg")
    assert "re-encoded because the camera's resolution" in export(tmp_path, 0.5, 2.5)[0]
    assert played(tmp_path / "clip.mp4") == ("avc1", [n / 10 for n in range(20)], [*range(5, 25)])
    assert "do not support mjpeg" in export(tmp_path, 2, 3, overwrite=True)[0]


@pytest.mark.parametrize(
    ("matrix", "size"),
    [((0, 1, -1, 0), SIZE[::-1]), ((-1, 0, 0, -1), SIZE)],
    ids=["on its side", "upside down"],
)
def test_an_encoded_clip_is_upright(tmp_path: Path, matrix: Any, size: Any) -> None:
    file = record(tmp_path / "door", START, 1)
    data, (a, b, c, d) = bytearray(file.read_bytes()), (value << 16 for value in matrix)
    at = data.index(b"tkhd")
    at += 56 if data[at + 4] else 44  # by the box's version
    data[at : at + 36] = struct.pack(">9i", a, b, 0, c, d, 0, 0, 0, 1 << 30)
    file.write_bytes(data)
    export(tmp_path, 0, 1, boxes=True)
    expected = pixels_of(tmp_path / "door", Archive(tmp_path).frame_rows("door", 0, 1 << 62)[0])
    with av.open(str(tmp_path / "clip.mp4")) as video:
        shown = next(video.decode(video=0)).to_ndarray(format="bgr24")
    assert shown.shape[1::-1] == size
    assert np.abs(shown.astype(int) - expected).mean() < 3


@pytest.mark.slow
def test_boxes_follow_the_object_between_analysed_frames(tmp_path: Path) -> None:
    record(tmp_path / "door", START, 1, scale=4)
    assert "no boxes were drawn" in export(tmp_path, 0, 1, boxes=True)[1][0]
    store_tracks(tmp_path / "door", [(START + at * 10**8, {1: "person"}) for at in (0, 9)])
    assert export(tmp_path, 0, 1, boxes=True, overwrite=True)[1] == []
    with av.open(str(tmp_path / "clip.mp4")) as video:
        for number, frame in enumerate(video.decode(video=0)):
            row = frame.to_ndarray(format="bgr24")[frame.height // 2].astype(int)
            coloured = np.flatnonzero(np.ptp(row, axis=1) > 60)
            assert coloured[0] == pytest.approx(4 * box_at(START)[0] + 4 * number, abs=3)


def test_errors_leave_no_file_and_replace_none(tmp_path: Path) -> None:
    first, _ = (record(tmp_path / "door", START + second * SECOND, 1) for second in (0, 1))
    with pytest.raises(UsageError, match=r"has no video from .* the nearest is at"):
        export(tmp_path, 50, 60)
    first.write_bytes(b"damaged")
    with pytest.raises(HistoryError, match="is damaged"):
        export(tmp_path, 0, 1)
    assert [entry.name for entry in tmp_path.iterdir()] == ["door"]
    assert str(first) in export(tmp_path, 0, 2)[1][0]
    kept = (tmp_path / "clip.mp4").read_bytes()
    with pytest.raises(UsageError, match=r"exists.*--force"):
        export(tmp_path, 1, 1.5)
    assert (tmp_path / "clip.mp4").read_bytes() == kept


def test_new_hevc_recordings_are_tagged_hvc1(tmp_path: Path) -> None:
    source = record(tmp_path / "source", START, 1, "libx265")
    recorder = Recorder(tmp_path / "door")
    with av.open(str(source)) as video:
        for packet in (packet for packet in video.demux() if packet.size):
            recorder.place(packet, video.streams.video[0])
            recorder.write(packet)
    recorder.close()
    (file,) = (tmp_path / "door").rglob("*.mp4")
    with av.open(str(file)) as video:
        assert video.streams.video[0].codec_context.codec_tag == "hvc1"
        assert len(list(video.decode(video=0))) == 10


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("bytes=0-", (0, 10)),
        ("bytes=2-4", (2, 5)),
        ("bytes=8-99", (8, 10)),
        ("bytes=-3", (7, 10)),
        ("bytes=10-", (10, 10)),
        ("bytes=4-2", None),
        ("bytes=0-1,3-4", None),
        ("", None),
    ],
)
def test_byte_ranges(header: str, expected: tuple[int, int] | None) -> None:
    assert byte_range(header, 10) == expected
