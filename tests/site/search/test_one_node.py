"""A node indexes its stored events, and a description finds them. The model is a mock."""

import errno
import json
import subprocess
import sys
from datetime import datetime

import pytest

import edgesdk as edge
from edgesdk.capture.recording.mounts import MountGuard
from edgesdk.errors import UsageError
from edgesdk.history.store import vectors
from edgesdk.history.store.hour_files import VECTORS_FILE
from edgesdk.site.search import ranking
from edgesdk.site.search.holders import ModelHolders
from tests.history.scenes import seen, store_tracks
from tests.history.stored import SECOND
from tests.site.search.sites import camera_table, history_table, minutes, store_object
from tests.waiting import PATIENCE, children_running, wait_for

CAMERAS = camera_table("door", 'place = "front"') + camera_table("yard")


@pytest.fixture
def stored(site):
    door = site.camera("a", "door")
    store_object(door, minutes(1), 1, "red")
    store_object(door, minutes(2), 2, "blue")
    store_object(door, minutes(61), 3, "orange", "person")
    store_object(site.camera("a", "yard"), minutes(62), 4, "green")
    store_tracks(door, seen(minutes(70), 2, {5: "car"}))  # it has no video
    site.write("a", history_table("a") + CAMERAS, holds_model=True)
    return site


@pytest.fixture
def crops(monkeypatch):
    """The crops that have been embedded, in order."""
    embedded = []
    embed_crop = ModelHolders.embed_crop

    def noting(holders, holder, jpeg):
        embedded.append(jpeg)
        return embed_crop(holders, holder, jpeg)

    monkeypatch.setattr(ModelHolders, "embed_crop", noting)
    return embedded


def test_the_route_the_command_and_the_function_rank_and_filter_alike(stored, in_process):
    stored.start("a")
    stored.wait_for_events("a", 4)
    assert stored.tracks("a", "a RED car")[:2] == [1, 3]
    assert stored.tracks("a", "green")[0] == 4
    assert stored.tracks("a", "red", label="Person") == [3]
    assert stored.tracks("a", "red", camera="yard") == [4]
    assert stored.tracks("a", "red", place="front", to=minutes(60) // 10**6) == [1, 2]
    assert stored.tracks("a", "red", **{"from": minutes(2) // 10**6}, camera="door") == [3, 2]
    assert stored.tracks("a", "red", zone="porch") == []

    page = stored.search("a", "blue", limit=1)
    assert (page["has_more"], page["events"][0]["video"]) == (True, "recorded")
    assert "similarit" not in json.dumps(page)

    for text in ("<img src=x onerror=alert(1)>", "ein rotes Auto", "赤い車", "\0"):
        assert len(stored.tracks("a", text)) == 4
    assert "too long for the model" in stored.search("a", "red " * 100)["notes"][0]
    for query in ({}, {"q": " "}, {"q": "x" * 1001}, {"q": "red", "limit": 501}):
        assert stored.get("a", **query).status_code == 400

    code, output, _ = in_process("search", "blue", "--config", stored.config("a"), "--json")
    assert (code, json.loads(output)["events"][0]) == (0, page["events"][0])
    without_config = json.loads(in_process("search", "blue", "--place", "front", "--json")[1])
    assert without_config["events"][0] == page["events"][0]
    assert "'nope'" in stored.search("a", "red", camera="nope")["notes"][0]
    start = datetime.fromtimestamp(minutes(60) / SECOND)
    answer = edge.search_events("red", stored.config("a"), start=start)
    assert [event.track for event in answer.events] == [3, 4]
    with pytest.raises(UsageError, match="expected a datetime"):
        edge.search_events("red", stored.config("a"), start="yesterday")


def test_an_answer_says_that_the_disk_is_not_mounted(stored, monkeypatch):
    stored.start("a")
    assert "is not mounted" not in str(stored.search("a", "red")["notes"])

    def miss_the_disk(guard):
        raise OSError(errno.ENOMEDIUM, "/mnt/nas is not mounted")

    monkeypatch.setattr(MountGuard, "check", miss_the_disk)
    assert "/mnt/nas is not mounted; mount it" in stored.search("a", "red")["notes"][0]


@pytest.mark.slow
def test_events_wait_for_the_model_and_are_then_indexed_newest_first_and_once(
    stored, crops, monkeypatch
):
    stored.write("a", history_table("a") + CAMERAS)
    stored.start("a")
    wait_for(lambda: "search --install" in "".join(stored.problems("a")), "the advice", skip_s=1)
    assert stored.get("a", q="red").status_code == 503

    starts_us = []
    append_rows = vectors.append_rows

    def noting(folder, row):
        starts_us.extend(row["start_us"][row["state"] == vectors.RowState.INDEXED])
        append_rows(folder, row)

    monkeypatch.setattr(vectors, "append_rows", noting)
    (stored.folder / "a/cache").mkdir(exist_ok=True)
    (stored.folder / "a/cache/search").symlink_to(stored.model_cache / "search")
    stored.wait_for_events("a", 4)
    assert starts_us == [minutes(minute) // 1000 for minute in (62, 61, 2, 1)]
    wait_for(lambda: "search" not in "".join(stored.problems("a")), "its end", skip_s=1)

    # A kill tears the last row, and a power cut leaves zeros.
    stored.running["a"].close()
    older, newer = sorted(stored.camera("a", "door").glob(f"*/*/{VECTORS_FILE}"))[:2]
    older.write_bytes(older.read_bytes()[: 64 + vectors.ROW.itemsize + 100])
    newer.write_bytes(bytes(5000))
    stored.start("a")
    stored.wait_for_events("a", 4)
    assert len(crops) == 4 + 2


@pytest.mark.slow
def test_a_full_disk_is_reported_and_the_answer_counts_what_waits(stored, monkeypatch):
    def fail(folder, row):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(vectors, "append_rows", fail)
        stored.start("a")
        wait_for(lambda: "No space" in "".join(stored.problems("a")), "the problem", skip_s=1)
        answer = stored.search("a", "red")
        assert (answer["events"], answer["unindexed"], answer["is_estimate"]) == ([], 5, False)
        assert "No space" in answer["notes"][0]
        assert stored.search("a", "red", label="person")["unindexed"] == 1

        patch.setattr(ranking, "_COUNTING_S", -1)
        assert stored.search("a", "red")["is_estimate"]
    stored.wait_for_events("a", 4)


@pytest.mark.slow
def test_a_reload_turns_it_on_for_one_camera_and_the_model_is_unloaded_later(stored):
    def model_processes():
        return children_running("siglip")

    tables = history_table("a", search=False) + camera_table("yard")
    stored.write("a", tables + camera_table("door"), holds_model=True)
    stored.start("a")
    stored.write("a", tables + camera_table("door", "search = true"), holds_model=True)
    stored.running["a"].reload()
    stored.wait_for_events("a", 3)
    (note,) = stored.search("a", "red")["notes"]
    assert note == "a: yard cannot be searched, because search is off or the camera was removed"

    assert model_processes()
    wait_for(lambda: not model_processes(), "the end of the model's processes", skip_s=20)
    assert stored.tracks("a", "blue")[0] == 2

    # A camera that was excluded must not fall under the setting for all when it is removed.
    stored.write("a", history_table("a") + camera_table("door"), holds_model=True)
    stored.running["a"].reload()
    assert stored.search("a", "green", camera="yard")["notes"] == [note]


@pytest.mark.slow
def test_a_node_without_the_setting_imports_nothing_for_it(site):
    site.write("a", history_table("a", search=False) + CAMERAS, in_cluster=True)
    code = "import edgesdk, sys; edgesdk.start_node(sys.argv[1]).close(); print(*sys.modules)"
    command = [sys.executable, "-c", code, site.config("a")]
    modules = subprocess.check_output(command, text=True, cwd=site.folder, timeout=PATIENCE)
    words = "site.search", "siglip", "sentencepiece", "store.vectors"
    assert [name for name in modules.split() if any(word in name for word in words)] == []
