"""``edgesdk cameras --overlaps`` finds overlapping views in generated scenes, and no others."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import tomlkit

from edgesdk.cli.cameras import cameras
from edgesdk.cluster.administration import ask_own_node
from edgesdk.errors import PeerError, UsageError
from edgesdk.history.overlaps.labels import suggested_labels
from edgesdk.history.overlaps.messages import TRACKS, TrackedCamera, TracksRequest
from edgesdk.history.overlaps.sampling import MAX_HOURS, TrafficSample
from edgesdk.history.overlaps.steps import POINT
from edgesdk.history.overlaps.stored_tracks import read_points
from edgesdk.history.overlaps.survey import survey_overlaps
from edgesdk.history.sql.packing import pack_file
from tests.history.overlaps.walkers import lone_walker, store_view, walkers, walkers_in_one_lane
from tests.history.stored import HOUR, SECOND, contents
from tests.history.web_nodes import START, WebNodes

Output = pytest.CaptureFixture[str]


def test_the_command_suggests_labels_and_changes_nothing(tmp_path: Path, capsys: Output) -> None:
    assert pack_file(store_view(tmp_path / "door", walkers(1), 0))
    store_view(tmp_path / "till", walkers(1), 2, START + 3 * SECOND // 2)
    store_view(tmp_path / "removed", walkers(1), 1)
    damaged = store_view(tmp_path / "attic", walkers(2), 0).with_name("old.0123abcd.parquet")
    damaged.write_text("damaged")
    config = tmp_path / "node.toml"
    config.write_text("""node = { name = "shop", state = "state" }
        history.path = "."
        cameras.door = { uri = "synthetic:", place = 'Café "A"' }
        cameras.till.uri = "synthetic:"
        cameras.attic.uri = "synthetic:"
        """)
    before = contents(tmp_path)

    cameras(overlaps=True, config=config)

    out, errors = capsys.readouterr()
    suggested = tomlkit.parse(out[out.index("# On node shop") :])["cameras"]
    assert suggested == {"door": {"place": 'Café "A"'}, "till": {"place": 'Café "A"'}}
    assert "attic with any other camera" in out
    assert "Comparing" in errors
    assert damaged.name in errors
    assert contents(tmp_path) == before
    with pytest.raises(UsageError, match="there are: attic, door, till"):
        cameras(["dor"], overlaps=True, config=config)


@pytest.mark.parametrize("scene", ["elsewhere", "later", "regular", "parked"])
def test_unrelated_views_do_not_overlap(tmp_path: Path, capsys: Output, scene: str) -> None:
    paths = walkers(1, is_regular=scene == "regular")
    if scene == "parked":
        paths = [path * (1, 0, 0) + path[0] * (0, 1, 1) for path in paths]
    store_view(tmp_path / "a", paths, 0)
    start_ns = START + 10 * SECOND if scene == "later" else START
    store_view(tmp_path / "b", walkers(2) if scene == "elsewhere" else paths, 1, start_ns)

    cameras(overlaps=True, history=tmp_path, as_json=True)

    report = json.loads(capsys.readouterr().out)
    assert report["overlaps"] == []
    assert report["too_little_traffic"] == (["a", "b"] if scene == "parked" else [])


@pytest.mark.parametrize("scene", [lone_walker, walkers_in_one_lane])
def test_one_track_or_one_lane_is_enough(
    tmp_path: Path, capsys: Output, scene: Callable[[int], list[np.ndarray]]
) -> None:
    store_view(tmp_path / "a", scene(1), 0)
    store_view(tmp_path / "b", scene(1), 0.6)
    store_view(tmp_path / "elsewhere", scene(2), 0.3)

    cameras(overlaps=True, history=tmp_path, as_json=True)

    report = json.loads(capsys.readouterr().out)
    assert [overlap["cameras"] for overlap in report["overlaps"]] == [["a", "b"]]


def test_a_shared_camera_is_one_and_a_namesake_is_another(tmp_path: Path) -> None:
    store_view(tmp_path / "owner", walkers(1), 0)
    store_view(tmp_path / "board", walkers(1), 3)
    hour = START // HOUR
    stored = [
        TrackedCamera("door", "spare", is_shared=True, hours=[(hour, 1)]),
        TrackedCamera("door", "owner", is_shared=True, hours=[(hour, 16)]),
        TrackedCamera("door", "board", hours=[(hour, 16)]),
    ]

    def read(request: TracksRequest) -> bytes:
        return read_points(tmp_path / request.node, request.hour)

    report = survey_overlaps(stored, read, "editor", lambda step, part: None)
    assert [overlap.cameras for overlap in report.overlaps] == [("door", "door@board")]
    assert [place.node for place in report.places] == ["editor", "board"]


def test_of_many_hours_only_the_busiest_common_ones_are_read() -> None:
    quiet = dict.fromkeys(range(300), 1)
    sample = TrafficSample({"a": quiet | {7: 50, 9: 900}, "b": quiet | {7: 40}, "c": {400: 99}})
    hours = []
    while choice := sample.next_hour():
        hour, names = choice
        hours.append(hour)
        sample.add(hour, dict.fromkeys(names, np.zeros(0, POINT)))
    assert hours[:2] == [7, 299]
    assert len(hours) == MAX_HOURS


def test_existing_labels_stay_and_new_ones_differ_from_them() -> None:
    labels = {"a": "hall", "b": "", "c": "yard", "d": "", "e": "", "f": "d"}
    places = suggested_labels(labels, [("b", "c"), ("a", "b"), ("d", "e")])
    assert places == {"a": "hall", "b": "yard", "c": "yard", "d": "d-2", "e": "d-2"}


@pytest.mark.slow
def test_tracks_travel_as_far_as_frames_may(tmp_path: Path, capsys: Output) -> None:
    for angle, folder in enumerate(["north/door", "north/hall", "north/safe", "far/yard"]):
        store_view(tmp_path / folder, walkers(1), angle)

    with WebNodes(tmp_path) as nodes:
        nodes.start()
        bundle = str(tmp_path / "site/far.bundle")
        listen = nodes.addresses["far"]
        config = tmp_path / "far.toml"
        config.write_text(f'cluster = {{ bundle = "{bundle}", listen = "{listen}" }}')
        cameras(overlaps=True, config=config, as_json=True)

        for folder, reason in (("safe", "frames setting"), ("../far/yard", "has no results")):
            request = TracksRequest("north", folder, START // HOUR)
            with pytest.raises(PeerError, match=reason):
                ask_own_node(bundle, listen, TRACKS.verb, request, TRACKS.timeout_s)

    report = json.loads(capsys.readouterr().out)
    assert [overlap["cameras"] for overlap in report["overlaps"]] == [["door", "yard"]]
    assert [place["node"] for place in report["places"]] == ["north", "far"]
    assert [note.partition(":")[0] for note in report["notes"]] == ["camera hall", "camera safe"]
