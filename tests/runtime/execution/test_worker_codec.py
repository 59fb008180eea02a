"""A worker that converts and decodes gives what the node would, and fails as cleanly."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.errors import DeviceLost, InferFailed, WorkerCrashed
from edgesdk.inference import discovery, register_backend
from edgesdk.models.card import load_card
from edgesdk.models.worker_codec import ImageBatch
from edgesdk.runtime import Node
from edgesdk.runtime.models.session import ModelLoader
from tests.runtime.execution.mock_worker import MockWorker
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def card(cards, tmp_path, monkeypatch):
    (tmp_path / "path").mkdir()
    (tmp_path / "path/tests").symlink_to(Path(__file__).parents[2])
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "path"))
    monkeypatch.setattr(discovery, "_registered", {})
    register_backend(MockWorker())

    original = Path(cards.large_cells)
    shutil.copy(original.with_suffix(".onnx"), tmp_path)
    text = original.read_text().replace('"onnxruntime"', '["worker", "onnxruntime"]')
    (tmp_path / original.name).write_text(text)
    return tmp_path / original.name


@pytest.fixture
def model(card):
    loader = ModelLoader(backends=("worker",))
    model = loader.load(load_card(card))
    yield model
    model.unload()
    loader.close()


def image(number):
    frame = np.zeros((240, 320, 3), np.uint8)
    frame[40:120, 2 * number : 2 * number + 90] = 255
    return frame, "BGR", None


def detect(model, number, options=(), *, in_worker=True):
    inputs, geometries = model.encode([image(number)], options=[options] * in_worker)
    assert isinstance(inputs, ImageBatch) == in_worker
    (value,) = model.decode(model.infer(inputs), geometries, options)
    return value.to_json()


def shared_files():
    links = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    return [link for link in links if "edgesdk-images" in link]


@pytest.mark.parametrize("options", [(), (("score", 0.9),)])
def test_overlapping_calls_give_the_nodes_own_values(model, options):
    expected = [detect(model, number, options, in_worker=False) for number in range(100)]
    assert len({str(value) for value in expected}) > 2
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda number: detect(model, number, options), range(100))) == expected


def test_one_call_runs_several_frames_with_several_thresholds(model):
    all_options = [(), (("score", 0.9),)]
    numbers = range(0, 96, 12)
    inputs, geometries = model.encode([image(number) for number in numbers], options=all_options)
    outputs = model.infer(inputs)
    assert outputs.inferences == 8
    for options in all_options:
        values = [value.to_json() for value in model.decode(outputs, geometries, options)]
        assert values == [detect(model, number, options, in_worker=False) for number in numbers]


@pytest.mark.parametrize(("fault", "error"), [("crash", WorkerCrashed), ("hang", DeviceLost)])
def test_a_lost_worker_is_replaced_and_leaves_no_memory(card, model, fault, error):
    expected = detect(model, 1)
    assert len(shared_files()) >= 1
    card.with_name("fault").write_text(fault)
    with pytest.raises(error):
        detect(model, 1)

    model.revive()
    wait_for(lambda: not shared_files(), "the old worker's memory to be closed")
    assert detect(model, 1) == expected
    model.unload()
    assert not shared_files()


def test_both_calls_in_flight_say_that_the_device_hangs(card, model):
    with ThreadPoolExecutor(2) as pool:
        card.with_name("fault").write_text("hang")
        first = pool.submit(detect, model, 1)
        wait_for(lambda: not card.with_name("fault").exists(), "the first call to hang")
        second = pool.submit(detect, model, 2)
    for call in first, second:
        assert "did not respond" in str(call.exception())


def test_outputs_that_are_not_numbers_fail_only_their_frame(card, model):
    card.with_name("fault").write_text("nan")
    with pytest.raises(InferFailed) as in_node:
        detect(model, 1, in_worker=False)
    card.with_name("fault").write_text("nan")
    with pytest.raises(InferFailed) as in_worker:
        detect(model, 1)
    assert (str(in_worker.value), vars(in_worker.value)) == (
        str(in_node.value),
        vars(in_node.value),
    )
    assert detect(model, 1)["items"]


@pytest.mark.parametrize("cameras", ["a", "ab"])
def test_a_lone_camera_spares_the_workers_memory(card, cameras):
    @edge.app(deadline="60s")
    def look(camera):
        return camera.sample(fps=5).detect(str(card))

    records = []
    sources = dict.fromkeys(cameras, "synthetic:?width=320&height=240")
    config = Config(node=NodeConfig(backends=("worker",)))
    with Node([look], sources, config=config, on_result=records.append):
        wait_for(lambda: any(record["state"] == "ok" for record in records), "a result")
        assert bool(shared_files()) == (len(cameras) > 1)


def test_tracks_and_counts_equal_those_without_a_worker(card):
    @edge.app
    def counting(camera):
        tracks = camera.detect(str(card), score=0.1).track(low=0.1, high=0.2, start=0.25)
        return {"tracks": tracks, "line": tracks.line_count(line=[(0.5, 0), (0.5, 1)])}

    def outputs(backend):
        records = []
        uri = "synthetic:?width=320&height=240&fps=25&frames=60&pace=fast&seed={}"
        cameras = {f"c{seed}": uri.format(seed) for seed in range(3)}
        config = Config(node=NodeConfig(backends=(backend,)))
        with Node([counting], cameras, config=config, on_result=records.append) as node:
            assert node.wait(PATIENCE)
        assert {record["provenance"][0]["backend"] for record in records} == {backend}
        return {(record["camera"], record["sequence"]): record["outputs"] for record in records}

    in_worker = outputs("worker")
    assert len(in_worker) == 180
    assert any(output["tracks"]["items"] for output in in_worker.values())
    assert in_worker == outputs("onnxruntime")
