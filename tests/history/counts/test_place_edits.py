"""An edit of a place loses no visitor, and counts none twice."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import os
import sqlite3
from contextlib import closing

import pytest

from edgesdk.history.counts.logs import SECOND_US
from edgesdk.history.places.report import OccupancyCorrection
from edgesdk.history.places.store import PlaceStore
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.store.archive import Archive
from edgesdk.support.stores import FOLDER_MARK, mark_folder
from tests.history.counts.test_counts import at, site_time_zone, store  # noqa: F401
from tests.history.counts.test_places import IN, site  # noqa: F401
from tests.history.stored import SECOND

ZONES = '[places.shop]\nzones = [{ camera = "front", zone = "till" }]\n'


def place(doors, name="shop"):
    """Returns a place's table. *doors* are words such as ``front``, ``front@node``, ``front:line``
    and, for the opposite direction, ``-front``."""
    tables = []
    for word in doors.split():
        rest, _, node = word.lstrip("-").partition("@")
        camera, _, line = rest.partition(":")
        keys = f'camera = "{camera}", line = "{line or "gate"}"'
        keys += f', node = "{node}"' if node else ""
        keys += ', inward = "out"' if word.startswith("-") else ""
        tables.append(f"{{ {keys} }}")
    return f"[places.{name}]\ndoors = [{', '.join(tables)}]\n"


def enter(camera, first, last, *times):
    store(camera, at(first), at(last), crossings={at(time): IN for time in times})


def edit(site, text, time, *nodes, name="shop"):
    """Applies *text* at *time*, and returns the status then."""
    site.start(text, at(time))
    return site.status(at(time), *nodes, place=name)


def stored_hours(site):
    with site.estimator.store.transaction():
        return site.estimator.store._run("SELECT count(*) FROM hours")[0][0]


@pytest.mark.parametrize(
    ("versions", "visitors"),
    [
        (["front", "back"], 1 + 4),
        (["front", "back", "front"], 1 + 2 + 1),
        (["front", "back", "back front"], 1 + 4 + 2),
        (["front", "front:typo", "front"], 3),
        (["front:typo", "front"], 3),
        (["front", "front@a", "front"], 3),
        (["front@a", "front", "front@a"], 3),
        (["front", "front back"], 3 + 6),
        (["front", "front back", "front"], 3 + 2),
        (["front", "front back", "front back@a"], 3 + 6),
        (["front back", "front"], 3 + 2),
        (["front back:typo", "front"], 3),
        (["front", "front typo", "front"], 3),
        (["front back", "front", "back front"], 3 + 6),
        (["front back", "back@a front@a"], 3 + 6),
        (["-front", "front"], 3),
        (["-front@a", "-front", "front"], 3),
        (["front", "-back"], 1),
        (["front", None, "front"], 3),
        (["front", None, "back"], 1 + 4),
    ],
)
def test_each_period_keeps_its_doors(site, tmp_path, versions, visitors):
    """Each version begins ten minutes after the last. In that time, one visitor takes the front
    door and two the back door."""
    enter(tmp_path / "a/front", "09:00", "09:30", "09:05", "09:15", "09:25")
    times = "09:04", "09:06", "09:14", "09:16", "09:24", "09:26"
    enter(tmp_path / "a/back", "09:00", "09:30", *times)
    for index, doors in enumerate(versions):
        text = place(doors) if doors else ""
        edit(site, text, f"09:{index}0", "a")

    status = site.status(at("09:30"), "a")
    assert (status.visitors_today, status.marks) == (visitors, [])
    assert edit(site, text, "13:00").visitors_today == visitors


@pytest.mark.parametrize(
    ("versions", "visitors"),
    [
        (["back", "front"], 1 + 1),
        (["back", "front:typo", "front"], 1 + 1),
        (["front", "back", "front"], 1),
        (["back", "back:renamed"], 3 + 1),
    ],
)
def test_a_new_door_that_is_corrected_leaves_the_time_before_the_place(
    site, tmp_path, versions, visitors
):
    enter(tmp_path / "a/front", "09:00", "10:30", "09:05")
    enter(tmp_path / "a/back", "09:00", "10:30", "09:10", "09:20", "09:30", "10:05")
    for index, doors in enumerate(versions):
        status = edit(site, place(doors), f"10:{index}0", "a")
    assert status.visitors_today == visitors


def test_a_replaced_board_leaves_its_visitors_until_they_expire(site, tmp_path):
    enter(tmp_path / "a/front", "09:00", "09:10", "09:01", "09:02")
    enter(tmp_path / "b/front", "09:10:10", "09:30", "09:12", "09:25")
    edit(site, place("front@a"), "09:10", "a")

    status = edit(site, place("front@b"), "09:20", "b")
    assert (status.visitors_today, status.occupancy, status.marks) == (3, 3, [])
    assert edit(site, place("front@a"), "09:30", "b").visitors_today == 4

    edit(site, "", "09:40")
    site.estimator.expire(at("08:00") * SECOND_US)
    assert stored_hours(site) > 0
    site.estimator.expire(at("11:00") * SECOND_US)
    assert (stored_hours(site), site.estimator.counters) == (0, [])


def test_a_renamed_line_continues_its_door_beside_an_added_one(site, tmp_path):
    enter(tmp_path / "a/front", "09:10:10", "09:20", "09:12")
    for file in tmp_path.glob("a/front/*/*/door.jsonl"):
        file.write_text(file.read_text().replace('"gate"', '"entrance"'))
    enter(tmp_path / "a/front", "09:00", "09:10", "09:01")
    for file in tmp_path.glob("a/front/*/*/door.jsonl"):
        lines = file.read_text().splitlines(keepends=True)
        file.write_text("".join(sorted(lines, key=lambda line: '"entrance"' in line)))
    enter(tmp_path / "a/back", "09:00", "09:20", "09:02")

    edit(site, place("front"), "09:10", "a")
    status = edit(site, place("back front:entrance"), "09:20", "a")
    assert (status.visitors_today, status.marks) == (3, [])


def test_choosing_a_node_takes_its_namesakes_out_of_the_past(site, tmp_path):
    enter(tmp_path / "a/front", "09:00", "09:10", "09:01")
    enter(tmp_path / "b/front", "09:00", "09:10", "09:03", "09:05")
    assert edit(site, place("front"), "09:09", "a", "b").visitors_today == 3
    assert edit(site, place("front@b"), "09:10", "a", "b").visitors_today == 2


def test_a_renamed_place_keeps_its_former_doors_and_corrections(site, tmp_path):
    enter(tmp_path / "a/front", "09:00", "09:10", "09:01")
    enter(tmp_path / "b/back", "09:10", "09:20", "09:12")
    edit(site, place("front"), "09:10", "a")
    site.estimator.correct(OccupancyCorrection("shop", 7), at("09:10") * SECOND_US)
    edit(site, place("back"), "09:11", "b")

    for name in ("store", "shop"):
        status = edit(site, place("back", name), "09:20", "b", name=name)
        assert (status.visitors_today, status.occupancy) == (2, 8)


def test_doors_and_zones_keep_their_own_periods(site, tmp_path):
    crossings = {at("09:01"): IN, at("09:02"): IN}
    store(tmp_path / "a/front", at("09:00"), at("11:10"), entries={at("10:30"): "person"})
    store(tmp_path / "a/back", at("09:00"), at("11:10"), crossings=crossings)
    edit(site, place("back"), "09:30", "a")
    edit(site, ZONES, "09:50", "a")
    status = site.status(at("10:50"), "a")
    assert (status.occupancy, status.visitors_today, status.marks) == (0, 2, [])
    hour = at("10:00"), at("11:00")
    assert site.estimator.reports(hour, [hour])[0].total.came_in is None

    status = edit(site, place("back"), "11:05", "a")
    assert (status.occupancy, status.marks) == (2, [])
    assert site.peaks(at("09:00"), 3) == [2, 1, 2]


def test_a_removed_zone_stays_in_its_area(site, tmp_path):
    for camera in ("front", "back"):
        store(tmp_path / "a" / camera, at("09:00"), at("09:02"), entries={at("09:01"): "person"})
    both = """places.shop.zones = [
        { camera = "front", zone = "till", area = "hall" },
        { camera = "back", zone = "till", area = "hall" }]"""
    edit(site, both, "09:01", "a")
    assert edit(site, ZONES, "09:02", "a").peak_today == 1


@pytest.mark.parametrize("text", [place("back"), ""])
@pytest.mark.parametrize(("start", "visitors"), [("09:04", 1), ("00:00", None)])
def test_forget_reaches_a_former_door(site, tmp_path, text, start, visitors):
    enter(tmp_path / "a/front", "09:00", "09:06", "09:01", "09:05")
    mark_folder(tmp_path / "a", 1)
    os.utime(tmp_path / "a" / FOLDER_MARK, (0, 0))
    edit(site, place("front"), "19:00", "a")
    edit(site, text, "20:00", "a")

    forget_span(Archive(tmp_path / "a"), ["front"], at(start) * SECOND, at("12:00") * SECOND)
    edit(site, text, "20:01", "a")
    assert edit(site, place("front"), "20:02").visitors_today == visitors


def test_forget_reaches_the_counts_of_a_node_that_is_gone(site, tmp_path):
    enter(tmp_path / "a/front", "09:00", "09:06", "09:01", "09:05")
    edit(site, place("front@a"), "19:00", "a")
    edit(site, place("front@b"), "20:00")

    span = at("09:04") * SECOND_US, at("09:06") * SECOND_US
    for dry_run, visitors in ((True, 2), (False, 1)):
        assert site.estimator.forget("front", span, dry_run=dry_run) == 1
        assert site.status(at("20:00")).visitors_today == visitors


@pytest.mark.parametrize(
    ("options", "version"), [({"migrates": False}, 1), ({"is_copy": True}, 1), ({}, 2)]
)
def test_only_the_node_migrates_the_file_of_an_earlier_release(site, tmp_path, options, version):
    site.start(place("front"))
    file = tmp_path / "places.sqlite"
    with closing(sqlite3.connect(file)) as database:
        database.executescript("DROP TABLE former_definitions; PRAGMA user_version = 1;")

        with closing(PlaceStore(file, **options)) as opened, opened.transaction():
            assert list(opened.definitions()) == ["shop"]
            if "migrates" not in options:
                assert opened.former_definitions() == []
        assert database.execute("PRAGMA user_version").fetchone() == (version,)
