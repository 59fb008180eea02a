"""``edgesdk survey`` counts generated videos, with a scripted detector, at their stated times."""

import json
from datetime import datetime

import av
import numpy as np
import pytest

from edgesdk.errors import EdgeError
from edgesdk.node.survey.videos import dated_videos, find_videos, without_gaps
from edgesdk.support.time_units import SECOND

FPS = 10
WALK = range(4, 124, 4)  # 3 s, with the middle at 1.5 s
APPLICATION = """
import numpy as np
import edgesdk as edge

@edge.operator(version=1)
def bright(frame) -> edge.Detections:
    ys, xs = np.nonzero(frame[..., 1] > 180)
    boxes = np.array([[xs.min(), ys.min(), xs.max(), ys.max()]], np.float32)
    return edge.Detections(boxes, np.ones(1, np.float32), np.zeros(1, np.int32), ("car",))

@edge.app
def street(camera, *, x: float):
    gate = camera.apply(bright).track().line_count(line=[(x, 0), (x, 1)])
    gate.to_jsonl("sink.jsonl")
    return {"gate": gate}
"""
CONFIG = """
[node]
time_zone = "Europe/Berlin"
[history]
path = "history"
[results]
out = "live.jsonl"
[cameras.street]
uri = "live.mp4?rotate=180"
keep = "1d"
[apps.street]
app = "street.py:street"
params = {{ x = {x} }}
"""


def write_video(path, lefts=WALK, creation_time=None):
    path.parent.mkdir(exist_ok=True)
    with av.open(str(path), "w") as container:
        if creation_time:
            container.metadata["creation_time"] = creation_time
        codec = "libx264" if path.suffix == ".h264" else "mpeg4"
        stream = container.add_stream(codec, rate=FPS, width=160, height=96)
        for left in lefts:
            image = np.zeros((96, 160, 3), np.uint8)
            image[24:72, left : left + 32] = 255
            container.mux(stream.encode(av.VideoFrame.from_ndarray(image, format="bgr24")))
        container.mux(stream.encode())


def ns(text):
    return round(datetime.fromisoformat(text).timestamp()) * SECOND


def dated(folder, start):
    return dated_videos(find_videos([str(folder)], None), start, ns("2027-01-08 12:00"))


def test_files_follow_the_stated_start_in_natural_order_and_only_once(tmp_path):
    for name in ("10.mp4", "2.mp4", "._2.mp4"):
        write_video(tmp_path / name)
    (tmp_path / "thumbnail.jpg").touch()
    sources = find_videos([str(tmp_path), str(tmp_path / "1*")], None)
    first, second = dated_videos(sources, "2020-02-20T13:11+01:00", ns("2027-01-08"))
    assert first.source.location.endswith("/2.mp4")
    assert first.start_ns == ns("2020-02-20 12:11+00:00")
    assert first.end_ns == second.start_ns == first.start_ns + 3 * SECOND


def test_the_times_in_names_give_the_order_and_the_gaps(tmp_path):
    for name in ("b_FR20_2020-02-20_13-11-00.mp4", "a_20200220_131104.mkv", "20200220131110.mp4"):
        write_video(tmp_path / name)
    stretches = without_gaps(dated(tmp_path, "name"))
    start_ns = ns("2020-02-20 13:11")
    seconds = [[(video.start_ns - start_ns) / SECOND for video in part] for part in stretches]
    assert seconds == [[0, 4], [10]]


def test_a_container_states_its_time_and_a_raw_file_is_measured(tmp_path):
    write_video(tmp_path / "a.mp4", creation_time="2020-07-01T10:00:00Z")
    write_video(tmp_path / "b.h264")
    assert dated(tmp_path / "a.mp4", "metadata")[0].start_ns == ns("2020-07-01 10:00+00:00")
    (raw,) = dated(tmp_path / "b.h264?fps=5", "2020-07-01")
    assert raw.end_ns - raw.start_ns == 6 * SECOND


@pytest.mark.parametrize(
    ("names", "start", "problem"),
    [
        ((), "name", "no video is there"),
        (("a.mp4",), "name", "a.mp4 has no date and time in its name"),
        (("a.mp4",), "metadata", "a.mp4 has no date and time in its metadata"),
        (("a.mp4",), "soon", "--start 'soon': expected"),
        (("a.mp4",), "2027-01-08 12:00", "in the future"),
        (("a.mp4",), "1970-01-02", "that clock was not set"),
        (("20201320_070000.mp4",), "name", "2020-13-20 07:00:00"),
        (("a20200220_070000.mp4", "b20200220_070000.mp4"), "name", "a20200220_070000.mp4 lasts"),
    ],
)
def test_unknown_and_impossible_times_are_refused(tmp_path, names, start, problem):
    for name in names:
        write_video(tmp_path / name)
    with pytest.raises(EdgeError, match=problem):
        dated(tmp_path, start)


@pytest.mark.slow
def test_a_survey_has_its_true_times_and_leaves_nothing_behind(edgesdk, tmp_path):
    # The first walk crosses the middle between two files.
    write_video(tmp_path / "card/2020-02-20_06-59-58.mp4", WALK[:15])
    write_video(tmp_path / "card/2020-02-20_07-00-00.mp4", WALK[15:])
    write_video(tmp_path / "card/2020-02-20_09-30-00.mp4")
    (tmp_path / "street.py").write_text(APPLICATION)

    def crossings(x):
        (tmp_path / "node.toml").write_text(CONFIG.format(x=x))
        process = edgesdk("survey", "card", "--start", "name", "--config", "node.toml", "--json")
        output, errors = process.communicate(timeout=60)
        assert process.returncode == 0, errors
        report = json.loads(output)
        assert report["periods"][0][0] == "2020-02-20T06:45:00+01:00"
        periods = report["counters"][0]["periods"]
        assert periods[2]["marks"] == ["not analysed"]
        return [period["in"] and period["in"] + period["out"] for period in periods]

    assert crossings(0.5) == [0, 1, None, 1]
    # The camera is rotated, so the walk begins on the right.
    assert crossings(0.7) == [1, 0, None, 1]
    assert not {"history", "state", "live.jsonl", "sink.jsonl"} & {
        p.name for p in tmp_path.iterdir()
    }


def test_a_segment_lasts_from_its_own_first_frame(tmp_path):
    with av.open(str(tmp_path / "PXL_20270103_070000123.mkv"), "w") as container:
        stream = container.add_stream("mpeg4", rate=FPS, width=160, height=96)
        for number in range(390, 420):
            frame = av.VideoFrame.from_ndarray(np.zeros((96, 160, 3), np.uint8))
            frame.pts = number
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    (video,) = dated(tmp_path, "name")
    start_ns = ns("2027-01-03 07:00+00:00")
    assert (video.start_ns, video.end_ns) == (start_ns, start_ns + 3 * SECOND)


@pytest.mark.slow
def test_a_stay_that_is_cut_by_a_gap_between_files_has_no_value(tmp_path, edgesdk):
    write_video(tmp_path / "card/2020-02-20_07-00-00.mp4", WALK[:15])
    write_video(tmp_path / "card/2020-02-20_07-01-00.mp4", [*WALK[15:], *[WALK[-1]] * 30])
    zone = "zone_count(polygon=[(0.3, 0), (x, 0), (x, 1), (0.3, 1)])"
    (tmp_path / "street.py").write_text(
        APPLICATION.replace("line_count(line=[(x, 0), (x, 1)])", zone)
    )
    (tmp_path / "node.toml").write_text(CONFIG.format(x=0.7))

    process = edgesdk("survey", "card", "--start", "name", "--config", "node.toml", "--json")
    output, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    total = json.loads(output)["counters"][0]["total"]
    assert (total["in"], total["stays"]["car"]["count"]) == (2, 0)
    assert total["stays"]["car"]["without_value"] == 2
