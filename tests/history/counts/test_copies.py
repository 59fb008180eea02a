"""The counts of a shared camera are right on every node, whatever has happened to the others."""

import json
import random
import shutil
import time

import pytest

from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.cluster_events import merge_events
from edgesdk.history.counts.camera_counts import CameraCopy, CameraCounts
from edgesdk.history.counts.copies import SourcedLog, mark_as_shared, read_copies
from edgesdk.history.counts.logs import HOUR_US, CounterLog
from edgesdk.history.counts.repeats import combined
from edgesdk.history.events.index import EventIndex
from edgesdk.history.operations import HistoryOperations
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.store.archive import Archive
from edgesdk.history.web_view import HistoryPage
from edgesdk.support.time_units import DAY, HOUR, MILLISECOND, SECOND
from tests.history.stored import StoringNode
from tests.site.sharing.simulation import SimulatedSite
from tests.site.sharing.test_failover import disturb

# Noon of the day before yesterday, and a minute before it, so that runs span two hours.
NOON_NS = (time.time_ns() // DAY - 2) * DAY + 12 * HOUR
START_NS = NOON_NS - 60 * SECOND
HOURS_US = [NOON_NS // 1000 - HOUR_US, NOON_NS // 1000]


class CountingNode:
    """Has a history, in which it stores the results of the line ``gate`` of the camera ``door``."""

    def __init__(self, folder, name, results_ns=None, is_shared=True):
        self.root = folder / name
        self.storing = StoringNode(
            self.root, folder / f"{name}.state", {"door": None}, results_ns=results_ns
        )
        self.folder = self.storing.folders.claim("door")
        if is_shared:
            mark_as_shared(self.folder, "door", ("a", "b"))
        self.incarnation = 0
        self._totals = {"in": 0, "out": 0}
        self._sequence = 0

    def analyse(self, utc_ns, directions=(), **values):
        self._sequence += 1
        crossings = []
        for direction in directions:
            self._totals[direction] += 1
            track = sum(self._totals.values())
            crossings.append({"track_id": track, "label": "car", "direction": direction, **values})
        crossed = [crossing["track_id"] for crossing in crossings]
        gate = {"type": "line_count", **self._totals, "crossed": crossed, "crossings": crossings}
        record = {
            "app": "cars",
            "camera": self.folder.name,
            "incarnation": self.incarnation,
            "sequence": self._sequence,
            "state": "ok",
            "captured": {"utc_ns": utc_ns, "mono_ns": utc_ns},
            "width": 160,
            "height": 120,
            "outputs": {"gate": gate},
        }
        file = hour_folder(self.folder, utc_ns) / "cars.jsonl"
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as lines:
            print(json.dumps(record), file=lines)

    def counts(self):
        index = EventIndex(Archive(self.root), lambda *_: True)
        return CameraCounts("door", self.folder, index)

    def send_to(self, *others):
        copy = self.counts().export(HOURS_US)
        for other in others:
            other.counts().store(copy)

    def total(self):
        first_day = time.strftime("%Y-%m-%d", time.gmtime((START_NS - DAY) / SECOND))
        report = HistoryPage(self.root, lambda: None).counts({"from": first_day})
        totals = [(one.total.came_in or 0, one.total.went_out or 0) for one in report.counters]
        assert len(totals) <= 1
        return totals[0] if totals else (0, 0)

    def events(self):
        access = CameraAccess(self.root, None)
        access.owner = self.storing.folders.owner
        access.node = self.root.name
        operations = HistoryOperations(Archive(self.root), lambda: None, access)
        return operations.run("events", {"kind": "crossing", "limit": 5000})


def count_cars(node, seconds, cars):
    """Analyses a frame in each of the *seconds* after the start. A car comes in at some."""
    for second in seconds:
        node.analyse(START_NS + second * SECOND, ["in"] * cars.count(second))


@pytest.fixture
def pair(tmp_path):
    return CountingNode(tmp_path, "a"), CountingNode(tmp_path, "b")


class WatchedSite(SimulatedSite):
    """Sends cars past the camera, and has each owner store those that it sees."""

    def __init__(self, folder, names, seed):
        super().__init__({"door": tuple(names)}, seed)
        self.histories = {name: CountingNode(folder, name) for name in names}
        self.seen = {"in": 0, "out": 0}
        self._zero_ns = self.now_ns
        self._tenures = {}
        self._clock_errors_ns = {n: self.random.randint(-100, 100) * MILLISECOND for n in names}

    def run(self, seconds, camera=None):
        for _ in range(int(seconds * 4)):
            super().run(0.25)
            self._analyse_frame()

    def _analyse_frame(self):
        owners = self.owners("door")
        tenures = {name: self.nodes[name].coordinator.roles["door"].since_ns for name in owners}
        # A tracker needs a few frames before a crossing, and a few after it.
        settled = [name for name in owners if self.now_ns - tenures[name] > SECOND]
        has_car = bool(settled) and self.random.random() < 0.1
        cars = self.random.choices(["in", "out"], k=self.random.randint(1, 2)) if has_car else []
        for direction in cars:
            self.seen[direction] += 1

        for name in owners:
            history = self.histories[name]
            history.incarnation += self._tenures.get(name) != tenures[name]
            self._tenures[name] = tenures[name]
            utc_ns = START_NS + self.now_ns - self._zero_ns + self._clock_errors_ns[name]
            history.analyse(utc_ns, cars if name in settled else [])

    def exchange(self):
        for name in self.nodes:
            peers = [peer for peer in self.nodes if peer != name and self._is_linked(name, peer)]
            self.histories[name].send_to(*(self.histories[peer] for peer in peers))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_failures_leave_each_car_counted_once_on_every_node(tmp_path, seed):
    chance = random.Random(seed)
    names = list("abcde"[: 2 + seed % 4])
    site = WatchedSite(tmp_path, names, seed)
    site.start(*names)
    for round_number in range(15):
        site.run(chance.choice([2, 8, 20]))
        disturb(site, names, chance)
        if chance.random() < 0.3:  # the cable to the camera is out, and the connection survives
            site.unreachable = {(chance.choice(names), "door")}
            site.run(chance.uniform(3, 14))
            site.unreachable = set()
        if round_number % 5 == 0:
            site.exchange()

    site.cut_off = set()
    site.start(*(name for name in names if name not in site.nodes))
    site.run(20)
    site.exchange()
    truth = site.seen["in"], site.seen["out"]
    assert [history.total() for history in site.histories.values()] == [truth] * len(names)

    pages = {name: history.events() for name, history in site.histories.items()}
    directions = [event.direction for event in merge_events(pages, {}, 5000, "a")["events"]]
    assert (directions.count("in"), directions.count("out")) == truth


def test_what_the_standby_saw_during_a_pause_of_the_owner_stands(pair):
    owner, standby = pair
    count_cars(owner, [*range(10), *range(22, 40)], [9, 23, 30])
    count_cars(standby, range(15, 25), [17, 17, 23])
    standby.send_to(owner)
    owner.send_to(standby)
    assert owner.total() == standby.total() == (5, 0)


def zone(times_s, first_s, last_s):
    counted = [(round(time_s * 1e6), "car", "in") for time_s in times_s]
    return CounterLog("zone", counted, [(round(first_s * 1e6), round(last_s * 1e6))], [])


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        (zone([9.9], 0, 10), zone([10.1], 9.8, 20), 2),  # a handover
        (zone([20, 40], 0, 90), zone([24, 44], 14, 64), 2),  # a clock that is 4 s ahead
        (zone([5], 0, 90), zone([30.2], 30, 60), 1),  # a car that was in the zone already
        (zone([50], 0, 90), zone([50, 50], 30, 60), 2),
    ],
)
def test_counts_are_paired_only_where_both_nodes_analysed(first, second, count):
    assert len(combined({"a": first, "b": second}).counted) == count
    assert len(combined({"b": first, "a": second}).counted) == count


def test_a_third_node_gets_a_dead_ones_counts_and_a_restored_one_its_own(pair, tmp_path):
    first, second = pair
    count_cars(first, range(10), [5])
    shutil.copytree(first.root, tmp_path / "backup")
    count_cars(first, range(10, 90), [20, 80])
    first.send_to(second)
    second.send_to(first)
    assert not list(first.root.rglob("copies.counts"))

    shutil.rmtree(first.root)
    shutil.copytree(tmp_path / "backup", first.root)
    first.send_to(second)
    third = CountingNode(tmp_path, "c")
    second.send_to(first, third)
    assert first.total() == second.total() == third.total() == (3, 0)


def test_a_forgotten_span_leaves_the_copies_and_does_not_return(pair, tmp_path):
    first, second = pair
    was_off = CountingNode(tmp_path, "c")
    count_cars(first, range(90), [5, 20, 80])
    first.send_to(second, was_off)

    span = START_NS + 10 * SECOND, START_NS + 85 * SECOND
    assert forget_span(Archive(second.root), ["door"], *span, dry_run=True).copied_counts == 2
    forget_span(Archive(first.root), ["door"], *span)
    first.send_to(second)
    was_off.send_to(first, second)
    assert first.total() == second.total() == (1, 0)
    second.send_to(was_off)
    assert was_off.total() == (1, 0)


def test_copies_expire_with_the_results_and_are_then_refused(pair, tmp_path):
    first, second = pair
    count_cars(first, range(90), [5])
    first.send_to(second)
    second.storing.folders.settings = second.storing.folders.settings._replace(results_ns=HOUR)
    now_ns = time.time_ns()
    second.storing.run_until(now_ns, now_ns + 72 * HOUR)
    first.send_to(second)
    assert not list(second.folder.glob("*-*"))


def test_an_unchanged_copy_is_not_written_and_a_damaged_one_is_replaced(pair):
    first, second = pair
    count_cars(first, range(30), [5])
    first.send_to(second)
    (file,) = second.root.rglob("copies.counts")
    inode = file.stat().st_ino
    first.send_to(second)
    assert file.stat().st_ino == inode

    file.write_bytes(file.read_bytes()[:40])
    first.send_to(second)
    assert second.total() == (1, 0)

    file.write_bytes(b"edgesdk copies 2\nlater")
    with pytest.raises(HistoryError, match="format version 2"):
        first.send_to(second)
    assert file.read_bytes().endswith(b"later")


def test_a_copy_cannot_reach_beyond_its_hour(pair):
    node, _ = pair
    hour_us = HOURS_US[0]
    log = CounterLog("line", [(1, "car", "in"), (hour_us, "x" * 5000, "in")], [(0, 1 << 62)], [])
    node.counts().store(CameraCopy("door", [], [(hour_us, [SourcedLog("x", "cars", "gate", log)])]))
    (stored,) = read_copies(hour_folder(node.folder, hour_us * 1000))
    assert stored.log.analysed == [(hour_us, hour_us + HOUR_US - 1)]
    assert node.total() == (1, 0)
