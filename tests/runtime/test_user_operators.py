"""Users' operators as work of an executor: threads of their own, measured, kept or let go."""

from __future__ import annotations

import gc
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import CameraConfig, Config
from edgesdk.errors import Cancelled
from edgesdk.graph import compile_applications
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.latency import LatencyHistogram
from edgesdk.runtime.accounting.stage_latencies import StageLatencies
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner, run_call
from edgesdk.runtime.execution.request import OperatorCall, Outcome, Request
from edgesdk.runtime.pipeline.stages import StageClock, StageGraph
from edgesdk.runtime.user_operators import OperatorRegistry
from tests.waiting import PATIENCE

MS = 1_000_000
INFO = FrameInfo(1, 1, 0, 0, 64, 48)
LIVE = "synthetic:?width=96&height=64&fps=25&frames=20&seed=3"


@edge.operator(version=1)
def where(value: Any) -> edge.Measurement:
    return edge.Measurement("where", {"thread": threading.current_thread().name, "value": value})


@edge.operator(version=1, state=dict)
def seen(state: dict[str, int], value: Any) -> edge.Measurement:
    state["n"] = state.get("n", 0) + 1
    return edge.Measurement("seen", {"thread": threading.current_thread().name, "n": state["n"]})


@edge.operator(version=1)
def awkward(value: Any):  # type: ignore[no-untyped-def]
    return {object()}


@edge.operator(version=1)
def shape(pixels: Any) -> edge.Measurement:
    return edge.Measurement("shape", {"of": list(pixels.shape)})


@edge.app(deadline="60s")
def mine(camera: edge.Camera) -> dict[str, object]:
    shapes = camera.apply(shape)
    return {"where": shapes.apply(where), "seen": shapes.apply(seen)}


@edge.app(deadline="60s")
def odd(camera: edge.Camera) -> dict[str, object]:
    return {"awkward": camera.apply(shape).apply(awkward)}


def plan_of(*apps: Any) -> ExecutionPlan:
    return compile_applications([(app, "cam") for app in apps], lambda reference: None)  # type: ignore[arg-type,return-value]


class Bench:
    """What is installed, and what came of it."""

    def __init__(self) -> None:
        self.operator_runner = UserOperatorRunner(lambda calls: [call() for call in calls] and None)
        self.outcomes: list[Outcome] = []
        self.came = threading.Condition()
        self.operator_registry = OperatorRegistry(self.operator_runner, self._report)

    def _report(self, outcomes: Sequence[Outcome]) -> None:
        with self.came:
            self.outcomes += outcomes
            self.came.notify_all()

    def operator(self, name: str) -> Any:
        found = (self.operator_registry.find(key) for key in self.operator_registry.ids)
        return next(o for o in found if o is not None and o.name == name)

    def call(self, name: str, *values: Any) -> Outcome:
        operator = self.operator(name)
        executor = self.operator_registry.executors[operator.runs_on]
        deadline = time.monotonic_ns() + 5_000 * MS
        executor.submit(
            Request(-1, operator, [OperatorCall(values, INFO)], deadline, lambda _: None)
        )
        with self.came:
            assert self.came.wait_for(lambda: bool(self.outcomes), PATIENCE)
            return self.outcomes.pop()


@pytest.fixture
def bench() -> Iterator[Bench]:
    made = Bench()
    yield made
    made.operator_registry.stop()
    made.operator_runner.stop()


def test_only_operators_without_state_are_installed(bench: Bench) -> None:
    bench.operator_registry.add([plan_of(mine)])
    names = {bench.operator_registry.find(key).name for key in bench.operator_registry.ids}  # type: ignore[union-attr]
    assert names == {"shape", "where"}


def test_a_call_runs_on_the_thread_of_its_application(bench: Bench) -> None:
    bench.operator_registry.add([plan_of(mine)])
    told: list[str] = []
    done = threading.Event()

    def after(outcome: Outcome) -> None:
        told.extend(outcome.values or ())
        done.set()

    bench.operator_runner.call("mine", lambda: threading.current_thread().name, after)
    outcome = bench.call("where", 7)
    assert outcome.values is not None
    assert done.wait(PATIENCE)
    assert outcome.values[0].fields == {"thread": told[0], "value": 7}


def test_an_operators_exception_is_its_outcome(bench: Bench) -> None:
    bench.operator_registry.add([plan_of(mine)])
    outcome = bench.call("shape", 7)
    assert "AttributeError: 'int' object has no attribute 'shape'" in str(outcome.error)


def test_the_frame_that_an_operator_failed_on_is_released_with_its_error() -> None:
    """Without a garbage collection: the ring has few frames, and a camera waits for them."""
    picture = np.zeros(1)
    held = weakref.ref(picture)
    gc.disable()
    try:
        outcome = run_call(partial(np.reshape, picture, 2))
        assert isinstance(outcome.error, ValueError)
        del picture, outcome
        assert held() is None
    finally:
        gc.enable()


def test_values_that_cannot_travel_are_noticed_at_home(bench: Bench) -> None:
    bench.operator_registry.add([plan_of(odd)])
    assert bench.operator("awkward").travels
    assert bench.call("awkward", 1).error is None
    assert not bench.operator("awkward").travels
    assert bench.operator("shape").travels


def test_the_first_call_is_not_used_as_an_estimate(bench: Bench) -> None:
    bench.operator_registry.add([plan_of(mine)])
    operator = bench.operator("where")
    executor = bench.operator_registry.executors["mine"]
    first = executor.cost_ns(operator, 1)
    bench.call("where", 1)
    assert executor.cost_ns(operator, 1) == first
    bench.call("where", 1)
    assert executor.cost_ns(operator, 1) < first


def test_an_estimate_that_lets_nothing_run_comes_down(bench: Bench) -> None:
    bench.operator_registry.add([plan_of(mine)])
    operator, executor = bench.operator("where"), bench.operator_registry.executors["mine"]
    before = executor.cost_ns(operator, 1)
    for _ in range(10):
        executor.reconsider(operator, 1, 1)
    assert executor.cost_ns(operator, 1) < before / 3
    assert bench.call("where", 1).error is None


def test_operators_that_no_application_brings_any_more_are_gone(bench: Bench) -> None:
    first = bench.operator_registry.add([plan_of(mine)])
    second = bench.operator_registry.add([plan_of(odd)])
    assert bench.operator_registry.ids == first | second
    assert set(bench.operator_registry.executors) == {"mine", "odd"}
    bench.operator_registry.keep(second)
    # The operator that both bring goes on, where it is.
    assert bench.operator_registry.ids == second
    assert bench.call("shape", b"").error is not None
    assert bench.call("awkward", 1).error is None


def test_more_operators_than_an_executor_knows_run_at_home_only(bench: Bench) -> None:
    @edge.app(deadline="60s")
    def many(camera: edge.Camera) -> dict[str, object]:
        return {f"o{i}": camera.apply(numbered, number=i) for i in range(70)}

    found = bench.operator_registry.add([plan_of(many)])
    assert len(found) == 70
    assert len(bench.operator_registry.ids) == 64


@edge.operator(version=1)
def numbered(pixels: Any, number: int) -> edge.Measurement:
    return edge.Measurement("number", {"is": number})


def test_a_call_that_waits_ends_with_its_node(bench: Bench) -> None:
    inside, leave = threading.Event(), threading.Event()

    def long() -> None:
        inside.set()
        leave.wait(5)

    bench.operator_runner.call("mine", long, lambda outcome: None)
    assert inside.wait(PATIENCE)
    told: list[BaseException] = []

    def wait() -> None:
        try:
            bench.operator_runner.run("mine", lambda: 1)
        except Cancelled as error:
            told.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    while not bench.operator_runner.waiting():
        pass
    bench.operator_runner.stop()
    waiting.join(PATIENCE)
    leave.set()
    assert len(told) == 1


class HomePlacer:
    """Runs everything here, as a cluster would that nobody else is in."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.node: Any = None

    def join(self, node: Node) -> None:
        self.node = node

    def attach(self) -> None:
        """It is ready."""

    def place(self, request: Request) -> None:
        self.requests.append(request)
        self.node.inference.operator_registry.executors["mine"].submit(request)

    def close(self) -> None:
        """Nothing is under way."""


def results(uri: str, member: Any) -> tuple[dict[int, Any], Node]:
    found: dict[int, Any] = {}
    keep: Callable[[Any], None] = lambda r: found.__setitem__(r["sequence"], r)  # noqa: E731
    config = Config(cameras={"cam": CameraConfig(uri=uri, queue=32)})  # holds the whole clip
    with Node([mine], config=config, on_result=keep, member=member) as node:
        assert node.wait(PATIENCE)
    return found, node


@pytest.mark.slow
def test_results_and_ids_are_the_same_with_a_placer_and_without() -> None:
    alone, _ = results(LIVE, None)
    member = HomePlacer()
    placed, node = results(LIVE, member)
    assert len(alone) == len(placed) == 20
    for number, record in alone.items():
        other = placed[number]
        assert other["outputs"]["where"]["value"] == record["outputs"]["where"]["value"]
        assert other["outputs"]["seen"] == record["outputs"]["seen"]
        assert other["provenance"] == record["provenance"]
        assert [p["operator"] for p in record["provenance"]] == ["shape", "where"]
    summary = node.summary()
    assert {request.model.name for request in member.requests} <= {"shape", "where"}
    assert summary.inferences == {}
    assert summary.placed.executed == len(member.requests) >= 4


def test_a_file_that_waits_for_its_results_places_nothing() -> None:
    member = HomePlacer()
    found, _ = results(LIVE + "&pace=fast", member)
    assert (len(found), member.requests) == (20, [])


def clocks_of(graph: StageGraph, **took_ms: int) -> dict[int, StageClock]:
    clocks = {}
    for stage in graph.stages.values():
        clock = clocks[stage.index] = StageClock("x", "y", LatencyHistogram())
        if stage.planned.name in took_ms:
            clock.latency.add(took_ms[stage.planned.name] * MS)
    return clocks


def test_earlier_stages_leave_time_for_an_operator() -> None:
    graph = StageGraph(plan_of(mine), "cam")
    at = {stage.planned.name: stage.index for stage in graph.stages.values()}
    times = StageLatencies()
    times.update(graph, clocks_of(graph, shape=100, where=20, seen=10), 1)
    # The two behind it, one of another frame that may be in their thread, and some for handing on.
    assert 130 * MS <= times.downstream_ns(at["shape"]) <= 150 * MS
    assert times.downstream_ns(at["where"]) == 0
    earlier_deadline_ns = 500 * MS - times.downstream_ns(at["shape"])
    assert times.stage_deadline_ns(at["shape"], 500 * MS, 0) == earlier_deadline_ns
    assert times.stage_deadline_ns(at["shape"], 500 * MS, 400 * MS) == 500 * MS
    assert not times.is_brief(at["shape"])


def test_an_operator_is_brief_once_it_was_seen_to_be() -> None:
    graph = StageGraph(plan_of(mine), "cam")
    at = {stage.planned.name: stage.index for stage in graph.stages.values()}
    times = StageLatencies()
    assert not times.is_brief(at["where"])
    clocks = clocks_of(graph, where=1)
    times.update(graph, clocks, 1)
    assert times.is_brief(at["where"])
    clocks[at["where"]].latency.add(9 * MS)
    times.update(graph, clocks, 10_000 * MS)
    assert not times.is_brief(at["where"])
