"""One token enrols many boards, and their inviter edits their cameras if they agree."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import logging
from contextlib import closing

import httpx
import pytest

from edgesdk.cluster.enrolment import join
from edgesdk.config import load_config
from edgesdk.config.editing import set_values
from edgesdk.errors import EdgeError
from edgesdk.site.edits.invitation import invitation_server
from edgesdk.site.edits.node_lists import read_chosen
from edgesdk.site.edits.setup import create_cluster, join_site
from edgesdk.support.node_requests import fan_out
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

IMAGE = 'node.name = "a"\nnode.state = "{state}"\ncameras.own.uri = "synthetic:"\n'


def test_exactly_the_invited_number_of_identical_boards_join_at_once(nodes, monkeypatch):
    monkeypatch.setattr(join, "_alternative_hosts", lambda token: [])
    monkeypatch.setattr(join, "_HANDSHAKE_S", PATIENCE)
    nodes.write("a", nodes.door(nodes=[]), is_editor=True)
    inviter = nodes.folder / "a.toml"
    files = [nodes.folder / f"board{number}.toml" for number in range(14)]
    for file in files:
        file.write_text(IMAGE.format(state=file.stem))

    arrivals = {}
    server = invitation_server(inviter, ["door"], "127.0.0.1", 12, arrivals.__setitem__)
    with closing(server):
        token = server.invite()
        joined = fan_out(lambda file: join_site(file, token, ""), files).answers
    server.wait()

    boards = [load_config(file) for file in joined]
    assert len(boards) == 12
    assert sorted(board.node.name for board in boards) == sorted(arrivals)
    assert set(read_chosen(load_config(inviter)).machines) == {"a", *arrivals}
    for board in boards:
        assert board.cameras["own"].title == f"own ({board.node.name})"
        assert board.cluster.edits_from == "a"


@pytest.mark.parametrize("uses", [1, 2])
@pytest.mark.parametrize(
    ("name", "camera", "is_shared", "title"),
    [
        ("a", 'uri = "rtsp://second/main"', False, "door (a-2)"),
        ("b", 'uri = "rtsp://second/main"', False, "door (b)"),
        ("b", 'uri = "rtsp://second/main"\ntitle = "Shed"', False, "Shed"),
        ("a", 'uri = "rtsp://first/main"', True, ""),
        ("a", 'uri = "rtsp://other:login@first/main"', True, ""),
    ],
)
def test_a_board_shares_a_camera_of_its_name_only_at_the_same_address(
    tmp_path, uses, name, camera, is_shared, title
):
    def write(file, name, camera):
        node = f'name = "{name}", state = "{file.stem}"'
        file.write_text(f"node = {{ {node} }}\n[cameras.door]\n{camera}\n")

    inviter = tmp_path / "first.toml"
    board = tmp_path / "second.toml"
    write(inviter, "a", 'uri = "rtsp://first/main"')
    write(board, name, camera)
    create_cluster(inviter)
    server = invitation_server(inviter, ["door"], "127.0.0.1", uses)
    with closing(server):
        join_site(board, server.invite(), "")
    server.wait()

    assert bool(load_config(inviter).cameras["door"].nodes) == is_shared
    assert load_config(board).cameras["door"].title == title


def test_the_first_nodes_file_is_enough_to_manage_deployments(nodes, in_process):
    nodes.write("a", nodes.door(nodes=[]), is_editor=True)
    nodes.write("b")
    nodes.start("a")
    first, second = (("--config", nodes.folder / f"{name}.toml") for name in "ab")

    code, output, _ = in_process("apps", *first)
    assert (code, output.splitlines()[1].split()[:2]) == (0, ["door", "a"])
    assert "nothing" in in_process("undeploy", "nothing", *first)[2]
    assert "nothing" in in_process("deploy", "--rollback", "nothing", *first)[2]
    assert "run this on the first node" in in_process("apps", *second)[2]


def test_a_board_accepts_edits_only_from_the_node_that_it_names(nodes, caplog):
    nodes.write("a", nodes.door(nodes=[]), is_editor=True)
    nodes.write("b", nodes.door(nodes=[]))
    nodes.write("c")
    nodes.start("a")
    nodes.start("b")
    path = "/cameras/door@b/watch"

    def allow(node):
        set_values(nodes.folder / "b.toml", {("cluster", "edits_from"): node})
        nodes.running["b"].reload()

    def save(**params):
        revision = nodes.get("b", "/cameras/door/watch").json()["revision"]
        edit = {"revision": revision, "params": params}
        return httpx.put(nodes.running["a"].url + path, json=edit, timeout=PATIENCE)

    wait_for(lambda: 'edits_from = "a"' in nodes.get("a", path).json()["refusal"], "the remedy")
    assert save(score=0.6).status_code == 409

    allow("a")
    with caplog.at_level(logging.INFO, "edgesdk.node.watch_editor"):
        assert save(score=0.6).is_success
    assert "the local user on node a edited camera door: score" in caplog.text
    assert save(model="other").status_code == 400
    with pytest.raises(EdgeError, match="accepts no edits from c; use the web UI of a"):
        nodes.ask("c", "b", "camera.own_watch", {"camera": "door"})

    allow(None)
    assert save(score=0.7).status_code == 409
    assert load_config(nodes.folder / "b.toml").apps["door"].params["score"] == 0.6
    assert "score" not in load_config(nodes.folder / "a.toml").apps["door"].params
