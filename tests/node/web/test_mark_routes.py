"""Who may mark and learn, on this node and on a peer, and how the learning process ends."""

import logging

import pytest

import edgesdk
from edgesdk.history import learning_process
from edgesdk.history.corrections.marks import group_id_of_event
from edgesdk.history.corrections.report import SuspectMark
from edgesdk.support.child import Child
from tests.history.web_nodes import START, WebNodes, mark_of, store_report, store_visit
from tests.node.web.test_remote import client, invitation, settings
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

LEARN = {"camera": "door", "action": "learn"}
MISSING = {"camera": "door", "utc_ns": str(START), "incarnation": 1, "sequence": START // 10**8}
MISSING |= {"verdict": "missing", "label": "car", "box": [0, 0, 1, 1]}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    for camera in ("door", "hall", "safe"):
        store_visit(folder / "north" / camera, 0, "person")
    with WebNodes(folder) as made:
        made.start()
        yield made


@pytest.fixture
def mock_children(monkeypatch, tmp_path):
    """The learning processes, which are mocks that report progress and never finish."""
    (tmp_path / "mock_learning.py").write_text(
        "from edgesdk.support.child import send_reply, wait_for_close\n"
        "def learn(request): send_reply(b'[\"testing\", 0.5]'); wait_for_close()\n"
    )
    children = []

    def start(function, **options):
        children.append(Child("mock_learning:learn", {"PYTHONPATH": str(tmp_path)}, **options))
        return children[-1]

    monkeypatch.setattr(learning_process, "Child", start)
    return children


def event_of(browser, camera="door"):
    return browser.get("/past/events", params={"camera": camera}).json()["events"][0]


def door_status(browser):
    return browser.get("/past/learning").json()["nodes"]["north"][0]


def test_only_an_editor_marks_and_learns(tmp_path, in_process, mock_children, caplog):
    store_visit(tmp_path / "history" / "door", 0, "person")
    text = 'remote = "127.0.0.1:0"\n[history]\npath = "history"\n[cameras.door]\nuri = "synthetic:"'
    with (
        edgesdk.start_node(settings(tmp_path, text)) as node,
        client(node.remote_url, tmp_path / "state/web.pem") as browser,
    ):
        browser.post("/api/invitation", json=invitation(in_process)[1])
        bodies = {"verdicts": MISSING, "marks": mark_of(event_of(browser)), "learning": LEARN}

        def statuses(**headers):
            return [
                browser.post(f"/past/{name}", json=body, headers=headers).status_code
                for name, body in bodies.items()
            ]

        assert statuses() == [403, 403, 403]
        assert "--edit" in browser.get("/past/learning").json()["refusal"]
        token = (tmp_path / "state/web.token").read_text().strip()
        assert statuses(authorization=f"Bearer {token}") == [200, 403, 403]

        in_process("account", "anna", "--edit", "--state", "state")
        assert statuses(origin="https://other.invalid") == [403, 403, 403]
        with caplog.at_level(logging.INFO, "edgesdk"):
            assert statuses() == [200, 200, 200]
        assert "learn, requested by account anna" in caplog.text
        wait_for(lambda: mock_children, "the learning process")
    wait_for(lambda: not mock_children[0].is_running, "its end with the node")


@pytest.mark.parametrize(("node", "allowed"), [("south", ["door", "hall"]), ("far", ["door"])])
def test_a_peer_changes_only_cameras_whose_frames_it_may_see(nodes, node, allowed):
    browser = nodes.client(node)
    cameras = browser.get("/past/learning").json()["nodes"]["north"]
    assert [status["camera"] for status in cameras] == allowed

    for camera in ("door", "hall", "safe"):
        bodies = {"marks": mark_of(event_of(browser, camera)), "verdicts": MISSING}
        bodies["learning"] = {"action": "undo"}
        for name, body in bodies.items():
            reply = browser.post(f"/past/{name}?node=north", json=body | {"camera": camera})
            assert ("stay on their" in reply.text) == (camera not in allowed)
    assert event_of(browser)["is_wrong"]
    assert door_status(browser)["marks"] == 2
    assert not list((nodes.folder / "north" / "safe").rglob("verdicts"))


def test_a_node_learns_once_at_a_time_and_reports_a_killed_process(nodes, mock_children):
    south = nodes.client("south")
    south.post("/past/learning?node=north", json=LEARN).raise_for_status()
    wait_for(lambda: door_status(south)["share"] == 0.5, "progress", every=0.1)
    second = nodes.client("north").post("/past/learning", json=LEARN | {"camera": "hall"})
    assert "learning from the marks of door" in second.text

    mock_children[0].kill()
    wait_for(lambda: "was killed" in door_status(south)["error"], "the reason", every=0.1)
    store_report(nodes.folder / "north-state", "door")  # as the command does
    status = door_status(south)
    assert (status["step"], status["error"], status["outcome"]) == ("", "", "refused")


@pytest.mark.parametrize("route", ["learning", "marks"])
def test_a_peer_takes_back_a_suspect_mark(nodes, monkeypatch, route):
    started = []
    monkeypatch.setattr(
        learning_process.LearningProcess, "start", lambda self, node, camera: started.append(camera)
    )
    south = nodes.client("south")
    mark = mark_of(event_of(south))
    event = south.post("/past/marks?node=north", json=mark).json()["event"]
    suspect = SuspectMark(id=group_id_of_event(event), label="person", utc_ns=START, box=(0,) * 4)
    store_report(nodes.folder / "north-state", "door", suspects=[suspect])
    assert door_status(south)["report"]["suspects"][0]["id"] == suspect.id

    unmark = LEARN | {"action": "unmark", "mark": suspect.id}
    unknown = nodes.client("north").post("/past/learning", json=unmark | {"mark": ""})
    assert (unknown.status_code, "has no mark" in unknown.text) == (400, True)
    body = unmark if route == "learning" else mark | {"verdict": "right"}
    south.post(f"/past/{route}?node=north", json=body).raise_for_status()

    assert not event_of(south)["is_wrong"]
    assert door_status(south)["report"]["suspects"] == []
    assert started == (["door"] if route == "learning" else [])


def test_invalid_requests_are_refused(nodes):
    south = nodes.client("south")
    north = nodes.client("north")
    mark = mark_of(event_of(north))
    for fields in ({"camera": ".."}, {"track": 99}, {"start_us": -1}, {"verdict": "missing"}):
        assert north.post("/past/marks", json=mark | fields).status_code == 400
    foreign = north.post("/past/marks", json=mark, headers={"origin": "http://other.invalid"})
    assert foreign.status_code == 403
    assert "stores no results" in south.post("/past/marks", json=mark).text
    huge = south.post("/past/verdicts?node=north", json=MISSING | {"sequence": 10**30})
    assert huge.status_code == 400
