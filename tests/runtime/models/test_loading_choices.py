"""A node loads only the runtimes, sizes and devices that serve it, and that fit its memory."""

import queue
import subprocess
import sys
import threading

import pytest
from edgesdk.backends import onnxruntime, openvino

from edgesdk.errors import OutOfMemory
from edgesdk.inference import Device, discovery
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.models import load_card, memory
from edgesdk.models.comparison import admission
from edgesdk.runtime.models import runtime_comparison, session
from edgesdk.runtime.models.session import BATCHES, ModelLoader
from edgesdk.runtime.models.smaller_inputs import load_smaller_inputs
from edgesdk.runtime.models.workload import InferenceWorkload
from edgesdk.support.child import python_command
from tests.runtime.models.test_deferred_batches import Bench
from tests.runtime.models.test_session import card_for
from tests.runtime.models.test_smaller_inputs import write_detector
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

MB = 1_000_000
BACKENDS = {"onnxruntime": onnxruntime.backend(), "openvino": openvino.backend()}


def fail(*arguments):
    raise TypeError("the runtime has a fault")


def backend_of(card, speeds, workload=None):
    store = ArtifactCache(speeds.with_name("compiled"))  # as a node's, it keeps the verdicts
    loader = ModelLoader(threads=1, speeds=speeds, store=store, workload=workload)
    name = loader.load(card).spec.backend
    loader.close()
    return name


LIGHT = InferenceWorkload(rate=5, deadline_ns=2 * 10**9)


def mock_timings(monkeypatch, **cpu_ms):
    """OpenVINO has the shorter duration. Each runtime's last CPU time repeats."""

    def mock_cpu_time_ns(timed, rounds):
        times_ms = cpu_ms[timed.describe().backend]
        return 10**6 * (times_ms.pop(0) if len(times_ms) > 1 else times_ms[0])

    durations_ns = {"onnxruntime": 20 * 10**6, "openvino": 10**7}
    monkeypatch.setattr(session, "cpu_time_ns", mock_cpu_time_ns)
    monkeypatch.setattr(
        session, "warm_up", lambda timed: {1: durations_ns[timed.describe().backend]}
    )


@pytest.mark.parametrize(
    ("onnxruntime_ms", "winner"),
    [([15], "onnxruntime"), ([24], "onnxruntime"), ([40, 20], "onnxruntime"), ([40], "openvino")],
)
def test_a_light_workload_gets_the_least_cpu_time_or_the_smaller_runtime(
    cards, tmp_path, monkeypatch, onnxruntime_ms, winner
):
    mock_timings(monkeypatch, onnxruntime=list(onnxruntime_ms), openvino=[20])
    card = card_for(cards, tmp_path, '["onnxruntime", "openvino"]')
    assert backend_of(card, tmp_path / "speeds.json", LIGHT) == winner


@pytest.mark.parametrize(
    "heavy", [None, InferenceWorkload(100, 2 * 10**9), InferenceWorkload(5, 50 * 10**6)]
)
def test_a_pool_or_a_heavy_workload_gets_the_fastest_runtime(cards, tmp_path, monkeypatch, heavy):
    mock_timings(monkeypatch, onnxruntime=[20], openvino=[20])
    card = card_for(cards, tmp_path, '["onnxruntime", "openvino"]')
    for _ in range(2):
        assert backend_of(card, tmp_path / "speeds.json", heavy) == "openvino"
        assert backend_of(card, tmp_path / "speeds.json", LIGHT) == "onnxruntime"


def test_a_member_with_applications_can_change_its_threads(cards):
    for workload in (LIGHT, None):
        loader = ModelLoader(threads=1, backends=["onnxruntime"], workload=workload)
        assert loader.load(load_card(cards.cells)).is_adjustable == (workload is not None)
        loader.close()


def test_a_runtime_that_lost_is_left_alone_until_it_is_needed(cards, tmp_path, monkeypatch):
    card = card_for(cards, tmp_path, '["onnxruntime", "openvino"]')
    speeds = tmp_path / "speeds.json"
    winner = backend_of(card, speeds)
    (loser,) = BACKENDS.keys() - {winner}
    probed = []
    probe = discovery.BackendEntry.probe
    monkeypatch.setattr(
        discovery.BackendEntry, "probe", lambda entry: probed.append(entry.name) or probe(entry)
    )
    assert backend_of(card, speeds) == winner
    assert loser not in probed

    with monkeypatch.context() as patch:
        patch.setattr(discovery, "accelerator_files", lambda: ["/dev/nvidia0"])
        backend_of(card, speeds)
        assert loser in probed

    monkeypatch.setattr(BACKENDS[winner], "load", fail)
    assert backend_of(card, speeds) == loser


def test_a_runtime_that_lost_is_used_for_a_gpu_that_it_lists_later(cards, tmp_path, monkeypatch):
    card = card_for(cards, tmp_path, '["onnxruntime", "openvino"]')
    speeds = tmp_path / "speeds.json"
    (loser,) = BACKENDS.keys() - {backend_of(card, speeds)}
    backend = BACKENDS[loser]
    mock_devices = [*backend.devices(), Device("GPU", "gpu")]
    load = backend.load
    monkeypatch.setattr(backend, "devices", lambda: mock_devices)
    monkeypatch.setattr(backend, "require", lambda device: None)
    monkeypatch.setattr(backend, "supports", lambda file, device: True)
    monkeypatch.setattr(
        backend, "load", lambda artifact, _, options: load(artifact, "CPU", options)
    )
    monkeypatch.setattr(admission, "require_correct", lambda *arguments: None)

    loader = ModelLoader(threads=1, speeds=speeds)
    devices = {instance.runs_on for instance in loader.load(card).instances}
    loader.close()
    assert devices == {"CPU", f"{loser}:GPU"}


MOCK_RUNTIME = """\
from edgesdk.backends import openvino
from edgesdk.inference import Device
openvino.OpenVino.devices = lambda self: [Device("mock", "{kind}")]
"""


@pytest.mark.cold_start
@pytest.mark.parametrize("kind", ["cpu", "gpu"])
def test_a_child_lists_the_devices_of_a_runtime_that_is_not_imported(kind, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(MOCK_RUNTIME.format(kind=kind))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delitem(sys.modules, "openvino", raising=False)
    monkeypatch.setattr(runtime_comparison, "accelerator_files", lambda: ["/dev/dri/renderD128"])
    assert runtime_comparison.may_have_accelerator("openvino") == (kind == "gpu")
    assert "openvino" not in sys.modules


FIRST_START = """\
import pathlib, threading
from edgesdk.models import load_card
from edgesdk.runtime.models import runtime_comparison, session
runtime_comparison.accelerator_files = lambda: [pathlib.Path("/dev/dri/renderD128")]
card = load_card(sys.argv[1])
loader = session.ModelLoader(threads=1, speeds=pathlib.Path(sys.argv[2]))
loader.compare_in_child(card, threading.Event())
print(loader.load(card).spec.backend, *{"onnxruntime", "openvino"} & sys.modules.keys())
"""


@pytest.mark.cold_start
def test_a_first_start_beside_a_display_driver_imports_one_runtime(cards, tmp_path):
    card = card_for(cards, tmp_path, '["onnxruntime", "openvino"]')
    command = python_command(FIRST_START, str(card.path), str(tmp_path / "speeds.json"))
    winner, *imported = subprocess.check_output(command, text=True, timeout=PATIENCE).split()
    assert imported == [winner]


def test_an_unexpected_exception_costs_only_its_device(cards, tmp_path, monkeypatch):
    backend = BACKENDS["openvino"]
    devices = [*backend.devices(), Device("NPU", "npu")]
    real_load = backend.load

    def mock_load(artifact, device, options):
        return fail() if device == "NPU" else real_load(artifact, device, options)

    monkeypatch.setattr(backend, "devices", lambda: devices)
    monkeypatch.setattr(backend, "require", lambda device: None)
    monkeypatch.setattr(backend, "load", mock_load)
    monkeypatch.setattr(BACKENDS["onnxruntime"], "devices", fail)
    loader = ModelLoader(threads=1)
    model = loader.load(card_for(cards, tmp_path, '["onnxruntime", "openvino"]'))
    assert [instance.runs_on for instance in model.instances] == ["CPU"]
    assert "TypeError: the runtime has a fault" in loader.failures["cells"]["openvino:NPU"]
    loader.close()


@pytest.mark.parametrize(
    ("is_large", "free_mb", "is_batched"),
    [(False, 900, True), (False, 250, False), (True, 900, False)],
)
def test_batches_on_the_cpu_need_a_small_input_and_spare_memory(
    cards, tmp_path, monkeypatch, is_large, free_mb, is_batched
):
    monkeypatch.setattr(memory, "available_bytes", lambda: free_mb * MB)
    monkeypatch.setattr(session, "worthwhile_sizes", lambda costs: tuple(sorted(costs)))
    card = load_card(write_detector(tmp_path) if is_large else cards.cells)
    loader = ModelLoader(threads=1, backends=["onnxruntime"])
    model = loader.load(card, batches=BATCHES, defer_batches=True)
    assert (model.load_batched is not None) == is_batched
    loader.close()
    assert (loader.load(card, batches=BATCHES).batches == BATCHES) == is_batched
    loader.close()


def test_with_memory_for_one_smaller_input_the_taller_is_loaded(tmp_path, monkeypatch):
    loader = ModelLoader(threads=1, backends=["onnxruntime"])
    model = loader.load(load_card(write_detector(tmp_path)))
    free_bytes = iter([240 * MB, 215 * MB])
    monkeypatch.setattr(session, "has_spare_memory", lambda *arguments: True)
    monkeypatch.setattr(memory, "available_bytes", lambda: next(free_bytes))
    model.smaller_inputs.extend(load_smaller_inputs(model, threading.Event()))
    assert [smaller.codec.size for smaller in model.smaller_inputs] == [(416, 256)]
    loader.close()


def test_a_further_model_is_refused_without_spare_memory(cards, monkeypatch):
    bench = Bench(load_card(cards.cells))
    monkeypatch.setattr(memory, "available_bytes", lambda: 100 * MB)
    results = queue.SimpleQueue()
    bench.manager.load_soon(load_card(cards.colours), results.put)
    assert isinstance(results.get(timeout=PATIENCE), OutOfMemory)
    assert list(bench.manager.models) == [bench.model.digest]
    bench.close()


def test_a_later_start_loads_a_model_with_the_threads_that_it_will_use(
    cards, tmp_path, monkeypatch
):
    mock_timings(monkeypatch, onnxruntime=[20])
    monkeypatch.setattr(session, "cores", lambda: 2)

    def threads_at_start(workload, **options):
        speeds = tmp_path / "speeds.json"
        loader = ModelLoader(backends=["onnxruntime"], speeds=speeds, workload=workload, **options)
        model = loader.load(load_card(cards.cells))
        loader.close()
        assert model.costs_ns[0] >= 20 * 10**6
        return model.spec.threads

    assert [threads_at_start(LIGHT), threads_at_start(LIGHT)] == [2, 1]
    assert threads_at_start(LIGHT, threads=2) == 2
    assert threads_at_start(InferenceWorkload(5, 50 * 10**6)) == 2
    assert threads_at_start(None) == 2
