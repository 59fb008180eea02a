"""``edgesdk survey`` counts generated videos, with a scripted detector, at their stated times."""

import json

import av
import numpy as np
import pytest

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


def write_video(path, lefts=WALK):
    path.parent.mkdir(parents=True, exist_ok=True)
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mpeg4", rate=FPS, width=160, height=96)
        for left in lefts:
            image = np.zeros((96, 160, 3), np.uint8)
            image[24:72, left : left + 32] = 255
            container.mux(stream.encode(av.VideoFrame.from_ndarray(image, format="bgr24")))
        container.mux(stream.encode())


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


def outcome(process):
    output, errors = process.communicate(timeout=120)
    assert "Traceback" not in errors
    return process.returncode, output, errors


@pytest.mark.slow
def test_the_timeline_is_a_table_that_gives_the_times_again(tmp_path, edgesdk):
    write_video(tmp_path / "card/DCIM/2020-02-20_07-00-00.mp4")
    write_video(tmp_path / "card/DCIM/2020-02-20_07-01-00.mp4", WALK[:15])
    _, table, _ = outcome(edgesdk("survey", "card", "--start", "name", "--timeline", "--csv"))
    (tmp_path / "times.csv").write_text(table.replace("07:01:00", "07:00:02"))

    words = "survey", "card", "--start", "times.csv", "--timeline", "--study", "study"
    code, output, errors = outcome(edgesdk(*words))
    assert code == 0, errors
    assert "repeats 1 s, which count once" in output
    assert not (tmp_path / "study").exists()


@pytest.mark.slow
def test_a_study_keeps_its_edits_and_no_node_may_delete_its_results(tmp_path, edgesdk):
    write_video(tmp_path / "card/2020-02-20_07-00-00.mp4")
    (tmp_path / "street.py").write_text(APPLICATION)
    (tmp_path / "node.toml").write_text(CONFIG.format(x=0.5))
    file = tmp_path / "study/study.toml"
    words = "survey", "card", "--start", "name", "--config", "node.toml", "--study", "study"

    def total(*command):
        code, output, errors = outcome(edgesdk(*command, "--json"))
        assert code == 0, errors
        figures = json.loads(output)["counters"][0]["total"]
        return figures["in"] + figures["out"]

    assert total(*words) == 1
    assert total("counts", "--config", file) == 1
    file.write_text(file.read_text().replace("x = 0.5", "x = 0.01"))
    assert total(*words) == 0

    (tmp_path / "node.toml").write_text(CONFIG.format(x=0.6))
    code, _, errors = outcome(edgesdk(*words, "--json"))
    assert code
    assert "has edits" in errors
    code, _, errors = outcome(edgesdk("agent", "--config", file))
    assert code
    assert "is a study" in errors
