"""Runs the balancer and the central dispatcher on one workload, and reports their figures."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk import __version__
from edgesdk.sim.balancer_policy import BalancerPolicy
from edgesdk.sim.fluid_bound import pooled
from edgesdk.sim.hardware import CLASSES
from edgesdk.sim.ladder import LadderBalancerPolicy, with_ladders
from edgesdk.sim.omniscient import RULES, Omniscient
from edgesdk.sim.simulation import CAMERA_AWAY, LATE, LOST, OK, DispatchPolicy, Simulation
from edgesdk.sim.workload import SimulationParameters, Workload, gathered


class TimelineEntry(msgspec.Struct, frozen=True, kw_only=True):
    """Figures for the frames captured from *at_s* until the next entry."""

    at_s: float
    goodput: float
    loads: int


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one policy. Fractions refer to frames that passed the gate after warm-up."""

    policy: str
    goodput: float
    """Frames whose values were back before their group's deadline; frames of a camera that
    crashed leave the count, frames lost on a crashed executor stay."""
    accuracy: float
    """Goodput weighted by the accuracy of each result. It equals *goodput* without degradation."""
    least_accuracy: float
    """The lowest accuracy of any result."""
    p10_camera: float
    """The 10th percentile of the cameras' goodputs."""
    worst_model: float
    by_model: list[float]
    by_class: dict[str, float]
    """By the class of the camera's own accelerator."""
    frames: int
    late: int
    lost: int
    """Frames on crashed executors, or still unfinished at the end: neither dropped nor late."""
    dropped: dict[str, int]
    """Groups by reason, the warm-up included."""
    duplicates: int
    """The number of group results that arrived a second time."""
    groups: int
    executed: int
    """Groups that ran on some accelerator: more than ended ok are late, duplicates or lost."""
    offloaded_share: float
    """Groups whose values came from another node, over those that ended ok."""
    latency_p50_ms: float
    latency_p99_ms: float
    """From capture of the oldest frame to the result at the camera, for ok and late groups."""
    control_bytes_mean: float
    """Bytes sent per second and node after warm-up, including TLS, TCP, IP and handshakes."""
    control_bytes_max: float
    """The maximum over all nodes."""
    control_bytes_received_max: float
    data_bytes: float
    """Data bytes sent per second and node."""
    loads: int
    loads_per_node: float
    timeline: list[TimelineEntry]
    """For every 5 s of capture."""
    events: int


class SimDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk sim --json``, deterministic except *seconds*."""

    schema: Literal[1] = 1
    command: Literal["sim"] = "sim"
    edgesdk: str
    case: str
    parameters: SimulationParameters
    scale: float
    """By which the reference's service times are multiplied, so that the load is as asked."""
    pooled: float
    """The fluid bound: no policy has a higher goodput."""
    oracle: float | None
    """Goodput of the central dispatcher, the best of its rules; null with ``--no-oracle``."""
    oracle_rule: int | None
    policy: str
    """The policy of the five keys that follow: the balancer."""
    goodput: float
    p10_camera: float
    worst_model: float
    control_bytes_mean: float
    control_bytes_max: float
    policies: list[Figures]
    seconds: float
    """Wall time."""


ShowProgress = Callable[[float], None]

_TIMELINE_STEP_NS = 5_000_000_000
_PERFECT_GOODPUT = 0.9999


def figures(name: str, simulation: Simulation) -> Figures:
    """Returns the figures of a simulation that has run, under the policy's *name*."""
    parameters = simulation.parameters
    ledger = simulation.ledger
    loads = simulation.loads
    ends = np.frombuffer(ledger.ends, np.uint8)
    captured_ns, items, node, model, app = np.array(
        [(a.captured_ns, a.items, a.node, a.model, a.app) for a in simulation.arrivals], np.int64
    ).reshape(-1, 5).T  # fmt: skip
    camera = node * parameters.cameras + app if parameters.device_ms else node
    is_present = ends != CAMERA_AWAY
    is_counted = is_present & (captured_ns >= round(parameters.warm_up_s * 1e9))
    served_frames = np.where(ends == OK, items, 0)

    def goodput(keys: NDArray[np.int64], among: NDArray[np.bool_]) -> dict[int, float]:
        """Returns the share of the frames that were served, by camera, model, ..."""
        frames = np.bincount(keys[among], items[among])
        ok = np.bincount(keys[among], served_frames[among])
        return {int(k): float(ok[k] / frames[k]) for k in np.flatnonzero(frames)}

    frames = int(items[is_counted].sum())
    accuracy = np.array(ledger.accuracy)
    latencies = np.array(ledger.latency_ns)[is_counted]
    latencies = np.sort(latencies[latencies > 0])

    camera_goodputs = sorted(goodput(camera, is_counted).values())
    goodput_by_model = goodput(model, is_counted)
    goodput_by_class = goodput(np.array([n.kind for n in simulation.nodes])[node], is_counted)
    class_names = ["site"] if parameters.device_ms else [kind.name for kind in CLASSES]
    measured_s = parameters.duration_s - parameters.warm_up_s
    node_count = len(simulation.nodes)

    return Figures(
        policy=name,
        goodput=_rounded(served_frames[is_counted].sum() / frames if frames else 1.0),
        accuracy=_rounded((served_frames * accuracy)[is_counted].sum() / frames if frames else 1.0),
        least_accuracy=float(accuracy[is_counted & (served_frames > 0)].min(initial=1.0)),
        p10_camera=_rounded(
            camera_goodputs[len(camera_goodputs) // 10] if camera_goodputs else 1.0
        ),
        worst_model=_rounded(min(goodput_by_model.values(), default=1.0)),
        by_model=[_rounded(value) for value in goodput_by_model.values()],
        by_class={class_names[k]: _rounded(value) for k, value in goodput_by_class.items()},
        frames=frames,
        late=int(items[is_counted & (ends == LATE)].sum()),
        lost=int(items[is_counted & (ends == LOST)].sum()),
        dropped=dict(sorted(ledger.reasons.items())),
        duplicates=ledger.duplicates,
        groups=len(simulation.arrivals),
        executed=simulation.executed,
        offloaded_share=_rounded(simulation.offloaded / max(ledger.ends.count(OK), 1)),
        latency_p50_ms=_quantile_ms(latencies, 0.5),
        latency_p99_ms=_quantile_ms(latencies, 0.99),
        control_bytes_mean=round(sum(simulation.control.sent) / node_count / measured_s, 1),
        control_bytes_max=round(max(simulation.control.sent) / measured_s, 1),
        control_bytes_received_max=round(max(simulation.control.received) / measured_s, 1),
        data_bytes=round(simulation.data_bytes / node_count / parameters.duration_s, 1),
        loads=len(loads),
        loads_per_node=_rounded(len(loads) / node_count),
        timeline=[
            TimelineEntry(
                at_s=interval * _TIMELINE_STEP_NS / 1e9,
                goodput=_rounded(value),
                loads=sum(1 for time_ns in loads if time_ns // _TIMELINE_STEP_NS == interval),
            )
            for interval, value in goodput(captured_ns // _TIMELINE_STEP_NS, is_present).items()
        ],
        events=simulation.engine.events,
    )


def _rounded(value: float) -> float:
    return round(float(value), 5)


def _quantile_ms(ordered: NDArray[np.int64], quantile: float) -> float:
    if not len(ordered):
        return 0.0
    return round(int(ordered[min(int(quantile * len(ordered)), len(ordered) - 1)]) / 1e6, 2)


def run_policy(
    workload: Workload,
    name: str,
    policy: Callable[[Simulation], DispatchPolicy],
    progress: ShowProgress = lambda part: None,
) -> Figures:
    """Simulates *workload* with the policy that *policy* creates, and reports it as *name*."""
    simulation = Simulation(workload, policy)
    simulation.run(progress)
    return figures(name, simulation)


def run_balancer(workload: Workload, progress: ShowProgress = lambda part: None) -> Figures:
    """Runs :class:`edgesdk.balance.Balancer` on every node, with its preferred group sizes."""
    return run_policy(gathered(workload), "balancer", BalancerPolicy, progress)


def run_ladders(
    workload: Workload, floor: float, progress: ShowProgress = lambda part: None
) -> Figures:
    """Runs the balancer with applications that degrade under load, down to *floor*."""
    policy = partial(LadderBalancerPolicy, floor=floor)
    return run_policy(with_ladders(gathered(workload)), "ladders", policy, progress)


def run_omniscient(
    workload: Workload, progress: ShowProgress = lambda part: None
) -> tuple[Figures, int]:
    """Returns the central dispatcher's best figures, and the index in RULES of the rule that
    gave them.

    Rules after one that served all but 1 frame in 10,000 are not tried.
    """
    best: tuple[Figures, int] | None = None
    for number, rule in enumerate(RULES):
        figures_of_rule = run_policy(
            workload,
            "omniscient",
            partial(Omniscient, rule=rule),
            lambda part, number=number: progress((number + part) / len(RULES)),  # type: ignore[misc]
        )
        if best is None or figures_of_rule.goodput > best[0].goodput:
            best = figures_of_rule, number
        if figures_of_rule.goodput >= _PERFECT_GOODPUT:
            break
    assert best is not None
    return best


def report(
    workload: Workload,
    *,
    case: str,
    oracle: bool = True,
    accuracy: float | None = None,
    progress: Callable[[str, float], None] = lambda policy, part: None,
) -> SimDocument:
    """Runs the balancer, and the central dispatcher if *oracle*, on *workload*.

    *accuracy* is the minimum that the applications accept; if given, the balancer is run again with
    ladders. *case* names the workload in the document.
    *progress* is called with the running policy and its completed fraction.
    """
    start = time.perf_counter()
    balancer_figures = run_balancer(workload, partial(progress, "balancer"))
    policies = [balancer_figures]
    if accuracy is not None:
        policies.append(run_ladders(workload, accuracy, partial(progress, "ladders")))
    oracle_figures = None
    oracle_rule = None

    if oracle:
        oracle_figures, oracle_rule = run_omniscient(
            workload, partial(progress, "central dispatcher")
        )
        policies.append(oracle_figures)

    return SimDocument(
        edgesdk=__version__,
        case=case,
        parameters=workload.parameters,
        scale=round(workload.service.scale, 6),
        pooled=_rounded(pooled(workload)),
        oracle=oracle_figures.goodput if oracle_figures is not None else None,
        oracle_rule=oracle_rule,
        policy=balancer_figures.policy,
        goodput=balancer_figures.goodput,
        p10_camera=balancer_figures.p10_camera,
        worst_model=balancer_figures.worst_model,
        control_bytes_mean=balancer_figures.control_bytes_mean,
        control_bytes_max=balancer_figures.control_bytes_max,
        policies=policies,
        seconds=round(time.perf_counter() - start, 2),
    )
