"""The planning problem: classes of identical streams, machine types and placement rules.

All quantities are integers, so a plan can be checked exactly. Requirements and capacities are in
each resource's base unit (microcores, kB), and prices are in micro-dollars per hour.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from edgesdk.errors import UsageError

PPM = 1_000_000
"""Parts per million: the unit of utilisation targets."""
MICROUSD_PER_USD = 1_000_000
Vector = tuple[int, ...]
"""One amount per resource, in the order of ``Problem.resources``."""

MAX_UNITS = 1 << 42
"""The largest capacity or requirement. A sum of a million such amounts fits in 64 bits."""

_MAX_COUNT = 1 << 50
_MAX_TOTAL = 1 << 62


@dataclass(frozen=True, slots=True)
class Resource:
    """A resource that machines provide and streams require.

    *scale* base units make one display *unit* (1e6 microcores are one core). The utilisation target
    does not apply to a *whole* resource, such as the number of models that an accelerator holds.
    """

    name: str
    unit: str = ""
    scale: int = 1
    whole: bool = False

    def shown(self, amount: int) -> str:
        """Formats *amount* for display, such as ``198.1 cores``."""
        value = amount / self.scale
        text = f"{value:,.0f}" if abs(value) >= 1e6 else f"{value:,.6g}"
        return f"{text} {self.unit or self.name}"


STANDARD = {
    "cpu": Resource("cpu", "cores", 1_000_000),
    "memory": Resource("memory", "GB", 1_000_000),
    "accelerator": Resource("accelerator", "accelerators", 1_000_000),
    "network": Resource("network", "Mb/s", 1_000),
    "residents": Resource("residents", "models", 1, whole=True),
}
"""The built-in resources, which need no table in a plan file, and their base units."""


@dataclass(frozen=True, slots=True)
class StreamClass:
    """A class of *count* interchangeable streams with identical requirements.

    *needs* is the requirement of one stream, and *needs_on* overrides it by ``MachineType.device``.
    *machines* names the allowed machine types (None: all). *loads* names the entries of
    ``Problem.loads`` that it shares with other streams, each counted once per machine. *at_most*
    limits its streams per machine. *evidence* and *source* document the origin of the requirements,
    and *location* explains what its location excludes. These three do not affect the plan.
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
    """A machine type that costs *microusd* per hour (0 for existing machines).

    *capacity* is that of the whole machine; a plan uses only the target fraction. *limit* is the
    maximum number of machines (None: unlimited). *price_source* and *price_date* document the
    price.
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
    """An affinity rule: classes whose streams must share a machine.

    ``each="stream"`` places the i-th stream of each class on the same machine, and requires equal
    counts. ``each="all"`` places all of their streams on one machine.
    """

    classes: tuple[str, ...]
    each: Literal["stream", "all"] = "stream"


@dataclass(frozen=True, slots=True)
class Problem:
    """The streams, machine types and placement rules to plan for.

    Machines are filled to *target_ppm* millionths of their capacity, and count as overloaded above
    *overload_ppm*. *loads* holds the requirements that streams on a machine share, such as a loaded
    model. No two classes of a set in *apart* share a machine.

    Raises UsageError if the problem is inconsistent.
    """

    resources: tuple[Resource, ...]
    classes: tuple[StreamClass, ...]
    machines: tuple[MachineType, ...]
    target_ppm: int = 700_000
    overload_ppm: int = 900_000
    loads: Mapping[str, Vector] = field(default_factory=dict)
    apart: tuple[tuple[str, ...], ...] = ()
    together: tuple[Together, ...] = ()

    def __post_init__(self) -> None:
        _check_unique("resource", [resource.name for resource in self.resources])
        _check_unique("class", [stream_class.name for stream_class in self.classes])
        _check_unique("machine type", [machine.name for machine in self.machines])

        if not self.resources:
            raise UsageError("the problem has no resources: expected at least one")
        if not 0 < self.target_ppm <= PPM:
            raise UsageError(f"target_ppm {self.target_ppm}: expected 1 to {PPM}")
        self._check_amounts()
        self._check_rules()

    def room(self, machine: MachineType) -> Vector:
        """Returns the usable capacity of one machine, rounded down to whole units per resource."""
        return tuple(
            amount if resource.whole else amount * self.target_ppm // PPM
            for amount, resource in zip(machine.capacity, self.resources, strict=True)
        )

    def streams(self) -> int:
        return sum(stream_class.count for stream_class in self.classes)

    def used(self, machine: Machine) -> list[int]:
        """Returns the use of each resource on *machine*, counting shared loads once."""
        machine_type = next(entry for entry in self.machines if entry.name == machine.type)
        totals = [0] * len(self.resources)
        loads: set[str] = set()
        for stream_class in self.classes:
            if stream_class.name in machine.streams:
                loads.update(stream_class.loads)
                for index, need in enumerate(stream_class.needs_at(machine_type)):
                    totals[index] += need * machine.streams[stream_class.name]

        for load in loads:
            for index, need in enumerate(self.loads[load]):
                totals[index] += need
        return totals

    def price_step(self) -> int:
        """Returns the greatest common divisor of all possible plan costs, in micro-dollars."""
        return math.gcd(*(machine.microusd for machine in self.machines)) or 1

    def _check_amounts(self) -> None:
        resource_count = len(self.resources)
        for subject, vector in self._vectors():
            if len(vector) != resource_count:
                raise UsageError(
                    f"{subject}: {len(vector)} amounts: expected {resource_count}, one per resource"
                )
            for amount, resource in zip(vector, self.resources, strict=True):
                _check_range(f"{subject}: {resource.name}", amount, 0, MAX_UNITS)

        for stream_class in self.classes:
            _check_range(f"class {stream_class.name}: count", stream_class.count, 0, _MAX_COUNT)
            if stream_class.at_most is not None:
                _check_range(
                    f"class {stream_class.name}: at_most", stream_class.at_most, 1, _MAX_COUNT
                )
            for amount, resource in zip(stream_class.needs, self.resources, strict=True):
                total = amount * stream_class.count
                if total > _MAX_TOTAL // len(self.classes):
                    raise UsageError(
                        f"class {stream_class.name}: {stream_class.count} streams need "
                        f"{resource.shown(total)} of {resource.name}: too much to represent "
                        "exactly; reduce the count or the requirement"
                    )

        for machine in self.machines:
            _check_range(f"machine type {machine.name}: price", machine.microusd, 0, _MAX_COUNT)
            _check_range(f"machine type {machine.name}: limit", machine.limit or 0, 0, _MAX_COUNT)

    def _vectors(self) -> Iterator[tuple[str, Vector]]:
        """Yields every requirement and capacity, with its name for error messages."""
        for stream_class in self.classes:
            yield f"class {stream_class.name}", stream_class.needs
        for stream_class in self.classes:
            for needs in stream_class.needs_on.values():
                yield f"class {stream_class.name}", needs
        for machine in self.machines:
            yield f"machine type {machine.name}", machine.capacity
        for name, needs in self.loads.items():
            yield f"load {name}", needs

    def _check_rules(self) -> None:
        classes = {stream_class.name: stream_class for stream_class in self.classes}
        for stream_class in self.classes:
            _check_names("load", stream_class.loads, self.loads, f"class {stream_class.name}")
            types = [machine.name for machine in self.machines]
            _check_names(
                "machine type", stream_class.machines or (), types, f"class {stream_class.name}"
            )

        for names in self.apart:
            _check_names("class", names, classes, "apart")
        for rule in self.together:
            _check_names("class", rule.classes, classes, "together")
            counts = {classes[name].count for name in rule.classes}
            if rule.each == "stream" and len(counts) > 1:
                raise UsageError(
                    f"together {', '.join(rule.classes)}: counts {sorted(counts)}: expected equal "
                    "counts, since their streams are paired"
                )
            for names in self.apart:
                shared = sorted(set(names) & set(rule.classes))
                if len(shared) > 1:
                    raise UsageError(
                        f"classes {', '.join(shared)} are in together and in apart: remove one rule"
                    )

        _check_unique(
            "class in together", [name for rule in self.together for name in rule.classes]
        )


def _check_range(subject: str, value: int, minimum: int, maximum: int) -> None:
    if not minimum <= value <= maximum:
        raise UsageError(f"{subject} {value}: expected {minimum} to {maximum}")


def _check_unique(subject: str, names: Sequence[str]) -> None:
    for name, times in Counter(names).items():
        if times > 1:
            raise UsageError(f"{subject} {name} is defined twice: expected each name once")


def _check_names(
    subject: str, names: Iterable[str], valid_names: Iterable[str], where: str
) -> None:
    for name in names:
        if name not in valid_names:
            raise UsageError(
                f"{where}: no {subject} is named {name!r}; available: {', '.join(valid_names)}"
            )


Status = Literal["optimal", "feasible"]


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine in a plan. *type* is a ``MachineType.name``; *streams* counts streams by class.

    Identical machines may share one *streams* mapping, so do not modify it.
    """

    id: str
    type: str
    streams: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Plan:
    """An assignment of all streams to machines, with its cost and a proven lower bound.

    *status* is "optimal" only if the lower bound *bound_microusd* equals *microusd*. *seconds* is
    the search time on the caller's clock, and *method* names the algorithm that found the plan.
    """

    machines: tuple[Machine, ...]
    microusd: int
    bound_microusd: int
    status: Status
    seconds: float = 0.0
    method: str = ""

    @property
    def usd_per_hour(self) -> float:
        return self.microusd / MICROUSD_PER_USD

    @property
    def lower_bound_usd_per_hour(self) -> float:
        return self.bound_microusd / MICROUSD_PER_USD

    @property
    def gap(self) -> float:
        """The maximum distance from the optimal cost, as a fraction of this plan's cost."""
        return (self.microusd - self.bound_microusd) / self.microusd if self.microusd else 0.0

    def instances(self) -> dict[str, int]:
        """Returns the number of machines of each type."""
        return dict(Counter(machine.type for machine in self.machines))

    def bounded(self, bound_microusd: int) -> Plan:
        """Returns a copy of the plan with an improved lower bound."""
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
    """Builds a plan from *machines* and computes its cost."""
    all_machines = tuple(machines)
    prices = {machine.name: machine.microusd for machine in problem.machines}
    cost = sum(prices[machine.type] for machine in all_machines)
    bound = min(bound_microusd, cost)
    status: Status = "optimal" if bound == cost else "feasible"
    return Plan(all_machines, cost, bound, status, seconds, method)
