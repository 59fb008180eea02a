"""Cross-field validation of a plan file: unknown names, missing fields and conflicting rules."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, TypeGuard

from edgesdk.planner.prices import PriceList
from edgesdk.planner.problem import MOST_UNITS, STANDARD
from edgesdk.support.toml.places import KeyPath
from edgesdk.support.toml.structs import Mistakes, dotted, nearest, shown

AMOUNT_FORM = "an amount, 0 to 10^9, such as 0.5"
_FORM_MOST = 1e9  # larger values are already rejected by the field's own check


def look_between_fields(
    document: dict[str, Any], mistakes: Mistakes, prices: Callable[[], PriceList]
) -> None:
    """Reports errors that involve several fields, such as unknown names and missing fields."""
    checks = _Checks(document, mistakes)
    for name, stream in checks.streams.items():
        checks.look_at_stream(("streams", name), stream)
    for name, machine in checks.machines.items():
        checks.look_at_machine(("machines", name), machine, prices)
    for name, load in checks.loads.items():
        checks.look_at_amounts(("loads", name, "needs"), load.get("needs"))
    checks.look_at_together()
    checks.look_at_apart()
    checks.look_at_links()
    target, overload = document.get("target", 0.7), document.get("overload")
    if _is_number(target) and _is_number(overload) and 0 < overload < target <= 1:
        expected = (
            f"at least the target, {target:g}: otherwise machines are planned to be overloaded"
        )
        mistakes.add_value(("overload",), overload, expected)
    if document.get("machines") == {}:
        mistakes.add(("machines",), "[machines] is empty: expected [machines.NAME] tables")


class _Checks:
    """The tables of an unvalidated document, and the names that they may refer to.

    A value of the wrong type is treated as absent.
    """

    def __init__(self, document: dict[str, Any], mistakes: Mistakes) -> None:
        self._mistakes = mistakes
        self.streams = _named(document, "streams")
        self.machines = _named(document, "machines")
        self.loads = _named(document, "loads")
        self.links, self.together, self.apart = (
            [(i, _stated(e)) for i, e in _listed(document.get(key)) if isinstance(e, dict)]
            for key in ("links", "together", "apart")
        )
        # The largest representable amount of each resource, and its unit.
        self.resources = {r.name: (MOST_UNITS / r.scale, r.unit) for r in STANDARD.values()}
        for name, entry in _named(document, "resources").items():
            steps, unit = entry.get("steps", 1_000_000), entry.get("unit")
            steps = steps if _is_number(steps) and steps >= 1 else 1
            self.resources[name] = (
                MOST_UNITS / steps,
                unit if isinstance(unit, str) and unit else name,
            )
        # The machine names that a stream may use, including ``NAME@REGION``.
        self.types = list(self.machines)
        self.regions: dict[str, None] = {}
        for name, machine in self.machines.items():
            regions = machine.get("regions")
            for region in regions if isinstance(regions, dict) else ():
                self.types.append(f"{name}@{region}")
                self.regions[region] = None
            price = machine.get("price")
            listed = price.partition(":")[2].partition("/")[0] if isinstance(price, str) else ""
            region = machine.get("region", listed)
            if isinstance(region, str) and region:
                self.regions[region] = None
        self.devices = [d for m in self.machines.values() if isinstance(d := m.get("device"), str)]
        self.places = {p for _, link in self.links if isinstance(p := link.get("place"), str)}

    def look_up(self, path: KeyPath, wanted: str, known: Collection[str], what: str) -> None:
        """Reports an error if *wanted* is not among the *known* names of *what*."""
        if wanted not in known:
            self._mistakes.add_value(path, wanted, f"the name of {what}; {nearest(wanted, known)}")

    def look_at_amounts(self, path: KeyPath, amounts: object) -> None:
        for resource, amount in amounts.items() if isinstance(amounts, dict) else ():
            if resource not in self.resources:
                known = nearest(str(resource), self.resources)
                self._mistakes.add(
                    (*path, resource),
                    f"unknown resource {shown(resource)} in {dotted(path)}: {known}; others need "
                    "a [resources.NAME] table",
                )
                continue
            most, unit = self.resources[resource]
            if _is_number(amount) and most < amount <= _FORM_MOST:
                expected = f"{most:,.0f} {unit} at most; its amounts are in {unit}"
                self._mistakes.add_value((*path, resource), amount, expected)

    def look_at_stream(self, at: KeyPath, stream: dict[str, Any]) -> None:
        add, add_value = self._mistakes.add, self._mistakes.add_value
        for key in ("needs", "needs_per_fps"):
            self.look_at_amounts((*at, key), stream.get(key))
        on = stream.get("needs_on")
        for device, amounts in on.items() if isinstance(on, dict) else ():
            path = (*at, "needs_on", device)
            self.look_up(path, device, [d for d in self.devices if d], "a machine's device")
            self.look_at_amounts(path, amounts)
            if not isinstance(amounts, dict):
                add_value(path, amounts, "amounts, such as { cpu = 0.5 }")
                continue
            for resource, amount in amounts.items():
                if not _is_number(amount) or not 0 <= amount <= _FORM_MOST:
                    add_value((*path, resource), amount, AMOUNT_FORM)
        table = f"[{dotted(at)}]"
        if not any(stream.get(key) for key in ("needs", "needs_per_fps", "profile")):
            words = "has no resource requirements: add needs, needs_per_fps or profile"
            add(at, f"{table} {words}")
        for key in ("needs_per_fps", "profile"):
            if stream.get(key) and "fps" not in stream:
                add(at, f"{table} has {key} and no fps: add one, such as fps = 10")
        if stream.get("profile") and "resolution" not in stream:
            add(at, f"{table} has profile and no resolution: add one")
        cameras = stream.get("cameras")
        if isinstance(cameras, dict) and cameras and len(cameras) != stream.get("count"):
            add_value((*at, "count"), stream.get("count"), f"{len(cameras)}, one per camera")
        for key, known, what in (
            ("loads", self.loads, "[loads.NAME]"),
            ("machines", self.types, "[machines.NAME]"),
            ("regions", self.regions, "a machine's region"),
        ):
            for index, wanted in _texts(stream.get(key)):
                self.look_up((*at, key, index), wanted, known, what)
            if key != "loads" and stream.get(key) == []:
                add_value((*at, key), [], "at least one name; omit the key to allow any")
        place = stream.get("place")
        for key in ("max_latency", "min_bandwidth"):
            if key in stream and place is None:
                add(at, f"{table} has {key} and no place: add the place of a [[links]] entry")
            elif key in stream and isinstance(place, str) and place not in self.places:
                add_value(
                    (*at, "place"), place, f"the place of a [[links]] entry, which {key} requires"
                )

    def look_at_machine(
        self, at: KeyPath, machine: dict[str, Any], prices: Callable[[], PriceList]
    ) -> None:
        add, add_value = self._mistakes.add, self._mistakes.add_value
        table, capacity = f"[{dotted(at)}]", machine.get("capacity")
        self.look_at_amounts((*at, "capacity"), capacity)
        if isinstance(capacity, dict) and not any(amount != 0 for amount in capacity.values()):
            words = "at least one amount above 0" if capacity else "amounts"
            expected = f"{words}, such as {{ cpu = 4, memory = 7.5 }}"
            add_value((*at, "capacity"), capacity, expected)
        if "capacity" not in machine and "price" not in machine:
            words = "add one, such as capacity = { cpu = 4, memory = 7.5 }"
            add(at, f"{table} has no capacity: {words}")
        if machine.get("regions") == {}:
            add_value((*at, "regions"), {}, "prices by region, such as { north = 0.19 }")
        if machine.get("regions") and "region" in machine:
            add((*at, "region"), f"{dotted(at)}: expected region or regions, not both")
        priced = [key for key in ("usd_per_hour", "regions", "price") if key in machine]
        if machine.get("existing") is True:
            for key in priced:
                add((*at, key), f"{dotted((*at, key))}: an existing machine costs nothing")
            if "limit" not in machine:
                add(
                    at, f"{table} is existing and has no limit: set limit to the number of machines"
                )
        elif not priced:
            add(at, f"{table} has no price: add usd_per_hour, regions, price or existing = true")
        elif len(priced) > 1:
            words = f"expected {priced[0]} or {priced[1]}, not both"
            add((*at, priced[1]), f"{dotted(at)}: {words}")
        if isinstance(reference := machine.get("price"), str):
            try:
                prices().find(reference)
            except ValueError as error:
                add_value((*at, "price"), reference, str(error))

    def look_at_links(self) -> None:
        stated = [stream.get("place") for stream in self.streams.values()]
        places = sorted({place for place in stated if isinstance(place, str)})
        seen: dict[tuple[str, str], int] = {}
        for index, link in self.links:
            at = ("links", index)
            place, region = link.get("place"), link.get("region")
            if isinstance(region, str) and self.machines:
                self.look_up((*at, "region"), region, self.regions, "a machine's region")
            if isinstance(place, str) and self.streams:
                self.look_up((*at, "place"), place, places, "a stream's place")
            if isinstance(place, str) and isinstance(region, str):
                first = seen.setdefault((place, region), index)
                if first != index:
                    self._mistakes.add(
                        at,
                        f"{dotted(at)}: the link from {place!r} to {region!r} is already defined "
                        f"by links[{first}]: expected only one",
                    )

    def look_at_together(self) -> None:
        seen: set[str] = set()
        for index, rule in self.together:
            path = ("together", index, "streams")
            names = self._streams_of(path, rule)
            paired = rule.get("each", "stream") == "stream"
            if isinstance(rule.get("streams"), list) and len(names) < (2 if paired else 1):
                least = "at least two names" if paired else "at least one name"
                expected = f'{least}; each = "all" keeps one class together'
                self._mistakes.add_value(path, names, expected)
            counts = [self.streams[name].get("count") for name in names if name in self.streams]
            whole = [n for n in counts if type(n) is int and n >= 0]
            if paired and len(whole) == len(counts) and len(set(whole)) > 1:
                self._mistakes.add(
                    path,
                    f"{dotted(path)}: counts {', '.join(map(str, whole))}: expected equal counts, "
                    "since the streams are paired",
                )
            for at, name in enumerate(names):
                if name in seen:
                    expected = "each stream at most once in all together rules"
                    self._mistakes.add_value((*path, at), name, expected)
                seen.add(name)

    def look_at_apart(self) -> None:
        together = {name: i for i, rule in self.together for _, name in _texts(rule.get("streams"))}
        for index, rule in self.apart:
            path = ("apart", index, "streams")
            names = self._streams_of(path, rule)
            if isinstance(rule.get("streams"), list) and len(set(names)) < max(2, len(names)):
                expected = (
                    "at least two different names; use at_most = 1 to separate the streams of "
                    "one class"
                )
                self._mistakes.add_value(path, names, expected)
            bound = [together[name] for name in set(names) if name in together]
            if len(bound) != len(set(bound)):
                self._mistakes.add_value(
                    path, names, "streams that no together rule places on the same machine"
                )

    def _streams_of(self, path: KeyPath, rule: dict[str, Any]) -> list[str]:
        names = _texts(rule.get("streams"))
        for at, name in names if self.streams else ():
            self.look_up((*path, at), name, self.streams, "[streams.NAME]")
        return [name for _, name in names]


def _named(document: dict[str, Any], table: str) -> dict[str, dict[str, Any]]:
    found = document.get(table)
    entries = found.items() if isinstance(found, dict) else ()
    return {name: _stated(entry) for name, entry in entries if isinstance(entry, dict)}


def _stated(entry: dict[str, Any]) -> dict[str, Any]:
    """Returns *entry* without null values, which the conversion also treats as absent."""
    return {key: value for key, value in entry.items() if value is not None}


def _listed(value: object) -> list[tuple[int, Any]]:
    return list(enumerate(value)) if isinstance(value, list) else []


def _texts(value: object) -> list[tuple[int, str]]:
    """Returns the strings in *value* with their indices, if it is a list."""
    return [(index, text) for index, text in _listed(value) if isinstance(text, str)]


def _is_number(value: object) -> TypeGuard[int | float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)
