"""Defines what is to be planned: classes of equal streams, types of machines, and the rules between
them.

All quantities are integers: needs and capacities in a resource's own unit (microcores, kB), money
in micro-dollars an hour. A plan that holds in these units holds exactly.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from edgesdk import deprecated
from edgesdk.errors import UsageError

PPM = 1_000_000
Vector = tuple[int, ...]
"""One amount a resource, in the order of ``Problem.resources``."""

MOST_UNITS = 1 << 42
"""The most of one thing that a machine has or a stream needs: a million such fit 64 bits."""

_MOST_COUNT = 1 << 50
_MOST_TOTAL = 1 << 62


@dataclass(frozen=True, slots=True)
class Resource:
    """Describes one thing that machines have and streams need.

    *scale* units make one *unit* for people (1e6 microcores are a core). The packing target does
    not apply to a *whole* resource, such as the number of models a chip holds.
    """

    name: str
    unit: str = ""
    scale: int = 1
    whole: bool = False

    def shown(self, amount: int) -> str:
        """Formats *amount* for people: ``198.1 cores``."""
        value = amount / self.scale
        shown = f"{value:,.0f}" if abs(value) >= 1e6 else f"{value:,.6g}"
        return f"{shown} {self.unit or self.name}"


STANDARD = {
    "cpu": Resource("cpu", "cores", 1_000_000),
    "memory": Resource("memory", "GB", 1_000_000),
    "accelerator": Resource("accelerator", "accelerators", 1_000_000),
    "network": Resource("network", "Mb/s", 1_000),
    "residents": Resource("residents", "models", 1, whole=True),
}
"""Resources that need no table of their own, and the steps in which they are counted."""


@dataclass(frozen=True, slots=True)
class StreamClass:
    """Describes *count* streams with equal needs, which are interchangeable.

    *needs* is one stream's; *needs_on* has those on machines of another device class, by
    ``MachineType.device``. *machines* are the names of the types it may be placed on (None: all).
    *loads* names what it shares with its neighbours, each counted once a machine
    (``Problem.loads``). *at_most* of its streams may be on one machine. *evidence* and *source* say
    where its needs are from, *location* what its place rules out; they change nothing.
    """

    name: str
    count: int
    needs: Vector
    needs_on: Mapping[str, Vector] = field(default_factory=dict)
    machines: frozenset[str] | None = None
    loads: tuple[str, ...] = ()
    at_most: int | None = None
    evidence: str = "stated"
    source: str = ""
    location: str = ""

    def needs_at(self, machine: MachineType) -> Vector:
        return self.needs_on.get(machine.device, self.needs)


@dataclass(frozen=True, slots=True)
class MachineType:
    """Describes machines of one kind: rented at *microusd* an hour, or there already (0).

    *capacity* is the whole machine's; a plan uses the target's share of it. *limit* machines may
    be used at most (None: any number). *price_source* and *price_date* say where the price is from.
    """

    name: str
    capacity: Vector
    microusd: int
    limit: int | None = None
    device: str = ""
    region: str = ""
    price_source: str = ""
    price_date: str = ""


@dataclass(frozen=True, slots=True)
class Together:
    """Names classes whose streams must share a machine.

    ``each="stream"`` pairs them one by one (their counts are equal): the i-th stream of each is on
    one machine. ``each="all"`` puts all of their streams on one machine.
    """

    classes: tuple[str, ...]
    each: Literal["stream", "all"] = "stream"


@dataclass(frozen=True, slots=True)
class Problem:
    """Holds streams, machines, and the rules between them.

    Machines are filled to *target_ppm* millionths of their capacity; over *overload_ppm* a machine
    counts as overloaded. *loads* are the needs of what neighbours share (a resident model). Of
    each set in *apart* no two classes share a machine. *relief* is deprecated and without effect:
    the lower bound holds for the needs as stated. Raises UsageError where it contradicts itself.
    """

    resources: tuple[Resource, ...]
    classes: tuple[StreamClass, ...]
    machines: tuple[MachineType, ...]
    target_ppm: int = 700_000
    overload_ppm: int = 900_000
    loads: Mapping[str, Vector] = field(default_factory=dict)
    apart: tuple[tuple[str, ...], ...] = ()
    together: tuple[Together, ...] = ()
    relief: Vector = ()

    def __post_init__(self) -> None:
        if self.relief:
            deprecated.warn("Problem.relief")
        _once("resource", [r.name for r in self.resources])
        _once("class", [c.name for c in self.classes])
        _once("machine type", [m.name for m in self.machines])
        if not self.resources:
            raise UsageError("a problem without resources: expected at least one")
        if not 0 < self.target_ppm <= PPM:
            raise UsageError(f"target_ppm {self.target_ppm}: expected 1 to {PPM}")
        self._check_amounts()
        self._check_rules()

    def room(self, machine: MachineType) -> Vector:
        """Returns what a plan may use of one machine, each resource rounded down to whole units."""
        return tuple(
            amount if resource.whole else amount * self.target_ppm // PPM
            for amount, resource in zip(machine.capacity, self.resources, strict=True)
        )

    def streams(self) -> int:
        return sum(c.count for c in self.classes)

    def used(self, machine: Machine) -> list[int]:
        """Returns what the streams of *machine* need, one amount a resource, shared loads once."""
        kind = next(m for m in self.machines if m.name == machine.type)
        streams = [(c, machine.streams[c.name]) for c in self.classes if c.name in machine.streams]
        vectors = [(c.needs_at(kind), count) for c, count in streams]
        vectors += [
            (self.loads[load], 1) for load in {load for c, _ in streams for load in c.loads}
        ]
        return [sum(v[r] * count for v, count in vectors) for r in range(len(self.resources))]

    def price_step(self) -> int:
        """Returns the greatest amount of micro-dollars of which every plan's cost is a multiple."""
        return math.gcd(*(m.microusd for m in self.machines)) or 1

    def _check_amounts(self) -> None:
        width = len(self.resources)
        vectors = [(f"class {c.name}", c.needs) for c in self.classes]
        vectors += [(f"class {c.name}", v) for c in self.classes for v in c.needs_on.values()]
        vectors += [(f"machine type {m.name}", m.capacity) for m in self.machines]
        vectors += [(f"load {name}", v) for name, v in self.loads.items()]
        for what, vector in vectors:
            if len(vector) != width:
                raise UsageError(f"{what}: {len(vector)} amounts: expected {width}, one a resource")
            for amount, resource in zip(vector, self.resources, strict=True):
                _within(f"{what}: {resource.name}", amount, 0, MOST_UNITS)
        for c in self.classes:
            _within(f"class {c.name}: count", c.count, 0, _MOST_COUNT)
            _within(
                f"class {c.name}: at_most", 1 if c.at_most is None else c.at_most, 1, _MOST_COUNT
            )
            for amount, resource in zip(c.needs, self.resources, strict=True):
                if amount * c.count > _MOST_TOTAL // len(self.classes):
                    raise UsageError(
                        f"class {c.name}: {c.count} streams need {resource.shown(amount * c.count)}"
                        f" of {resource.name}: more than can be counted exactly; expected less"
                    )
        for m in self.machines:
            _within(f"machine type {m.name}: price", m.microusd, 0, _MOST_COUNT)
            _within(f"machine type {m.name}: limit", m.limit or 0, 0, _MOST_COUNT)

    def _check_rules(self) -> None:
        classes = {c.name: c for c in self.classes}
        for c in self.classes:
            _known("load", c.loads, self.loads, f"class {c.name}")
            types = [m.name for m in self.machines]
            _known("machine type", c.machines or (), types, f"class {c.name}")
        for names in self.apart:
            _known("class", names, classes, "apart")
        for rule in self.together:
            _known("class", rule.classes, classes, "together")
            counts = {classes[name].count for name in rule.classes}
            if rule.each == "stream" and len(counts) > 1:
                raise UsageError(
                    f"together {', '.join(rule.classes)}: counts {sorted(counts)}: expected equal "
                    "ones, since their streams are paired"
                )
            for names in self.apart:
                both = sorted(set(names) & set(rule.classes))
                if len(both) > 1:
                    raise UsageError(
                        f"classes {', '.join(both)} are in together and in apart: remove one rule"
                    )
        _once("class in together", [name for rule in self.together for name in rule.classes])


def _within(what: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise UsageError(f"{what} {value}: expected {least} to {most}")


def _once(what: str, names: Sequence[str]) -> None:
    for name, times in Counter(names).items():
        if times > 1:
            raise UsageError(f"{what} {name} is there twice: expected each name once")


def _known(what: str, names: Iterable[str], known: Iterable[str], where: str) -> None:
    for name in names:
        if name not in known:
            raise UsageError(f"{where}: no {what} is named {name!r}; there are {', '.join(known)}")


Status = Literal["optimal", "feasible"]


@dataclass(frozen=True, slots=True)
class Machine:
    """Describes one machine: *type* is a ``MachineType.name``, *streams* how many of each class it
    holds.

    Equal machines may share one *streams* mapping; it is immutable by convention.
    """

    id: str
    type: str
    streams: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Plan:
    """Describes where every stream runs, what that costs, and the proven lower bound on the cost.

    *status* is "optimal" only where *bound_microusd*, a proven lower bound, equals *microusd*.
    *seconds* is what the search took by the caller's clock, *method* what found the plan.
    """

    machines: tuple[Machine, ...]
    microusd: int
    bound_microusd: int
    status: Status
    seconds: float = 0.0
    method: str = ""

    @property
    def usd_per_hour(self) -> float:
        return self.microusd / 1e6

    @property
    def lower_bound_usd_per_hour(self) -> float:
        return self.bound_microusd / 1e6

    @property
    def gap(self) -> float:
        """Returns how far the plan's cost may be above the cheapest, as a share of it."""
        return (self.microusd - self.bound_microusd) / self.microusd if self.microusd else 0.0

    def instances(self) -> dict[str, int]:
        """Returns how many machines of each type the plan has."""
        return dict(Counter(machine.type for machine in self.machines))

    def bounded(self, bound_microusd: int) -> Plan:
        """Returns the same plan with a lower bound that was proven since."""
        bound = max(self.bound_microusd, min(bound_microusd, self.microusd))
        status: Status = "optimal" if bound == self.microusd else "feasible"
        return replace(self, bound_microusd=bound, status=status)


def make_plan(
    problem: Problem,
    machines: Iterable[Machine],
    *,
    bound_microusd: int = 0,
    seconds: float = 0.0,
    method: str = "",
) -> Plan:
    """Makes a plan of *machines* and sums up its cost."""
    kept = tuple(machines)
    prices = {m.name: m.microusd for m in problem.machines}
    cost = sum(prices[machine.type] for machine in kept)
    bound = min(bound_microusd, cost)
    status: Status = "optimal" if bound == cost else "feasible"
    return Plan(kept, cost, bound, status, seconds, method)
