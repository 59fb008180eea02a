"""Heat maps add up the seconds of stored tracks, through the event caches."""

import json

import numpy as np
import pytest

from edgesdk.history.events import cache
from edgesdk.history.events.heat import COLUMNS
from edgesdk.history.events.heat_maps import read_heat_map
from edgesdk.history.events.result_worker import refresh_hour
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_folders import results_of
from tests.history.scenes import store_tracks
from tests.history.stored import SECOND
from tests.history.web_nodes import START, WebNodes, store_visit

QUARTER_US = 900_000_000
START_US = START // 1000


def standing(start_s, seconds, label):
    """Returns a frame for each 10 s, as behind a gate. The box then stays at one place."""
    return [
        (START + at_s * SECOND, {1: label}) for at_s in range(start_s, start_s + seconds + 1, 10)
    ]


def heat(root, quarters=(0, 2), label=""):
    period = [START_US + quarter * QUARTER_US for quarter in quarters]
    return read_heat_map(Archive(root), "door", period, label, may_write=True)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["lines", "chunks", "packed"])
def test_each_second_counts_once_at_the_foot_of_its_box(tmp_path, monkeypatch, form):
    for app in ("people", "again"):
        store_tracks(
            tmp_path / "door", standing(0, 60, "person") + standing(1000, 30, "car"), app=app
        )
    (hour,) = Archive(tmp_path).hours()
    if form == "packed":
        pack_hour(hour.folder)
    for files in cache.result_files(str(hour.folder)) if form == "chunks" else ():
        monkeypatch.setattr(cache, "_CHUNK_BYTES", 1)
        cached = cache.updated(files, None)
        cache.save_cache(files, cached)
        assert cache.read_cache(files).summary == cached.summary

    for _ in ("new", "cached"):
        whole = heat(tmp_path)
        assert (sum(whole.seconds), whole.classes) == (90, ["car", "person"])
        assert divmod(int(np.argmax(whole.seconds)), COLUMNS) == (24, 8)
    assert sum(heat(tmp_path, (1, 2)).seconds) == sum(heat(tmp_path, label="car").seconds) == 30

    store_tracks(tmp_path / "door", standing(1100, 10, "car"), app="again")
    assert sum(heat(tmp_path).seconds) == 100


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["after the names are listed", "before the lines are read"])
def test_a_map_is_whole_if_its_hour_is_packed_while_it_is_read(tmp_path, monkeypatch, moment):
    store_tracks(tmp_path / "door", standing(0, 60, "person"))
    (hour,) = Archive(tmp_path).hours()

    def pack_after_listing(folder):
        names = results_of(folder)
        pack_hour(hour.folder)
        return names

    def read_after_packing(*arguments, **options):
        pack_hour(hour.folder)
        return cache.summarise_apart(*arguments, **options)

    if moment == "after the names are listed":
        monkeypatch.setattr(cache, "results_of", pack_after_listing)
    else:
        monkeypatch.setattr("edgesdk.history.events.heat_maps.summarise_apart", read_after_packing)
    first = heat(tmp_path)
    assert (first.complete, sum(first.seconds)) == (True, 60)
    assert sum(heat(tmp_path).seconds) == 60


@pytest.mark.parametrize("interval_s", [1, 10])
def test_an_object_that_has_left_during_dropped_frames_gets_no_time_for_them(tmp_path, interval_s):
    seen = [(START + n * SECOND, {1: "person"}) for n in range(0, 21, interval_s)]
    later = [(START + 50 * SECOND + n * SECOND // 5, {}) for n in range(3)]
    store_tracks(tmp_path / "door", seen + later)
    assert sum(heat(tmp_path).seconds) == 20 + interval_s


def test_a_slow_camera_gives_each_sighting_its_whole_interval(tmp_path):
    tracks = [{1: "person"}, {1: "person"}, {}, {2: "person"}, {}]
    store_tracks(tmp_path / "door", [(START + 2 * n * SECOND, one) for n, one in enumerate(tracks)])
    assert sum(heat(tmp_path).seconds) == 6


def test_the_short_first_interval_of_a_slow_camera_shortens_no_later_one(tmp_path):
    tracks = [{}, {}, {}, {1: "person"}, {}]
    frames = [(START + (1 + 5 * n) * SECOND, one) for n, one in enumerate(tracks)]
    store_tracks(tmp_path / "door", [(START, {}), *frames])
    assert sum(heat(tmp_path).seconds) == 5


def test_dropped_frames_do_not_count_for_a_track_whose_id_is_used_again(tmp_path):
    tracks = [{1: "person"}] * 5 + [{}] * 20 + [{1: "person"}] * 5 + [{}]
    times = [START + n * SECOND // 5 + (n >= 5) * 30 * SECOND for n in range(len(tracks))]
    store_tracks(tmp_path / "door", list(zip(times, tracks, strict=True)))
    assert sum(heat(tmp_path).seconds) == pytest.approx(0.8 + 1 + 1)


def test_a_missed_detection_behind_a_gate_costs_only_its_own_pause(tmp_path):
    moving = [(START, {1: "person"}), (START + SECOND // 5, {1: "person"})]
    still = [(START + 10 * SECOND, {}), *standing(20, 10, "person")]
    store_tracks(tmp_path / "door", moving + still)
    assert sum(heat(tmp_path).seconds) == 20


@pytest.mark.slow
def test_a_first_map_skips_the_events_and_equals_that_of_whole_caches(tmp_path):
    # The line alone has an output in one frame, and nothing has in another.
    frames = [(START + n * SECOND, {1: "car", n // 4 + 2: "person"}) for n in range(20)]
    line = {"type": "line_count", "in": 0, "out": 0, "crossed": [], "crossings": []}
    store_tracks(tmp_path / "door", frames[::-1], extra={at: {"gate": line} for at, _ in frames})
    (file,) = tmp_path.rglob("*.jsonl")
    records = list(map(json.loads, file.read_text().splitlines()))
    records[5]["outputs"] = {"gate": line}
    records[9].update(outputs=None, state="dropped")
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    (unpacked,) = cache.result_files(str(file.parent))
    expected = cache.updated(unpacked, None).heat
    pack_hour(file.parent)
    (files,) = cache.result_files(str(file.parent))

    first = heat(tmp_path)
    assert cache.read_cache(files, only_heat=True).heat == expected
    assert (cache.read_header(files), cache.read_cache(files)) == (None, None)
    assert heat(tmp_path) == first

    refresh_hour(files.folder)
    assert cache.read_cache(files).summary.events
    assert heat(tmp_path) == first
    assert (first.complete, sum(first.seconds)) == (True, 36)


@pytest.mark.slow
def test_heat_and_paths_travel_only_as_far_as_frames(tmp_path):
    for camera in ("door", "safe"):
        store_visit(tmp_path / "north" / camera, 0, "person")
    period = {"node": "north", "from": START_US // 1000, "to": START_US // 1000 + 1}
    with WebNodes(tmp_path) as nodes:
        nodes.start()
        south = nodes.client("south")
        assert sum(south.get("/past/door/heat", params=period).json()["seconds"]) == pytest.approx(
            1.8
        )
        assert "stay on their node" in south.get("/past/safe/heat", params=period).text
        refusal = south.post("/cameras/safe@north/paths", json={"with_paths": True}).json()[
            "refusal"
        ]
        assert "keeps its paths on north" in refusal
