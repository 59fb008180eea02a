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
from edgesdk.planner.plan_file_checks import (
    AMOUNT_FORM,
    DEFAULT_STEPS,
    DEFAULT_TARGET,
    check_cross_references,
)
from edgesdk.planner.prices import PRICE_FORM, PriceList, builtin_prices
from edgesdk.planner.problem import (
    MICROUSD_PER_USD,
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
    steps: PositiveInt = DEFAULT_STEPS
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
    target: Share = DEFAULT_TARGET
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
        needs = _needs(name, stream, estimate)
        load_names = tuple(stream.loads)
        if needs.shared:
            profile_load = f"profile {stream.profile}"
            loads[profile_load] = _vector(needs.shared, resources, ROUND_CEILING)
            load_names += (profile_load,)

        needs_by_device = {
            device: _vector({**needs.needs, **amounts}, resources, ROUND_CEILING)
            for device, amounts in stream.needs_on.items()
        }
        stream_class = StreamClass(
            name=name,
            count=stream.count,
            needs=_vector(needs.needs, resources, ROUND_CEILING),
            needs_on=needs_by_device,
            machines=_allowed_types(stream, plan_input, machines),
            loads=load_names,
            at_most=stream.at_most,
            evidence=needs.evidence,
            source=needs.source,
            location=_location(stream, plan_input, machines),
        )
        classes.append(stream_class)

    target = _exact(plan_input.target)
    overload = max(target, _exact(plan_input.overload))
    return Problem(
        resources=resources,
        classes=tuple(classes),
        machines=machines,
        target_ppm=int(target * PPM),
        overload_ppm=int(overload * PPM),
        loads=loads,
        apart=tuple(entry.streams for entry in plan_input.apart),
        together=tuple(Together(entry.streams, entry.each) for entry in plan_input.together),
    )


def _exact(number: float) -> Decimal:
    """Returns *number* as the file wrote it, so that 0.1 is not rounded up to a further unit."""
    return Decimal(repr(number))


def _resources(plan_input: PlanInput) -> tuple[Resource, ...]:
    """Returns the resources that any machine declares, in a stable order. Others are unlimited."""
    used_names = {name for machine in plan_input.machines.values() for name in machine.capacity}
    custom_resources = {
        name: Resource(name, entry.unit, entry.steps, entry.whole)
        for name, entry in plan_input.resources.items()
    }
    definitions = {**STANDARD, **custom_resources}
    return tuple(definitions[name] for name in definitions if name in used_names)


def _vector(
    amounts: Mapping[str, float], resources: Iterable[Resource], rounding: str
) -> tuple[int, ...]:
    """Converts *amounts* by resource name to integer units, with a *rounding* of ``decimal``."""
    vector = []
    for resource in resources:
        units = _exact(amounts.get(resource.name, 0.0)) * resource.scale
        vector.append(int(units.to_integral_value(rounding)))
    return tuple(vector)


def _machines(plan_input: PlanInput, resources: tuple[Resource, ...]) -> tuple[MachineType, ...]:
    machine_types = []
    for name, entry in plan_input.machines.items():
        capacity = _vector(entry.capacity, resources, ROUND_FLOOR)
        price_by_region = entry.regions or {entry.region or "": entry.usd_per_hour or 0.0}
        for region, price in price_by_region.items():
            machine_type = MachineType(
                name=f"{name}@{region}" if entry.regions else name,
                capacity=capacity,
                microusd=0 if entry.existing else int(_exact(price) * MICROUSD_PER_USD),
                limit=entry.limit,
                device=entry.device,
                region=region,
                price_source=entry.price_source,
                price_date=entry.price_date or "",
            )
            machine_types.append(machine_type)
    return tuple(machine_types)


def _needs(name: str, stream: StreamEntry, estimate: Estimator | None) -> Estimate:
    """Returns a stream's requirements. Those that it states override its profile's."""
    needs = dict(stream.needs)
    for resource, per_fps in stream.needs_per_fps.items():
        at_its_rate = _exact(per_fps) * _exact(stream.fps or 0.0)
        needs[resource] = float(_exact(needs.get(resource, 0.0)) + at_its_rate)
    if stream.profile is None or estimate is None:
        return Estimate(needs, {}, stream.evidence, stream.source)

    width, _, height = (stream.resolution or "0x0").partition("x")
    try:
        prediction = estimate(stream.profile, stream.fps or 0.0, int(width), int(height))
    except EdgeError as error:
        raise ConfigError(f"streams.{name}.profile: {error}") from None
    source = prediction.source or f"profile {stream.profile}"
    return Estimate({**prediction.needs, **needs}, prediction.shared, prediction.evidence, source)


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
    """Returns the names by which a stream may refer to *machine*: with and without its region."""
    return {machine.name, machine.name.partition("@")[0]}


def _location(stream: StreamEntry, plan_input: PlanInput, machines: tuple[MachineType, ...]) -> str:
    """Explains which location constraint excludes *stream* from all machines."""
    regions = {machine.region for machine in machines}
    links = [
        link for link in plan_input.links if link.place == stream.place and link.region in regions
    ]
    reasons = []

    if stream.max_latency is not None:
        constraint = f"max_latency is {stream.max_latency / 1e6:g} ms"
        latencies = [(link.latency, link.region) for link in links if link.latency is not None]
        min_latency, region = min(latencies, default=(math.inf, ""))
        if not latencies:
            reasons.append(f"{constraint}, and no link from {stream.place} states a latency")
        elif min_latency > stream.max_latency:
            excess_ms = (min_latency - stream.max_latency) / 1e6
            reasons.append(
                f"{constraint}, and the nearest region, {region}, exceeds it by {excess_ms:g} ms"
            )

    if stream.min_bandwidth is not None:
        constraint = f"min_bandwidth is {stream.min_bandwidth:g} Mb/s"
        bandwidths = [(link.bandwidth, link.region) for link in links if link.bandwidth is not None]
        max_bandwidth, region = max(bandwidths, default=(0.0, ""))
        if not bandwidths:
            reasons.append(f"{constraint}, and no link from {stream.place} states a bandwidth")
        elif max_bandwidth < stream.min_bandwidth:
            shortfall = stream.min_bandwidth - max_bandwidth
            reasons.append(
                f"{constraint}, and the fastest link, to {region}, is {shortfall:g} Mb/s short"
            )
    return "; ".join(reasons)


def _convert(kind: type[Any], value: Any) -> Any:
    if kind is Latency:
        if not isinstance(value, str):
            raise ValueError(f"expected {DURATION_FORM}")
        return Latency(parse_duration(value))
    raise NotImplementedError(kind)
