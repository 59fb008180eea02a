"""Parses the TOML or JSON input of ``edgesdk plan`` into a planning problem.

The file gives amounts in cores, GB, fractions of one accelerator, and Mb/s. All errors are reported
together, each with its file, line, field, value and expected form. Amounts are converted to
integers, rounding requirements up and capacities down, so a plan that is valid for the integers is
also valid for the original amounts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from decimal import ROUND_CEILING, ROUND_FLOOR, Decimal
from functools import cache
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from edgesdk.errors import ConfigError, EdgeError
from edgesdk.planner.plan_file_checks import AMOUNT_FORM, check_cross_references
from edgesdk.planner.prices import PRICE_FORM, PriceList, builtin_prices
from edgesdk.planner.problem import (
    PPM,
    STANDARD,
    MachineType,
    Problem,
    Resource,
    StreamClass,
    Together,
)
from edgesdk.support.durations import DURATION_FORM, parse_duration
from edgesdk.support.toml.structs import read_struct


class Latency(int):
    """A latency in nanoseconds, written in the file as a string such as ``"50ms"``."""


# Text that is printed verbatim must not contain control characters, which a terminal would execute.
_PRINTABLE = r"^[^\x00-\x1f\x7f]*\Z"
_NAME = r"^[A-Za-z0-9][A-Za-z0-9._@:+-]{0,127}\Z"
_SIZE = r"^[1-9][0-9]{0,4}x[1-9][0-9]{0,4}\Z"
_DATE = r"^\d{4}-\d\d-\d\d\Z"

Name = Annotated[
    str, Meta(pattern=_NAME, description="a name of at most 128 letters, digits and '._@:+-'")
]
Text = Annotated[str, Meta(max_length=4096, pattern=_PRINTABLE, description="a string")]
ShortText = Annotated[
    str,
    Meta(
        pattern=_PRINTABLE.replace("*", "+"),
        max_length=4096,
        description="a string without control characters",
    ),
]
Share = Annotated[
    float, Meta(ge=1e-6, le=1, description="a fraction from 0.000001 to 1, such as 0.7")
]
Amount = Annotated[float, Meta(ge=0, le=1e9, description=AMOUNT_FORM)]
Dollars = Annotated[
    float, Meta(ge=0, le=1e6, description="dollars per hour, 0 to 10^6, such as 0.209")
]
Positive = Annotated[
    float, Meta(gt=0, le=1e6, description="a number above 0 and up to 10^6, such as 10")
]
Count = Annotated[int, Meta(ge=0, le=10**9, description="an integer from 0 to 10^9")]
PositiveInt = Annotated[int, Meta(ge=1, le=10**9, description="an integer, 1 or more")]
Size = Annotated[str, Meta(pattern=_SIZE, description='a size such as "1280x720"')]
Date = Annotated[str, Meta(pattern=_DATE, description='a date such as "2026-01-31"')]
Amounts = dict[Name, Amount]
Names = Annotated[tuple[Name, ...], Meta(description='a list of names, such as ["a"]')]


class ResourceEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The table ``[resources.NAME]``. Amounts are counted in integer *steps* of its unit.

    The utilisation target does not apply to a *whole* resource, such as model slots or USB ports.
    """

    unit: Text = ""
    steps: PositiveInt = 1_000_000
    whole: bool = False


class StreamEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The table ``[streams.NAME]``: *count* streams with identical requirements.

    Each stream requires ``needs + fps * needs_per_fps``, or the amounts predicted by *profile*.
    *evidence* and *source* state where the figures come from; a profile has its own. Applying the
    plan also requires *app*, the application to run, and *cameras*, which maps *count* names to
    URIs. *params* sets the application's parameters. With *keyframes*, the application samples
    keyframes where they suffice for *fps*.
    """

    count: Count
    fps: Positive | None = None
    keyframes: bool = False
    program: Text = ""
    app: Text = ""
    params: Annotated[
        dict[str, Any], Meta(description='a table, such as { classes = ["car"] }')
    ] = {}
    cameras: dict[Name, ShortText] = {}
    resolution: Size | None = None
    place: Name | None = None
    needs: Amounts = {}
    needs_per_fps: Amounts = {}
    needs_on: dict[Name, dict[str, Any]] = {}
    evidence: Annotated[
        Literal["stated", "real", "stand-in", "published"],
        Meta(description='"stated", "real", "stand-in" or "published"'),
    ] = "stated"
    source: Text = ""
    profile: ShortText | None = None
    loads: Names = ()
    machines: Names = ()
    regions: Names = ()
    max_latency: Latency | None = None
    min_bandwidth: Amount | None = None
    at_most: PositiveInt | None = None


class LoadEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The table ``[loads.NAME]``: a cost shared by a machine's streams, such as a model."""

    needs: Amounts


class KubernetesEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The table ``[machines.NAME.kubernetes]``: where the type's pods run, and their devices.

    *node_selector* replaces the instance type and region that a priced type selects. *tolerations*
    are as in a PodSpec. *resources* are extended resources, such as ``{"nvidia.com/gpu" = 1}``.
    """

    node_selector: dict[ShortText, Text] | None = None
    tolerations: tuple[dict[str, Any], ...] = ()
    resources: dict[ShortText, PositiveInt] = {}
    runtime_class: ShortText | None = None


class MachineEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The table ``[machines.NAME]``: a machine type. *existing* machines cost nothing.

    *regions* gives prices by region and creates one type ``NAME@REGION`` for each. *price* refers
    to a price list entry, which supplies the price, capacity and region unless they are set here.
    *price_source* and *price_date* document prices that are set here. *device* is the device class,
    which selects a stream's ``needs_on`` entry.
    """

    capacity: Amounts = {}
    usd_per_hour: Dollars | None = None
    regions: dict[Name, Dollars] = {}
    price: Annotated[str, Meta(max_length=512, description=PRICE_FORM)] | None = None
    price_source: Text = ""
    price_date: Date | None = None
    region: Name | None = None
    limit: Count | None = None
    existing: bool = False
    device: Text = ""
    kubernetes: KubernetesEntry = KubernetesEntry()


class LinkEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A ``[[links]]`` entry from a camera location to a machine region. *bandwidth* is in Mb/s."""

    place: Name
    region: Name
    latency: Latency | None = None
    bandwidth: Amount | None = None


class TogetherEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A ``[[together]]`` entry: streams that must share a machine, pairwise or all together."""

    streams: Names
    each: Annotated[Literal["stream", "all"], Meta(description='"stream" or "all"')] = "stream"


class ApartEntry(msgspec.Struct, frozen=True, kw_only=True):
    """An ``[[apart]]`` entry: streams of which no two may share a machine."""

    streams: Names


class PlanInput(msgspec.Struct, frozen=True, kw_only=True):
    """A plan file. *target* is the planned utilisation, and *overload* the overload threshold."""

    schema: Annotated[Literal[1], Meta(description="1, the version this edgesdk reads")] = 1
    target: Share = 0.7
    overload: Share = 0.9
    resources: dict[Name, ResourceEntry] = {}
    streams: dict[Name, StreamEntry] = {}
    loads: dict[Name, LoadEntry] = {}
    machines: dict[Name, MachineEntry]
    links: tuple[LinkEntry, ...] = ()
    together: tuple[TogetherEntry, ...] = ()
    apart: tuple[ApartEntry, ...] = ()


@dataclass(frozen=True)
class Estimate:
    """A profile's estimate of the requirements per stream and the fixed ones per machine."""

    needs: Mapping[str, float]
    shared: Mapping[str, float]
    evidence: str = "real"
    source: str = ""


Estimator = Callable[[str, float, int, int], Estimate]
"""Called with (profile path, fps, width, height). Raises EdgeError if there is no estimate."""


def read_plan_input(
    text: str,
    *,
    file: str,
    form: Literal["toml", "json"],
    prices: Callable[[], PriceList] = builtin_prices,
) -> PlanInput:
    """Parses and validates a plan file. Raises ConfigError with one line per error.

    *prices* is called only if a machine refers to the price list.
    """
    cached_prices = cache(prices)
    plan_input = read_struct(
        text,
        PlanInput,
        file=file,
        form=form,
        dec_hook=_convert,
        check_raw=lambda document, errors: check_cross_references(document, errors, cached_prices),
    )
    machines = {
        name: _with_list_price(entry, cached_prices) for name, entry in plan_input.machines.items()
    }
    return msgspec.structs.replace(plan_input, machines=machines)


def _with_list_price(entry: MachineEntry, prices: Callable[[], PriceList]) -> MachineEntry:
    """Returns *entry* completed from the price list. Its own values take precedence."""
    if entry.price is None:
        return entry
    listed_type = prices().find(entry.price)
    return msgspec.structs.replace(
        entry,
        capacity={**listed_type.capacity, **entry.capacity},
        usd_per_hour=listed_type.usd_per_hour,
        region=entry.region or listed_type.region,
        price_source=f"{listed_type.reference}: {listed_type.source}",
        price_date=listed_type.date,
    )


def problem_of(plan_input: PlanInput, *, estimate: Estimator | None = None) -> Problem:
    """Converts *plan_input* to a problem in integer units."""
    resources = _resources(plan_input)
    loads = {
        name: _vector(load.needs, resources, ROUND_CEILING)
        for name, load in plan_input.loads.items()
    }
    machines = _machines(plan_input, resources)
    classes = []
    for name, stream in plan_input.streams.items():
        needs, shared, evidence, source = _needs(name, stream, estimate)
        own = tuple(stream.loads)
        if shared:
            loads[f"profile {stream.profile}"] = _vector(shared, resources, ROUND_CEILING)
            own += (f"profile {stream.profile}",)
        classes.append(
            StreamClass(
                name,
                stream.count,
                _vector(needs, resources, ROUND_CEILING),
                {
                    device: _vector({**needs, **amounts}, resources, ROUND_CEILING)
                    for device, amounts in stream.needs_on.items()
                },
                _allowed_types(stream, plan_input, machines),
                own,
                stream.at_most,
                evidence,
                source,
                _location(stream, plan_input, machines),
            )
        )
    share = Decimal(repr(plan_input.target))
    overload = max(share, Decimal(repr(plan_input.overload)))
    return Problem(
        resources,
        tuple(classes),
        machines,
        int(share * PPM),
        int(overload * PPM),
        loads,
        tuple(entry.streams for entry in plan_input.apart),
        tuple(Together(entry.streams, entry.each) for entry in plan_input.together),
    )


def _resources(plan_input: PlanInput) -> tuple[Resource, ...]:
    """Returns the resources that any machine declares, in a stable order. Others are unlimited."""
    stated = {name for machine in plan_input.machines.values() for name in machine.capacity}
    declared = {
        name: Resource(name, entry.unit, entry.steps, entry.whole)
        for name, entry in plan_input.resources.items()
    }
    definitions = {**STANDARD, **declared}
    return tuple(definitions[name] for name in definitions if name in stated)


def _vector(
    amounts: Mapping[str, float], resources: Iterable[Resource], rounding: str
) -> tuple[int, ...]:
    return tuple(
        int((Decimal(repr(amounts.get(r.name, 0.0))) * r.scale).to_integral_value(rounding))
        for r in resources
    )


def _machines(plan_input: PlanInput, resources: tuple[Resource, ...]) -> tuple[MachineType, ...]:
    machine_types = []
    for name, entry in plan_input.machines.items():
        capacity = _vector(entry.capacity, resources, ROUND_FLOOR)
        places = entry.regions or {entry.region or "": entry.usd_per_hour or 0.0}
        for region, price in places.items():
            machine_types.append(
                MachineType(
                    f"{name}@{region}" if entry.regions else name,
                    capacity,
                    0 if entry.existing else int(Decimal(repr(price)) * 1_000_000),
                    entry.limit,
                    entry.device,
                    region,
                    entry.price_source,
                    entry.price_date or "",
                )
            )
    return tuple(machine_types)


def _needs(
    name: str, stream: StreamEntry, estimate: Estimator | None
) -> tuple[dict[str, float], Mapping[str, float], str, str]:
    """Returns a stream's requirements, those shared by its profile's streams, and their source."""
    needs = dict(stream.needs)
    for resource, per_fps in stream.needs_per_fps.items():
        product = Decimal(repr(per_fps)) * Decimal(repr(stream.fps or 0.0))
        needs[resource] = float(Decimal(repr(needs.get(resource, 0.0))) + product)
    if stream.profile is None or estimate is None:
        return needs, {}, stream.evidence, stream.source
    width, _, height = (stream.resolution or "0x0").partition("x")
    try:
        estimated = estimate(stream.profile, stream.fps or 0.0, int(width), int(height))
    except EdgeError as error:
        raise ConfigError(f"streams.{name}.profile: {error}") from None
    source = estimated.source or f"profile {stream.profile}"
    return {**estimated.needs, **needs}, estimated.shared, estimated.evidence, source


def _allowed_types(
    stream: StreamEntry, plan_input: PlanInput, machines: tuple[MachineType, ...]
) -> frozenset[str] | None:
    """Returns the types that *stream*'s constraints and links allow, or None for all types."""
    links = {link.region: link for link in plan_input.links if link.place == stream.place}
    allowed = set()
    for machine in machines:
        link = links.get(machine.region)
        latency = link.latency if link and link.latency is not None else math.inf
        bandwidth = link.bandwidth if link and link.bandwidth is not None else -math.inf
        if (
            (stream.max_latency is None or latency <= stream.max_latency)
            and (stream.min_bandwidth is None or bandwidth >= stream.min_bandwidth)
            and (not stream.regions or machine.region in stream.regions)
            and (not stream.machines or _names(machine) & set(stream.machines))
        ):
            allowed.add(machine.name)
    return None if len(allowed) == len(machines) else frozenset(allowed)


def _names(machine: MachineType) -> set[str]:
    return {machine.name, machine.name.partition("@")[0]}


def _location(stream: StreamEntry, plan_input: PlanInput, machines: tuple[MachineType, ...]) -> str:
    """Explains which location constraint excludes *stream* from all machines."""
    used = {machine.region for machine in machines}
    links = [k for k in plan_input.links if k.place == stream.place and k.region in used]
    reasons = []
    if stream.max_latency is not None:
        constraint = f"max_latency is {stream.max_latency / 1e6:g} ms"
        delays = [(link.latency, link.region) for link in links if link.latency is not None]
        min_delay, region = min(delays, default=(math.inf, ""))
        if not delays:
            reasons.append(f"{constraint}, and no link from {stream.place} states a latency")
        elif min_delay > stream.max_latency:
            excess_ms = (min_delay - stream.max_latency) / 1e6
            reasons.append(
                f"{constraint}, and the nearest region, {region}, exceeds it by {excess_ms:g} ms"
            )
    if stream.min_bandwidth is not None:
        constraint = f"min_bandwidth is {stream.min_bandwidth:g} Mb/s"
        widths = [(link.bandwidth, link.region) for link in links if link.bandwidth is not None]
        max_bandwidth, region = max(widths, default=(0.0, ""))
        if not widths:
            reasons.append(f"{constraint}, and no link from {stream.place} states a bandwidth")
        elif max_bandwidth < stream.min_bandwidth:
            short = stream.min_bandwidth - max_bandwidth
            reasons.append(
                f"{constraint}, and the fastest link, to {region}, is {short:g} Mb/s short"
            )
    return "; ".join(reasons)


def _convert(kind: type[Any], value: Any) -> Any:
    if kind is Latency:
        if not isinstance(value, str):
            raise ValueError(f"expected {DURATION_FORM}")
        return Latency(parse_duration(value))
    raise NotImplementedError(kind)
