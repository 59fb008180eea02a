"""One node holds the search model, and one query covers the site. The model is a mock."""

import pytest

import edgesdk as edge
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import PeerError
from edgesdk.history.events.index import EventRow
from edgesdk.history.view_requests import NodeEvents
from edgesdk.node.search_service import SearchService
from edgesdk.site.search.answers import _merged
from edgesdk.site.search.messages import NodeMatches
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

    expected = {"old": "its release cannot search; upgrade it"}
    wait_for(lambda: site.search("new", "red")["absent"] == expected, "the old node's refusal")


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
