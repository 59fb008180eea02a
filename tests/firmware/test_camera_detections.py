"""A node without a model, beside mock firmware that detects by itself."""

import json
import os
import time
from datetime import datetime
from types import SimpleNamespace

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import CameraConfig, Config, load_config
from edgesdk.core.detection_rows import CheckedDetections
from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter
from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph.frames import FrameInfo, FrameView, with_camera_detections
from edgesdk.history.corrections.learning import marks_of_models
from edgesdk.history.store.archive import Archive
from edgesdk.programs import watch
from edgesdk.runtime.node_spec import resolve
from edgesdk.runtime.pipeline.feed.camera_detections import CameraDetections
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.support.time_units import SECOND
from edgesdk.testing import ScriptedDetector
from tests.core.test_detection_rows import GOOD, detections
from tests.waiting import wait_for, wait_for_analysis

NAME = f"test.boxes.{os.getpid()}"
PIXELS = np.full((180, 320), 90, np.uint8)
OWN = watch.with_params(model="camera")


def no_model(reference):
    raise AssertionError(f"{reference} was looked up")


def graph_of(app=OWN):
    return StageGraph(edge.compile_applications([(app, "door")], no_model), "door")


def verdicts(graph, lists, fps=30):
    """Returns what the selectors decide on frames of a still scene with these *lists*."""
    found = []
    for number, attached in enumerate(lists):
        time_ns = SECOND + number * SECOND // fps
        info = FrameInfo(number + 1, 1, time_ns, time_ns, 320, 180, fps)
        view = with_camera_detections(FrameView(PIXELS, "GRAY"), attached)
        found.append(graph.select(info, view)[0].requested[0].verdict)
    return found


def test_sampling_picks_among_the_frames_with_a_list():
    lists = [detections(GOOD) if number % 3 == 1 else None for number in range(30)]
    passed = [n for n, verdict in enumerate(verdicts(graph_of(), lists)) if verdict == "passed"]
    assert passed == [1, 7, 13, 19, 25]


def test_a_gate_holds_empty_lists_of_a_still_scene_but_no_box():
    found = verdicts(graph_of(), [detections()] * 30 + [detections(GOOD)] * 30 + [detections()], 5)
    assert found[20:30] == ["held"] * 10
    assert found[30:] == ["passed"] * 31


def test_a_list_of_models_and_a_crop_are_refused():
    @edge.app
    def cropped(camera):
        return camera.crop(box=(0, 0, 0.5, 1)).detect("camera")

    with pytest.raises(GraphError, match="cannot choose which frames"):
        watch.with_params(model=["yolox-s", "camera"]).build()
    with pytest.raises(GraphError, match="filter"):
        cropped.build()


def test_a_source_that_cannot_send_detections_is_refused():
    config = Config(cameras={"door": CameraConfig(uri="rtsp://ann:secret@127.0.0.1/live")})
    with pytest.raises(EdgeError, match="ring: or client:") as refused:
        resolve(config, [OWN]).compile(no_model, {})
    assert "secret" not in str(refused.value)


def test_a_scripted_detector_replaces_the_camera():
    script = ScriptedDetector([[("person", (10, 10, 60, 120), 0.9)]] * 2)
    assert graph_of(script.replace_in(OWN)).camera_detector is None


def test_the_node_says_what_the_lists_lack():
    graph, lists = graph_of(), CameraDetections("door")

    def advice(received, at_s):
        lists.receive(received, graph, at_s * SECOND)
        return " ".join(lists.advice)

    cars = CheckedDetections(detections(([0, 0, 9, 9], 0.9, "car"), ([0, 0, 9, 9], 0.9, "human")))
    assert not advice(None, 1)
    assert "no detections" in advice(None, 12)
    assert not advice(cars, 13)
    assert "class person; their labels were car, human" in advice(cars, 24)
    assert advice(CheckedDetections(detections(GOOD), "a bad score"), 25).endswith("a bad score")
    assert not advice(cars, 99)
    assert len(set(lists.receive(cars, graph, 100 * SECOND).label_ids)) == 2


@pytest.fixture
def config(tmp_path):
    (tmp_path / "node.toml").write_text(
        f"""[node]
state = "state"
[cameras.door]
uri = "ring:{NAME}"
keep = "1d"
[apps.door]
app = "edgesdk.programs:watch"
params = {{ model = "camera", lines.line = [[0.5, 1], [0.5, 0]] }}
[history]
path = "history"
free = "0%"
"""
    )
    return tmp_path / "node.toml"


def test_only_the_marks_of_a_model_are_learned(config):
    def marks(*operators):
        return [SimpleNamespace(operator=operator) for operator in operators]

    settings = load_config(config)
    assert marks_of_models(settings, "door", marks("track", "detect")) == marks("detect")
    with pytest.raises(EdgeError, match="makes its own detections"):
        marks_of_models(settings, "door", marks("track", "", "camera_detections"))


def film(config, has_list, *, as_jpeg=False):
    """Lets a walker cross in 24 frames. Returns the stopped node, and the first UTC time."""
    data = cv2.imencode(".jpg", PIXELS)[1].ravel() if as_jpeg else PIXELS
    layout = (0, 0, PixelFormat.JPEG, 0) if as_jpeg else (320, 180, PixelFormat.GRAY, 320)
    with (
        RingWriter(NAME, slot_bytes=PIXELS.size, slots=8) as ring,
        edge.start_node(config) as running,
    ):
        feed = running.node.feeds["door"]
        wait_for(lambda: feed.reader)
        first_ns, first_utc_ns = time.monotonic_ns(), time.time_ns()
        for number in range(24):
            offset_ns = number * SECOND // 10
            time.sleep(max(0, first_ns + offset_ns - time.monotonic_ns()) / SECOND)
            times = first_ns + offset_ns, first_utc_ns + offset_ns
            left = 60 + 8 * number
            walker = detections(([left, 40, left + 40, 150], 0.9, "person"))
            properties = FrameProperties(*layout, *times)
            ring.publish(data, properties, detections=walker if has_list(number) else None)
            wait_for_analysis(running.node, feed, number + 1)
    return running, first_utc_ns


@pytest.mark.slow
def test_video_is_recorded_while_the_lists_are_missing(config):
    film(config, lambda number: False)
    assert len(Archive(config.parent / "history").video_rows("door", 0, 1 << 62)) >= 6


@pytest.mark.slow
@pytest.mark.parametrize("as_jpeg", [False, True])
def test_counts_a_recount_and_why_need_no_model(config, in_process, as_jpeg):
    running, first_utc_ns = film(config, lambda number: number % 2, as_jpeg=as_jpeg)
    assert {record["provenance"][0]["backend"] for record in running.results()} == {"camera"}

    for options in (), ("--recompute",):
        _, output, errors = in_process("counts", "--config", "node.toml", "--json", *options)
        (line,) = [one for one in json.loads(output)["counters"] if one["name"] == "line"]
        assert line["total"]["in"] + line["total"]["out"] == 1, errors

    moment = datetime.fromtimestamp(first_utc_ns / SECOND + 1).astimezone().isoformat()
    _, output, errors = in_process(
        "why", "door", moment, "--at", "0.05,0.05", "--config", "node.toml"
    )
    assert "the camera sent no detection" in " ".join(output.split()), errors
