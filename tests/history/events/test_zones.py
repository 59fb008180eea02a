"""An event names the zones that its track entered, and never those of another track."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import Config, HistoryConfig, NodeConfig
from edgesdk.history.events import cache as event_cache
from edgesdk.history.events import index as event_index
from edgesdk.history.sql.query import ask, pack_hour
from edgesdk.history.sql.result_sql import OTHER_FIELDS, connect
from edgesdk.history.store.column_types import BUILT_IN
from edgesdk.history.web_view import HistoryPage
from tests.history.events.test_events import TOP, pack
from tests.history.scenes import seen, store_tracks
from tests.history.stored import HOUR, SECOND

LEFT = [(0.0, 0.0), (0.5, 0.0), (0.5, 1.0), (0.0, 1.0)]
RIGHT = [(0.5, 0.0), (1.0, 0.0), (1.0, 1.0), (0.5, 1.0)]
ALL = [(0.0, 0.0), (1.0, 0.0), (1.0, 1.0), (0.0, 1.0)]


def listed(root: Path, **query: Any) -> list[tuple[str, int, list[str]]]:
    events = HistoryPage(root, lambda: None).events(query)["events"]
    return sorted((event.label, event.track, event.zones) for event in events)


@edge.operator(version=1)
def person_and_car(frame) -> edge.Detections:
    boxes = np.array([[0.1, 0.2, 0.3, 0.8], [0.7, 0.2, 0.9, 0.8]], np.float32)
    boxes *= frame.shape[1::-1] * 2
    scores, classes = np.full(2, 0.9, np.float32), np.arange(2, dtype=np.int32)
    return edge.Detections(boxes, scores, classes, ("person", "car"))


@edge.app(deadline="30s")
def several_zones(camera):
    tracks = camera.apply(person_and_car).track()
    return {
        "tracks": tracks,
        "objects": tracks.count(),
        '=Café "A"': tracks.zone_count(polygon=LEFT),
        "state": tracks.dwell(polygon=ALL, confirm=1),  # also the name of an SQL column
        "State": tracks.filter(classes=["car"]).zone_count(polygon=ALL),
        "in view": tracks.dwell(),
    }


@edge.app(deadline="30s")
def only_zones(camera):
    tracks = camera.apply(person_and_car).track()
    return {"left": tracks.zone_count(polygon=LEFT), "all": tracks.dwell(polygon=ALL)}


@edge.app(deadline="30s")
def counts(camera):
    tracks = camera.apply(person_and_car).track()
    return {"objects": tracks.count(), "left": tracks.zone_count(polygon=LEFT)}


@edge.app(deadline="30s")
def some_tracks(camera):
    tracks = camera.apply(person_and_car).track()
    return {"cars": tracks.filter(classes=["car"]), "all": tracks.zone_count(polygon=ALL)}


def _two_trackers(camera):
    detections = camera.apply(person_and_car)
    return (detections.filter(classes=[label]).track() for label in ("person", "car"))


@edge.app(deadline="30s")
def two_trackers(camera):
    people, cars = _two_trackers(camera)
    zones = {"left": people.zone_count(polygon=LEFT), "right": cars.dwell(polygon=RIGHT)}
    return {"people": people, "cars": cars, **zones}


@edge.app(deadline="30s")
def other_tracker(camera):
    people, cars = _two_trackers(camera)
    return {"cars": cars, "left": people.zone_count(polygon=LEFT)}


@edge.app(deadline="30s")
def two_hidden_trackers(camera):
    people, cars = _two_trackers(camera)
    return {"left": people.zone_count(polygon=LEFT), "right": cars.zone_count(polygon=RIGHT)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("app", "expected"),
    [
        (
            several_zones,
            [("car", 2, ["State", "state"]), ("person", 1, ['=Café "A"', "state"])],
        ),
        (only_zones, [("", 1, ["all", "left"]), ("", 2, ["all"])]),
        (counts, [("", 1, ["left"]), ("", 2, [])]),
        (some_tracks, [("", 1, ["all"]), ("car", 2, ["all"])]),
        (two_trackers, [("car", 1, ["right"]), ("person", 1, ["left"])]),
        (other_tracker, [("", 1, ["left"]), ("car", 1, [])]),
        (two_hidden_trackers, [("", 1, ["left"]), ("", 1, ["right"])]),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_a_nodes_events_name_their_zones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, app: Any, expected: list[Any]
) -> None:
    root = tmp_path / "history"
    history = HistoryConfig(path=str(root), free="0%")
    config = Config(node=NodeConfig(state=str(tmp_path / "state")), history=history)
    with edge.start_node(config, [app], {"door": "synthetic:?pace=fast"}, frames=8) as node:
        assert len(list(node.results())) == 8
    assert listed(root) == expected
    monkeypatch.setattr(event_cache, "_CHUNK_BYTES", 1)
    assert listed(root) == expected, "read line by line"
    pack(root)
    assert not list(root.rglob("*.jsonl"))
    assert listed(root) == expected, "packed"
    for zone in {zone for *_, zones in expected for zone in zones}:
        assert listed(root, zone=zone) == [event for event in expected if zone in event[2]]


def zone_count(total: int, *inside: int) -> dict[str, Any]:
    return {"type": "zone_count", "now": len(inside), "total": total, "inside": inside}


def former_count(now: int, total: int) -> dict[str, Any]:
    return {"type": "zone_count", "now": now, "total": total}


def dwell(seconds: dict[int, float]) -> dict[str, Any]:
    tracks = [{"track_id": track, "seconds": stayed} for track, stayed in seconds.items()]
    return {"type": "dwell", "tracks": tracks, "now": len(tracks), "mean": None, "max": None}


def store(root: Path, *frames: tuple[dict[int, str], dict[str, Any]]) -> None:
    """Stores a result per second from TOP, each with classes by track id and further outputs."""
    for second, (tracks, outputs) in enumerate(frames):
        at = TOP + second * SECOND
        store_tracks(root / "door", [(at, tracks)], extra={at: outputs})


PERSON, PEOPLE, MIXED = {1: "person"}, {1: "person", 2: "person"}, {1: "person", 2: "car"}
_BOX = {"box": [1, 1, 9, 9], "score": 0.9, "label_id": 0}
CARS = {"cars": {"type": "detections", "items": [{**_BOX, "label": "car", "track_id": 1}]}}
UNSEEN = {"objects": {"type": "count", "now": 2, "total": 2, "new": [1, 9]}}
EARLIER_RESULTS = {
    "all in view are inside": (
        [(PERSON, {"z": former_count(1, 1)}), (PEOPLE, {"z": former_count(1, 1)})],
        [("person", 1, ["z"]), ("person", 2, [])],
    ),
    "one of two is inside": (
        [(PEOPLE, {"z": former_count(1, 1)})],
        [("person", 1, []), ("person", 2, [])],
    ),
    "the zone has more tracks than the output": (
        [(PERSON, {"z": former_count(1, 1)}), ({}, {"z": former_count(1, 1)})],
        [("person", 1, [])],
    ),
    "a track appears while the total stays": (
        [(PEOPLE, {"z": former_count(1, 1)}), ({3: "dog"}, {"z": former_count(1, 1)})],
        [("dog", 3, []), ("person", 1, []), ("person", 2, [])],
    ),
    "a counter has further tracks": (
        [(PERSON, {"z": former_count(1, 1), **UNSEEN})],
        [("", 9, []), ("person", 1, [])],
    ),
    "either tracker fits the count": (
        [(PERSON, {"z": former_count(1, 1), **CARS})],
        [("car", 1, []), ("person", 1, [])],
    ),
    "dwell confirms an entry": (
        [(MIXED, {"z": dwell({})}), (MIXED, {"z": dwell({1: 1.0})})],
        [("car", 2, []), ("person", 1, ["z"])],
    ),
    "dwell omits a track": (
        [(PEOPLE, {"z": dwell({1: 0.0})})],
        [("person", 1, ["z"]), ("person", 2, [])],
    ),
    "dwell of a class in the whole frame": (
        [(MIXED, {"z": dwell({1: 0.0})}), (MIXED, {"z": dwell({1: 1.0})})],
        [("car", 2, []), ("person", 1, [])],
    ),
    "dwell that began in an earlier hour": (
        [(PERSON, {"z": dwell({1: 60.0})}), (PERSON, {"z": dwell({1: 61.0})})],
        [("person", 1, [])],
    ),
    "either tracker fits the dwell": (
        [(PERSON, {"z": dwell({}), **CARS}), (PERSON, {"z": dwell({1: 1.0}), **CARS})],
        [("", 1, ["z"]), ("car", 1, []), ("person", 1, [])],
    ),
    "dwell without tracks": (
        [({}, {"z": dwell({})}), ({}, {"z": dwell({1: 1.0})})],
        [("", 1, ["z"])],
    ),
    "a custom output with the same fields": (
        [(PERSON, {"z": {"type": "mine", "now": 1, "total": 1, "inside": [1]}})],
        [("person", 1, [])],
    ),
}


def pack_as_earlier_release(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Packs as releases up to 7956fbe8 did: without ``inside``, metadata or the other fields."""
    with monkeypatch.context() as patch:
        # The last field goes first, so that they are restored in their order.
        for field in ("unmeasured", "exits", "stays", "entries", "inside"):
            patch.delitem(BUILT_IN["zone_count"].fields, field)
        (lines,) = root.rglob("*.jsonl")
        pack_hour(lines.parent)
    (file,) = root.rglob("*.parquet")
    columns = f"SELECT * EXCLUDE (\"{OTHER_FIELDS}\") FROM '{file}'"
    connect().execute(f"COPY ({columns}) TO '{file}.old' (FORMAT parquet)")
    Path(f"{file}.old").replace(file)


@pytest.mark.parametrize("packed", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("case", EARLIER_RESULTS)
def test_results_of_earlier_releases_get_the_zones_that_they_prove(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str, packed: bool
) -> None:
    frames, expected = EARLIER_RESULTS[case]
    store(tmp_path, *frames)
    if packed:
        pack_as_earlier_release(tmp_path, monkeypatch)
        pack(tmp_path)
    assert listed(tmp_path) == expected


@pytest.mark.slow
def test_results_with_and_without_ids_share_files_and_queries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_tracks(
        tmp_path / "door", [(TOP - HOUR, {5: "cat"})], extra={TOP - HOUR: {"z": former_count(1, 1)}}
    )
    pack_as_earlier_release(tmp_path, monkeypatch)
    store(
        tmp_path,
        ({7: "dog"}, {"z": former_count(1, 1)}),
        (MIXED, {"z": zone_count(2, 2)}),
    )
    for _ in ("lines", "packed"):
        rows = ask(tmp_path, "SELECT z.now, z.inside FROM people ORDER BY time").rows
        assert list(map(tuple, rows)) == [(1, None), (1, None), (1, [2])]
        assert [label for label, *_ in listed(tmp_path, zone="z")] == ["car", "cat", "dog"]
        pack(tmp_path)


@pytest.mark.parametrize("stored", ["lines", "packed", "last minutes"])
def test_a_track_has_the_zones_of_all_its_hours_and_applications(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored: str
) -> None:
    frames = seen(TOP - 3 * SECOND, 6, MIXED)
    before, after = frames[1][0], frames[4][0]
    store_tracks(tmp_path / "door", frames, extra={before: {"gate": zone_count(1, 1)}})
    store_tracks(tmp_path / "door", frames, app="other", extra={after: {"porch": zone_count(1, 1)}})
    expected = [("person", 1, ["gate", "porch"])]
    if stored == "packed":
        pack(tmp_path)
    elif stored == "last minutes":
        monkeypatch.setattr(event_index, "_BACKLOG_BYTES", 0)
        monkeypatch.setattr(event_index, "_INLINE_BYTES", 0)
        monkeypatch.delattr(event_index.EventIndex, "_cached_events")
    assert listed(tmp_path) == [("car", 2, []), *expected]
    assert listed(tmp_path, zone="gate") == listed(tmp_path, zone="porch") == expected
    assert stored == "last minutes" or listed(tmp_path, zone="Porch") == []


def test_a_cache_without_zones_is_rebuilt(tmp_path: Path) -> None:
    store(tmp_path, (PERSON, {"z": zone_count(1, 1)}))
    (files,) = event_cache.result_files(str(next(tmp_path.rglob("*.jsonl")).parent))
    header, summary, *_ = json.loads(msgspec.json.encode(event_cache.updated(files, None)))
    del header["zones"], summary["events"][0][-1], header["outline"]["events"][0][-1]
    former = f"edgesdk events 1\n{json.dumps(header)}\n{json.dumps(summary)}"
    Path(files.path(".events")).write_text(former)
    assert listed(tmp_path, zone="z") == [("person", 1, ["z"])]
