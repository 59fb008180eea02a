"""``edgesdk why`` traces an application as the node ran it."""

import json
from datetime import datetime

import pytest

import edgesdk as edge
from tests.models.tiny_detector import write_detector
from tests.waiting import wait_for

APPLICATION = """
import os, time
import edgesdk as edge

@edge.operator(version=1)
def look_up(detections: edge.Detections) -> edge.Detections:
    time.sleep(0.3 * os.path.exists(os.path.join(os.path.dirname(__file__), "overloaded")))
    return detections

@edge.app(deadline="30s", cameras="yard")
def people(camera, *, model):
    return camera.detect(model).apply(look_up)
"""
NODE = """
history = {{ path = "history", free = "0%" }}
results.out = "results.jsonl"
cameras.door = {{ uri = "{film}?pace=real&loop=1", keep = "1d" }}
[apps.{name}]
app = "app.py:people"
cameras = ["door"]
params.model = "./site.onnx"
fps = 2
deadline = "250ms"
isolation = "{isolation}"
"""


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_it_finds_a_missed_frame_under_the_configured_name(film, tmp_path, in_process, isolation):
    site = tmp_path / "site"
    write_detector(site / "site.onnx", "person")
    (site / "app.py").write_text(APPLICATION)
    (site / "overloaded").touch()

    def configure(name):
        (site / "node.toml").write_text(NODE.format(film=film, name=name, isolation=isolation))

    def missed():
        records = map(json.loads, (site / "results.jsonl").read_text().split("\n")[:-1])
        states = ("late", "dropped")
        return [one for one in records if one["app"] == "entrance" and one["state"] in states]

    configure("people")
    with edge.start_node(site / "node.toml", buffer_results=False) as node:
        configure("entrance")
        node.reload()
        wait_for(lambda: len(missed()) > 2)
        wait_for(lambda: "entrance" in (tmp_path / "state/edgesdk/history.json").read_text())
    (site / "overloaded").unlink()
    moment = datetime.fromtimestamp(missed()[1]["captured"]["utc_ns"] / 1e9).isoformat(" ")

    for options in ([], ["--config", "site/node.toml"], ["--app", site / "app.py"]):
        code, out, err = in_process("why", "door", moment, "--at", "0.5,0.5", *options)
        assert code == 0, err
        assert out.startswith("entrance, frame at")
        assert "in the live run, this frame was" in out
