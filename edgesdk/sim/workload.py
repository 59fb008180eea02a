"""Generates the nodes of a simulated cluster and the frame groups that their cameras submit.

The workload depends only on the seed, so every policy is evaluated on the same input.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from random import Random
from statistics import median_low
from typing import NamedTuple

import msgspec

from edgesdk.balance.interface import MAX_CALLS, group_size
from edgesdk.errors import UsageError
from edgesdk.sim.hardware import (
    BATCH,
    CLASSES,
    INITIAL_MODELS,
    MODELS,
    PooledCapacity,
    ServiceTimes,
)
from edgesdk.support.durations import format_count
from edgesdk.support.time_units import SECOND


def seeded(seed: int, *subject: object) -> Random:
    """Makes a generator for one subject of the simulation with *seed*."""
    return Random("/".join(map(str, (seed, *subject))))  # noqa: S311 - nothing secret


MAX_NODES = 20_000
_RANGES = {
    "nodes": (1, MAX_NODES), "load": (0.01, 100), "seed": (0, 2**63 - 1), "warm_up_s": (0, 3600),
    "duration_s": (0.1, 86_400), "deadline_ms": (1, 60_000), "group": (1, 8), "fps": (0.1, 240),
    "applications": (1, 6), "frame_bytes": (1, 100_000_000), "nic_mbps": (0.01, 1e6),
    "latency_ms": (0, 10_000), "region": (1, MAX_NODES), "radio_mbps": (0, 1e6),
    "uplink_mbps": (0, 1e6), "burst_s": (0.01, 3600), "duty": (0.01, 0.99), "correlation": (0, 1),
    "diurnal": (0, 0.99), "day_s": (1, 86_400), "crash_share": (0, 1), "crash_at_s": (0, 86_400),
    "crashes_per_minute": (0, 60), "repair_s": (0, 86_400), "shift_at_s": (0, 86_400),
    "gossip_s": (0, 600), "device_ms": (0, 60_000), "overlap": (0, 1), "cameras": (1, 1000),
    "senders": (1, MAX_NODES), "frame_cpu_ms": (0, 1000), "offload_cpu_ms": (0, 1000),
    "calls": (1, MAX_CALLS),
}  # fmt: skip


class SimulationParameters(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a simulation. The defaults are the reference workload.

    Rates of links are Mb/s, 0 = no such link; sizes are bytes.
    """

    nodes: int = 64
    load: float = 0.9
    """The offered load, relative to the maximum throughput of the pooled accelerators."""
    seed: int = 1
    duration_s: float = 40.0
    """The duration of arrivals. Frames captured in the first *warm_up_s* do not count."""
    warm_up_s: float = 4.0
    deadline_ms: float = 1000.0
    """After the capture of a group's oldest frame."""
    group: int = 4
    fps: float = 15.0
    applications: int = 3
    """Per camera, each with its own model."""
    frame_bytes: int = 60_000
    nic_mbps: float = 100.0
    latency_ms: float = 1.0
    """One way, between any two nodes."""
    region: int = 16
    """Nodes of a region: one switch, one radio cell, one uplink."""
    radio_mbps: float = 0.0
    """The rate of a region's shared radio channel, which replaces its nodes' NICs."""
    uplink_mbps: float = 0.0
    """The rate between a region and the others, in each direction."""
    behind_data: bool = False
    """Whether control messages and results wait behind frames in every queue, as on links
    without fair queueing."""
    burst_s: float = 8.0
    """The mean duration of a burst of motion."""
    duty: float = 0.4
    """The fraction of the time in which a camera sees motion."""
    correlation: float = 0.0
    """Share of the cameras that follow their region's bursts instead of their own. Of a site:
    that capture their frames at about the same moments."""
    diurnal: float = 0.0
    """Relative swing of the duty over *day_s*."""
    day_s: float = 60.0
    crash_share: float = 0.0
    """The fraction of the nodes that crash together at *crash_at_s*."""
    crash_at_s: float = 20.0
    crashes_per_minute: float = 0.0
    """The rate of random single-node crashes."""
    repair_s: float = 0.0
    """The time until a crashed node restarts with empty state; 0 = never."""
    shift_at_s: float = 0.0
    """When half of the cameras turn to models that one node each holds; 0 = never."""
    gossip_s: float = 0.0
    """Period of digests; 0 = the policy's own."""
    everywhere: bool = False
    """Whether every node holds every model."""
    device_ms: float = 0.0
    """If not 0, the workload is a site: equal devices, on which one frame takes this long, and one
    model. Its cameras send every frame, at the rate that *load* requires."""
    overlap: float = 0.0
    """Of a site's devices: the share of one frame's time that a batch needs only once."""
    cameras: int = 8
    """Of each of a site's senders."""
    senders: int = 1
    """The nodes of a site that have cameras."""
    frame_cpu_ms: float = 0.0
    """The CPU time that a node spends on each frame of its cameras, wherever it runs."""
    offload_cpu_ms: float = 0.0
    """The CPU time that an offloaded frame adds on the sender, and again on the peer."""
    cpu_inference: bool = False
    """Whether that CPU time is lost to inference, as on a node with one core and no accelerator."""
    calls: int = MAX_CALLS
    """The groups that the transport can have in flight to one peer."""

    def __post_init__(self) -> None:
        for name, (low, high) in _RANGES.items():
            value = getattr(self, name)
            if not low <= value <= high:  # NaN too
                raise UsageError(f"{name} is {value:g}; it must be between {low:g} and {high:g}")
        if self.warm_up_s >= self.duration_s:
            raise UsageError(
                f"duration_s is {self.duration_s:g}; it must be more than the warm-up of "
                f"{self.warm_up_s:g} s"
            )
        if self.device_ms and self.senders > self.nodes:
            raise UsageError(
                f"senders is {self.senders}; there are only {format_count(self.nodes, 'node')}"
            )
        if self.device_ms and self.site_fps * self.duration_s > 2_000_000:
            raise UsageError(
                f"{self.site_fps:.0f} frames per second for {self.duration_s:g} s would need too "
                "much memory; simulate at most 2,000,000 frames"
            )
        if self.nodes * self.duration_s > 2_000_000:
            raise UsageError(
                f"{self.nodes} nodes for {self.duration_s:g} s would need too much memory; nodes "
                "times seconds must be at most 2,000,000"
            )

    @property
    def site_fps(self) -> float:
        """The frames per second of all cameras of a site."""
        batch_ms = self.device_ms * (self.overlap + (1 - self.overlap) * BATCH)
        return self.load * self.nodes * BATCH * 1000 / batch_ms


CASES: dict[str, dict[str, float | bool]] = {
    "reference": {},
    "radio50": {"radio_mbps": 50.0},
    "radio150": {"radio_mbps": 150.0},
    "nic10": {"nic_mbps": 10.0},
    "nic20": {"nic_mbps": 20.0},
    "uplink100": {"uplink_mbps": 100.0},
    "latency20": {"latency_ms": 20.0},
    "latency50": {"latency_ms": 50.0},
    "frame250": {"frame_bytes": 250_000},
    "deadline05": {"deadline_ms": 500.0},
    "group8": {"group": 8},
    "overload13": {"load": 1.3},
    "crash10": {"crash_share": 0.1, "load": 0.75},
    "crashes": {"crashes_per_minute": 0.5, "repair_s": 10.0, "load": 0.75},
    "shift": {"shift_at_s": 60.0, "duration_s": 140.0, "warm_up_s": 20.0, "load": 0.7},
    "regional": {"correlation": 0.6},
    "diurnal": {"diurnal": 0.6, "duration_s": 64.0},
    "everywhere": {"everywhere": True},
    "queued": {"behind_data": True, "nic_mbps": 20.0},
    "site": {
        "nodes": 2, "device_ms": 25.0, "nic_mbps": 1000.0, "latency_ms": 0.3, "duration_s": 24.0,
        "frame_cpu_ms": 1.0, "offload_cpu_ms": 1.0,
    },
}  # fmt: skip
"""The parameters in which each named case differs from the reference."""


def case(name: str, **changes: object) -> SimulationParameters:
    """Returns the parameters of a named case with *changes* on top.

    Raises:
        UsageError: there is no such case, or a value is out of range.
    """
    if name not in CASES:
        raise UsageError(f"unknown case {name!r}; available: {', '.join(CASES)}")
    return SimulationParameters(**{**CASES[name], **changes})  # type: ignore[arg-type]


_IN_STEP_NS = 100_000_000  # between the first frames of cameras that one node starts together


class GroupArrival(NamedTuple):
    """Describes a frame group, complete at its camera."""

    at_ns: int
    node: int
    app: int
    """The application's index on its camera: 0, 1, ..."""
    model: int
    """Index in MODELS."""
    items: int
    captured_ns: int
    """The capture time of its oldest frame, from which the deadline counts."""
    captures: tuple[int, ...]
    """The capture times of all its frames."""

    @classmethod
    def of_frames(
        cls, captures: tuple[int, ...], *, at_ns: int, node: int, app: int, model: int
    ) -> GroupArrival:
        return cls(at_ns, node, app, model, len(captures), captures[0], captures)


class Crash(NamedTuple):
    at_ns: int
    node: int
    back_ns: int
    """0: never."""


@dataclass(frozen=True, slots=True)
class SimulatedNode:
    """Describes a camera and its accelerator; models as indices in MODELS."""

    kind: int
    """Its hardware, as an index in CLASSES."""
    region: int
    models: tuple[int, ...]
    """The models of its applications."""
    shifted: tuple[int, ...]
    """The models of its applications after the shift; unchanged if it does not shift."""
    residents: tuple[int, ...]
    """Loaded at the start."""


@dataclass(frozen=True, slots=True)
class Workload:
    parameters: SimulationParameters
    service: ServiceTimes
    pool: PooledCapacity
    nodes: list[SimulatedNode]
    arrivals: list[GroupArrival]
    crashes: list[Crash]


def draw(parameters: SimulationParameters) -> Workload:
    """Draws the workload of these parameters; the same for the same parameters, always."""
    if parameters.device_ms:
        return _site(parameters)
    kinds = _kinds(parameters)
    models = [_applications(parameters, number) for number in range(parameters.nodes)]
    pool = PooledCapacity([kinds.count(k) for k in range(len(CLASSES))], mix_of(models))

    pass_rate = parameters.duty * _PASS_RATE_MOVING + (1 - parameters.duty) * _PASS_RATE_STILL
    offered_fps = parameters.nodes * parameters.applications * parameters.fps * pass_rate
    service = ServiceTimes(parameters.load * pool.rate / offered_fps)
    nodes = _residents(parameters, service, kinds, models)
    return Workload(
        parameters, service, pool, nodes, _arrivals(parameters, nodes), _crashes(parameters)
    )


def service_times(parameters: SimulationParameters, scale: float) -> ServiceTimes:
    """Returns the batch durations of a site's devices, or else the reference's times *scale*."""
    service = ServiceTimes(scale)
    if parameters.device_ms:
        one_ns = parameters.device_ms * 1e6
        overlap = parameters.overlap
        batches = tuple(round(one_ns * (overlap + (1 - overlap) * n)) for n in range(1, BATCH + 1))
        service.costs = [[batches] * len(MODELS) for _ in CLASSES]
    return service


def _site(parameters: SimulationParameters) -> Workload:
    """Draws a site. Each arrival is one frame with its camera as ``app``; nodes form the groups."""
    models = (0,) * parameters.cameras
    nodes = [
        SimulatedNode(0, number // parameters.region, models, models, (0,))
        for number in range(parameters.nodes)
    ]

    period_ns = round(SECOND * parameters.senders * parameters.cameras / parameters.site_fps)
    random = seeded(parameters.seed, "site")
    arrivals = []
    for node in range(parameters.senders):
        for camera in range(parameters.cameras):
            is_in_step = random.random() < parameters.correlation
            spread_ns = min(period_ns, _IN_STEP_NS) if is_in_step else period_ns
            first_ns = round(random.random() * spread_ns)
            arrivals += [
                GroupArrival.of_frames((at_ns,), at_ns=at_ns, node=node, app=camera, model=0)
                for at_ns in range(first_ns, round(parameters.duration_s * SECOND), period_ns)
            ]

    pool = PooledCapacity([len(nodes), *[0] * (len(CLASSES) - 1)], mix_of([models]))
    service = service_times(parameters, 1.0)
    return Workload(parameters, service, pool, nodes, sorted(arrivals), _crashes(parameters))


def mix_of(models: Sequence[tuple[int, ...]]) -> list[float]:
    """Returns each model's share of the requests from cameras with these applications."""
    mix = [0.0] * len(MODELS)
    for chosen in models:
        for model in chosen:
            mix[model] += 1 / (len(chosen) * len(models))
    return mix


# The fraction of the frames that pass a camera's motion gate.
_PASS_RATE_MOVING = 0.95
_PASS_RATE_STILL = 0.04


def _kinds(parameters: SimulationParameters) -> list[int]:
    """The classes in their shares, by largest remainder, in random order."""
    quotas = [kind.share * parameters.nodes for kind in CLASSES]
    counts = [int(quota) for quota in quotas]
    by_remainder = sorted(range(len(CLASSES)), key=lambda k: (counts[k] - quotas[k], k))
    for k in by_remainder[: parameters.nodes - sum(counts)]:
        counts[k] += 1
    kinds = [k for k, count in enumerate(counts) for _ in range(count)]
    seeded(parameters.seed, "classes").shuffle(kinds)
    return kinds


def _applications(parameters: SimulationParameters, number: int) -> tuple[int, ...]:
    """Draws distinct models, by popularity, for the applications of node *number*."""
    random = seeded(parameters.seed, "applications", number)
    remaining = list(range(INITIAL_MODELS))
    chosen = []
    for _ in range(parameters.applications):
        model = random.choices(remaining, [MODELS[m].popularity for m in remaining])[0]
        remaining.remove(model)
        chosen.append(model)
    return tuple(chosen)


def _residents(
    parameters: SimulationParameters,
    service: ServiceTimes,
    kinds: list[int],
    models: list[tuple[int, ...]],
) -> list[SimulatedNode]:
    """Each node holds the models of its own camera that it can serve in time when idle, then,
    where slots are left, others by popularity."""
    nodes = []
    time_left_ns = parameters.deadline_ms * 1e6 - (parameters.group - 1) / parameters.fps * SECOND
    for number, (kind, own_models) in enumerate(zip(kinds, models, strict=True)):
        slots = INITIAL_MODELS if parameters.everywhere else CLASSES[kind].slots
        random = seeded(parameters.seed, "residents", number)
        remaining = [m for m in range(INITIAL_MODELS) if m not in own_models]
        other_models: list[int] = []
        while remaining:
            other_models.append(
                random.choices(remaining, [MODELS[m].popularity for m in remaining])[0]
            )
            remaining.remove(other_models[-1])

        costs = service.costs[kind]
        preferred = (*own_models, *other_models)
        fast_models = [m for m in preferred if costs[m][parameters.group - 1] <= time_left_ns]
        slow_models = sorted(
            (m for m in range(INITIAL_MODELS) if m not in fast_models),
            key=lambda m: (costs[m][0], m),
        )
        residents = (fast_models + slow_models)[:slots]
        nodes.append(
            SimulatedNode(
                kind, number // parameters.region, own_models, own_models, tuple(residents)
            )
        )
    return _with_model_shift(parameters, nodes) if parameters.shift_at_s else nodes


def _with_model_shift(
    parameters: SimulationParameters, nodes: list[SimulatedNode]
) -> list[SimulatedNode]:
    """Prepares the demand shift, in which half of the cameras switch to twins of their models.

    One node holds each twin. If it has no free slot, the twin replaces its last resident model.
    """
    random = seeded(parameters.seed, "shift")
    shifting_nodes = set(random.sample(range(len(nodes)), len(nodes) // 2))
    candidates = [n for n, node in enumerate(nodes) if CLASSES[node.kind].slots > 2]
    candidates = candidates or list(range(len(nodes)))
    holders = random.sample(candidates, min(INITIAL_MODELS, len(candidates)))
    twins_by_holder: dict[int, list[int]] = {}
    for index in range(INITIAL_MODELS):
        twins_by_holder.setdefault(holders[index % len(holders)], []).append(INITIAL_MODELS + index)

    shifted_nodes = []
    for number, node in enumerate(nodes):
        slots = INITIAL_MODELS if parameters.everywhere else CLASSES[node.kind].slots
        twins = tuple(twins_by_holder.get(number, ()))
        retained = node.residents[: max(slots - len(twins), 0)]
        shifted_models = (
            tuple(m + INITIAL_MODELS for m in node.models)
            if number in shifting_nodes
            else node.models
        )
        shifted_nodes.append(
            SimulatedNode(
                node.kind,
                node.region,
                node.models,
                shifted_models,
                (*retained, *twins)[: max(slots, 1)],
            )
        )
    return shifted_nodes


def _arrivals(parameters: SimulationParameters, nodes: list[SimulatedNode]) -> list[GroupArrival]:
    region_bursts = {
        region: list(_bursts(parameters, seeded(parameters.seed, "region", region)))
        for region in sorted({node.region for node in nodes})
    }
    arrivals: list[GroupArrival] = []
    for number, node in enumerate(nodes):
        random = seeded(parameters.seed, "camera", number)
        own_bursts = list(_bursts(parameters, random))
        follows_region = random.random() < parameters.correlation
        arrivals += _groups(
            parameters,
            number,
            node,
            region_bursts[node.region] if follows_region else own_bursts,
            random,
        )
    arrivals.sort()
    return arrivals


def _bursts(parameters: SimulationParameters, random: Random) -> Iterator[tuple[float, float]]:
    """Yields the start and end of each burst of motion, in s. On and off times are exponential."""
    now_s = 0.0
    is_moving = random.random() < parameters.duty
    while now_s < parameters.duration_s:
        duty = parameters.duty * (
            1 + parameters.diurnal * math.sin(2 * math.pi * now_s / parameters.day_s)
        )
        duty = min(max(duty, 0.01), 0.99)
        mean_s = parameters.burst_s if is_moving else parameters.burst_s * (1 - duty) / duty
        end_s = now_s + random.expovariate(1 / mean_s)
        if is_moving:
            yield now_s, end_s
        now_s = end_s
        is_moving = not is_moving


def _groups(
    parameters: SimulationParameters,
    number: int,
    node: SimulatedNode,
    bursts: list[tuple[float, float]],
    random: Random,
) -> Iterator[GroupArrival]:
    """Yields the frame groups of one camera.

    A group is complete when it is full, or after as many frame periods as it could hold frames.
    All applications get the same frames, because they share the camera's motion gate.
    """
    period_s = 1 / parameters.fps
    window_ns = round(parameters.group * period_s * SECOND)
    shift_ns = round(parameters.shift_at_s * SECOND)
    now_s = random.random() * period_s
    burst = 0
    captures: list[int] = []

    def complete(time_ns: int) -> Iterator[GroupArrival]:
        first_ns = captures[0]
        models = node.shifted if shift_ns and first_ns >= shift_ns else node.models
        frames = tuple(captures)
        for app, model in enumerate(models):
            yield GroupArrival.of_frames(frames, at_ns=time_ns, node=number, app=app, model=model)
        captures.clear()

    while now_s < parameters.duration_s:
        while burst < len(bursts) and bursts[burst][1] <= now_s:
            burst += 1
        is_moving = burst < len(bursts) and bursts[burst][0] <= now_s
        captured_ns = round(now_s * SECOND)
        if captures and captured_ns > captures[0] + window_ns:
            yield from complete(captures[0] + window_ns)
        if random.random() < (_PASS_RATE_MOVING if is_moving else _PASS_RATE_STILL):
            captures.append(captured_ns)
            if len(captures) == parameters.group:
                yield from complete(captured_ns)
        now_s += period_s
    if captures:
        yield from complete(captures[0] + window_ns)


def _crashes(parameters: SimulationParameters) -> list[Crash]:
    random = seeded(parameters.seed, "crashes")
    crashes = []

    def restart_ns(time_s: float) -> int:
        return round((time_s + parameters.repair_s) * SECOND) if parameters.repair_s else 0

    if parameters.crash_share:
        crashed_nodes = random.sample(
            range(parameters.nodes), round(parameters.crash_share * parameters.nodes)
        )
        time_s = parameters.crash_at_s
        crashes += [
            Crash(round(time_s * SECOND), number, restart_ns(time_s))
            for number in sorted(crashed_nodes)
        ]
    if parameters.crashes_per_minute:
        for number in range(parameters.nodes):
            time_s = random.expovariate(parameters.crashes_per_minute / 60)
            while time_s < parameters.duration_s:
                crashes.append(Crash(round(time_s * SECOND), number, restart_ns(time_s)))
                if not parameters.repair_s:
                    break
                time_s += parameters.repair_s + random.expovariate(
                    parameters.crashes_per_minute / 60
                )
    return sorted(crashes)


def gathered(workload: Workload) -> Workload:
    """Regroups the frames by :func:`edgesdk.balance.group_size` for a typical holder of the model.

    Groups never exceed the size in the parameters. A part is ready with its last frame, and the
    last part when the original group was.
    """
    parameters = workload.parameters
    costs = workload.service.costs
    slowest_mbps = min(filter(None, (parameters.nic_mbps, parameters.radio_mbps)))
    ns_per_byte = 8000 / slowest_mbps

    @cache
    def size_for(model: int) -> int:
        holders = [n.kind for n in workload.nodes if model in n.residents]
        kinds = holders or [n.kind for n in workload.nodes]
        median_costs = median_low(costs[kind][model] for kind in kinds)
        return group_size(
            deadline_ns=round(parameters.deadline_ms * 1e6),
            period_ns=round(1e9 / parameters.fps),
            cost_ns=lambda n: median_costs[n - 1],
            wire_ns=lambda n: round(n * parameters.frame_bytes * ns_per_byte),
            most=parameters.group,
        )

    arrivals = []
    for arrival in workload.arrivals:
        size = size_for(arrival.model)
        for start in range(0, arrival.items, size):
            part = arrival.captures[start : start + size]
            time_ns = part[-1] if len(part) == size else arrival.at_ns
            arrivals.append(
                arrival._replace(at_ns=time_ns, items=len(part), captured_ns=part[0], captures=part)
            )
    return replace(workload, arrivals=sorted(arrivals))
