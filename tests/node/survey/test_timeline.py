"""The times that the files of many devices get, from their names, tags and timestamps."""

import os
from datetime import datetime

import pytest

from edgesdk.capture.recording.links import LinkOptions
from edgesdk.config.time_zones import use_time_zone
from edgesdk.errors import UsageError
from edgesdk.node.survey.names import filming_order
from edgesdk.node.survey.stretches import stretches_of
from edgesdk.node.survey.time_table import read_time_table
from edgesdk.node.survey.timeline import FRAME_TIME_TAG, doubts, timeline
from edgesdk.node.survey.video_file import ProbedFile
from edgesdk.support.time_units import SECOND

SEVEN = "2026-06-02T07:00:00+02:00"
SEVEN_NS = round(datetime.fromisoformat(SEVEN).timestamp()) * SECOND
NOW_NS = SEVEN_NS + 200 * 86_400 * SECOND
ANDROID = {"com.android.version": "14"}
APPLE = "com.apple.quicktime.creationdate"


@pytest.fixture(autouse=True)
def berlin():
    use_time_zone("Europe/Berlin")
    yield
    use_time_zone(None)


def video(name, seconds=10, *, created=None, stamp=0, tags=(), parts=None, **facts):
    """*created* is a time of UTC on that day."""
    tags = dict(tags, **({"creation_time": f"2026-06-02T{created}.000000Z"} if created else {}))
    return ProbedFile(
        path=os.path.abspath(name),
        digest=name,
        options=LinkOptions((160, 96)),
        fps=10,
        parts=tuple((round(a * SECOND), round(b * SECOND)) for a, b in parts or [(0, seconds)]),
        first_stamp_ns=round(stamp * SECOND),
        tags=tags,
        **facts,
    )


def seconds(time_ns):
    return round((time_ns - SEVEN_NS) / SECOND, 3)


GOPRO = [
    video("GX010123.MP4", created="05:00:00"),
    video("GX020123.MP4", created="05:00:00"),
    video("GX010124.MP4", created="06:00:00"),
]
DAHUA = "card/2026-06-02/001/dav/07/07.{}.00-07.{}.10[M][0@0][0].dav"
DEVICES = {
    "a recorder": (
        "name",
        [video("b_2026-06-02_07-00-00.mp4"), video("a_20260602070100.mkv")],
        [0, 60],
    ),
    "a name in UTC": ("name", [video("cam_20260602T050000Z_001.mp4")], [0]),
    "offsets": (
        "name",
        [video("20260602T080000+0300.mp4"), video("20260602T010100-04:00.mp4")],
        [0, 60],
    ),
    "counters": (
        "name",
        [video("20260602_070000-0499.mp4"), video("20260602_070100-0500.mp4")],
        [0, 60],
    ),
    "a time of the end": ("name", [video("20260602_070000-0730.mp4")], [0]),
    "a wrong clock and a repeated second": (
        SEVEN,
        [video(f"20200101_0000{n}0.mp4", 11) for n in (0, 1)],
        [0, 10],
    ),
    "an export": ("name", [video("NVR_ch1_20260602070000-20260602070010.mp4")], [0]),
    "a Pixel": ("name", [video("PXL_20260602_050000123.mp4")], [0]),
    "Dahua's folders": ("name", [video(DAHUA.format(m, m)) for m in ("00", "40")], [0, 2400]),
    "Dahua's frames": (
        "metadata",
        [video("a.dav", tags={FRAME_TIME_TAG: "2026-06-02 07:00:00"})],
        [0],
    ),
    "Android": (
        "metadata",
        [video("VID_20260602_070000.mp4", 90, created="05:01:30", tags=ANDROID)],
        [0],
    ),
    "an iPhone": (
        "metadata",
        [video("IMG_1.MOV", created="09:00:00", tags={APPLE: "2026-06-02T07:00:00+0200"})],
        [0],
    ),
    "a GoPro": ("metadata", GOPRO, [0, 10, 3600]),
    "an early GoPro": (
        "metadata",
        [video(n, created="05:00:00") for n in ("GOPR0007.MP4", "GP010007.MP4")],
        [0, 10],
    ),
    "chapters with own times": (
        "metadata",
        [GOPRO[0], video("GX020123.MP4", created="05:00:10")],
        [0, 10],
    ),
    "a row": (SEVEN, [video("2.mp4"), video("10.mp4")], [0, 10]),
    "a wrong clock": (SEVEN, [video("20200101_000000.mp4"), video("20200101_000010.mp4")], [0, 10]),
    "timestamps that go on": (
        SEVEN,
        [video("a.mp4", stamp=600), video("b.mp4", stamp=611)],
        [0, 11],
    ),
    "whole seconds": (
        "name",
        [video(f"20260602_0700{s}.mp4", 10.4) for s in ("00", "10", "20", "31")],
        [0, 10.4, 20.8, 31.2],
    ),
    "half a second repeated": (
        "name",
        [video(f"20260602_0700{n}0.mp4", 10.5) for n in range(4)],
        [0, 10, 20, 30],
    ),
    "a second that is repeated by the tags": (
        SEVEN,
        [video(f"{n}.mp4", 61, created=f"11:2{n}:00") for n in range(3)],
        [0, 60, 120],
    ),
    "files that were exported in turn": (
        SEVEN,
        [video(f"{n}.mp4", 600, created=f"11:2{n}:00") for n in range(3)],
        [0, 600, 1200],
    ),
    "exports that kept their names": (
        SEVEN,
        [video(f"20260602_0700{n}0.mp4", created=f"11:2{n}:00") for n in range(2)],
        [0, 10],
    ),
    "a lost second": ("name", [video(f"20260602_0700{n}0.mp4", 9) for n in range(2)], [0, 10]),
}


@pytest.mark.parametrize("device", DEVICES)
def test_the_files_of_a_device_get_their_times(device):
    start, files, expected = DEVICES[device]
    assert [seconds(one.start_ns) for one in timeline(files, start, NOW_NS)] == expected


REFUSALS = {
    "no date and time in its name": ("name", [video("a.mp4")]),
    "no date and time in its metadata": ("metadata", [video("a.mp4")]),
    "--start 'soon': expected": ("soon", [video("a.mp4")]),
    "in the future": ("2030-01-01 12:00", [video("a.mp4")]),
    "that clock was not set": ("1970-01-02", [video("a.mp4")]),
    "2026-13-20 07:00:00": ("name", [video("20261320_070000.mp4")]),
    "occurs twice.*a table": ("name", [video("20251026_023000.mp4")]),
    "a20260602_070000.mp4 lasts": ("name", [video(f"{c}20260602_070000.mp4") for c in "ab"]),
    "each camera by itself": (
        "name",
        [video("ch1_20260602_070000.mp4", 300), video("ch2_20260602_070200.mp4", 300)],
    ),
    "b.mp4 begins at": (
        "metadata",
        [video("a.mp4", 60, created="05:00:00"), video("b.mp4", 60, created="05:00:04")],
    ),
    "add the true rate": (
        "name",
        [video(f"20260602_070{n}00.h264", 72, has_assumed_rate=True) for n in (0, 1)],
    ),
    "by its metadata, but at": ("metadata", [video("20260602_070000.mp4", created="07:00:00")]),
    "chapter 1 is missing": ("metadata", GOPRO[1:]),
    "chapter 2 is missing": (SEVEN, [GOPRO[0], video("GX030123.MP4")]),
    "by their names.*50 s after": (
        SEVEN,
        [video("20260602_070000.mp4"), video("20260602_070100.mp4")],
    ),
    "3 s before the end of [^;]*; give": (
        SEVEN,
        [video(f"20200101_0000{n}0.mp4", 13) for n in (0, 1)],
    ),
    "may have the offset -08:00": ("name", [video("20260602_070000-0800.mp4")]),
    "CH002_20260602070001.mp4 begins": (
        "name",
        [video("CH001_20260602070000.mp4", 20), video("CH002_20260602070001.mp4", 20)],
    ),
    "by their metadata, .*GX010124": (SEVEN, GOPRO),
    "5 s before the end of": (
        SEVEN,
        [video(f"{n}.mp4", 65, created=f"11:2{n}:00") for n in range(2)],
    ),
    "280 s before the end of .*north.mp4": (
        SEVEN,
        [video("north.mp4", 300, created="05:00:00"), video("south.mp4", 300, created="05:00:20")],
    ),
    "270 s before the end of": (
        SEVEN,
        [video("north.mp4", 300, created="07:00:00"), video("south.mp4", 300, created="07:00:30")],
    ),
    "70 s before the end of": (
        SEVEN,
        [video(f"{n}.mp4", created=f"11:2{1 - n}:00") for n in range(2)],
    ),
    "by their timestamps": (SEVEN, [video("a.mp4", stamp=600), video("b.mp4", stamp=900)]),
    "begun again between .*FILE9999": (SEVEN, [video("FILE0001.mp4"), video("FILE9999.mp4")]),
}


@pytest.mark.parametrize("problem", REFUSALS)
def test_times_that_are_in_doubt_are_refused(problem):
    start, files = REFUSALS[problem]
    with pytest.raises(UsageError, match=problem):
        timeline(files, start, NOW_NS)


@pytest.mark.parametrize(
    "names", [("a.mp4", "b.mp4"), ("20260603_101500.mp4", "20260603_101700.mp4")]
)
def test_the_user_can_vouch_that_exported_files_have_no_gaps(names):
    files = [video(name, created=f"11:2{1 - n}:00") for n, name in enumerate(names)]
    with pytest.raises(UsageError, match="add --no-gaps"):
        timeline(files, SEVEN, NOW_NS)
    dated = timeline(files, SEVEN, NOW_NS, has_no_gaps=True)
    assert [seconds(one.start_ns) for one in dated] == [0, 10]


def test_chapters_and_numbers_are_in_the_order_of_their_filming():
    names = ["2.mp4", "10.mp4", "GX010041.MP4", "GX020041.MP4", "GX010042.MP4"]
    assert filming_order(sorted(names)) == names


def test_an_overlap_is_analysed_once_and_a_pause_ends_a_stretch():
    files = [
        video("20260602_070000.mp4", 60),
        video("20260602_070010.mp4", 20),
        video("20260602_070030.mp4", parts=[(0, 60), (600, 610)]),
        video("20260602_071041.mp4"),
    ]
    stretches = stretches_of(timeline(files, "name", NOW_NS))
    spans = [[(seconds(p.start_ns), seconds(p.end_ns)) for p in one.parts] for one in stretches]
    assert spans == [[(0, 60), (60, 90)], [(630, 640), (641, 651)]]


@pytest.mark.parametrize(
    "data",
    [
        b"file,start\nb/stra\xc3\x9fe.mp4,2026-06-02 07:00:00\na.mp4,2026-06-02 07:01:00\n",
        b"Start;File\r\n02.06.2026 07:00:00;b\\Stra\xdfe.MP4\r\n;\r\n02.06.2026 07:01:00;a.mp4\r\n",
    ],
)
def test_a_table_states_the_times(tmp_path, data):
    (tmp_path / "times.csv").write_bytes(data)
    files = [video("a.mp4"), video("b/stra\u00dfe.mp4")]
    times = read_time_table(tmp_path / "times.csv", [file.path for file in files])
    assert [seconds(one.start_ns) for one in timeline(files, times, NOW_NS)] == [0, 60]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a.mp4,2026-06-02 07:00", "no header"),
        ("file,start\nx/a.mp4,2026-06-02 07:00", "no row for /y/a.mp4"),
        ("file,start\na.mp4,2026-06-02 07:00", "several files are named a.mp4"),
        ("file,start\nx/a.mp4,07:00", "expected a date and a time"),
    ],
)
def test_a_table_that_leaves_a_time_open_is_refused(tmp_path, text, problem):
    (tmp_path / "times.csv").write_text(text)
    with pytest.raises(UsageError, match=problem):
        read_time_table(tmp_path / "times.csv", ["/x/a.mp4", "/y/a.mp4"])


def test_a_start_that_overrides_the_tags_gets_a_warning_about_their_gap():
    (warning,) = doubts(timeline(GOPRO, "2026-06-02 07:02", NOW_NS))
    assert "GX010124.MP4 begins 3580 s after" in warning


def test_names_that_follow_each_other_leave_no_doubt():
    files = [
        video("x_20260602_070000.mp4", created="09:00:00"),
        video("x_20260602_070010.mp4", created="09:05:00"),
    ]
    assert not doubts(timeline(files, "2026-06-02 07:00", NOW_NS))
    assert not doubts(timeline(files, "name", NOW_NS))
