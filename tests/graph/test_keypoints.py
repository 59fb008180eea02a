"""Key points stay with their detection wherever the value is rebuilt, sent or stored."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import jsonschema
import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.cli.schemas import schema
from edgesdk.errors import WireError
from edgesdk.graph.regions import Layout, RegionPlanner, merge
from edgesdk.graph.regions.layout import Region
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.tuning.ladder import Alternatives
from edgesdk.models.drafting.card_draft import write_draft
from edgesdk.models.wire import pack_values, unpack_values
from edgesdk.runtime.isolation.values import pack_value, unpack_value
from edgesdk.values import Detections
from tests.graph.test_regions import HD, MODEL, frame_with, info_of
from tests.history.sql.test_packing import rows, store
from tests.models.drafting.test_keypoints import IN_FRAME, pose_model

AREA = (0, 0, 1000, 600)
LAYOUT = Layout(AREA, (416, 416))
LEFT, RIGHT = Region((0, 0, 600, 600), "tile"), Region((400, 0, 1000, 600), "tile")


def poses(*boxes, score=0.8, confidences=(0.9, 0.4)):
    """Returns people whose two key points are the corners of their boxes."""
    n = len(boxes)
    corners = np.array(boxes, np.float32).reshape(n, 4)
    points = np.dstack([corners.reshape(n, 2, 2), np.tile(confidences, (n, 1))])
    scores = np.full(n, score, np.float32)
    return Detections(corners, scores, np.zeros(n, np.int32), ("person",) * n, keypoints=points)


def assert_at_corners(detections):
    np.testing.assert_array_equal(detections.keypoints[..., :2].reshape(-1, 4), detections.boxes)


TWO = poses((10, 20, 30, 60), (100, 120, 150.25, 260))


def test_they_follow_their_rows():
    assert TWO.keypoints.dtype == np.float32
    for selection in ([1, 0], [False, True], []):
        assert_at_corners(TWO.select(selection))
    assert_at_corners(TWO.with_track_ids(np.arange(2)).with_attribute("hat", (1, 2)))
    with pytest.raises(ValueError, match=r"shape \[2, 2, 3\]; expected \[1, k, 3\]"):
        replace(TWO.select([0]), keypoints=TWO.keypoints)


def test_a_merged_object_has_the_points_of_the_region_that_shows_all_of_it():
    cut_off = poses((560, 100, 600, 300), score=0.9)
    merged = merge([cut_off, poses((560, 100, 640, 300))], [LEFT, RIGHT], LAYOUT)
    assert merged.boxes.tolist() == [[560, 100, 640, 300]]
    assert_at_corners(merged)


def test_an_object_in_parts_has_the_most_confident_of_each_point():
    parts = [poses((300, 100, 600, 300)), poses((400, 100, 700, 300), confidences=(0.1, 0.7))]
    merged = merge(parts, [LEFT, RIGHT], LAYOUT)
    assert merged.boxes.tolist() == [[300, 100, 700, 300]]
    assert_at_corners(merged)


def test_frames_without_objects_or_regions_have_an_empty_array():
    assert merge([poses(), poses()], [LEFT, RIGHT], LAYOUT).keypoints.shape == (0, 2, 3)
    planner = RegionPlanner("motion", MODEL, 2)
    plans = [planner.plan(frame_with([], HD), info_of(number, HD)) for number in range(2)]
    assert not plans[1].regions
    assert planner.finish(plans[1], []).keypoints.shape == (0, 2, 3)


def test_a_stationary_object_keeps_its_points():
    merged = merge([poses()], [Region(AREA, "frame")], LAYOUT, still=TWO)
    assert len(merged) == 2
    assert_at_corners(merged)


@pytest.mark.parametrize("value", [TWO, poses()], ids=["two", "none"])
def test_peers_stores_and_workers_get_them_exactly(value):
    (received,) = unpack_values(pack_values([value]), expected=1)
    for copy in (received, unpack_value(pack_value(value, 1))):
        np.testing.assert_array_equal(copy.keypoints, value.keypoints, strict=True)


def test_received_points_are_optional_and_checked():
    (fields,) = msgspec.msgpack.decode(pack_values([TWO]))
    (earlier,) = unpack_values(msgspec.msgpack.encode([fields[:-1]]), expected=1)
    assert earlier.keypoints is None
    fields[-1][1] = [1, 4, 3]
    with pytest.raises(WireError, match="keypoints has shape"):
        unpack_values(msgspec.msgpack.encode([fields]), expected=1)


@pytest.mark.slow
def test_records_have_them_and_an_attribute_keeps_its_name():
    plain = replace(TWO, keypoints=None)
    values = [TWO, plain, *(one.with_attribute("keypoints", ("a", "b")) for one in (plain, TWO))]
    pose, boxes, own, both = documents = [value.to_json() for value in values]
    assert pose["keypoint_count"] == 2
    assert pose["items"][1]["keypoints"] == [[100, 120, 0.9], [150.25, 260, 0.4]]
    assert "keypoint" not in json.dumps(boxes)
    assert own["items"][1]["keypoints"] == both["items"][1]["keypoints"] == "b"
    assert both["items"][1]["keypoints_"] == pose["items"][1]["keypoints"]
    output_schema = {"$ref": "#/$defs/Output", "$defs": schema("result")["$defs"]}
    for document in documents:
        jsonschema.validate(document, output_schema)


@pytest.mark.slow
def test_sql_has_them_as_numbers_and_an_attribute_stays_json(tmp_path):
    plain = replace(TWO, keypoints=None)
    own = plain.with_attribute("keypoints", ([[1.5, 2, 0.5]], [[3.5, 4, 0.5]]))
    # before the model had key points, with them, and an hour without anyone
    folders = [
        store(tmp_path, [{"people": people.to_json(), "own": own.to_json()}], hour)
        for hour, people in enumerate([plain, TWO, poses()])
    ]
    sql = (
        "SELECT people.items[2].keypoints[2][1], own.items[1].keypoints->>'$[0][0]' FROM gate "
        "ORDER BY time"
    )
    for folder in [None, *folders]:
        if folder:
            pack_hour(folder)
        assert rows(tmp_path, sql) == [(None, "1.5"), (150.25, "1.5"), (None, "1.5")]
    assert not list(tmp_path.rglob("*.jsonl"))


def test_a_ladder_does_not_trade_key_points_for_speed(monkeypatch):
    cards = {
        name: SimpleNamespace(task="detect", classes=["person"], backbone=None, keypoints=shape)
        for name, shape in {"best": (17, 3), "pose": (17, 3), "boxes": None}.items()
    }
    alternatives = Alternatives(SimpleNamespace(resolve=cards.get), None)
    monkeypatch.setattr(alternatives, "_time", lambda card: 9 if card is cards["best"] else 1)
    serving = [name for name in cards if alternatives._can_replace(name, cards["best"], {"person"})]
    assert serving == ["pose"]


@pytest.mark.slow
def test_they_pass_through_an_application(tmp_path: Path):
    card = str(write_draft(pose_model(tmp_path))[0])

    @edge.app(deadline="30s")
    def people(camera):
        return {
            "tracks": camera.crop(box=(0.5, 0.5, 1, 1)).detect(card).filter(score=0.5).track(),
            "tiles": camera.detect(card, regions="tiles"),
        }

    results = list(edge.run(people, [np.zeros((800, 1600, 3), np.uint8)] * 3))
    tracks, tiles = results[-1]["tracks"], results[-1]["tiles"]
    assert tracks.track_ids.tolist() == [1]
    np.testing.assert_allclose(tracks.keypoints, [IN_FRAME * [4, 4, 1] + [800, 400, 0]], atol=1e-3)
    assert len(tiles) > 2
    np.testing.assert_allclose(tiles.keypoints[:, 0, 0], tiles.boxes[:, ::2].mean(1), atol=1e-2)


@pytest.mark.slow
def test_supervision_draws_them_and_gives_them_back():
    supervision = pytest.importorskip("supervision")
    converted = TWO.to_supervision()
    assert Detections.from_supervision(converted).to_json() == TWO.to_json()
    assert Detections.from_supervision(converted[[1]]).to_json() == TWO.select([1]).to_json()
    assert Detections.from_supervision(poses().to_supervision()).keypoints.shape == (0, 2, 3)
    points = supervision.KeyPoints.from_detections(converted)
    scene = supervision.VertexAnnotator().annotate(np.zeros((300, 200, 3), np.uint8), points)
    assert scene[20, 10].any()
    # supervision's own layout omits a missing point
    points.xy[0, 0] = 0
    restored = Detections.from_supervision(supervision.Detections.from_key_points(points))
    np.testing.assert_array_equal(restored.keypoints[..., :2], points.xy)
    again = supervision.KeyPoints.from_detections(restored.to_supervision())
    np.testing.assert_array_equal(again.xy, points.xy)
