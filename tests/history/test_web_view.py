"""The page of the past: timelines, pictures with what operators gave, verdicts and queries."""

from __future__ import annotations

import io
import json
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from edgesdk.history.node_history import LiveHistory
from edgesdk.history.web_view import HistoryPage
from edgesdk.node.web import WebServer
from edgesdk.runtime import Node
from tests.conftest import Cards
from tests.history.conftest import NEVER, walkers
from tests.waiting import PATIENCE


@pytest.fixture(scope="module")
def page(film: Path, cards: Cards, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A client of the page of a node that has recorded a film, and one of its results."""
    root = tmp_path_factory.mktemp("page") / "past"
    found: list[dict[str, Any]] = []
    history = LiveHistory(root, {"door": NEVER}, NEVER, 0)
    app = walkers(cards.cells, 0.5)
    uri = f"{film}?pace=fast"
    with Node([app], {"door": uri}, on_result=found.append, history=history) as node:
        assert node.wait(PATIENCE)
    server = WebServer(node, "127.0.0.1:0", HistoryPage(root, lambda: node.plan))
    server.start()
    with httpx.Client(base_url=server.url, timeout=PATIENCE) as client:
        yield client, next(r for r in found[5:] if r["outputs"]["tracks"]["items"])
    server.close()


@pytest.mark.slow
def test_a_frame_has_its_image_and_each_operators_output(page: Any) -> None:
    client, record = page
    at = record["captured"]["utc_ns"] // 1_000_000
    moment = client.get(f"/past/door/{at}.json").json()
    assert moment["sequence"] == record["sequence"]
    assert [one["name"] for one in moment["operators"]] == ["detect", "filter", "track"]
    boxes = [item["box"] for item in moment["operators"][-1]["items"]]
    assert boxes == [
        [v / 320 for v in item["box"]] for item in record["outputs"]["tracks"]["items"]
    ]
    picture = client.get(f"/past/door/{at}.jpg")
    assert picture.headers["content-type"] == "image/jpeg"
    assert client.get(f"/past/nobody/{at}.jpg").status_code == 404
    later = client.get(f"/past/door/{at + 10**8}.json").json()
    assert int(later["sequence"]) > record["sequence"], "the nearest one that there is"


@pytest.mark.slow
def test_a_timeline_has_the_video_and_the_detections(page: Any) -> None:
    client, record = page
    at = record["captured"]["utc_ns"] // 1_000_000
    said = client.get("/past/timeline", params={"from": at - 60_000, "to": at + 60_000}).json()
    (video,) = said["cameras"]["door"]["video"]
    assert video[0] <= at <= video[1]
    assert max(most for _, most, _ in said["cameras"]["door"]["found"]) >= 1
    assert client.get("/past/timeline", params={"from": "x", "to": 1}).status_code == 400


def test_annotations_are_stored_and_exported_as_coco_with_their_images(page: Any) -> None:
    client, record = page
    said = {
        "camera": "door",
        "utc_ns": str(record["captured"]["utc_ns"]),
        "incarnation": record["incarnation"],
        "sequence": record["sequence"],
        "label": "bright",
    }
    for verdict, box in (("right", [0.25, 0.25, 0.5, 0.5]), ("wrong", [0, 0, 0.1, 0.1])):
        body = {**said, "verdict": verdict, "box": box, "operator": "track"}
        assert client.post("/past/verdicts", json=body).status_code == 200
    with zipfile.ZipFile(io.BytesIO(client.get("/past/verdicts.zip").content)) as made:
        coco = json.loads(made.read("annotations/instances_default.json"))
        (image,) = coco["images"]
        assert made.read(f"images/default/{image['file_name']}")[:2] == b"\xff\xd8"
    assert [one["bbox"] for one in coco["annotations"]] == [[80, 80, 80, 80]]
    assert coco["categories"] == [{"id": 1, "name": "bright"}]


@pytest.mark.parametrize("change", [{"camera": "../.."}, {"box": [0, 0, 7, 1]}, {"utc_ns": 5}])
def test_a_verdict_on_nothing_is_refused(page: Any, change: dict[str, Any]) -> None:
    client, record = page
    body = {
        "camera": "door",
        "utc_ns": record["captured"]["utc_ns"],
        "incarnation": 1,
        "sequence": 1,
        "verdict": "right",
        "label": "x",
        "box": [0, 0, 1, 1],
    }
    assert client.post("/past/verdicts", json={**body, **change}).status_code == 400


@pytest.mark.slow
def test_a_query_is_answered_and_only_for_this_page(page: Any) -> None:
    client, _ = page
    sql = "SELECT camera, hour(time) FROM walkers GROUP BY ALL"
    answer = client.post("/past/query", json=sql).json()
    assert answer["columns"] == ["camera", "hour(time)"]
    assert answer["rows"][0][0] == "door"
    refused = client.post("/past/query", json="SELECT * FROM read_text('/etc/passwd')")
    assert refused.status_code == 400
    # A form of another site can send text, and no JSON.
    text = {"Content-Type": "text/plain"}
    assert client.post("/past/query", content=json.dumps(sql), headers=text).status_code == 415


def test_why_traces_an_object_through_the_operators(page: Any) -> None:
    client, record = page
    x1, y1, x2, y2 = record["outputs"]["tracks"]["items"][0]["box"]
    body = {"camera": "door", "at": record["captured"]["utc_ns"] / 1e6}
    place = [(x1 + x2) / 640, (y1 + y2) / 640]
    found = client.post("/past/why", json={**body, "place": place}).json()
    assert [(one["operator"], one["kept"]) for one in found][-1] == ("track", True)
    (lost,) = client.post("/past/why", json={**body, "place": [0.5, 0.95]}).json()
    assert (lost["operator"], lost["kept"]) == ("detect", False)


@pytest.mark.parametrize(("offset", "words"), [(60, "format version"), (0, "cannot be read")])
def test_unreadable_values_leave_the_frame_and_a_message(
    page: Any, tmp_path_factory: pytest.TempPathFactory, offset: int, words: str
) -> None:
    client, record = page
    files = {f: f.read_bytes() for f in tmp_path_factory.getbasetemp().glob("page*/**/*.sqlite")}
    at = record["captured"]["utc_ns"] // 1_000_000
    try:
        for file, data in files.items():
            file.write_bytes(data[:offset] + b"\0\0\0\x63" + data[offset + 4 :])
        assert words in client.get(f"/past/door/{at}.json").json()["note"]
        assert client.get(f"/past/door/{at}.jpg").status_code == 200
        assert words in client.post("/past/why", json={"camera": "door", "at": at}).text
    finally:
        for file, data in files.items():
            file.write_bytes(data)
