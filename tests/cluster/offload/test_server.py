"""What the balancer decides about models happens, and both it and the peers see it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk.balance import EvictModel, LoadModel
from edgesdk.cluster.models.placer import ModelPlacer
from edgesdk.cluster.offload.codec import model_key
from edgesdk.cluster.offload.node_scheduler import NodeScheduler
from edgesdk.config import parse_config
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node

pytestmark = pytest.mark.slow

MS = 1_000_000
CONFIG = """
[node]
name = "n"
threads = 1
cache = "cache"
state = "state"
[emulated]
name = "pi5"
residents = 1
[emulated.models.cells]
base = "10ms"
load = "400ms"
[emulated.models.colours]
base = "4ms"
overlap = 0.5
"""


class Bench:
    """A standing node with nothing to do, whose registry has models."""

    def __init__(self, folder: Path, cards: Any) -> None:
        registry = ModelRegistry(folder / "cache")
        self.cells, self.colours, self.slow = (
            registry.add(path) for path in (cards.cells, cards.colours, cards.slow_cells)
        )
        self.node = Node(config=parse_config(CONFIG, directory=folder), standing=True)
        self.node.start()
        self.local = NodeScheduler(lambda: self.node.executor_pool.executors.values(), slots=1)
        self.placer = ModelPlacer(self.node, self.local, self.local.refresh)
        self.placer.start()

    def does(self, action: LoadModel | EvictModel) -> None:
        self.placer.apply(action)()

    def close(self) -> None:
        self.placer.close()
        self.node.stop()


@pytest.fixture
def bench(tmp_path: Path, cards: Any) -> Iterator[Bench]:
    bench = Bench(tmp_path, cards)
    yield bench
    bench.close()


def test_the_catalogue_lists_runnable_local_models_with_their_costs(bench: Bench) -> None:
    cells, colours = model_key(bench.cells.digest), model_key(bench.colours.digest)
    assert set(bench.local.loadable()) == {cells, colours}, "nothing is stated of the third"
    assert bench.local.expected_ns(cells, 4) == 40 * MS
    assert bench.local.expected_ns(colours, 4) == 4 * MS * (0.5 + 0.5 * 4)
    assert bench.local.residents() == []


def test_a_load_is_announced_at_once_and_promises_can_be_given_after_it(
    bench: Bench, wait_for: Any
) -> None:
    cells = model_key(bench.cells.digest)
    began = time.monotonic_ns()
    later = bench.placer.apply(LoadModel(cells))
    ready = bench.local.ready_ns(cells)
    assert ready is not None
    assert ready - began >= 400 * MS
    assert bench.placer.loading() == ["cells"]
    later()
    wait_for(lambda: cells in bench.local.residents(), "the model is resident")
    assert time.monotonic_ns() - began >= 400 * MS
    wait_for(lambda: bench.local.ready_ns(cells) is None, "it is loading no more")
    now = time.monotonic_ns()
    promise = bench.local.reserve(
        cells, 2, release_ns=now + 100 * MS, deadline_ns=now + 10**9, now_ns=now
    )
    assert promise is not None
    bench.local.cancel(promise)


def test_an_eviction_makes_room_for_the_load_that_follows(bench: Bench, wait_for: Any) -> None:
    cells, colours = model_key(bench.cells.digest), model_key(bench.colours.digest)
    bench.does(LoadModel(colours))
    wait_for(lambda: colours in bench.local.residents(), "the first")
    bench.does(LoadModel(cells))
    wait_for(lambda: bench.local.ready_ns(cells) is None, "there is no room")
    assert list(bench.local.residents()) == [colours]
    bench.does(EvictModel(colours))
    bench.does(LoadModel(cells))
    wait_for(lambda: list(bench.local.residents()) == [cells], "the other one")


def test_an_unknown_model_is_not_loaded(bench: Bench, wait_for: Any) -> None:
    bench.does(LoadModel(12345))
    bench.does(EvictModel(54321))
    bench.does(LoadModel(model_key(bench.colours.digest)))
    wait_for(lambda: bench.local.residents(), "the loader goes on")
    assert bench.local.ready_ns(12345) is None


def test_an_unused_model_measures_itself_and_corrects_its_estimate(
    bench: Bench, wait_for: Any
) -> None:
    cells = model_key(bench.cells.digest)
    bench.does(LoadModel(cells))
    wait_for(lambda: bench.local.cost_ns(cells, 1), "the model to be loaded")
    executor, model = bench.node.executor_pool.executor, bench.local.loaded(cells)
    with executor._lock:  # as after a minute in which the machine was very slow
        executor._scheduler.set_device(executor._models.numbers[model], 0, [20_000 * MS] * 8)
    assert bench.local.cost_ns(cells, 1) == 20_000 * MS
    bench.local.measure(cells, time.monotonic_ns() - 11_000 * MS)
    assert executor.executed == 0

    def corrected() -> bool:
        bench.local.measure(cells, time.monotonic_ns())
        return bench.local.cost_ns(cells, 1) < 5_000 * MS

    wait_for(corrected, "the estimate to fall")
