"""Any node's web UI shows a shared camera's history as one, wherever it was recorded."""

import io
import json

import av
import httpx
import pytest

from edgesdk import start_node
from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import parse_config
from edgesdk.history.shared_periods import recorded_parts
from edgesdk.support.listen import free_port
from edgesdk.support.time_units import SECOND
from tests.history.scenes import record, store_tracks
from tests.history.web_nodes import START
from tests.waiting import PATIENCE, wait_for

AT = START // 10**6
NODE = """
node.state = "{name}-state"
web.listen = "127.0.0.1:0"
history.path = "{name}"
cameras.door = {{ uri = "http://127.0.0.1:{camera_port}/", keep = "7d", nodes = ["a", "b"] }}
[cluster]
bundle = "ca/{name}.bundle"
listen = "127.0.0.1:{port}"
seeds = ["127.0.0.1:{seed}"]
discovery = false
"""


def store_track(camera, track, start_s, seconds):
    times = range(START + start_s * SECOND, START + (start_s + seconds) * SECOND, SECOND // 5)
    store_tracks(camera, [(time_ns, {track: "person"}) for time_ns in times])


@pytest.fixture
def nodes(tmp_path):
    """a hands over to b after 3 s. From 30 s on, both run the camera, and b gives way to a."""
    record(tmp_path / "a" / "door", START, 3)
    store_track(tmp_path / "a" / "door", 1, 0, 3)
    record(tmp_path / "b" / "door", START + 2 * SECOND, 4)
    store_track(tmp_path / "b" / "door", 1, 3, 3)
    store_track(tmp_path / "a" / "door", 7, 31, 2)
    store_track(tmp_path / "b" / "door", 2, 31, 2)
    periods = [["door", "a", AT, AT + 3000, False], ["door", "a", AT + 30_000, AT + 40_000, True]]
    (tmp_path / "b-state" / "site").mkdir(parents=True)
    (tmp_path / "b-state/site/owners.json").write_text(
        json.dumps({"schema": 1, "periods": periods})
    )

    authority = Authority.create(tmp_path / "ca")
    first_port = free_port(3)
    configs = []
    for number, name in enumerate("ab"):
        authority.add(name)
        ports = {"port": first_port + number, "seed": first_port, "camera_port": first_port + 2}
        configs.append(parse_config(NODE.format(name=name, **ports), directory=tmp_path))
    with (
        start_node(configs[0]) as a,
        start_node(configs[1]) as b,
        httpx.Client(base_url=b.url, timeout=PATIENCE) as client,
    ):
        wait_for(lambda: client.get("/past/events?to=0").json()["nodes"] == ["a", "b"], every=0.1)
        yield a, client


def frames_of(client, clip):
    with av.open(io.BytesIO(client.get(f"/past/door/clips/{clip['id']}.mp4").content)) as video:
        return len(list(video.decode(video=0)))


@pytest.mark.slow
def test_events_timeline_playback_and_export_span_a_move_and_name_a_node_that_is_off(nodes):
    a, client = nodes
    timeline = f"/past/timeline?from={AT}&to={AT + 60_000}"
    export = {"camera": "door", "at": AT, "until": AT + 10_000}

    page = client.get("/past/events").json()
    tracks = [(e["node"], e["track"], (e["end_us"] - e["start_us"]) / 1e6) for e in page["events"]]
    assert tracks == [("a", 7, 1.8), ("a", 1, 5.8)]
    assert ([camera["name"] for camera in page["cameras"]], page["missing"]) == (["door"], [])
    assert client.get(timeline).json()["cameras"]["door"]["video"] == [[AT, AT + 5900]]
    assert client.get(f"/past/door/{AT}.json").json()["node"] == "a"
    assert client.get(f"/past/door/{AT + 5000}.json?node=a").json()["node"] == ""

    first = client.post("/past/clips", json={"camera": "door", "at": AT}).json()
    following = {"camera": "door", "at": first["next_ms"], "seek": False}
    second = client.post("/past/clips", json=following).json()
    assert (frames_of(client, first), second["start_ms"]) == (30, AT + 3000)
    joined = client.post("/past/clips", json=export).json()
    assert (frames_of(client, joined), joined["gaps"], joined["reencoded"]) == (60, 0, "")

    a.close()
    early = {"camera": "door", "node": "a", "from": AT, "to": AT + 3000}
    page = client.get("/past/events").json()
    assert [(event["node"], event["track"]) for event in page["events"]] == [("b", 2), ("b", 1)]
    assert page["missing"][0] == early
    assert "is on node a" in client.get("/past/events.csv").text
    assert client.get(timeline).json()["cameras"]["door"]["missing"][0] == early
    assert client.post("/past/clips", json=export).json()["missing"] == [early]
    assert (
        "on a, which is off" in client.post("/past/clips", json=export | {"until": AT + 1000}).text
    )


def test_parts_cover_each_moment_once():
    periods = {"a": [(0, 10), (30, 50), (60, 70)], "b": [(9, 31), (35, 40)]}
    assert recorded_parts(periods) == [("a", 0, 9), ("b", 9, 30), ("a", 30, 70)]
