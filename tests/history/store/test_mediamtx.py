"""MediaMTX recordings are found at the time at which they were made, in any time zone."""

import os
import struct
import time
from datetime import datetime, timedelta, timezone
from fractions import Fraction

import av
import numpy as np
import pytest

from edgesdk.errors import UsageError
from edgesdk.history.store.foreign import index_recordings
from edgesdk.history.store.mediamtx import ZONE_VARIABLE
from edgesdk.history.video.frames import pixels_of

NOON = datetime(2026, 1, 15, 12, 0, 5, tzinfo=timezone.utc)
NOON_NS = int(NOON.timestamp()) * 10**9
HOUR_NS = 3600 * 10**9
FRAMES = 20


@pytest.fixture(autouse=True)
def in_berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def record(root, name, *, began=None, header=False):
    """Writes a segment of two seconds. began: its real start, from which its times are set."""
    path = root / "theirs" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    first = 36_000 if path.suffix == ".ts" else 0  # the stream began an hour earlier
    with av.open(str(path), "w") as video:
        stream = video.add_stream("libx264", rate=10, width=64, height=48)
        for number in range(FRAMES):
            frame = av.VideoFrame.from_ndarray(np.full((48, 64, 3), 10 * number, np.uint8), "rgb24")
            frame.pts, frame.time_base = first + number, Fraction(1, 10)
            video.mux(stream.encode(frame))
        video.mux(stream.encode(None))
    if header:
        with path.open("ab") as file:
            file.write(struct.pack(">I4s4x16xQqq", 52, b"mtxi", 0, 0, NOON_NS))
    elif began is not None:
        os.utime(path, (began.timestamp() + 2,) * 2)


def read(root, start_ns=NOON_NS - 3 * HOUR_NS, end_ns=NOON_NS + 3 * HOUR_NS):
    archive = index_recordings(root / "theirs", root / "state", start_ns, end_ns)
    return archive, archive.frame_rows("door", start_ns, end_ns)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("2026-01-15_12-00-05-000000.mp4", {"began": NOON}),
        ("2026-01-15_13-00-05-000000.mp4", {"began": NOON}),
        ("2026-01-15_17-45-05-000000.ts", {"began": NOON}),
        ("2026-01-15_04-00-05-000000.mp4", {"header": True}),
        ("2026-01-15_12-00-05-000000Z.mp4", {}),
        ("2026-01-15_07-00-05-000000-0500.ts", {}),
        ("2026-01-15_07-00-05-000000--0500.mp4", {}),
        ("2026-01-15_17-30-05-000000_+0530.mp4", {}),
        ("2026/01/15/12-00-05-000000-Z.mp4", {}),
        (f"{NOON_NS // 10**9}.mp4", {}),
    ],
)
def test_a_segment_is_found_at_its_real_time(tmp_path, caplog, name, options):
    record(tmp_path, f"door/{name}", **options)
    archive, rows = read(tmp_path, NOON_NS - 60 * 10**9, NOON_NS + 60 * 10**9)
    assert len(rows) == FRAMES
    assert rows["utc_ns"][0] == NOON_NS
    assert pixels_of(archive.root / "door", rows[7]).mean() == pytest.approx(70, abs=4)
    assert not caplog.records


def test_a_copy_takes_the_zone_of_its_neighbour(tmp_path):
    record(tmp_path, "door/2026-01-15_12-00-05-000000.mp4")
    record(tmp_path, "door/2026-01-15_13-00-05-000000.mp4", began=NOON + timedelta(hours=1))
    assert list(read(tmp_path)[1]["utc_ns"][::FRAMES]) == [NOON_NS, NOON_NS + HOUR_NS]


def test_without_evidence_it_refuses_and_a_stated_zone_corrects_the_index(tmp_path, monkeypatch):
    for hour in (11, 12, 13):  # all copied at one moment, which fits a zone for each
        record(tmp_path, f"door/2026-01-15_{hour}-00-05-000000.mp4", began=NOON)
    hours = [NOON_NS + n * HOUR_NS for n in (-2, -1, 0, 1)]
    with pytest.raises(UsageError, match=f"is unknown, .* set {ZONE_VARIABLE}"):
        read(tmp_path)
    monkeypatch.setenv(ZONE_VARIABLE, "Europe/Berlin")
    assert list(read(tmp_path)[1]["utc_ns"][::FRAMES]) == hours[:3]
    monkeypatch.setenv(ZONE_VARIABLE, "UTC")
    assert list(read(tmp_path)[1]["utc_ns"][::FRAMES]) == hours[1:]
    monkeypatch.setenv(ZONE_VARIABLE, "Europe/Berlim")
    with pytest.raises(UsageError, match="Berlim"):
        read(tmp_path)
