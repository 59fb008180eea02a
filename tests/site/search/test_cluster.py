"""One node holds the search model, and one query covers the site. The model is a mock."""

import shutil

import pytest

import edgesdk as edge
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.config import CameraConfig, Config, HistoryConfig
from edgesdk.errors import ModelNotFound, PeerError
from edgesdk.history.events.listing import EventRow
from edgesdk.history.view_requests import NodeEvents
from edgesdk.models.siglip import files
from edgesdk.node.search_service import SearchService
from edgesdk.site.edits.entries import CameraEntry, CameraIndex
from edgesdk.site.edits.overlay import _Merger
from edgesdk.site.search.answers import _merged
from edgesdk.site.search.messages import NodeMatches
from edgesdk.support.problems.kinds import KINDS, Outlet
from tests.site.search.sites import camera_table, history_table, minutes, store_object
from tests.waiting import PATIENCE, wait_for


@pytest.mark.slow
def test_a_board_sends_only_the_crops_that_may_leave_it_once_a_holder_answers(site):
    store_object(site.camera("board", "door"), minutes(1), 1, "red")
    store_object(site.camera("board", "door"), minutes(2), 2, "blue")
    store_object(site.camera("board", "safe"), minutes(3), 3, "red")
    cameras = camera_table("door") + camera_table("safe", 'frames = "node"')
    site.write("board", history_table("board") + cameras, in_cluster=True)
    site.write("strong", "", holds_model=True, in_cluster=True)
    site.start("board")
    assert "no node that answers has the search model" in site.get("board", q="red").text

    site.start("strong")
    site.wait_for_events("board", 2, unindexed=1)
    assert site.tracks("strong", "blue") == [2, 1]
    assert "safe cannot be searched, because frames" in site.search("strong", "red")["notes"][0]
    wait_for(lambda: "of safe wait" in "".join(site.problems("board")), "the advice", skip_s=1)
    assert not (site.folder / "board/cache/search").exists()
    answer = edge.search_events("red", site.config("strong"))
    assert [(event.node, event.track) for event in answer.events] == [("board", 1), ("board", 2)]

    # Another node must not get the view of the board's own web UI.
    credentials = Credentials.load(site.folder / "ca/strong.bundle")
    address = "127.0.0.1", site.ports["board"]
    with pytest.raises(PeerError, match="own machine"):
        request(credentials, address, "search.site", {"text": "red"}, timeout=PATIENCE)

    site.running["board"].close()
    assert list(site.search("strong", "red")["absent"]) == ["board"]


@pytest.mark.slow
def test_a_stopped_node_is_named_and_only_a_holder_searches_its_own_folder(site):
    for name in ("strong", "board"):
        store_object(site.camera(name, "door"), minutes(1), 1, "red")
        tables = history_table(name) + camera_table("door")
        site.write(name, tables, holds_model=name == "strong", in_cluster=True)
    site.start("strong")
    site.wait_for_events("strong", 1)

    with pytest.raises(ModelNotFound, match=r"node does not answer.*start it") as raised:
        edge.search_events("red", site.config("board"))
    assert "--install" not in str(raised.value)

    damaged_model = files.model_folder(site.folder / "board/cache")
    damaged_model.mkdir(parents=True)
    (damaged_model / files.MANIFEST).write_text("{}")
    with pytest.raises(ModelNotFound, match="--install"):
        edge.search_events("red", site.config("board"))

    site.running["strong"].close()
    answer = edge.search_events("red", site.config("strong"))
    assert [event.track for event in answer.events] == [1]
    assert "only this machine was searched" in answer.notes[0]


@pytest.mark.slow
def test_a_node_without_the_requests_is_named_and_breaks_nothing(site, monkeypatch):
    store_object(site.camera("new", "door"), minutes(1), 1, "red")
    site.write(
        "new", history_table("new") + camera_table("door"), holds_model=True, in_cluster=True
    )
    site.write("old", "", in_cluster=True)
    with monkeypatch.context() as patch:
        patch.setattr(SearchService, "verbs", lambda service: {})
        site.start("old")
    site.start("new")
    site.wait_for_events("new", 1)

    expected = {"old": "its edgesdk is too old: upgrade it"}
    wait_for(lambda: site.search("new", "red")["absent"] == expected, "the old node's refusal")


@pytest.mark.slow
def test_a_node_with_damaged_weights_stores_nothing_from_them_and_uses_a_peer(site):
    own_copy = shutil.copytree(site.model_cache / "search", site.folder / "a/cache/search")
    with next(own_copy.rglob("image.weights")).open("r+b") as weights:
        weights.write(bytes(100_000))
    store_object(site.camera("a", "door"), minutes(1), 1, "red")
    site.write("a", history_table("a") + camera_table("door"), in_cluster=True)
    site.write("b", "", holds_model=True, in_cluster=True)
    site.start("a")
    wait_for(lambda: "is damaged" in "".join(site.problems("a")), "the problem", skip_s=1)
    problems = site.running["a"].node.host.problems()
    (kind,) = [problem.kind for problem in problems if "is damaged" in problem.text]
    assert Outlet.READYZ in KINDS[kind].outlets
    assert site.search("a", "red")["unindexed"] == 1
    site.start("b")
    site.wait_for_events("a", 1)


@pytest.mark.parametrize("own_setting", [False, True])
@pytest.mark.parametrize(
    ("for_all", "for_camera", "expected"),
    [(True, None, True), (False, None, False), (True, False, False), (False, True, True)],
)
def test_a_shared_camera_has_the_setting_of_its_editor(own_setting, for_all, for_camera, expected):
    camera = CameraConfig(uri="rtsp://127.0.0.1:9/", nodes=("a", "b"), search=for_camera)
    own = Config(history=HistoryConfig(path="history", search=own_setting))
    merger = _Merger(own, "b", CameraIndex(cluster="", editor="a", revision=1), str, False)
    merger.add_camera("door", CameraEntry(camera=camera, searches_all=for_all))
    assert own.is_searched(merger.cameras["door"]) == expected


def matches_of(node, similarities, shared):
    events = []
    for track in similarities:
        start_us = track * 10**7
        fields = {"app": "watch", "output": "tracks", "label": "car", "direction": ""}
        times = {"start_us": start_us, "best_us": start_us, "end_us": start_us + 10**6}
        place = {"id": f"{node}/{track}", "node": node, "camera": "door", "track": track}
        events.append(EventRow(kind="track", score=1, box=(0, 0, 1, 1), **place, **fields, **times))
    page = NodeEvents(events, cameras={"door": ""}, shared=["door"] if shared else [])
    by_id = {f"{node}/{track}": similarity for track, similarity in similarities.items()}
    return NodeMatches(page, by_id, unindexed=2)


@pytest.mark.parametrize(("shared", "expected"), [(True, [3, 1, 2]), (False, [3, 1, 1, 2])])
def test_the_nodes_matches_are_merged_by_similarity_and_a_shared_camera_counts_once(
    shared, expected
):
    matches = {
        "a": matches_of("a", {1: 0.12, 2: 0.05}, shared),
        "b": matches_of("b", {1: 0.11, 3: 0.2}, shared),
    }
    answer = _merged("red", matches, {}, "a", limit=10)
    assert ([event.track for event in answer.events], answer.unindexed) == (expected, 4)
    assert _merged("red", matches, {}, "a", limit=2).has_more
