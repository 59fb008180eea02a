"""The table of history requests has the names that released peers send, and validates each body."""

import pytest

from edgesdk.errors import UsageError
from edgesdk.history.view_requests import BY_NAME, CHANGES, FRAME_READS, SUMMARIES
from edgesdk.history.web_view import HistoryPage
from tests.history.scenes import store_tracks
from tests.history.web_nodes import START


def names(requests):
    return " ".join(request.name for request in requests)


def test_the_released_names_keep_their_permissions():
    assert names(SUMMARIES) == "events counts learning timeline"
    assert (
        names(FRAME_READS)
        == "image thumbnail moment why locate overlay playback export read logs heat miss"
    )
    assert names(CHANGES) == "annotate unmark mark learn"


def test_each_request_has_a_handler(tmp_path):
    _, operations = HistoryPage(tmp_path, lambda: None)._load()
    assert set(operations._handlers(None)) == set(BY_NAME.values())


@pytest.mark.parametrize("name", sorted(BY_NAME.keys() - {"learning"}))
def test_a_peers_body_is_validated(tmp_path, name):
    page = HistoryPage(tmp_path, lambda: None)
    with pytest.raises(UsageError, match=r"invalid request.*camera"):
        page.answer_peer("north", {"operation": name, "body": {"camera": []}})


@pytest.mark.parametrize("name", names(FRAME_READS).split())
def test_a_peer_gets_no_frames_of_a_removed_camera(tmp_path, name):
    store_tracks(tmp_path / "door", [(START, {1: "person"})])
    page = HistoryPage(tmp_path, lambda: None)
    with pytest.raises(UsageError, match="its frames stay there"):
        page.answer_peer("north", {"operation": name, "body": {"camera": "door"}})
