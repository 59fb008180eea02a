"""A lane keeps two batches in a worker, while the scheduler sees one device."""

import threading
import time
from types import SimpleNamespace

import pytest

from edgesdk.runtime.execution import lookahead
from edgesdk.runtime.execution.executor import Executor
from edgesdk.runtime.execution.request import Request
from tests.runtime.execution.test_reservations import MINUTE, MS, SECOND
from tests.waiting import PATIENCE, wait_for


class MockModel:
    """Stands for a model with a codec in its worker. Its inferences wait for the gate."""

    name = digest = runs_on = "mock"
    uses_worker_codec = True
    max_batch, settled = 1, True

    def __init__(self, cost_ns):
        self.costs_ns = (cost_ns,)
        self.instances = (self,)
        self.gate = threading.Event()
        self.started = []

    def shrink(self, images):
        return images

    def encode(self, images, *, exact=False, options=()):
        return images, [None]

    def infer(self, inputs, ready_ns=0):
        self.started += inputs
        assert self.gate.wait(PATIENCE)
        return inputs

    def decode(self, outputs, geometries, options):
        return outputs


@pytest.fixture
def busy():
    """Returns a function that submits five requests to a held device."""
    executors = []

    def start(cost_ns):
        model, outcomes = MockModel(cost_ns), []
        executor = Executor("mock", outcomes.extend, overlap=True)
        executors.append((executor, model))
        app, number = executor.add_app(1.0), executor.add_model(model)
        stream = executor.add_stream(app, number, period_ns=0, deadline_ns=MINUTE, depth=8)
        executor.start()
        for image in range(5):
            deadline_ns = time.monotonic_ns() + MINUTE
            executor.submit(Request(stream, model, [image], deadline_ns, lambda _: None))
        return executor, model, stream, outcomes

    yield start
    for executor, model in executors:
        model.gate.set()
        assert executor.stop(PATIENCE)


@pytest.mark.parametrize(("cost_ns", "in_flight"), [(5 * MS, 2), (SECOND, 1)])
def test_only_a_short_batch_is_followed_by_another(busy, cost_ns, in_flight):
    executor, model, _, outcomes = busy(cost_ns)
    wait_for(lambda: len(model.started) >= in_flight, "the first batches")
    assert sorted(model.started) == list(range(in_flight))
    assert executor.waiting() == 5 - in_flight

    model.gate.set()
    wait_for(lambda: len(outcomes) == 5 and executor.is_idle, "all outcomes")
    assert sorted(outcome.values for outcome in outcomes) == [[image] for image in range(5)]


def test_a_model_is_not_removed_during_its_batches(busy):
    executor, model, stream, outcomes = busy(5 * MS)
    wait_for(lambda: len(model.started) == 2, "two batches")
    executor.remove_stream(stream)
    assert not executor.remove_model(model)
    model.gate.set()
    assert executor.remove_model(model, PATIENCE)
    wait_for(lambda: len(outcomes) == 5, "all outcomes")


def test_the_scheduler_learns_the_pace_and_not_the_wait():
    learnt = []
    scheduler = SimpleNamespace(done=lambda _, now, took_ns, ok: ok and learnt.append(took_ns))
    ahead = lookahead.Lookahead(scheduler)

    def batch(number):
        return SimpleNamespace(
            batch=SimpleNamespace(id=number, model=0, items=1),
            device=SimpleNamespace(name="mock"),
            follows_another=number > 0,
            holds_lane=True,
            expected_ns=5 * MS,
            device_ns=4 * MS,
        )

    # The device ends a batch every 5 ms, and each but the first has been in flight for 10 ms.
    for number in range(6):
        active = batch(number)
        ahead.release(active, number * 5 * MS)
        ahead.end(active, (number + 1) * 5 * MS, (10 if number else 5) * MS, updates_cost=True)
    assert learnt == [5 * MS] * 5
