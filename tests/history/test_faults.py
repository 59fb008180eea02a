"""What goes wrong around a history: a full disk, a clock that is set, a killed agent."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from edgesdk.capture.recording.recorder import Recorder
from edgesdk.core.ring import FrameProperties, PixelFormat
from edgesdk.errors import CaptureError
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.frames import pixels_of
from tests.history.stored import StoringNode
from tests.waiting import wait_for

NEVER = 1 << 62
HOUR = 3600 * 10**9
BEGIN = 1_797_521_160 * 10**9


class Clock:
    """The machine's clock, which somebody sets."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = BEGIN
        monkeypatch.setattr("edgesdk.capture.recording.recorder.time.time_ns", lambda: self.now)


def properties(utc_ns: int, mono_ns: int) -> FrameProperties:
    return FrameProperties(
        width=64,
        height=48,
        format=PixelFormat.BGR,
        stride=192,
        capture_mono_ns=mono_ns,
        capture_utc_ns=utc_ns,
    )


def jpeg(grey: int, size: int = 0) -> bytes:
    import cv2

    picture = np.full((48, 64, 3), grey, np.uint8)
    data = cv2.imencode(".jpg", picture)[1].tobytes()
    return data[:2] + b"\xff\xfe" + (size + 2).to_bytes(2, "big") + bytes(size) + data[2:]


def record(recorder: Recorder, clock: Clock, sequence: int, size: int = 0) -> None:
    where = recorder.write_image(jpeg(sequence % 200, size), "mjpeg", (64, 48))
    recorder.note(where, sequence, 1, properties(clock.now, sequence * 10**8), 0)
    clock.now += 10**8
    wait_for(lambda: not recorder.waiting, every=0.001)


@pytest.mark.slow
def test_a_clock_that_is_set_back_loses_and_mixes_no_frames(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.capture.recording.recorder.FILE_SECONDS", 2.0)
    clock = Clock(monkeypatch)
    recorder = Recorder(tmp_path / "door")
    for sequence in range(1, 121):
        if sequence == 61:
            clock.now = BEGIN  # over what is there already
        record(recorder, clock, sequence)
    recorder.close()
    rows = Archive(tmp_path).frame_rows("door", 0, NEVER)
    assert rows["sequence"].tolist() == list(range(1, 121))
    greys = [int(pixels_of(tmp_path / "door", row).mean().round()) for row in rows]
    assert all(abs(grey - sequence) <= 2 for sequence, grey in enumerate(greys, 1))


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of two megabytes."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=2m", "none", folder], capture_output=True, check=False
    )
    if mounted.returncode:
        pytest.skip("needs the right to mount a small file system")
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)


@pytest.mark.slow
def test_a_full_disk_costs_the_oldest_video_and_recording_goes_on(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.capture.recording.recorder.FILE_SECONDS", 2.0)
    clock, archive = Clock(monkeypatch), Archive(small_disk)
    recorder = Recorder(small_disk / "door")
    node = StoringNode(small_disk, small_disk.parent / "state", {"door": NEVER}, free="40%")
    lost = 0
    for sequence in range(1, 401):  # six megabytes
        record(recorder, clock, sequence, size=15_000)
        if sequence % 100 == 0:  # as a node does every ten seconds
            lost = recorder.lost
            node.sweep(clock.now)
            assert shutil.disk_usage(small_disk).free > 600_000
    recorder.close()
    assert 0 < lost < 200
    assert "No space left" in (recorder.error or "No space left")
    rows = archive.frame_rows("door", 0, NEVER)
    assert int(rows["sequence"][-1]) > 300
    cut_off = 0
    for row in rows:
        try:
            grey = pixels_of(small_disk / "door", row).mean()
        except CaptureError:  # noqa: PERF203
            cut_off += 1
        else:
            assert abs(grey - int(row["sequence"]) % 200) <= 2
    assert cut_off <= 4, "one at most each time that the disk was full"


def test_a_half_row_of_a_full_disk_does_not_shift_those_behind_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock(monkeypatch)
    recorder = Recorder(tmp_path / "door")
    record(recorder, clock, 1)
    (frames,) = wait_for(lambda: [f for f in tmp_path.glob("door/*/*/frames") if f.stat().st_size])
    with frames.open("ab") as file:
        file.write(b"half a row")
    record(recorder, clock, 2)
    recorder.close()
    assert Archive(tmp_path).frame_rows("door", 0, NEVER)["sequence"].tolist() == [1, 2]


def test_the_numbers_of_frames_go_on_after_an_agent_was_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock(monkeypatch)
    for _ in range(3):
        before = Archive(tmp_path).incarnation("door")
        recorder = Recorder(tmp_path / "door", before)
        for sequence in (1, 2):
            record(recorder, clock, sequence)
        recorder.close()
        clock.now += HOUR
    rows = Archive(tmp_path).frame_rows("door", 0, NEVER)
    assert rows["incarnation"].tolist() == [1, 1, 2, 2, 3, 3]
