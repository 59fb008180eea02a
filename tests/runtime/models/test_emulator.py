"""An accelerator that is not there: real results at stated times, and says so."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from edgesdk.config import Config, EmulatedConfig, parse_config
from edgesdk.errors import BackendError, UsageError
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.runtime import Node
from edgesdk.runtime.execution.executor import Executor
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.executor_pool import ExecutorPool
from edgesdk.runtime.models.emulator import EmulatedDevice, StandInModel, service_ns
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.runtime.models.manager import ModelManager
from edgesdk.runtime.models.session import ModelLoader
from tests.waiting import PATIENCE

MS = 1_000_000
EMULATED = """
[emulated]
name = "pi5"
residents = 2
[emulated.models.cells]
base = "{base}"
overlap = 0.25
load = "300ms"
[emulated.models.colours]
base = "10ms"
load = "50ms"
[emulated.models.slow-cells]
base = "10ms"
"""
FAST = "synthetic:?width=128&height=96&fps=50&frames=40&seed=3&pace=fast"
Records = Callable[[Path], list[dict[str, Any]]]


def emulated(base: str = "20ms") -> EmulatedConfig:
    found = parse_config(EMULATED.format(base=base)).emulated
    assert found is not None
    return found


def card_of(path: str, cache: Path) -> ModelCard:
    found = ModelRegistry(cache).resolve(path)
    assert isinstance(found, ModelCard)
    return found


@pytest.fixture
def loaded(cards: Any, tmp_path: Path) -> Iterator[LoadedModel]:
    sessions = ModelLoader(threads=1)
    yield sessions.load(card_of(cards.cells, tmp_path))
    sessions.close()


def picture(seed: int) -> ImageRegion:
    noise = np.random.default_rng(seed).integers(0, 255, (96, 128, 3), np.uint8)
    return ImageRegion(noise, "BGR")


def test_service_time_is_the_batch_law_of_the_configuration() -> None:
    stated = emulated("100ms").models["cells"]
    assert service_ns(stated, 1) == 100 * MS
    assert service_ns(stated, 4) == 100 * MS * (0.25 + 0.75 * 4)


@pytest.mark.slow
def test_results_are_the_models_own_whatever_batches_it_can_do(loaded: LoadedModel) -> None:
    stand_in = StandInModel.for_model(loaded, EmulatedDevice(emulated("1ms")))
    pictures = [picture(seed) for seed in range(5)]
    inputs, geometries = stand_in.encode(pictures)
    values = stand_in.decode(stand_in.infer(inputs), geometries, (("score", 0.1),))
    alone: list[Any] = []
    for one in pictures:
        inputs, geometries = loaded.encode([one])
        alone += loaded.decode(loaded.infer(inputs), geometries, (("score", 0.1),))
    assert len(values) == 5
    assert [v.to_json() for v in values] == [v.to_json() for v in alone]


@pytest.mark.slow
def test_the_scheduler_begins_with_the_stated_costs(loaded: LoadedModel) -> None:
    device = EmulatedDevice(emulated("100ms"))
    stand_in = StandInModel.for_model(loaded, device)
    stated = emulated("100ms").models["cells"]
    assert stand_in.costs_ns == tuple(service_ns(stated, b) for b in range(1, 9))
    assert stand_in.spec.evidence == stand_in.execution().evidence == "stand-in"
    assert stand_in.spec.device == "emulated:pi5"
    executor = Executor("pi5", lambda outcomes: None, lanes=1)
    executor.add_model(stand_in)
    assert executor.cost_ns(stand_in, 2) == service_ns(stated, 2)


def test_completions_under_backlog_lie_on_an_absolute_grid() -> None:
    device, now, ends = EmulatedDevice(emulated("10ms")), 0, []
    for _ in range(20):
        ends.append(device.begin(10 * MS, ready_ns=0, now_ns=now))
        now = ends[-1] + 2 * MS  # what a machine does between two batches
    assert ends == [10 * MS * (k + 1) for k in range(20)]


def test_an_idle_device_gives_nothing_away() -> None:
    device = EmulatedDevice(emulated("30ms"))
    assert device.begin(30 * MS, ready_ns=0, now_ns=1000 * MS) == 1030 * MS


@pytest.mark.slow
def test_two_threads_share_the_one_device(loaded: LoadedModel) -> None:
    device = EmulatedDevice(emulated("40ms"))
    model = StandInModel.for_model(loaded, device)
    inputs, _ = model.encode([picture(1)])
    began = time.monotonic_ns()
    threads = [threading.Thread(target=model.infer, args=(inputs, began)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert time.monotonic_ns() - began >= 120 * MS


@pytest.mark.slow
def test_a_model_that_nothing_is_stated_of_is_refused(loaded: LoadedModel) -> None:
    config = EmulatedConfig(name="tpu", residents=1, models={})
    with pytest.raises(BackendError, match=r"\[emulated\.models\.cells\]"):
        StandInModel.for_model(loaded, EmulatedDevice(config))


def config_of(folder: Path, cards: Any, base: str = "12ms") -> Config:
    (folder / "apps.py").write_text(
        "import edgesdk as edge\n"
        '@edge.app(deadline="3s")\n'
        f"def finder(camera: edge.Camera):\n    return camera.detect({cards.cells!r}, score=0.3)\n"
    )
    text = (
        f'[node]\nname = "n"\n[results]\nout = "out.jsonl"\n[cameras.a]\nuri = "{FAST}"\n'
        '[apps.finder]\napp = "apps.py:finder"\n'
    )
    return parse_config(text + EMULATED.format(base=base), directory=folder)


@pytest.mark.slow
def test_a_nodes_results_are_real_and_marked_as_those_of_a_stand_in(
    cards: Any, tmp_path: Path, records: Records
) -> None:
    config = config_of(tmp_path, cards)
    with Node(config=config) as node:
        assert node.wait(PATIENCE)
    emulated_records = records(tmp_path / "out.jsonl")
    assert {p["evidence"] for r in emulated_records for p in r["provenance"]} == {"stand-in"}
    assert {p["executed_on"] for r in emulated_records for p in r["provenance"]} == {
        "n/onnxruntime:emulated:pi5"
    }
    for record in emulated_records:
        assert sum(record["timings_ns"][k] for k in ("queue", "prepare", "infer")) >= 12 * MS
    view = node.snapshot().emulated
    assert view is not None
    assert view.name == "pi5"
    assert 40 / 8 <= view.batches <= 40
    assert view == node.summary().emulated
    (tmp_path / "out.jsonl").unlink()
    app = f"{tmp_path / 'apps.py'}:finder"
    with Node([app], {"a": FAST}, out=tmp_path / "out.jsonl") as real:
        assert real.wait(PATIENCE)
    assert [r["outputs"] for r in records(tmp_path / "out.jsonl")] == [
        r["outputs"] for r in emulated_records
    ]
    assert real.snapshot().emulated is None


def test_a_node_alone_is_refused_more_models_than_its_device_holds(
    cards: Any, tmp_path: Path
) -> None:
    config = config_of(tmp_path, cards)
    (tmp_path / "apps.py").write_text(
        "import edgesdk as edge\n"
        "@edge.app()\n"
        "def finder(camera: edge.Camera):\n"
        f"    slow = camera.detect({cards.slow_cells!r})\n"
        f"    found = camera.detect({cards.cells!r}).classify({cards.colours!r})\n"
        '    return {"slow": slow, "found": found}\n'
    )
    with pytest.raises(BackendError, match=r"holds 2 models and .* need 3: cells, colours"):
        Node(config=config).start()


@pytest.mark.slow
def test_a_load_under_way_takes_its_time_and_is_announced(
    cards: Any, tmp_path: Path, wait_for: Any
) -> None:
    executor_pool = ExecutorPool(lambda outcomes: None)
    model_manager = ModelManager(
        ModelLoader(threads=1), executor_pool, device=EmulatedDevice(emulated())
    )
    cells = card_of(cards.cells, tmp_path)
    colours = card_of(cards.colours, tmp_path)
    slow = card_of(cards.slow_cells, tmp_path)
    model_manager.load(colours)  # at the start: it was there before
    model_manager.keep({colours.digest})
    began = time.monotonic_ns()
    done: list[Any] = []
    again: list[Any] = []
    ready = model_manager.load_soon(cells, done.append)
    assert ready - began >= 300 * MS
    assert (model_manager.ready_ns(cells.digest) or ready) >= ready  # None: it has ended meanwhile
    model_manager.load_soon(cells, again.append)
    with pytest.raises(UsageError, match="limit of 2 loaded models"):
        model_manager.load_soon(slow)
    wait_for(lambda: done and again, "the load")
    assert again[0] is done[0], "one load, not two"
    assert time.monotonic_ns() - began >= 300 * MS
    assert isinstance(done[0], StandInModel)
    assert model_manager.ready_ns(cells.digest) is None
    (executor,) = executor_pool.executors.values()
    assert done[0] in executor.models()
    assert not model_manager.unload(colours.digest), "the node's own application needs it"
    assert model_manager.unload(cells.digest)
    assert done[0] not in executor.models()
    assert model_manager.load_soon(slow) > 0
    wait_for(lambda: slow.digest in model_manager.models, "the next load")
    assert model_manager.unload(colours.digest, force=True)
    model_manager.close()


@pytest.mark.slow
def test_a_model_that_is_at_work_is_unloaded_when_its_promise_has_ended(
    cards: Any, tmp_path: Path, wait_for: Any
) -> None:
    executor_pool = ExecutorPool(lambda outcomes: None)
    model_manager = ModelManager(ModelLoader(threads=1), executor_pool)
    cells = card_of(cards.cells, tmp_path)
    done: list[Any] = []
    model_manager.load_soon(cells, done.append)
    wait_for(lambda: done, "the load")
    (executor,) = executor_pool.executors.values()
    now = time.monotonic_ns()
    promise = executor.reserve(
        done[0], 1, release_ns=now + 10**9, deadline_ns=now + 2 * 10**9, now_ns=now
    )
    assert promise is not None
    assert not model_manager.unload(cells.digest, timeout=0.2)
    assert model_manager.models[cells.digest] is done[0]
    executor.cancel(promise)
    assert model_manager.unload(cells.digest, timeout=0.2)
    assert not model_manager.models
    model_manager.close()
