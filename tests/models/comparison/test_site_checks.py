"""A node finishes a device's comparison with the CPU on its own frames. The devices are mocks."""

import json
from contextlib import contextmanager
from dataclasses import replace

import cv2
import numpy as np
import pytest
from onnx import helper

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.inference import discovery
from edgesdk.inference.backend import Support
from edgesdk.models import ModelRegistry, load_card
from edgesdk.models.comparison import admission, site_checks
from edgesdk.node.diagnostics.accelerators import check_accelerators
from edgesdk.node.diagnostics.trials import try_devices
from edgesdk.runtime import Node
from edgesdk.runtime.models.manager import open_sessions
from edgesdk.support.background import advance_loop_time
from edgesdk.testing.devices import StandInBackend
from edgesdk.testing.models import onnx_file
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

CELLS = 8
CELL = 6
SIDE = CELLS * CELL
CARD = f"""
schema = 1
name = "green"
task = "detect"
labels = {{ 0 = "leaf" }}
inputs = [{{ name = "image", shape = [1, 3, {SIDE}, {SIDE}], scale = 255 }}]
decode = {{ kind = "yolo-v8" }}
"""
ON_DEVICE = '{ file = "device.onnx", backend = "mock" }'
ON_CPU = '{ file = "cpu.onnx", backend = "onnxruntime" }'
CORRECT = np.full(CELLS**2, 0.8)
BLIND = np.zeros(CELLS**2)
LOSSY = np.resize([0.8, 0.2, 0.2], CELLS**2)


def green_detector(gains, floor=0.0):
    """Returns a detector of green cells, with each cell's score. The drawings have none."""
    rows, columns = np.divmod(np.arange(CELLS**2), CELLS)
    sizes = np.full(CELLS**2, CELL)
    constants = {
        "greenness": np.float32([-1, 1, -1]).reshape(1, 3, 1, 1),
        "shape": np.array([1, 1, -1]),
        "floor": np.float32([floor]),
        "gains": np.float32(gains),
        "boxes": np.float32([[(columns + 0.5) * CELL, (rows + 0.5) * CELL, sizes, sizes]]),
    }
    window = [CELL, CELL]
    nodes = [
        helper.make_node("AveragePool", ["image"], ["cells"], kernel_shape=window, strides=window),
        helper.make_node("Conv", ["cells", "greenness"], ["sums"]),
        helper.make_node("Relu", ["sums"], ["green"]),
        helper.make_node("Reshape", ["green", "shape"], ["flat"]),
        helper.make_node("Mul", ["flat", "gains"], ["scaled"]),
        helper.make_node("Add", ["scaled", "floor"], ["scores"]),
        helper.make_node("Concat", ["boxes", "scores"], ["rows"], axis=1),
    ]
    inputs = {"image": ("float32", [1, 3, SIDE, SIDE])}
    return onnx_file(nodes, inputs, {"rows": ("float32", [1, 5, CELLS**2])}, constants)


def scene(number, colour=(0, 255, 0)):
    """Returns an image in which one row of cells has *colour*."""
    image = np.zeros((SIDE, SIDE, 3), np.uint8)
    top = number % CELLS * CELL
    image[top : top + CELL] = colour
    return image


class MockDevice(StandInBackend):
    """An accelerator without a self-test. A GPU's float16 may make every score zero."""

    kind = "npu"
    is_float16_blind = False

    def devices(self):
        return [replace(device, kind=self.kind) for device in super().devices()]

    def supports(self, model, device):
        return Support("yes" if model.path.name == "device.onnx" else "no")

    def load(self, artifact, device, options):
        session = super().load(artifact, device, options)
        if self.is_float16_blind and options.precision == "fast":
            run = session._run
            without_scores = np.float32([1, 1, 1, 1, 0]).reshape(1, 5, 1)
            session._run = lambda *given: {"rows": run(*given)["rows"] * without_scores}
        return session


class Site:
    def __init__(self, folder, device):
        self.folder = folder
        self.device = device
        self.cache = folder / "cache"
        self.results = []

    def add(self, gains, variants=(ON_DEVICE, ON_CPU)):
        (self.folder / "device.onnx").write_bytes(green_detector(gains))
        (self.folder / "cpu.onnx").write_bytes(green_detector(CORRECT, floor=0.001))
        (self.folder / "green.toml").write_text(f"{CARD}variants = [{', '.join(variants)}]")
        ModelRegistry(self.cache).add(self.folder / "green.toml")

    @contextmanager
    def node(self, backends=("mock",)):
        @edge.app(deadline="60s")
        def leaves(camera: edge.Camera):
            return camera.detect("green")

        config = Config(node=NodeConfig(backends=backends, cache=self.cache, threads=1))
        cameras = {"garden": "synthetic:?width=64&height=64&fps=5"}
        with Node([leaves], cameras, config=config, on_result=self.results.append) as node:
            yield node

    def instances(self, node):
        model = node.model_manager.models.get(load_card(self.folder / "green.toml").digest)
        return {} if model is None else {one.runs_on: one for one in model.instances}

    def show(self, node, until, draw=scene):
        """Passes images to the device as a camera's would, *until* that function is true."""
        instance = self.instances(node)["mock:chip"]
        numbers = iter(range(10**9))

        def step():
            advance_loop_time(0.5)
            image = draw(next(numbers))
            for pixels in [scene(0, 0), image] * 4:  # a still camera is always first
                instance.encode([(pixels, "BGR", None)])
            return until()

        wait_for(step, "the check goes on")

    def doctor(self):
        devices = {"mock": ["chip"]}
        (check,) = check_accelerators(self.folder, {}, devices, try_devices(devices, self.cache))
        return check

    def verify(self, in_process, *source):
        arguments = "models", "verify", "green", *source, "--cache", str(self.cache), "--json"
        code, shown, _ = in_process(*arguments)
        return code, json.loads(shown)["verdicts"][0]

    def photos(self, count, draw=scene):
        folder = self.folder / f"photos-{count}"
        folder.mkdir(exist_ok=True)
        for number in range(count):
            cv2.imwrite(str(folder / f"{number}.png"), draw(number))
        return str(folder)


@pytest.fixture
def site(tmp_path, monkeypatch):
    device = MockDevice("mock", 0)
    monkeypatch.setitem(discovery._registered, "mock", device)
    monkeypatch.setenv("EDGESDK_BACKENDS", "mock,onnxruntime")
    return Site(tmp_path, device)


@pytest.fixture
def without_child(monkeypatch):
    """Spares a test the start of a process for each round."""
    objects_on_cpu = site_checks.samples.objects_on_cpu
    monkeypatch.setattr(
        site_checks.SiteCheckRounds, "objects_on_cpu", lambda _, batch: objects_on_cpu(batch)
    )


def problems(node):
    reported = node.snapshot().reported
    return [(problem.kind, problem.text) for problem in reported if problem.kind != "camera"]


def test_a_blind_device_loses_its_frames_to_the_cpu_also_after_a_restart(site):
    site.add(BLIND)
    assert "not checked" in site.doctor().next_step

    with site.node(("mock", "onnxruntime")) as node:
        site.show(node, lambda: site.instances(node).keys() == {"CPU"})
        site.results.clear()
        wait_for(lambda: any(result["state"] == "ok" for result in site.results), "a result")
        ((kind, text),) = problems(node)
    assert kind == "accuracy"
    assert "finds 0 of the 8 objects" in text
    assert site.doctor().state == "broken"

    with site.node(("mock", "onnxruntime")) as node:
        assert site.instances(node).keys() == {"CPU"}
        assert problems(node) == [(kind, text)]


def test_frames_fail_if_only_a_blind_device_may_run_them(site, without_child):
    site.add(BLIND)
    with site.node() as node:
        site.show(node, lambda: "wrong results" in str(node.not_ready()))
        wait_for(lambda: "wrong results" in str(site.results[-1:]), "a failed frame")
        assert site.results[-1]["state"] == "failed"


def test_a_gpu_whose_float16_is_blind_changes_to_float32(site, without_child):
    site.device.kind = "gpu"
    site.device.is_float16_blind = True
    site.add(CORRECT)
    with site.node() as node:
        site.show(node, lambda: "uses float32" in str(node.model_manager._sessions.failures))
        wait_for(lambda: site.instances(node) and not node.not_ready(), "the new session")
        site.show(node, lambda: site.instances(node)["mock:chip"].site_check.tally.found >= 20)
        assert problems(node) == []


def test_a_lossy_device_keeps_its_frames_and_is_listed(site, without_child, in_process):
    site.add(LOSSY)
    with site.node() as node:
        site.show(node, lambda: problems(node))
        ((kind, text),) = problems(node)
        tally = site.instances(node)["mock:chip"].site_check.tally
    numbers = f"{tally.found} of the {len(tally.objects)} objects"
    assert kind == "accuracy"
    assert numbers in text

    check = site.doctor()
    assert (check.state, numbers in check.detail) == ("limited", True)
    code, result = site.verify(in_process)
    assert (code, numbers in result["detail"]) == (3, True)


def test_a_correct_device_is_checked_once(site, without_child, monkeypatch):
    site.add(CORRECT * 0.9)
    with site.node() as node:
        check = site.instances(node)["mock:chip"].site_check
        site.show(node, lambda: check.tally.verdict == "correct")
        wait_for(lambda: site.doctor().state == "ok", "the stored verdict")
        assert problems(node) == []

    monkeypatch.delattr(admission, "cpu_session")
    with site.node() as node:
        assert site.instances(node)["mock:chip"].site_check is None


def test_an_empty_scene_decides_nothing_and_costs_ever_less(site, without_child, monkeypatch):
    site.add(BLIND)
    with site.node() as node:
        check = site.instances(node)["mock:chip"].site_check
        site.show(node, lambda: check._pause_factor > 20, lambda n: scene(n, (n * 50 % 256, 0, 99)))
        assert (check.tally.objects, problems(node)) == ((), [])
    stored = [file.read_text() for file in site.cache.glob("artefacts/verdict-*")]
    assert stored == ["not checked"]

    monkeypatch.delattr(admission, "cpu_session")  # the second start is quick
    with site.node() as node:
        assert site.instances(node)["mock:chip"].site_check is not None


def test_without_a_variant_for_the_cpu_zero_scores_are_no_problem(site, in_process, caplog):
    site.add(CORRECT, [ON_DEVICE])
    assert "nothing to compare with" in site.doctor().next_step
    with caplog.at_level("INFO"), site.node() as node:
        site.show(node, lambda: not problems(node))  # these boxes never vary either
    assert "every score is zero" in caplog.text
    assert "output is the same for every image" in caplog.text

    code, result = site.verify(in_process, site.photos(1))
    assert (code, "nothing to compare with" in result["detail"]) == (0, True)


def test_a_refused_device_is_an_obstacle_so_that_a_member_offloads(site, in_process):
    site.add(BLIND)
    card = load_card(site.folder / "green.toml")
    loader = open_sessions(ModelRegistry(site.cache), NodeConfig(backends=("mock",)))
    assert not loader.obstacle(card)
    site.verify(in_process, site.photos(1))
    assert "wrong results" in loader.obstacle(card)


def test_verify_goes_on_in_float32_as_a_node_does(site, in_process):
    site.device.kind = "gpu"
    site.device.is_float16_blind = True
    site.add(CORRECT)
    for photos in (site.photos(1), site.photos(2, lambda number: scene(number, 0))):
        code, result = site.verify(in_process, photos)
        assert (code, "uses float32" in result["detail"]) == (0, True)


def test_verify_counts_on_photos_and_can_lift_a_refusal(site, in_process):
    site.device.is_float16_blind = True
    site.add(CORRECT)
    empty = site.photos(2, lambda number: scene(number, 0))
    for source in ((), (empty,)):
        code, result = site.verify(in_process, *source)
        assert (code, "not checked" in result["detail"]) == (0, True)

    assert site.verify(in_process, f"{site.photos(1)}/0.png")[1]["comparison"] == "wrong"
    site.device.is_float16_blind = False
    for source in ((), (empty,)):
        assert site.verify(in_process, *source)[0] == 3

    code, result = site.verify(in_process, site.photos(3))
    assert (code, result["comparison"]) == (0, "correct")
    assert "24 of the 24 objects" in site.doctor().detail
