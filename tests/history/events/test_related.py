"""Events are filtered by their cameras' place, and by their tracks' last identity."""

from types import SimpleNamespace

import pytest

from edgesdk.config import CameraConfig, Config
from edgesdk.history.events import cache as event_cache
from edgesdk.history.web_view import HistoryPage
from tests.history.events.test_events import TOP, events, pack
from tests.history.scenes import seen, store_tracks
from tests.history.stored import SECOND


def store_person(camera, start_ns, identities):
    """Stores a frame per identity. The person crosses a line in the first."""
    for second, identity in enumerate(identities):
        item = {"box": [1, 1, 9, 9], "score": 0.9, "label_id": 0, "label": "person", "track_id": 1}
        outputs = {
            "tracks": {"type": "detections", "items": [{**item, "identity": identity}]},
            "gate": {"type": "line_count", "in": 1, "out": 0, "crossed": [] if second else [1]},
        }
        utc_ns = start_ns + second * SECOND
        store_tracks(camera, [(utc_ns, {})], extra={utc_ns: outputs})


@pytest.mark.parametrize("stored", ["lines", "small chunks", "packed"])
def test_a_track_and_its_crossing_have_the_last_identity(tmp_path, monkeypatch, stored):
    store_person(tmp_path / "door", TOP - 2 * SECOND, [None, "first", "last"])
    store_person(tmp_path / "yard", TOP + 10 * SECOND, [None, "first", "last", None])
    store_person(tmp_path / "custom", TOP, [7, 7])
    if stored == "packed":
        pack(tmp_path)
    elif stored == "small chunks":
        monkeypatch.setattr(event_cache, "_CHUNK_BYTES", 100)

    spans = sorted(event[2:] for event in events(tmp_path, identity="last"))
    assert spans == [(-2, -2), (-2, 0), (10, 10), (10, 13)]
    assert events(tmp_path, identity="first") == []
    assert len(events(tmp_path)) == 6


def test_a_place_selects_its_cameras(tmp_path):
    for camera in "gate", "till":
        store_tracks(tmp_path / camera, seen(TOP, 2, {1: "person"}))
    config = Config(cameras={"gate": CameraConfig(uri="ring:gate", place="Yard")})
    page = HistoryPage(tmp_path, lambda: None, config=config)
    page._peers = SimpleNamespace(ask_all=lambda *_, waits: ({"no history": {}}, {}))

    (event,) = page.events({"place": "Yard"})["events"]
    assert (event.camera, event.place) == ("gate", "Yard")


def test_a_peer_without_the_frames_gets_no_identity(tmp_path):
    store_person(tmp_path / "door", TOP, ["first"])
    page = HistoryPage(tmp_path, lambda: None)
    for body, identities in (({}, ["", ""]), ({"identity": "first"}, [])):
        reply = page.answer_peer("north", {"operation": "events", "body": body})
        assert [event.identity for event in reply.events] == identities
