"""A sparse mosaic runs at a smaller input, if the model gives the same detections there."""

import logging
import threading

import av
import numpy as np
import pytest
from onnx import TensorProto, helper

import edgesdk as edge
from edgesdk.cluster.member import Member
from edgesdk.cluster.offload.local_route import LocalRoute
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import parse_config
from edgesdk.graph.regions.layout import intersects
from edgesdk.models import load_card
from edgesdk.runtime import Node, inference_service
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.models.smaller_inputs import load_smaller_inputs
from edgesdk.support.listen import free_port
from tests.conftest import _onnx
from tests.runtime.peers import Peer, PeerPlacer
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

SIDE = 416
CELL = 32
CARD = f"""
schema = 1
name = "dark"
task = "detect"
licence = "MIT"
labels = ["dark"]
[[variants]]
file = "dark.onnx"
backend = ["onnxruntime", "openvino"]
[[inputs]]
name = "image"
layout = "NCHW"
shape = [1, 3, {SIDE}, {SIDE}]
colour = "BGR"
[outputs]
predictions = "output"
[decode]
kind = "yolox"
strides = [{CELL}]
"""


def write_detector(folder, flaw=None):
    """Returns the card of a convolutional model that reports the cells darker than a mosaic's grey.

    With the *flaw* ``positions`` its boxes move with the input's height. With ``anchors`` it has a
    fixed number of them.
    """
    node = helper.make_node
    nodes = [
        node("AveragePool", ["image"], ["cells"], kernel_shape=[CELL] * 2, strides=[CELL] * 2),
        node("Conv", ["cells", "weights", "biases"], ["maps"]),
        node("Shape", ["image"], ["height"], start=2, end=3),
        node("Cast", ["height"], ["rows"], to=TensorProto.FLOAT),
        node("Sub", ["rows", "own_rows"], ["missing_rows"]),
        node("Mul", ["missing_rows", "shift_per_row"], ["shift"]),
        node("Reshape", ["maps", "flat"], ["columns"]),
        node("Transpose", ["columns"], ["unshifted"], perm=[0, 2, 1]),
        node("Add", ["unshifted", "shift"], ["unbounded"]),
        node("Clip", ["unbounded", "lowest", "highest"], ["output"]),
    ]
    weights = np.zeros((6, 3, 1, 1), np.float32)
    weights[4] = -0.01  # objectness
    cell_count = (SIDE // CELL) ** 2
    constants = {
        "weights": weights,
        "biases": np.float32([0.5, 0.5, 0, 0, 3.3, 1]),
        "own_rows": np.float32(SIDE),
        "shift_per_row": np.float32([0, 0.003 * (flaw == "positions"), 0, 0, 0, 0]),
        "flat": np.array([1, 6, cell_count if flaw == "anchors" else -1]),
        "lowest": np.float32(0),
        "highest": np.float32(1),
    }
    image = helper.make_tensor_value_info("image", TensorProto.FLOAT, [1, 3, SIDE, SIDE])
    outputs = {"output": [1, cell_count, 6]}
    (folder / "dark.onnx").write_bytes(_onnx(nodes, constants, [image], outputs))
    (folder / "dark.toml").write_text(CARD)
    return str(folder / "dark.toml")


@pytest.mark.parametrize("backend", ["onnxruntime", "openvino"])
@pytest.mark.parametrize(
    ("flaw", "heights"), [(None, [160, 256]), ("positions", []), ("anchors", [])]
)
def test_a_size_is_used_only_if_the_detections_are_the_same(
    tmp_path, caplog, backend, flaw, heights
):
    caplog.set_level(logging.INFO)
    loader = ModelLoader(threads=1, backends=[backend])
    model = loader.load(load_card(write_detector(tmp_path, flaw)))
    model.smaller_inputs.extend(load_smaller_inputs(model, threading.Event()))
    assert [smaller.codec.size for smaller in model.smaller_inputs] == [(SIDE, h) for h in heights]
    assert all(smaller.costs_ns[0] < model.costs_ns[0] for smaller in model.smaller_inputs)
    assert ("its detections differ" in caplog.text) == (flaw == "positions")
    loader.close()


PATH_OF_WALKER = (300, 300, 500, 500)
FRAME_COUNT = 10


@pytest.fixture(scope="module")
def video(tmp_path_factory):
    """A dark figure that walks in a bright frame of 720p."""
    file = tmp_path_factory.mktemp("walker") / "walker.mp4"
    with av.open(str(file), "w") as output:
        stream = output.add_stream("libx264", 10, {"preset": "ultrafast"}, width=1280, height=720)
        for number in range(FRAME_COUNT):
            image = np.full((720, 1280), 140, np.uint8)
            image[300:500, 300 + 8 * number : 420 + 8 * number] = 0
            output.mux(stream.encode(av.VideoFrame.from_ndarray(image, "gray")))
        output.mux(stream.encode())
    return file


def walker_node(folder, uri, results, cluster="", **options):
    card = write_detector(folder)

    @edge.app(deadline="60s")
    def walker(camera):
        return {"found": camera.detect(card, score=0.5, regions="auto")}

    text = f'[node]\nthreads = 1\nstate = "state"\nbackends = ["onnxruntime"]\n{cluster}'
    config = parse_config(text, directory=folder)
    if cluster:
        options["member"] = Member(config.cluster, Credentials.load(config.cluster.bundle))
    return Node([walker], {"yard": uri}, config=config, on_result=results.append, **options)


def smaller_inferences(node):
    (model,) = node.model_manager.models.values()
    return sum(smaller.session.stats().inferences for smaller in model.smaller_inputs)


def ok_results(results):
    return [result for result in results if result["state"] == "ok"]


def assert_walker_is_found(results):
    for result in results:
        boxes = [item["box"] for item in result["outputs"]["found"]["items"]]
        assert boxes
        assert all(intersects(box, PATH_OF_WALKER) for box in boxes)


@pytest.mark.parametrize("route", ["standalone", "member alone", "balancer"])
def test_a_live_camera_moves_to_a_smaller_input(tmp_path, video, monkeypatch, route):
    monkeypatch.setattr(inference_service, "_SMALLER_INPUTS_DELAY_S", 0)
    cluster = ""
    if route != "standalone":
        bundle = Authority.create(tmp_path / "site").add("mine").bundle
        address = f"127.0.0.1:{free_port()}"
        cluster = f'[cluster]\nbundle = "{bundle}"\nlisten = "{address}"\ndiscovery = false'
    if route == "balancer":
        monkeypatch.setattr(LocalRoute, "take", lambda *_: False)

    results = []
    with walker_node(tmp_path, f"file:{video}?loop=1", results, cluster) as node:
        wait_for(lambda: node.model_manager.models and smaller_inferences(node) > 0)
        wait_for(lambda: not node.model_manager.is_preparing_smaller_inputs)
        first_result = len(results)
        inferences_in_tests = smaller_inferences(node)
        wait_for(lambda: smaller_inferences(node) > inferences_in_tests + 3)
        assert [model.name for model in node.executor_pool.executor.models()] == ["dark"]
        wait_for(lambda: ok_results(results[first_result:]))
    assert_walker_is_found(ok_results(results[first_result:]))


def test_a_file_uses_the_smaller_input_from_its_first_mosaic_on(tmp_path, video):
    results = []
    with walker_node(tmp_path, f"file:{video}?pace=fast", results) as node:
        assert node.wait(PATIENCE)
    assert node.summary().inferences.keys() == {"dark", "dark@416x256"}
    assert len(results) == FRAME_COUNT
    assert_walker_is_found(results)


def test_a_peer_receives_a_mosaic_as_an_ordinary_image(tmp_path, video, monkeypatch):
    monkeypatch.setattr(inference_service, "_SMALLER_INPUTS_DELAY_S", 0)
    placer = PeerPlacer(Peer("peer", write_detector(tmp_path), backends=["onnxruntime"]))
    results = []
    with walker_node(tmp_path, f"file:{video}?loop=1", results, member=placer):
        wait_for(lambda: any(request.shortcut for request in placer.requests))
        first_result = len(results)
        wait_for(lambda: len(ok_results(results[first_result:])) > 3)
    placer.peer.close()
    assert {request.images[0].image.shape[1] for request in placer.requests} == {SIDE}
    assert_walker_is_found(ok_results(results[first_result:]))
