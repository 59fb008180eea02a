"""A camera with a sub-stream or an idle mode, from its connections to results and recordings."""

import contextlib
import os
import signal
import time
from types import SimpleNamespace

import cv2
import numpy as np
import pytest
from onnx import TensorProto, helper

import edgesdk as edge
from edgesdk.config import CameraConfig, Config, NodeConfig, load_config
from edgesdk.errors import ConfigError
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.frames import jpeg_of
from edgesdk.runtime import Node
from edgesdk.runtime.node_spec import resolve
from tests.capture.on_demand.scenes import MAIN_SIZE, MockTwoStreamCamera
from tests.conftest import CELLS_CARD, _onnx
from tests.waiting import wait_for

NEVER = 1 << 62
SIDE = 416
SMALL, LARGE = 0.1, 0.6  # of the frame's height


@pytest.fixture(scope="module")
def card(tmp_path_factory):
    """A detector that returns the box around all white pixels."""
    node = helper.make_node
    nodes = [
        node("Cast", ["image"], ["real"], to=TensorProto.FLOAT),
        node("Greater", ["real", "white"], ["is_white"]),
        node("Cast", ["is_white"], ["marks"], to=TensorProto.FLOAT),
        node("ReduceMax", ["marks", "across"], ["rows"], keepdims=0),
        node("ReduceMax", ["marks", "down"], ["columns"], keepdims=0),
        node("ArgMax", ["rows"], ["top"], axis=1),
        node("ArgMax", ["columns"], ["left"], axis=1),
        node("ArgMax", ["rows"], ["bottom"], axis=1, select_last_index=1),
        node("ArgMax", ["columns"], ["right"], axis=1, select_last_index=1),
        node("Concat", ["top", "left", "bottom", "right"], ["edges"], axis=1),
        node("Cast", ["edges"], ["pixels"], to=TensorProto.FLOAT),
        node("Div", ["pixels", "side"], ["fractions"]),
        node("Unsqueeze", ["fractions", "one"], ["boxes"]),
        node("ReduceMax", ["rows", "one"], ["scores"]),
        node("Pow", ["scores", "zero"], ["classes"]),
        node("Squeeze", ["classes", "one"], ["number"]),
    ]
    constants = {
        "white": np.array(200, np.float32),
        "side": np.array(SIDE, np.float32),
        "zero": np.array(0, np.float32),
        "one": np.array([1]),
        "across": np.array([2, 3]),
        "down": np.array([1, 3]),
    }
    image = helper.make_tensor_value_info("image", TensorProto.UINT8, ["n", SIDE, SIDE, 3])
    outputs = {"boxes": ["n", 1, 4], "scores": ["n", 1], "classes": ["n", 1], "number": ["n"]}
    folder = tmp_path_factory.mktemp("white")
    (folder / "white.onnx").write_bytes(_onnx(nodes, constants, [image], outputs))
    (folder / "white.toml").write_text(CELLS_CARD.format(name="white", side=SIDE))
    return str(folder / "white.toml")


@contextlib.contextmanager
def site(card, folder, camera, **keys):
    """Runs a recording node on *camera*, and yields it with the records that have a figure."""

    @edge.app(deadline="30s")
    def figures(camera):
        frames = camera.sample(fps=5).gate(hold="1s")
        return {"found": frames.detect(card, score=0.5, regions="auto")}

    def keep(record):
        if record["outputs"] and record["outputs"]["found"]["items"]:
            found.append(record)

    found = []
    with camera.serving() as url:
        keys = keys or {"substream": f"{url}/sub"}
        cameras = {"door": CameraConfig(uri=f"{url}/main", **keys)}
        config = Config(node=NodeConfig(state=str(folder / "state")), cameras=cameras)
        history = LiveHistory(folder / "history", {"door": NEVER}, NEVER, 0)
        with Node([figures], config=config, history=history, on_result=keep) as node:
            counts = node.ledger.channel("figures", "door").counts

            def visit():
                """Returns the records of a visit to a still scene."""
                wait_for(lambda: node.feeds["door"].pipeline.graph.is_still, "a still scene")
                first = len(found)
                end_ns = camera.visit() * 1e9
                wait_for(lambda: time.monotonic_ns() > end_ns and len(found) > first, "the figure")
                wait_for(lambda: node.feeds["door"].pipeline.graph.is_still, "its departure")
                return found[first:]

            def status():
                return node.snapshot().cameras["door"]

            yield SimpleNamespace(node=node, visit=visit, status=status, counts=counts)


def errors_in_recording(folder, records):
    """Returns how far, in pixels, each record's box is from the figure in its recorded frame."""
    archive = Archive(folder / "history")
    rows = archive.frame_rows("door", *archive.bounds("door", 0, NEVER))
    rows_by_time = {int(row["utc_ns"]): row for row in rows}
    errors = []
    for record in records:
        row = rows_by_time[record["captured"]["utc_ns"]]
        jpeg = np.frombuffer(jpeg_of(folder / "history" / "door", row), np.uint8)
        is_white = cv2.imdecode(jpeg, cv2.IMREAD_GRAYSCALE) > 200
        x, y, width, height = cv2.boundingRect(is_white.view(np.uint8))
        box = record["outputs"]["found"]["items"][0]["box"]
        errors.append(np.abs(np.subtract(box, (x, y, x + width, y + height))).max())
    return errors


def steps_in_recording(folder):
    """Returns the differences between the sequence numbers of consecutive recorded frames."""
    archive = Archive(folder / "history")
    sequences = archive.frame_rows("door", *archive.bounds("door", 0, NEVER))["sequence"]
    return set(np.diff(sequences.astype(int)))


def sizes_of(records):
    return {(record["width"], record["height"]) for record in records}


@pytest.mark.slow
@pytest.mark.parametrize(("height", "delays"), [(LARGE, (0, 1)), (SMALL, (1, 0))])
@pytest.mark.realtime
def test_boxes_are_on_the_figure_in_the_recording_when_one_stream_is_late(
    card, tmp_path, height, delays
):
    with site(card, tmp_path, MockTwoStreamCamera(height, delays)) as running:
        records = running.visit()
    assert sizes_of(records) == {MAIN_SIZE}
    # The figure covers 150 pixels in a second.
    assert np.median(errors_in_recording(tmp_path, records)) < 30


@pytest.mark.slow
def test_analysis_continues_when_either_stream_or_the_worker_fails(card, tmp_path):
    camera = MockTwoStreamCamera(LARGE)
    with site(card, tmp_path, camera) as running:
        wait_for(lambda: running.status().state == "streaming")
        for name, title in (("main", "main stream"), ("sub", "sub-stream")):
            camera.failed = {name}
            wait_for(lambda t=title: (running.status().reason or "").startswith(f"the {t} has"))
            assert sizes_of(running.visit()) == {MAIN_SIZE}
            assert running.status().state == "streaming"
            assert "hunter2" not in running.status().reason

        camera.failed = {"main", "sub"}
        wait_for(lambda: running.status().state == "reconnecting")
        camera.failed = set()
        wait_for(lambda: running.status().state == "streaming" and not running.status().reason)
        os.kill(running.node.feeds["door"].status.pid, signal.SIGKILL)
        wait_for(lambda: running.status().restarts and running.status().state == "streaming")
        assert sizes_of(running.visit()) == {MAIN_SIZE}


@pytest.mark.slow
def test_a_frozen_sub_stream_is_reported_and_replaced_until_it_thaws(card, tmp_path):
    camera = MockTwoStreamCamera(LARGE)
    camera.frozen = {"sub"}
    with site(card, tmp_path, camera) as running:
        wait_for(lambda: running.status().frames > 30)
        assert sizes_of(running.visit()) == {MAIN_SIZE}
        assert running.status().reason.startswith("the sub-stream is frozen")
        camera.frozen = set()
        camera.visit()
        wait_for(lambda: not running.status().reason, "the recovery")


@pytest.mark.slow
def test_the_main_stream_gets_the_only_connection_also_if_it_comes_late(card, tmp_path):
    camera = MockTwoStreamCamera(LARGE)
    camera.max_viewers = 1
    camera.failed = {"main"}
    camera.failure = b"404 Not Found"
    with site(card, tmp_path, camera) as running:
        wait_for(lambda: "the sub-stream is analysed" in (running.status().reason or ""))
        camera.failed = set()
        camera.failure = b"503 Busy"
        wait_for(lambda: "does not admit it beside" in (running.status().reason or ""), "a reason")
        assert camera.viewers == ["main"]


@pytest.mark.slow
def test_a_paused_worker_loses_nothing_of_the_recording(card, tmp_path):
    with site(card, tmp_path, MockTwoStreamCamera(LARGE)) as running:
        wait_for(lambda: running.status().frames > 20)
        worker = running.node.feeds["door"].status.pid
        os.kill(worker, signal.SIGSTOP)
        time.sleep(3)  # the pause
        os.kill(worker, signal.SIGCONT)
        wait_for(lambda: running.status().frames > 80)
    assert steps_in_recording(tmp_path) == {1}


@pytest.mark.slow
def test_small_previews_show_the_sub_stream_and_large_ones_the_main_stream(card, tmp_path):
    def shows(preview, shape):
        return preview.latest() and preview.latest().pixels.shape[:2] == shape

    with site(card, tmp_path, MockTwoStreamCamera(LARGE)) as running:
        small = running.node.preview("door", small=True)
        wait_for(lambda: shows(small, (180, 320)))
        assert small.latest().scale == 0.25
        large = running.node.preview("door")
        wait_for(lambda: shows(small, (720, 1280)) and shows(large, (720, 1280)))
        large.close()
        wait_for(lambda: shows(small, (180, 320)))


@pytest.mark.slow
def test_an_idle_camera_sees_a_visit_and_indexes_every_frame(card, tmp_path):
    with site(card, tmp_path, MockTwoStreamCamera(SMALL), idle="keyframes") as running:
        wait_for(
            lambda: (
                running.counts.captured > 60 and running.counts.held < running.counts.captured / 3
            ),
            "idleness",
        )
        records = running.visit()
    assert np.median(errors_in_recording(tmp_path, records)) < 10
    assert steps_in_recording(tmp_path) == {1}


def test_a_wrong_sub_stream_is_refused_without_its_password(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('[cameras.door]\nuri = "rtsp://a/1"\nsubstream = "rtps://u:hunter2@a/2"\n')
    with pytest.raises(ConfigError, match=r"cameras\.door\.substream.*unknown scheme") as raised:
        load_config(file)
    assert "hunter2" not in str(raised.value)


def test_a_file_is_analysed_without_its_sub_stream(caplog):
    config = Config(cameras={"door": CameraConfig(uri="main.mp4", substream="sub.mp4")})
    assert resolve(config, standing=True).sources["door"].substream is None
    assert "substream is ignored" in caplog.text
