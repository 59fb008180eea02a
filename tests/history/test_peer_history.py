"""Every node's web UI lists the cluster's events, and shows the frames that may reach it."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator

import av
import pytest
from msgspec.structs import replace

from edgesdk.cluster.addresses import parse_address
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import PeerError
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.store.archive import Archive
from edgesdk.support.time_units import SECOND
from tests.history.scenes import record
from tests.history.web_nodes import START, TITLE, ZONE, WebNodes, store_visit

pytestmark = pytest.mark.slow

AT = START // 10**6


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WebNodes]:
    folder = tmp_path_factory.mktemp("cluster")
    for camera in ("door", "hall", "safe", "removed"):
        store_visit(folder / "north" / camera, 0, "person", zones=[ZONE] * (camera == "hall"))
    store_visit(folder / "far" / "yard", 5, "car", zones=[ZONE, "drive"])
    with WebNodes(folder) as made:
        made.start()
        yield made


@pytest.mark.parametrize(
    ("node", "visible"),
    [("north", "door hall removed safe"), ("south", "door hall"), ("far", "door")],
)
def test_the_owner_sends_frames_only_where_they_may_go(
    nodes: WebNodes, node: str, visible: str
) -> None:
    client, north = nodes.client(node), {"node": "north"}
    events = client.get("/past/events", params={"label": "person"}).json()["events"]
    assert len(events) == 4
    assert sorted(one["camera"] for one in events if one["video"] == "recorded") == visible.split()
    for camera in (one["camera"] for one in events):
        statuses = [
            client.get(f"/past/{camera}/{AT}.jpg", params=north).status_code,
            client.get(f"/past/{camera}/thumbnails/{AT}.jpg", params=north).status_code,
            client.post("/past/clips", params=north, json={"camera": camera, "at": AT}).status_code,
        ]
        assert statuses == ([200, 200, 200] if camera in visible else [503, 204, 503])


def test_reprocessing_is_shared_by_the_current_setting(nodes: WebNodes) -> None:
    def recipients(folder: str, caller: str = "north") -> list[str]:
        credentials = Credentials.load(nodes.authority.folder / f"{caller}.bundle")
        address, path = parse_address(nodes.addresses["north"]), str(nodes.folder / folder)
        return sorted(one[0] for one in request(credentials, address, "history.recipients", path))

    assert recipients("north/door") == ["far", "south"]
    assert recipients("north/hall") == ["south"]
    (nodes.folder / "copy" / "door").mkdir(parents=True)
    for folder in ("north/safe", "north/removed", "copy/door", "far/yard"):
        assert recipients(folder) == []
    assert recipients("north/door", caller="south") == []

    north = nodes.nodes["north"]
    before = north.node.config
    private = {**before.cameras, "door": replace(before.cameras["door"], frames="node")}
    north.reload(replace(before, cameras=private))
    try:
        assert recipients("north/door") == []
        image = nodes.client("south").get(f"/past/door/{AT}.jpg", params={"node": "north"})
        assert image.status_code == 503
    finally:
        north.reload(before)


def test_a_certificate_gives_no_private_frames_and_no_other_operation(nodes: WebNodes) -> None:
    operator = Credentials.load(nodes.authority.operator_bundle)
    address = parse_address(nodes.addresses["north"])
    for operation, camera, refusal in (
        ("image", "safe", "stay on their node"),
        ("export", "hall", "stay on their site"),
        ("csv", "door", "unknown"),
    ):
        body = {"operation": operation, "body": {"camera": camera, "at": AT}}
        with pytest.raises(PeerError, match=refusal):
            request(operator, address, "history.view", body)


def test_a_peers_clip_downloads_whole_and_in_ranges(nodes: WebNodes) -> None:
    client, north = nodes.client("south"), {"node": "north"}
    body = {"camera": "door", "at": AT, "until": AT + 2000}
    clip = client.post("/past/clips", params=north, json=body).json()
    path = f"/past/door/clips/{clip['id']}.mp4"
    whole = client.get(path, params=north).content
    with av.open(io.BytesIO(whole)) as video:
        assert len(list(video.decode(video=0))) == 20
    part = client.get(path, params=north, headers={"Range": "bytes=100-199"})
    assert (part.status_code, part.content) == (206, whole[100:200])
    assert part.headers["content-range"] == f"bytes 100-199/{len(whole)}"
    too_long = client.post("/past/clips", params=north, json={**body, "until": AT + 10**7})
    assert "edgesdk export" in too_long.text
    assert client.post("/past/clips", content="{}").status_code == 415


def test_a_prepared_clip_is_forgotten_with_its_video(nodes: WebNodes) -> None:
    record(nodes.folder / "north" / "door", START + 60 * SECOND, 1)
    client, north = nodes.client("south"), {"node": "north"}
    clip = client.post("/past/clips", params=north, json={"camera": "door", "at": AT + 60_000})
    path = f"/past/door/clips/{clip.json()['id']}.mp4"
    assert client.get(path, params=north).status_code == 200
    forget_span(Archive(nodes.folder / "north"), ["door"], START + 59 * SECOND, START + 70 * SECOND)
    assert client.get(path, params=north).status_code == 404


def test_huge_numbers_are_refused(nodes: WebNodes) -> None:
    client = nodes.client("south")
    assert client.get(f"/past/door/{'9' * 5000}.jpg").status_code == 414
    assert client.post("/past/clips?node=north", json={"at": -(10**30)}).status_code == 400


@pytest.mark.parametrize("query", ["limit=0", "limit=x", "from=-1", "before=x", "kind=other"])
def test_an_invalid_filter_is_refused(nodes: WebNodes, query: str) -> None:
    assert nodes.client("south").get(f"/past/events?{query}").status_code == 400


def test_the_cluster_is_filtered_by_zone(nodes: WebNodes) -> None:
    client = nodes.client("south")
    page = client.get("/past/events", params={"zone": ZONE}).json()
    assert [(event["camera"], event["zones"]) for event in page["events"]] == [
        ("yard", [ZONE, "drive"]),
        ("hall", [ZONE]),
    ]
    assert (page["zones"], page["absent"]) == ([ZONE, "drive"], {})
    text = client.get("/past/events.csv?zone=drive").content.decode("utf-8-sig")
    assert [row["zones"] for row in csv.DictReader(io.StringIO(text))] == [f"'{ZONE}; drive"]
    assert client.get("/past/events", params={"zone": "x" * 1001}).status_code == 400


def test_pages_merge_the_nodes_and_name_one_that_is_off(nodes: WebNodes) -> None:
    client = nodes.client("south")
    first = client.get("/past/events?limit=2").json()
    rest = client.get("/past/events", params={"before": first["next"]}).json()
    cameras = [one["camera"] for one in first["events"] + rest["events"]]
    assert (cameras, rest["next"]) == (["yard", "safe", "removed", "hall", "door"], None)

    with nodes.without("far"):
        assert list(client.get("/past/events").json()["absent"]) == ["far"]
        text = client.get("/past/events.csv?camera=door").content.decode("utf-8-sig")
    row, warning = csv.DictReader(io.StringIO(text))
    assert (row["title"], row["class"], row["duration_s"]) == (f"'{TITLE}", "person", "1.8")
    assert warning["start"].startswith("Incomplete: node far is missing")
