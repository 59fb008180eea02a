"""Preprocessing and decoding overlap with inference, while the scheduler sees one device."""

from __future__ import annotations

import threading
import time
from dataclasses import replace

import pytest

from edgesdk.errors import ModelInvalid
from edgesdk.runtime.execution.executor import Executor
from edgesdk.runtime.execution.request import Request
from tests.runtime.execution.test_reservations import MINUTE, MS, SECOND, Codec, model_of
from tests.waiting import PATIENCE, wait_for


class RecordingCodec(Codec):
    """Records the thread of each step. Image 7 cannot be encoded, and 8 cannot be decoded."""

    def __init__(self):
        self.encoded, self.decoded = [], []

    def shrink(self, pictures):
        return list(pictures)

    def encode(self, pictures, batch):
        if 7 in pictures:
            raise ModelInvalid("seven")
        self.encoded.append((*pictures, threading.current_thread().name))
        return super().encode(pictures, batch)

    def decode(self, outputs, geometries, **options):
        if 8 in outputs:
            raise ModelInvalid("eight")
        self.decoded.append((*outputs, threading.current_thread().name))
        return super().decode(outputs, geometries, **options)


class Bench:
    def __init__(self, cost_ns=5 * MS):
        self.outcomes = []
        self.codec = RecordingCodec()
        self.model = replace(model_of(cost_ns, batches=(1,)), codec=self.codec)
        self.executor = Executor("CPU", self.outcomes.extend, overlap=True)
        number = self.executor.add_model(self.model)
        app = self.executor.add_app(1.0)
        self.stream = self.executor.add_stream(
            app, number, period_ns=0, deadline_ns=MINUTE, depth=64
        )
        self.executor.start()

    def submit(self, *images):
        deadline = time.monotonic_ns() + MINUTE
        self.executor.submit(Request(self.stream, self.model, images, deadline, lambda _: None))

    def hold_device(self):
        self.model.session.gate.clear()
        self.submit(0)
        wait_for(lambda: self.codec.encoded, "the first batch")

    def release(self, outcomes):
        self.model.session.gate.set()
        wait_for(lambda: len(self.outcomes) == outcomes, "all outcomes")


@pytest.fixture
def bench():
    made = Bench()
    yield made
    made.model.session.gate.set()
    assert made.executor.stop(PATIENCE)


def test_the_next_request_is_encoded_once_while_the_device_is_busy(bench):
    bench.hold_device()
    for image in (1, 2, 3, 4):
        bench.submit(image)
    wait_for(lambda: len(bench.codec.encoded) == 3, "two requests ahead")
    assert bench.codec.encoded[1:] == [(1, "host-CPU"), (2, "host-CPU")]
    bench.release(5)
    assert sorted(image for image, _ in bench.codec.encoded) == [0, 1, 2, 3, 4]
    assert (0, "host-CPU") in bench.codec.decoded
    assert sorted(outcome.values[0] for outcome in bench.outcomes) == [(n,) for n in range(5)]


def test_a_lone_request_stays_on_one_thread(bench):
    bench.submit(1)
    bench.release(1)
    assert bench.codec.encoded == bench.codec.decoded == [(1, "infer-CPU-0")]


def test_a_failure_in_the_host_stage_fails_only_its_request(bench):
    bench.hold_device()
    for image in (7, 8, 9):
        bench.submit(image)
    bench.release(4)
    assert sorted(str(o.error) for o in bench.outcomes if o.error) == ["eight", "seven"]
    assert sorted(o.values for o in bench.outcomes if o.values) == [[(0,)], [(9,)]]


def test_a_request_larger_than_a_batch_gets_one_outcome(bench):
    bench.submit(1, 2, 3)
    bench.release(1)
    assert bench.outcomes[0].values == [(1,), (2,), (3,)]


@pytest.mark.parametrize("groups", [4, 100])
def test_reservations_never_exceed_the_time_of_the_device(groups):
    made = Bench(SECOND)
    now = time.monotonic_ns()
    when = {"release_ns": now, "deadline_ns": now + groups * SECOND, "now_ns": now}
    granted = [made.executor.reserve(made.model, 1, **when) for _ in range(2 * groups)]
    assert sum(one is not None for one in granted) == groups
    assert made.executor.stop(PATIENCE)
