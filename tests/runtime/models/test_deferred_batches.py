"""A standalone node starts with single images, and loads larger batches when requests queue."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from edgesdk.backends import openvino

from edgesdk.errors import Cancelled, UsageError
from edgesdk.inference import LoadOptions
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.models import load_card
from edgesdk.runtime.execution.request import ImageRegion, Outcome, Request
from edgesdk.runtime.executor_pool import ExecutorPool
from edgesdk.runtime.models import deferred_batches, session
from edgesdk.runtime.models.costs import costs_under_load
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.runtime.models.manager import ModelManager
from edgesdk.runtime.models.session import ModelLoader
from tests.runtime.models.test_session import card_for
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

HOUR_NS = 3600 * 10**9


class Bench:
    """Runs one model on an executor with one stream, without cameras."""

    def __init__(self, card: Any, *, may_offload: bool = False) -> None:
        self.outcomes: queue.SimpleQueue[Outcome] = queue.SimpleQueue()
        self.pool = ExecutorPool(lambda outcomes: [self.outcomes.put(o) for o in outcomes])
        self.manager = ModelManager(ModelLoader(threads=1), self.pool, may_offload=may_offload)
        model = self.manager.own(card)
        assert isinstance(model, LoadedModel)
        self.model = model
        self.pool.add_model(model)
        self.executor = self.pool.executor
        self.stream = self.add_stream()

    def add_stream(self) -> int:
        app, number = self.executor.add_app(1.0), self.executor.add_model(self.model)
        return self.executor.add_stream(app, number, period_ns=0, deadline_ns=HOUR_NS, depth=64)

    def submit(self, *levels: int) -> Request:
        images = [ImageRegion(np.full((40, 40, 3), level, np.uint8), "BGR") for level in levels]
        deadline_ns = time.monotonic_ns() + HOUR_NS
        request = Request(self.stream, self.model, images, deadline_ns, print, (("score", 0.0),))
        self.executor.submit(request)
        return request

    def scores(self, *requests: Request) -> list[float]:
        """Waits for *requests*, and returns the best score of each of their images."""
        values = {}
        for _ in requests:
            outcome = self.outcomes.get(timeout=PATIENCE)
            assert outcome.values is not None, outcome
            values[id(outcome.request)] = outcome.values
        return [float(value.scores[0]) for request in requests for value in values[id(request)]]

    def close(self) -> None:
        self.manager.interrupt()
        self.executor.stop(PATIENCE)
        self.manager.close()


@pytest.fixture(autouse=True)
def every_size_pays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Takes the timings out of the choice, and lets the first backlog start the preparation."""
    monkeypatch.setattr(session, "worthwhile_sizes", lambda costs: tuple(sorted(costs)))
    monkeypatch.setattr(deferred_batches, "BACKLOG_NS", 0)
    monkeypatch.setattr(deferred_batches, "BACKLOG_INFERENCES", 0)


@pytest.fixture(params=["onnxruntime", "openvino"])
def bench(request: pytest.FixtureRequest, cards: Any, tmp_path: Path) -> Iterator[Bench]:
    made = Bench(card_for(cards, tmp_path, f'"{request.param}"'))
    yield made
    made.close()


def test_a_backlog_loads_the_batches_and_no_request_is_lost(bench: Bench) -> None:
    levels = tuple(range(10, 250, 30))
    bench.pool.start()
    alone = [bench.scores(bench.submit(level))[0] for level in levels]
    assert bench.model.session.describe().batches == (1,)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("batches-")]

    def has_run_a_batch() -> bool:
        before = bench.model.session.stats()
        assert bench.scores(bench.submit(*levels)) == pytest.approx(alone, abs=0.01)
        after = bench.model.session.stats()
        return (after.inferences - before.inferences, after.items - before.items) == (1, 8)

    wait_for(has_run_a_batch, "a batch of eight")
    assert bench.executor.models() == [bench.model]

    bench.executor.remove_stream(bench.stream)
    assert bench.manager.unload(bench.model.digest, timeout=PATIENCE)
    assert bench.executor.models() == []
    with pytest.raises(UsageError, match="unloaded"):
        bench.model.session.warm((1,))


def test_queued_requests_and_later_streams_move_to_the_batched_model(cards: Any) -> None:
    bench = Bench(load_card(cards.cells))
    assert bench.model.load_batched is not None
    batched = bench.model.load_batched(threading.Event())
    requests = [bench.submit(10, 240), bench.submit(240)]
    bench.executor.supersede(bench.model, batched)
    bench.stream = bench.add_stream()
    requests.append(bench.submit(10, 10, 240))
    before = batched.session.stats().items
    bench.pool.start()
    assert [score > 0.5 for score in bench.scores(*requests)] == [0, 1, 1, 0, 0, 1]
    assert batched.session.stats().items - before >= 6
    bench.close()
    batched.unload()


def test_deferred_sizes_are_checked_and_can_be_cancelled(
    cards: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    loader, cancel = ModelLoader(threads=1), threading.Event()
    model = loader.load(load_card(cards.cells), batches=(1, 2, 4), defer_batches=True)
    assert model.load_batched is not None
    monkeypatch.setattr(session, "validate_batches", lambda *_: {1: True, 2: True})
    batched = model.load_batched(cancel)
    assert batched.batches == (1, 2)
    assert batched.costs_ns[0] == model.costs_ns[0]
    batched.unload()
    cancel.set()
    with pytest.raises(Cancelled):
        model.load_batched(cancel)
    loader.close()


def test_a_member_of_a_cluster_knows_all_costs_from_the_start(cards: Any) -> None:
    bench = Bench(load_card(cards.cells), may_offload=True)
    assert (bench.model.batches, bench.model.load_batched) == ((1, 2, 4, 8), None)
    bench.close()


def test_costs_measured_under_load_describe_the_idle_device() -> None:
    class MockBusySession:
        batches = (1, 2, 4)

        def describe(self) -> Any:
            return self

        def warm(self, sizes: tuple[int], rounds: int) -> dict[int, int]:
            return {size: 3 * (600 + 400 * size) for size in sizes}

    costs = costs_under_load(MockBusySession(), 1000, lambda: None)  # type: ignore[arg-type]
    assert costs == pytest.approx({1: 1000, 2: 1400, 4: 2200}, abs=1)


def test_openvino_does_not_cache_a_large_model_for_the_cpu(
    cards: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    card, store = load_card(cards.cells), ArtifactCache(tmp_path / "artefacts")
    file, options = card.model_file(card.variants[0]), LoadOptions(threads=1, store=store)
    backend = openvino.backend()
    monkeypatch.setattr(openvino, "_CACHED_CPU_BYTES", 1)
    loaded = backend.load(backend.prepare(file, "CPU", options), "CPU", options)
    assert (loaded.describe().compiled_from, store.size()) == ("model", 0)
    loaded.unload()
