"""Keeps the figures of one node's places in step with their doors and zones.

Every figure is a function of the stored results and corrections. So crossings that arrive late, as
from a node that was off, count as if they had been there in time. Times are UTC microseconds.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec

from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.graph.place import did_you_mean
from edgesdk.history.counts.logs import HOUR_US, SECOND_US, SLOT_US, TimeSpan
from edgesdk.history.counts.periods import CountQuery, UnixPeriod, report_periods
from edgesdk.history.places import occupancy
from edgesdk.history.places.listings import Listing, PlaceDefinition, counted_parts, listings_of
from edgesdk.history.places.logs import (
    CopyCursor,
    CounterState,
    CounterUpdate,
    PlaceCounter,
    analysed_until,
    counters_of,
)
from edgesdk.history.places.occupancy import PlaceSlot, Tally
from edgesdk.history.places.problems import SiteCameras, class_problems, counter_problem
from edgesdk.history.places.report import (
    OccupancyCorrection,
    PlaceFigures,
    PlaceReport,
    PlaceStatus,
    period_figures,
    place_status,
)
from edgesdk.history.places.store import PlaceStore
from edgesdk.support.time_units import MICROSECOND

_BATCH_US = 24 * HOUR_US
_REFRESH_US = 10 * SECOND_US  # divides a minute, so that a reset shows at once
_CLOCK_ERROR_US = 10 * SECOND_US  # a node whose clock is further off reports that
_DEFINITION = msgspec.json.Decoder(PlaceDefinition)


def definitions_of(config: Config, own_name: str) -> dict[str, PlaceDefinition]:
    time_zone = f"{time.tzname} {time.timezone}"
    definitions = {}
    for name, place in config.places.items():
        definitions[name] = PlaceDefinition(place, counters_of(place, config, own_name), time_zone)
    return definitions


class OccupancyEstimator:
    """Computes the places of *node* in *store*. Thread-safe. Methods raise HistoryError.

    Attributes:
        counters: Those of all present and former definitions, so that ``forget`` reaches them.
        statuses: By place, as of the last :meth:`refresh`. Replaced, never mutated.
    """

    def __init__(self, store: PlaceStore, node: str) -> None:
        self.store = store
        self.definitions: Mapping[str, PlaceDefinition] = {}
        self.counters: Sequence[PlaceCounter] = ()
        self.statuses: Mapping[str, PlaceStatus] = {}
        self._node = node
        self._listings: dict[str, list[Listing]] = {}  # by place, also of removed ones
        self._with_doors: dict[str, PlaceDefinition] = {}  # the latest such version, by place
        self._states: dict[str, dict[PlaceCounter, CounterState]] = {}  # by node
        self._recent: dict[str, list[PlaceSlot]] = {}  # those that are not stored yet, by place
        self._refreshed: object = None
        self._refreshed_us = 0

    def define(self, definitions: Mapping[str, PlaceDefinition], now_us: int | None = None) -> None:
        """Applies the places of a configuration from *now_us* on, by default from now."""
        if now_us is None:
            now_us = time.time_ns() // MICROSECOND
        texts = {
            name: msgspec.json.encode(definition).decode()
            for name, definition in definitions.items()
        }
        with self.store.transaction():
            self._follow_renames(definitions)
            self.store.define(texts, now_us)
            self.definitions = definitions
            self._read_versions()

    def _follow_renames(self, definitions: Mapping[str, PlaceDefinition]) -> None:
        """Takes a new place with the counters of one that has just gone for the same place."""
        stored = self.store.definitions()
        known = {*stored, *(name for name, _, _ in self.store.former_definitions())}
        for old_name in sorted(stored.keys() - definitions.keys()):
            counters = set(_DEFINITION.decode(stored[old_name]).counters)
            for name, definition in definitions.items():
                if name not in known and set(definition.counters) == counters:
                    self.store.rename(old_name, name)
                    known.add(name)
                    break

    def _read_versions(self) -> None:
        versions: dict[str, list[tuple[int, PlaceDefinition]]] = defaultdict(list)
        starts_us: dict[str, int] = defaultdict(int)
        created_us: dict[str, int] = defaultdict(int)
        for name, until_us, text in self.store.former_definitions():
            if not text:
                created_us[name] = until_us
                continue
            versions[name].append((starts_us[name], _DEFINITION.decode(text)))
            starts_us[name] = until_us
        for name, definition in self.definitions.items():
            versions[name].append((starts_us[name], definition))

        counters = []
        self._with_doors = {}
        for name in versions:
            for _, definition in versions[name]:
                counters += definition.counters
                if definition.place.doors:
                    self._with_doors[name] = definition
        self._listings = {name: listings_of(versions[name], created_us[name]) for name in versions}
        self.counters = list(dict.fromkeys(counters))

    def expire(self, oldest_us: int) -> None:
        """Deletes the counts, corrections and former doors from before *oldest_us*."""
        with self.store.transaction():
            self.store.expire(oldest_us, self.counters)
            self._read_versions()

    def wanted_from(
        self, node: str, sender: str, *, is_restricted: bool = False
    ) -> list[tuple[PlaceCounter, CopyCursor]]:
        """Returns the counters that *node*, which has the id *sender*, may have."""
        counters = self._counters_on(node, is_restricted=is_restricted)
        with self.store.transaction():
            return [(counter, self.store.cursor(counter, sender)) for counter in counters]

    def _counters_on(self, node: str, *, is_restricted: bool) -> list[PlaceCounter]:
        """A restricted node could invent any camera, so it has only the counters that name it."""
        nodes = (node,) if is_restricted else ("", node)
        return [counter for counter in self.counters if counter.node in nodes]

    def take(self, node: str, update: CounterUpdate, *, is_restricted: bool = False) -> None:
        """Stores an update from *node*, unless no place needs it."""
        with self.store.transaction():
            if update.counter not in self._counters_on(node, is_restricted=is_restricted):
                return
            changed_us = self.store.add(node, update)
            self._states.setdefault(node, {})[update.counter] = update.state
            for name, listings in self._listings.items():
                is_listed = any(listing.counter == update.counter for listing in listings)
                if changed_us is not None and is_listed:
                    self.store.discard_slots(name, changed_us - SLOT_US)

    def forget(self, camera: str, span: TimeSpan, *, dry_run: bool = False) -> int:
        """Applies :meth:`PlaceStore.forget` to all lines and zones of *camera*."""
        with self.store.transaction():
            counters = [counter for counter in self.counters if counter.camera == camera]
            return sum(self.store.forget(counter, span, dry_run=dry_run) for counter in counters)

    def disconnect(self, node: str) -> bool:
        """Forgets the states from *node*, and returns whether there were any. Never waits."""
        return self._states.pop(node, None) is not None

    def correct(self, correction: OccupancyCorrection, now_us: int) -> None:
        """Also raises UsageError."""
        name = correction.place
        if name not in self.definitions:
            remedy = did_you_mean(name, self.definitions) or "; see [places] in its configuration"
            raise UsageError(f"node {self._node} has no place {name!r}{remedy}")
        if not self.definitions[name].place.doors:
            raise UsageError(f"place {name!r} counts what its zones show, so it cannot be set")
        with self.store.transaction():
            self.store.add_correction(name, now_us - 1, correction.occupancy)

    def refresh(self, site: SiteCameras, now_us: int, seconds: float = math.inf) -> None:
        """Updates the figures, and spends about *seconds* on each place's earlier hours."""
        with self.store.transaction():
            inputs = self.store.version(), site, list(self._states), now_us // _REFRESH_US
            if inputs == self._refreshed:
                return

            self._refreshed_us = now_us
            today = report_periods(CountQuery(step="day"), now_us / SECOND_US).today
            statuses = {
                name: self._status(name, site, now_us, seconds) for name in self.definitions
            }
            for status in statuses.values():
                (figures,) = self._figures(status, [today])
                status.visitors_today = figures.came_in
                status.peak_today = figures.peak
            self.statuses = statuses
            self._refreshed = inputs

    def _status(self, name: str, site: SiteCameras, now_us: int, seconds: float) -> PlaceStatus:
        place = self.definitions[name].place
        problems = []
        current_states: list[CounterState] = []
        for counter in self.definitions[name].counters:
            states = self._states_of(counter)
            current_states += filter(None, states.values())
            if problem := counter_problem(counter, states, site):
                problems.append(problem)
        if not problems:
            counted = [state.classes for state in current_states if state.is_analysed]
            problems += class_problems(place.classes, counted)

        is_behind = any(state.is_behind for state in current_states)
        recent = [] if is_behind else self._advance(name, now_us, seconds)
        self._recent[name] = recent
        return place_status(name, self._node, place, recent[-1] if recent else None, problems)

    def _states_of(self, counter: PlaceCounter) -> dict[str, CounterState | None]:
        return {node: self._states.get(node, {}).get(counter) for node in self.store.nodes(counter)}

    def _advance(self, name: str, now_us: int, seconds: float) -> list[PlaceSlot]:
        """Stores the slots that updates of this hour cannot change, and returns the later ones;
        none if *seconds* do not suffice."""
        settled_us = now_us - now_us % HOUR_US - SLOT_US
        if last := self.store.last_slot(name, settled_us):
            start_us = last.start_us + SLOT_US
            tally = last.tally
        elif (first_us := self.store.first_us(name, self._listings[name])) is not None:
            tally = Tally(min(first_us, now_us - 1))
            start_us = tally.since_us - tally.since_us % SLOT_US
        else:
            return []

        deadline_s = time.monotonic() + seconds
        while start_us < settled_us:
            end_us = min(start_us + _BATCH_US, settled_us)
            for slot in self._slots(name, tally, (start_us, end_us), now_us):
                self.store.add_slot(name, slot)
                tally = slot.tally
            start_us = end_us
            if start_us < settled_us and time.monotonic() > deadline_s:
                return []
        return self._slots(name, tally, (start_us, now_us), now_us)

    def _slots(self, name: str, tally: Tally, period: TimeSpan, now_us: int) -> list[PlaceSlot]:
        listings = self._real_listings(name)
        histories = {}
        for counter in {listing.counter for listing in listings}:
            history = self.store.history(counter, period)
            states = self._states_of(counter).values()
            if period[1] == now_us and any(state and state.is_analysed for state in states):
                history = analysed_until(history, now_us + _CLOCK_ERROR_US)
            histories[counter] = history
        parts = counted_parts(listings, histories)

        steps: list[occupancy.OccupancyStep] = []
        counted = list(occupancy.zone_steps(parts, period[0]))
        if with_doors := self._with_doors.get(name):
            steps += occupancy.reset_steps(with_doors.place.reset, period)
            steps += self.store.corrections(name, period)
            counted += occupancy.door_steps(parts, with_doors.place.classes)
        for step in sorted(counted, key=lambda step: step.time_us):
            is_ahead = now_us <= step.time_us < now_us + _CLOCK_ERROR_US
            steps.append(step._replace(time_us=now_us - 1) if is_ahead else step)
        return occupancy.place_slots(steps, parts, tally, period)

    def _real_listings(self, name: str) -> list[Listing]:
        """Omits removed doors without any results, or a wrong name would leave a lasting gap."""
        real_doors = set()
        for listing in self._listings[name]:
            if listing.is_current or self.store.has_results(listing.counter):
                real_doors.add(listing.door)
        return [listing for listing in self._listings[name] if listing.door in real_doors]

    def reports(self, today: UnixPeriod, steps: Sequence[UnixPeriod]) -> list[PlaceReport]:
        """Returns the figures as of the last :meth:`refresh`. There must be some *steps*."""
        reports = []
        with self.store.transaction():
            for status in self.statuses.values():
                total, *periods = self._figures(status, [(steps[0][0], steps[-1][1]), *steps])
                (of_today,) = self._figures(status, [today])
                fields = msgspec.structs.asdict(status)
                reports.append(PlaceReport(today=of_today, total=total, periods=periods, **fields))
        return reports

    def _set_up_us(self, name: str) -> int:
        """Returns the time of a place's first result; 0 if earlier ones have expired."""
        first_us = self.store.first_us(name, self._listings[name]) or 0
        return 0 if self.store.last_slot(name, first_us - first_us % SLOT_US) else first_us

    def _figures(self, status: PlaceStatus, periods: Sequence[UnixPeriod]) -> list[PlaceFigures]:
        """The first of the *periods* includes the others."""
        now_us = self._refreshed_us
        recent = self._recent[status.name]
        first_us, last_us = (unix_s * SECOND_US for unix_s in periods[0])
        stored_period = first_us, min(last_us, recent[0].start_us) if recent else last_us
        slots = self.store.slots(status.name, stored_period) + recent
        starts_us = [slot.start_us for slot in slots]
        set_up_us = self._set_up_us(status.name)

        figures = []
        for period in periods:
            start_us, end_us = (unix_s * SECOND_US for unix_s in period)
            inside = slots[bisect_left(starts_us, start_us) : bisect_left(starts_us, end_us)]
            length_us = max(0, min(end_us, now_us) - start_us)
            figures.append(
                period_figures(
                    inside,
                    length_us,
                    status,
                    is_current=now_us < end_us,
                    before_set_up_us=max(0, set_up_us - start_us),
                )
            )
        return figures
