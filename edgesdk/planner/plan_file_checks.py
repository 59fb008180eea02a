"""Cross-field validation of a plan file: unknown names, missing fields and conflicting rules."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeGuard

from edgesdk.planner.prices import PriceList
from edgesdk.planner.problem import MAX_UNITS, STANDARD
from edgesdk.support.toml.places import KeyPath
from edgesdk.support.toml.structs import ErrorList, dotted, format_value, nearest

DEFAULT_TARGET = 0.7
DEFAULT_STEPS = 1_000_000
AMOUNT_FORM = "an amount, 0 to 10^9, such as 0.5"
_FIELD_LIMIT = 1e9  # larger values are already rejected by the field's own check


def check_cross_references(
    document: dict[str, Any], errors: ErrorList, prices: Callable[[], PriceList]
) -> None:
    """Reports errors that involve several fields, such as unknown names and missing fields."""
    checks = _Checks(document, errors)
    for name, stream in checks.streams.items():
        checks.check_stream(("streams", name), stream)
    for name, machine in checks.machines.items():
        checks.check_machine(("machines", name), machine, prices)
    for name, load in checks.loads.items():
        checks.check_amounts(("loads", name, "needs"), load.get("needs"))

    checks.check_together_rules()
    checks.check_apart_rules()
    checks.check_links()

    target = document.get("target", DEFAULT_TARGET)
    overload = document.get("overload")
    if _is_number(target) and _is_number(overload) and 0 < overload < target <= 1:
        expected = (
            f"at least the target, {target:g}: otherwise machines are planned to be overloaded"
        )
        errors.add_value(("overload",), overload, expected)
    if document.get("machines") == {}:
        errors.add(("machines",), "[machines] is empty: expected [machines.NAME] tables")


class _Checks:
    """The tables of an unvalidated document, and the names that they may refer to.

    A value of the wrong type is treated as absent.
    """

    def __init__(self, document: dict[str, Any], errors: ErrorList) -> None:
        self._errors = errors
        self.streams = _tables_of(document, "streams")
        self.machines = _tables_of(document, "machines")
        self.loads = _tables_of(document, "loads")
        self.links = _entries_of(document, "links")
        self.together_rules = _entries_of(document, "together")
        self.apart_rules = _entries_of(document, "apart")

        self.resources = _resource_limits(document)
        self.devices = _text_values(self.machines.values(), "device")
        self.places = set(_text_values((link for _, link in self.links), "place"))

        # The machine names that a stream may use, including ``NAME@REGION``.
        self.types = list(self.machines)
        self.regions: dict[str, None] = {}  # an ordered set
        for name, machine in self.machines.items():
            for region in _as_table(machine.get("regions")):
                self.types.append(f"{name}@{region}")
                self.regions[region] = None
            region = machine.get("region", _region_of_price(machine.get("price")))
            if isinstance(region, str) and region:
                self.regions[region] = None

    def check_name(self, path: KeyPath, name: str, valid_names: Collection[str], noun: str) -> None:
        """Reports an error if *name* is not among the *valid_names* names of *noun*."""
        if name not in valid_names:
            self._errors.add_value(path, name, f"the name of {noun}; {nearest(name, valid_names)}")

    def check_amounts(self, path: KeyPath, amounts: object) -> None:
        for resource, amount in _as_table(amounts).items():
            if resource not in self.resources:
                suggestion = nearest(str(resource), self.resources)
                self._errors.add(
                    (*path, resource),
                    f"unknown resource {format_value(resource)} in {dotted(path)}: {suggestion}; "
                    "others need a [resources.NAME] table",
                )
                continue
            maximum, unit = self.resources[resource]
            if _is_number(amount) and maximum < amount <= _FIELD_LIMIT:
                expected = f"{maximum:,.0f} {unit} at most; its amounts are in {unit}"
                self._errors.add_value((*path, resource), amount, expected)

    def check_stream(self, key_path: KeyPath, stream: dict[str, Any]) -> None:
        self._check_needs(key_path, stream)
        self._check_required_keys(key_path, stream)
        self._check_placement(key_path, stream)

    def _check_needs(self, key_path: KeyPath, stream: dict[str, Any]) -> None:
        for key in ("needs", "needs_per_fps"):
            self.check_amounts((*key_path, key), stream.get(key))

        named_devices = [device for device in self.devices if device]
        for device, amounts in _as_table(stream.get("needs_on")).items():
            path = (*key_path, "needs_on", device)
            self.check_name(path, device, named_devices, "a machine's device")
            self.check_amounts(path, amounts)
            if not isinstance(amounts, dict):
                self._errors.add_value(path, amounts, "amounts, such as { cpu = 0.5 }")
                continue
            for resource, amount in amounts.items():
                if not _is_number(amount) or not 0 <= amount <= _FIELD_LIMIT:
                    self._errors.add_value((*path, resource), amount, AMOUNT_FORM)

    def _check_required_keys(self, key_path: KeyPath, stream: dict[str, Any]) -> None:
        add = self._errors.add
        table = f"[{dotted(key_path)}]"
        if not any(stream.get(key) for key in ("needs", "needs_per_fps", "profile")):
            message = "has no resource requirements: add needs, needs_per_fps or profile"
            add(key_path, f"{table} {message}")
        for key in ("needs_per_fps", "profile"):
            if stream.get(key) and "fps" not in stream:
                add(key_path, f"{table} has {key} and no fps: add one, such as fps = 10")
        if stream.get("profile") and "resolution" not in stream:
            add(key_path, f"{table} has profile and no resolution: add one")

        camera_count = len(_as_table(stream.get("cameras")))
        if camera_count and camera_count != stream.get("count"):
            expected = f"{camera_count}, one per camera"
            self._errors.add_value((*key_path, "count"), stream.get("count"), expected)

    def _check_placement(self, key_path: KeyPath, stream: dict[str, Any]) -> None:
        add = self._errors.add
        add_value = self._errors.add_value
        table = f"[{dotted(key_path)}]"

        for key, valid_names, noun in (
            ("loads", self.loads, "[loads.NAME]"),
            ("machines", self.types, "[machines.NAME]"),
            ("regions", self.regions, "a machine's region"),
        ):
            for index, name in _texts(stream.get(key)):
                self.check_name((*key_path, key, index), name, valid_names, noun)
            if key != "loads" and stream.get(key) == []:
                add_value((*key_path, key), [], "at least one name; omit the key to allow any")

        place = stream.get("place")
        for key in ("max_latency", "min_bandwidth"):
            if key in stream and place is None:
                add(key_path, f"{table} has {key} and no place: add the place of a [[links]] entry")
            elif key in stream and isinstance(place, str) and place not in self.places:
                add_value(
                    (*key_path, "place"),
                    place,
                    f"the place of a [[links]] entry, which {key} requires",
                )

    def check_machine(
        self, key_path: KeyPath, machine: dict[str, Any], prices: Callable[[], PriceList]
    ) -> None:
        add = self._errors.add
        add_value = self._errors.add_value
        table = f"[{dotted(key_path)}]"

        capacity = machine.get("capacity")
        self.check_amounts((*key_path, "capacity"), capacity)
        if isinstance(capacity, dict) and not any(amount != 0 for amount in capacity.values()):
            expectation = "at least one amount above 0" if capacity else "amounts"
            expected = f"{expectation}, such as {{ cpu = 4, memory = 7.5 }}"
            add_value((*key_path, "capacity"), capacity, expected)
        if "capacity" not in machine and "price" not in machine:
            expectation = "add one, such as capacity = { cpu = 4, memory = 7.5 }"
            add(key_path, f"{table} has no capacity: {expectation}")

        if machine.get("regions") == {}:
            add_value((*key_path, "regions"), {}, "prices by region, such as { north = 0.19 }")
        if machine.get("regions") and "region" in machine:
            add((*key_path, "region"), f"{dotted(key_path)}: expected region or regions, not both")

        self._check_price(key_path, machine, prices)

    def _check_price(
        self, key_path: KeyPath, machine: dict[str, Any], prices: Callable[[], PriceList]
    ) -> None:
        add = self._errors.add
        table = f"[{dotted(key_path)}]"
        price_keys = [key for key in ("usd_per_hour", "regions", "price") if key in machine]
        if machine.get("existing") is True:
            for key in price_keys:
                add(
                    (*key_path, key),
                    f"{dotted((*key_path, key))}: an existing machine costs nothing",
                )
            if "limit" not in machine:
                add(
                    key_path,
                    f"{table} is existing and has no limit: set limit to the number of machines",
                )
        elif not price_keys:
            add(
                key_path,
                f"{table} has no price: add usd_per_hour, regions, price or existing = true",
            )
        elif len(price_keys) > 1:
            expectation = f"expected {price_keys[0]} or {price_keys[1]}, not both"
            add((*key_path, price_keys[1]), f"{dotted(key_path)}: {expectation}")

        if isinstance(reference := machine.get("price"), str):
            try:
                prices().find(reference)
            except ValueError as error:
                self._errors.add_value((*key_path, "price"), reference, str(error))

    def check_links(self) -> None:
        places = sorted(set(_text_values(self.streams.values(), "place")))
        first_index: dict[tuple[str, str], int] = {}
        for index, link in self.links:
            key_path = ("links", index)
            place = link.get("place")
            region = link.get("region")
            if isinstance(region, str) and self.machines:
                self.check_name((*key_path, "region"), region, self.regions, "a machine's region")
            if isinstance(place, str) and self.streams:
                self.check_name((*key_path, "place"), place, places, "a stream's place")
            if isinstance(place, str) and isinstance(region, str):
                first = first_index.setdefault((place, region), index)
                if first != index:
                    self._errors.add(
                        key_path,
                        f"{dotted(key_path)}: the link from {place!r} to {region!r} is already "
                        f"defined by links[{first}]: expected only one",
                    )

    def check_together_rules(self) -> None:
        used_names: set[str] = set()
        for index, rule in self.together_rules:
            path = ("together", index, "streams")
            names = self._streams_of(path, rule)
            is_pairwise = rule.get("each", "stream") == "stream"

            if isinstance(rule.get("streams"), list) and len(names) < (2 if is_pairwise else 1):
                expectation = "at least two names" if is_pairwise else "at least one name"
                expected = f'{expectation}; each = "all" keeps one class together'
                self._errors.add_value(path, names, expected)

            counts = [self.streams[name].get("count") for name in names if name in self.streams]
            valid_counts = [count for count in counts if type(count) is int and count >= 0]
            if is_pairwise and len(valid_counts) == len(counts) and len(set(valid_counts)) > 1:
                self._errors.add(
                    path,
                    f"{dotted(path)}: counts {', '.join(map(str, valid_counts))}: expected equal "
                    "counts, since the streams are paired",
                )

            for position, name in enumerate(names):
                if name in used_names:
                    expected = "each stream at most once in all together rules"
                    self._errors.add_value((*path, position), name, expected)
                used_names.add(name)

    def check_apart_rules(self) -> None:
        together_rule_of = {}
        for index, rule in self.together_rules:
            for _, name in _texts(rule.get("streams")):
                together_rule_of[name] = index

        for index, rule in self.apart_rules:
            path = ("apart", index, "streams")
            names = self._streams_of(path, rule)
            if isinstance(rule.get("streams"), list) and len(set(names)) < max(2, len(names)):
                expected = (
                    "at least two different names; use at_most = 1 to separate the streams of "
                    "one class"
                )
                self._errors.add_value(path, names, expected)

            rules = [together_rule_of[name] for name in set(names) if name in together_rule_of]
            if len(rules) != len(set(rules)):
                self._errors.add_value(
                    path, names, "streams that no together rule places on the same machine"
                )

    def _streams_of(self, path: KeyPath, rule: dict[str, Any]) -> list[str]:
        names = _texts(rule.get("streams"))
        if self.streams:
            for position, name in names:
                self.check_name((*path, position), name, self.streams, "[streams.NAME]")
        return [name for _, name in names]


def _resource_limits(document: dict[str, Any]) -> dict[str, tuple[float, str]]:
    """Returns the largest representable amount of each resource, and its unit."""
    limits = {}
    for resource in STANDARD.values():
        limits[resource.name] = (MAX_UNITS / resource.scale, resource.unit)

    for name, entry in _tables_of(document, "resources").items():
        steps = entry.get("steps", DEFAULT_STEPS)
        if not (_is_number(steps) and steps >= 1):
            steps = 1
        unit = entry.get("unit")
        limits[name] = (MAX_UNITS / steps, unit if isinstance(unit, str) and unit else name)
    return limits


def _region_of_price(reference: object) -> str:
    """Returns the region in a reference such as ``ec2:us-east-1/c5.xlarge``."""
    if not isinstance(reference, str):
        return ""
    _, _, region_and_type = reference.partition(":")
    region, _, _ = region_and_type.partition("/")
    return region


def _as_table(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _tables_of(document: dict[str, Any], key: str) -> dict[str, dict[str, Any]]:
    """Returns the tables ``[KEY.NAME]`` by name."""
    entries = _as_table(document.get(key)).items()
    return {name: _without_nulls(entry) for name, entry in entries if isinstance(entry, dict)}


def _entries_of(document: dict[str, Any], key: str) -> list[tuple[int, dict[str, Any]]]:
    """Returns the tables ``[[KEY]]`` with their indices."""
    entries = _indexed_items(document.get(key))
    return [(index, _without_nulls(entry)) for index, entry in entries if isinstance(entry, dict)]


def _text_values(tables: Iterable[dict[str, Any]], key: str) -> list[str]:
    return [table[key] for table in tables if isinstance(table.get(key), str)]


def _without_nulls(entry: dict[str, Any]) -> dict[str, Any]:
    """Returns *entry* without null values, which the conversion also treats as absent."""
    return {key: value for key, value in entry.items() if value is not None}


def _indexed_items(value: object) -> list[tuple[int, Any]]:
    return list(enumerate(value)) if isinstance(value, list) else []


def _texts(value: object) -> list[tuple[int, str]]:
    """Returns the strings in *value* with their indices, if it is a list."""
    return [(index, text) for index, text in _indexed_items(value) if isinstance(text, str)]


def _is_number(value: object) -> TypeGuard[int | float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)
