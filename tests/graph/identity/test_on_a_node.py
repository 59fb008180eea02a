"""One wide film, cut into two views: who walks from one into the other keeps their identity."""

import json
import re
from collections import defaultdict
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import GraphError
from edgesdk.history.sql.query import ResultTables
from edgesdk.runtime import Node

RED, BLUE, WIDTH = (40, 40, 220), (220, 60, 40), 480


@edge.operator(version=1)
def people(image: np.ndarray) -> edge.Detections:
    """Finds red and blue columns: a stand-in for a detector."""
    found = []
    for colour in (RED, BLUE):
        mask = (np.abs(image.astype(int) - colour).sum(2) < 120).astype(np.uint8)
        x, y, width, height = cv2.boundingRect(mask)
        if width > 5:
            found.append((x, y, x + width, y + height))
    n = len(found)
    boxes = np.array(found, np.float32).reshape(n, 4)
    return edge.Detections(boxes, np.ones(n, np.float32), np.zeros(n, np.int32), ("person",) * n)


@edge.operator(version=1)
def colour(image: np.ndarray, seen: edge.Detections) -> list:
    return [
        image[int(y1) : int(y2), int(x1) : int(x2)].mean((0, 1)) - 128
        for x1, y1, x2, y2 in seen.boxes
    ]


@edge.app(deadline="5s")
def walkers(camera: edge.Camera) -> Any:
    return camera.apply(people).track().identify(colour, similarity=0.8)


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("views")
    views = {"left": (0, 200), "right": (280, WIDTH)}  # 80 pixels between them are not seen
    films = {
        name: cv2.VideoWriter(
            str(folder / f"{name}.avi"), cv2.VideoWriter.fourcc(*"MJPG"), 10, (200, 120)
        )
        for name in views
    }
    for step in range(40):
        image = np.full((120, WIDTH, 3), 128, np.uint8)
        for at, colour_of in ((step * 12, RED), (WIDTH - 30 - step * 12, BLUE)):
            top = 10 if colour_of == RED else 65
            cv2.rectangle(image, (at, top), (at + 25, top + 45), colour_of, -1)
        for name, (x1, x2) in views.items():
            films[name].write(image[:, x1:x2])
    for film in films.values():
        film.release()
    out = folder / "results.jsonl"
    cameras = {name: f"file:{folder / name}.avi" for name in views}
    with Node([walkers], cameras, out=out) as node:
        assert node.wait(60)
    return out


@pytest.mark.slow
def test_a_person_keeps_their_identity_in_the_next_view(results: Path) -> None:
    seen: dict[str, set[str]] = defaultdict(set)
    for line in results.read_text().splitlines():
        record = json.loads(line)
        (found,) = record["outputs"].values()
        for item in found["items"]:
            if item["identity"] is not None:
                seen[item["identity"]].add(record["camera"])
    assert sorted(map(sorted, seen.values())) == [["left", "right"]] * 2


@pytest.mark.slow
def test_a_query_returns_where_and_when_a_person_was_seen(results: Path) -> None:
    tables = ResultTables([results])
    (someone, *_) = tables.query("SELECT identity FROM sightings").rows[0]
    where = tables.query(f"SELECT camera, first, last FROM sightings WHERE identity = '{someone}'")
    assert {camera for camera, *_ in where.rows} == {"left", "right"}
    assert where.rows[0][2] < where.rows[1][1]


@pytest.mark.slow
def test_embeddings_are_in_no_result(results: Path) -> None:
    items = [
        item
        for line in results.read_text().splitlines()
        for output in json.loads(line)["outputs"].values()
        for item in output["items"]
    ]
    assert {key for item in items for key in item} == {
        *("box", "score", "label_id", "label", "track_id", "identity")
    }


def test_an_invalid_embedder_is_reported_with_its_location() -> None:
    @edge.app(deadline="1s")
    def wrong(camera: edge.Camera) -> Any:
        return camera.detect("person-ssdlite").track().identify(3)  # type: ignore[arg-type]

    with pytest.raises(GraphError, match=r"test_on_a_node.py:\d+: identify\(embedder=3\)"):
        wrong.build("door")


@pytest.mark.slow
def test_a_track_that_was_first_taken_for_somebody_else_is_no_sighting_of_them(
    results: Path, tmp_path: Path
) -> None:
    mistaken = tmp_path / "mistaken.jsonl"
    text, changed = re.subn(r'"identity":"\w+"', '"identity":"else"', results.read_text(), count=1)
    assert changed
    mistaken.write_text(text)
    every = "SELECT * FROM sightings ORDER BY ALL"
    assert ResultTables([mistaken]).query(every).rows == ResultTables([results]).query(every).rows
