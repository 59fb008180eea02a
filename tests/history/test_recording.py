"""Recording never stalls the camera, and follows a stream that changes."""

from __future__ import annotations

import fcntl
import re
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import av
import numpy as np
import pytest

from edgesdk.capture import CameraState, CameraStatus, parse_source
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.recording.writer import RecordingWriter
from edgesdk.capture.supervised.camera import StatusLog
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.store import values
from edgesdk.history.store.hour_files import hour_files
from edgesdk.history.store.values import ValueWriter
from edgesdk.support.locks import locked_folder
from tests.history.test_faults import jpeg
from tests.waiting import PATIENCE, wait_for

GOP = 5
SETS = {"h264": lambda b: b & 31 in (7, 8), "hevc": lambda b: b >> 1 in (32, 33, 34)}


def encoded(codec: str, size: tuple[int, int], count: int) -> list[tuple[bytes, bool]]:
    """Returns the access units of a stream in Annex B form, and whether each is a key frame."""
    name = {"h264": "x264", "hevc": "x265"}[codec]
    coder: Any = av.CodecContext.create(f"lib{name}", "w")
    (coder.width, coder.height), coder.pix_fmt, coder.time_base = size, "yuv420p", Fraction(1, 10)
    params = f"keyint={GOP}:min-keyint={GOP}:scenecut=0:repeat-headers=1:open-gop=0"
    params += ":log-level=none:pools=none" if codec == "hevc" else ""
    coder.options = {"preset": "ultrafast", "tune": "zerolatency", f"{name}-params": params}
    packets = []
    for number in range(count):
        frame = av.VideoFrame.from_ndarray(np.full((*size[::-1], 3), 9 * number, np.uint8), "bgr24")
        frame.pts = number
        packets += coder.encode(frame)
    return [(bytes(packet), packet.is_keyframe) for packet in packets + coder.encode(None)]


def without_sets(codec: str, data: bytes) -> bytes:
    units = [unit for unit in re.split(b"\0?\0\0\1", data) if unit and not SETS[codec](unit[0])]
    return b"".join(b"\0\0\0\1" + unit for unit in units)


def record(folder: Path, codec: str, units: list[tuple[bytes, bool]]) -> list[list[int]]:
    """Records a stream whose SDP told nothing; returns the width of each frame of each file."""
    stream: Any = SimpleNamespace(codec_context=SimpleNamespace(name=codec, extradata=None))
    recorder = Recorder(folder)
    for number, (data, key) in enumerate(units):
        packet = av.Packet(data)
        packet.is_keyframe, packet.time_base = key, Fraction(1, 1000)
        packet.pts = packet.dts = number
        recorder.place(packet, stream)
        recorder.write(packet)
    recorder.close()
    found = []
    for file in sorted(folder.glob("*/*/*.mp4")):
        with av.open(str(file)) as video:
            declared = video.streams.video[0].codec_context.width
            found.append([frame.width for frame in video.decode(video=0)])
            assert declared == found[-1][0]
    return found


@pytest.mark.parametrize("codec", SETS)
def test_a_stream_is_recorded_from_the_first_key_frame_that_can_be_decoded(
    tmp_path: Path, codec: str
) -> None:
    units = encoded(codec, (128, 96), 3 * GOP)
    units[GOP] = without_sets(codec, units[GOP][0]), True
    assert record(tmp_path, codec, units[2:]) == [[128] * GOP]


@pytest.mark.parametrize("codec", SETS)
def test_new_parameter_sets_begin_a_new_file(tmp_path: Path, codec: str) -> None:
    units = encoded(codec, (128, 96), 2 * GOP) + encoded(codec, (192, 128), GOP)
    assert record(tmp_path, codec, units) == [[128] * 2 * GOP, [192] * GOP]


@pytest.mark.parametrize("codec", SETS)
def test_sets_that_were_sent_once_are_in_every_file(
    tmp_path: Path, codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.capture.recording.recorder.FILE_SECONDS", 0.0)
    first, *rest = encoded(codec, (128, 96), 2 * GOP)
    units = [first, *((without_sets(codec, data), key) for data, key in rest)]
    assert record(tmp_path, codec, units) == [[128] * GOP] * 2


@pytest.fixture
def disk_responds(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Video waits for the disk until the event is set."""
    responds, write = threading.Event(), RecordingWriter._write
    monkeypatch.setattr(RecordingWriter, "_write", lambda *entry: responds.wait() and write(*entry))
    monkeypatch.setattr("edgesdk.capture.recording.writer.QUEUE_BYTES", 100_000)
    yield responds
    responds.set()


def frames_in(folder: Path) -> int:
    count = 0
    for file in folder.glob("*/*/*.mp4"):
        with av.open(str(file)) as video:
            count += sum(1 for _ in video.decode(video=0))
    return count


def test_a_disk_that_hangs_costs_counted_frames_and_recording_resumes(
    tmp_path: Path, disk_responds: threading.Event
) -> None:
    recorder = Recorder(tmp_path)
    for _ in range(50):
        recorder.write_image(jpeg(90, 10_000), "mjpeg", (64, 48))
    assert 0 < recorder.waiting < 15, "the queue is bounded"
    assert recorder.lost == 50 - recorder.waiting
    assert "disk" in (recorder.error or "")
    disk_responds.set()
    wait_for(lambda: not recorder.waiting)
    for _ in range(3):
        recorder.write_image(jpeg(90), "mjpeg", (64, 48))
    recorder.close()
    assert (frames_in(tmp_path), recorder.error) == (53 - recorder.lost, None)


def test_a_recorder_closes_although_its_disk_hangs(
    tmp_path: Path, disk_responds: threading.Event
) -> None:
    recorder = Recorder(tmp_path)
    recorder.write_image(jpeg(90), "mjpeg", (64, 48))
    recorder.close(0.01)
    assert recorder.waiting == 1


def test_values_that_a_hung_disk_loses_are_counted_and_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.history.store.values._WAITING", 4)
    hour = tmp_path / "1970-01-01/00"
    hour.mkdir(parents=True)
    with locked_folder(hour):
        writer = ValueWriter(lambda camera: tmp_path)
        for number in range(20):
            info = FrameInfo(
                sequence=number,
                incarnation=1,
                capture_mono_ns=1,
                capture_utc_ns=1,
                width=1,
                height=1,
            )
            writer.keep_gate("door", "gate", info, True)
        writer.close(0.01)
    assert writer.lost >= 12
    assert "model outputs could not be stored" in caplog.text


def test_a_share_that_refuses_lock_upgrades_gets_no_values_until_it_is_mended(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mock_smb_lock(file, operation, length):
        """Linux 6.1 gives EACCES for a write lock on a range that the caller holds for reading."""
        if operation & fcntl.LOCK_EX:
            raise PermissionError

    info = FrameInfo(1, 1, 1, 1, 1, 1)
    with closing(ValueWriter(lambda camera: tmp_path, live=False)) as writer:
        with monkeypatch.context() as share:
            share.setattr(fcntl, "lockf", mock_smb_lock)
            writer.keep_gate("door", "gate", info, True)
            wait_for(lambda: "nobrl" in caplog.text)
        assert "nobrl" in writer.fault
        assert not any((tmp_path / "1970-01-01/00").iterdir())

        writer.keep_gate("door", "gate", info, True)
        wait_for(lambda: list(tmp_path.rglob("values.sqlite")))
        assert (writer.fault, writer.lost) == ("", 1)


def test_a_file_that_is_deleted_while_it_is_written_is_followed_by_another(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path)

    def written() -> list[Path]:
        recorder.write_image(jpeg(90), "mjpeg", (64, 48))
        return list(tmp_path.glob("*/*/*.mp4"))

    wait_for(written)[0].unlink()
    (file,) = wait_for(written)
    recorder.close()
    assert hour_files(file.parent).videos == [file], "its header says whose it is, without an index"
    copy = file.with_name("00-00.001.mp4")
    copy.write_bytes(file.read_bytes())
    assert hour_files(file.parent).foreign == [copy]


@pytest.mark.parametrize("copy", [False, True])
def test_the_reader_records_a_stream_that_changes_its_size(tmp_path: Path, copy: bool) -> None:
    units = encoded("h264", (128, 96), GOP) + encoded("h264", (192, 128), GOP)
    (tmp_path / "raw.h264").write_bytes(b"".join(data for data, _ in units))
    recorder = Recorder(tmp_path / "door")
    reader = FFmpegReader(parse_source(str(tmp_path / "raw.h264")), recorder, copy=copy)
    widths = [picture.width for picture in reader]
    reader.close()
    recorder.close()
    assert widths == [128] * GOP + [192] * GOP
    assert (len(list(tmp_path.glob("door/*/*/*.mp4"))), frames_in(tmp_path / "door")) == (
        2,
        2 * GOP,
    )


def test_lost_video_is_logged_when_it_begins_and_with_its_count_when_it_ends(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = StatusLog("door")
    for now, (error, lost) in enumerate([(None, 0), ("hangs", 0), ("hangs", 9), (None, 12)]):
        status = CameraStatus(state=CameraState.STREAMING, disk_error=error, unrecorded=lost)
        log.note_recording(status, now)
    assert caplog.messages == [
        "camera door: hangs; 0 frames were lost so far",
        "camera door: recording resumed; 12 frames were lost so far",
    ]


@pytest.mark.parametrize(
    ("name", "codec", "params"),
    [
        ("closed.mp4", "x264", "b-adapt=0"),
        ("open.mp4", "x265", "b-adapt=0:open-gop=1:log-level=none:pools=none"),
        # Like RTSP, Matroska has no decoding times, and FFmpeg derives none for the first packets.
        ("undated.mkv", "x264", "b-adapt=0"),
    ],
)
def test_b_frames_keep_their_times_across_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, codec: str, params: str
) -> None:
    with av.open(str(tmp_path / name), "w") as video:
        options = {f"{codec}-params": f"keyint=10:min-keyint=10:scenecut=0:bframes=3:{params}"}
        stream = video.add_stream(f"lib{codec}", rate=10, options=options, width=64, height=64)
        for number in range(150):
            pixels = np.full((64, 64, 3), number, np.uint8)
            video.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "bgr24")))
        video.mux(stream.encode())
    start_ns = now_ns = 1_790_000_000 * 10**9
    monkeypatch.setattr(
        "edgesdk.capture.recording.recorder.time", SimpleNamespace(time_ns=lambda: now_ns)
    )
    monkeypatch.setattr("edgesdk.capture.recording.recorder.FILE_SECONDS", 0.0)
    recorder, taken = Recorder(tmp_path / "door"), {}
    with av.open(str(tmp_path / name)) as video:
        for packet in (packet for packet in video.demux() if packet.size):
            recorder.place(packet, video.streams.video[0])
            taken[packet.pts] = recorder.taken_ns(packet.opaque)
            recorder.write(packet)
            now_ns += 100_000_000
    recorder.close()
    assert frames_in(tmp_path / "door") > 100
    assert recorder.lost == 0
    times_ms = np.array([taken[pts] - start_ns for pts in sorted(taken)]) / 1e6
    assert np.diff(times_ms).min() > 99
    late_ms = times_ms - 100 * np.arange(150)
    assert 0 <= late_ms.min() <= late_ms.max() <= 201  # at most the encoder's delay


def test_a_node_stores_the_values_of_several_seconds_in_one_transaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = []
    monkeypatch.setattr(values, "_LIVE_BATCH_SECONDS", 3600.0)
    monkeypatch.setattr(values, "write_values", lambda _, batch, live: batches.append(batch) or 0)
    writer = ValueWriter(lambda camera: tmp_path)
    for number in range(4):
        writer.keep_gate("door", "gate", FrameInfo(number, 1, 1, 1, 1, 1), False)
        time.sleep(0.25)
    writer.close(PATIENCE)
    assert [len(batch) for batch in batches] == [4]
