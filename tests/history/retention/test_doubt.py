"""One reading of the clock, the free space, a setting or an id deletes nothing for good."""

import json
import os
import shutil
import tempfile

import pytest

from edgesdk.config import Config, parse_config
from edgesdk.history.node_history import retention_settings
from edgesdk.history.retention.deletion import folders_to_forget
from edgesdk.history.store import adoption
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.marks import MARK_FILE, read_mark
from tests.conftest import give_to_another_user
from tests.history.stored import DAY, HOUR, NOW, SECOND, StoringNode, store_result, store_video

GB = 10**9
YEARS = 9 * 365 * DAY


@pytest.fixture
def root(tmp_path):
    (tmp_path / "history").mkdir()
    return tmp_path / "history"


def start(root, at=NOW, keep=7 * DAY, error=0, state="card", **more):
    node = StoringNode(root, root.parent / state, {"door": keep}, node="board", **more)
    node.sweep(at, error)
    return node


def recorded(root, *ages, **more):
    """Returns a running node, and a video and a result of each age."""
    node = start(root, **more)
    stores = store_video, store_result
    return node, [store(root / "door", NOW - age) for age in ages for store in stores]


def remain(files):
    return [file.exists() for file in files]


@pytest.mark.parametrize("lost", ["nothing", "history-clock.json", "the state"])
def test_starts_with_clocks_that_are_ahead_delete_nothing(root, lost):
    _, files = recorded(root, 2 * DAY)
    if lost == "the state":
        shutil.rmtree(root.parent / "card")
    (root.parent / "card" / lost).unlink(missing_ok=True)
    for error in (YEARS, 2 * YEARS, 0, YEARS):
        start(root, error=error).sweep(NOW + 600 * SECOND, error)
    assert all(remain(files))


def test_recordings_expire_a_day_after_a_long_shutdown(root):
    _, files = recorded(root, HOUR)
    node = start(root, NOW + 100 * DAY)
    node.sweep(NOW + 100 * DAY + 23 * HOUR)
    assert "moved forward by 100 days" in node.problems[0]
    assert all(remain(files))
    start(root, NOW + 101 * DAY + HOUR)
    assert remain(files) == [False, True]


@pytest.mark.parametrize("hours_on", [1, 10, 23])
@pytest.mark.parametrize(
    ("clock", "ntp_after_s"),
    [("battery", 10), ("where it stopped", 10), ("1970", 10), ("1970", 1800)],
)
def test_a_node_that_is_off_at_night_is_at_most_a_day_late(root, clock, ntp_after_s, hours_on):
    start(root, NOW - DAY + hours_on * HOUR, keep=DAY)
    videos = []
    for day in range(6):
        morning = NOW + day * DAY
        errors = {"battery": 0, "where it stopped": hours_on * HOUR - DAY, "1970": -morning}
        node = start(root, morning, DAY, errors[clock])
        node.sweep(morning + ntp_after_s * SECOND)
        evening = morning + hours_on * HOUR
        videos.append(store_video(root / "door", evening - 60 * SECOND))
        node.sweep(evening)
        node.housekeeper.save_clock()
        assert all(remain(videos[-2:]))
        assert not any(remain(videos[:-3]))


def test_the_example_of_the_manual(root):
    monday = NOW // DAY * DAY
    videos = []
    for day, remaining in enumerate([[True], [True, True], [False, True, True]]):
        node = start(root, monday + day * DAY + 8 * HOUR, DAY)
        videos.append(store_video(root / "door", monday + day * DAY + 9 * HOUR))
        assert remain(videos) == remaining
        node.sweep(monday + day * DAY + 18 * HOUR)
        assert remain(videos) == remaining
        node.housekeeper.save_clock()


@pytest.mark.parametrize("errors", [[3 * DAY], [0, 3 * DAY], [3 * DAY, 5 * DAY, 9 * DAY]])
def test_one_boot_whose_clock_is_days_ahead_deletes_nothing(root, errors):
    _, files = recorded(root, HOUR, keep=DAY)
    node = start(root, NOW + HOUR, DAY, errors[0])
    for error in errors:
        node.sweep(NOW + HOUR + 10 * SECOND, error)
    node.sweep(NOW + 12 * HOUR, errors[-1])
    start(root, NOW + 13 * HOUR, DAY).sweep(NOW + 23 * HOUR)
    assert all(remain(files))


def test_video_of_hours_without_ntp_gets_its_whole_period(root):
    start(root)
    node = start(root, NOW + 30 * DAY, error=-30 * DAY)
    video = store_video(root / "door", NOW + HOUR)
    node.sweep(NOW + 30 * DAY + 2 * HOUR, -30 * DAY)
    node.run_until(NOW + 30 * DAY + 3 * HOUR, NOW + 37 * DAY)
    assert video.exists()
    node.sweep(NOW + 38 * DAY)
    assert not video.exists()


def test_a_start_in_1970_does_not_shorten_the_delay_of_a_setting(root):
    _, files = recorded(root, 0, keep=200 * DAY)
    back = NOW + 100 * DAY
    start(root, back, 200 * DAY).sweep(back + 23 * HOUR)
    start(root, back + 23 * HOUR, HOUR)
    start(root, back + 23 * HOUR, HOUR, error=-back).run_until(back + 23 * HOUR, back + 46 * HOUR)
    assert all(remain(files))


def test_video_with_a_date_in_the_future_expires_after_its_period(root):
    start(root, error=YEARS)
    video = store_video(root / "door", NOW + YEARS)
    node = start(root, NOW + 60 * SECOND)
    node.run_until(NOW + HOUR, NOW + 6 * DAY)
    assert video.exists()
    node.sweep(NOW + 8 * DAY)
    assert not video.exists()


def test_a_shorter_period_is_a_problem_for_a_day_and_then_applies(root):
    _, files = recorded(root, 3 * DAY)
    node = start(root, keep=DAY, results_ns=2 * DAY)
    assert ["keep deletes" in text for text in node.problems] == [True, False]
    assert "results deletes its counts and events after 2d" in node.problems[1]
    node = start(root, NOW + 10 * SECOND, keep=DAY, results_ns=2 * DAY)
    node.sweep(NOW + 23 * HOUR)
    assert all(remain(files))
    node.sweep(NOW + 25 * HOUR)
    assert not any(remain(files))
    assert not node.problems


def test_a_slip_that_is_taken_back_deletes_nothing(root):
    _, files = recorded(root, 3 * DAY)
    start(root, keep=HOUR, results_ns=HOUR)
    node = start(root)
    node.run_until(NOW, NOW + 3 * DAY)
    assert all(remain(files))
    assert not node.problems


def test_a_period_of_results_in_minutes_is_ignored(tmp_path):
    text = 'history = {path = "h", results = "6m"}\ncameras.a = {uri = "a.mp4", results = "12m"}'
    settings = retention_settings(parse_config(text, directory=tmp_path))
    assert (settings.results_ns, settings.camera_results_ns) == (None, {})


class Disk:
    """A mock of a disk of 1 TB, whose free space follows the deletion of *videos*."""

    def __init__(self, root, free_bytes, video_bytes):
        self.videos = [store_video(root / "door", NOW - days * DAY) for days in (3, 2, 1)]
        for video in self.videos:
            os.truncate(video, video_bytes)
        self.free_bytes = free_bytes
        self.freed_per_video = video_bytes

    def __call__(self, folder):
        freed = remain(self.videos).count(False) * self.freed_per_video
        return self.free_bytes + freed, 1000 * GB


@pytest.mark.parametrize(
    ("free", "free_gb", "at_once", "later"),
    [
        (None, 40, 3, 3),
        (None, 3, 3, 2),
        ("5%", 40, 3, 3),  # deleting all would not reach it
        ("5%", 46, 3, 1),
        ("5%", 0.5, 2, 2),
        ("0%", 0, 3, 3),
    ],
)
def test_the_free_rule_waits_unless_the_disk_is_full(root, free, free_gb, at_once, later):
    disk = Disk(root, round(free_gb * GB), 3 * GB)
    node = start(root, free=free, disk=disk)
    assert sum(remain(disk.videos)) == at_once
    node.sweep(NOW + 601 * SECOND)
    assert remain(disk.videos) == [False] * (3 - later) + [True] * later
    assert node.housekeeper.has_room

    restarted = start(root, NOW + 610 * SECOND, free=free, disk=disk)
    assert any("less video than keep = 7d" in text for text in restarted.problems) == (later < 3)
    disk.free_bytes = 100 * GB
    restarted.sweep(NOW + 8 * DAY)
    assert not restarted.problems


def test_a_short_backup_deletes_nothing(root):
    disk = Disk(root, 46 * GB, 3 * GB)
    node = start(root, free="5%", disk=disk)
    disk.free_bytes = 60 * GB
    assert not node.housekeeper.needs_sweep()
    disk.free_bytes = 46 * GB
    node.sweep(NOW + 601 * SECOND)
    assert all(remain(disk.videos))


def test_a_raised_reserve_applies_after_a_day(root):
    disk = Disk(root, 46 * GB, 3 * GB)
    start(root, free="5GB", disk=disk)
    node = start(root, free="50GB", disk=disk)
    assert "history.free now asks for 50.0 GB" in node.problems[0]
    node.run_until(NOW, NOW + DAY)
    assert all(remain(disk.videos))
    node.sweep(NOW + DAY + HOUR)
    assert remain(disk.videos) == [False, False, True]


def test_a_disk_that_reports_freed_space_late_loses_only_what_is_missing(root):
    disk = Disk(root, 0, 3 * GB)
    disk.freed_per_video = 0
    start(root, free="5%", disk=disk)
    assert remain(disk.videos) == [False, True, True]


def mark_as_0_10(folder):
    mark = json.loads((folder / MARK_FILE).read_text())
    del mark["free"]
    (folder / MARK_FILE).write_text(json.dumps(mark))


def test_an_adopted_history_of_0_10_keeps_the_reserve_that_its_disk_has(root):
    disk = Disk(root, 51 * GB, 3 * GB)
    start(root, free="5%", disk=disk)
    mark_as_0_10(root / "door")
    node = start(root, NOW + HOUR, state="new card", free="5%", disk=disk)

    disk.free_bytes = 49 * GB
    node.sweep(NOW + 2 * HOUR)
    node.sweep(NOW + 3 * HOUR)
    assert remain(disk.videos) == [False, True, True]


@pytest.mark.parametrize("release", ["0.10", "0.11"])
def test_a_reserve_that_a_reinstallation_raises_applies_after_a_day(root, release):
    disk = Disk(root, 46 * GB, 3 * GB)
    start(root, free="1%", disk=disk)
    if release == "0.10":
        mark_as_0_10(root / "door")
    node = start(root, NOW + HOUR, state="new card", free="5%", disk=disk)
    node.sweep(NOW + 2 * HOUR)
    assert all(remain(disk.videos))
    node.run_until(NOW + 2 * HOUR, NOW + 2 * DAY)
    assert not all(remain(disk.videos))


def test_a_reinstalled_node_adopts_all_its_folders_with_their_periods(root):
    old = StoringNode(root, root.parent / "card", {"door": 30 * DAY, "yard": DAY}, node="board")
    old.sweep(NOW)
    door, yard = (store_video(root / camera, NOW - HOUR) for camera in ("door", "yard"))

    node = start(root, NOW + 10 * DAY, state="new card")
    assert node.folders.folder("door") == root / "door"
    new = store_video(root / "door", NOW + 10 * DAY)
    assert all(remain([door, yard]))
    node.run_until(NOW + 10 * DAY, NOW + 20 * DAY)
    assert remain([door, yard, new]) == [True, False, False]
    node.sweep(NOW + 31 * DAY)
    assert not door.exists()


@pytest.mark.parametrize(
    ("device", "is_idle", "is_written", "is_on_share", "is_adopted"),
    [
        ("same", False, False, True, True),
        ("same", False, True, False, False),
        ("other", True, False, False, True),
        ("other", False, False, False, False),
        ("other", True, False, True, False),
    ],
)
def test_a_clone_leaves_a_folder_alone(
    root, monkeypatch, device, is_idle, is_written, is_on_share, is_adopted
):
    start(root, device="same")
    result = store_result(root / "door", NOW)
    now_ns = NOW + (DAY if is_idle else SECOND)
    monkeypatch.setattr(adoption.time, "time_ns", lambda: now_ns)
    monkeypatch.setattr(adoption, "_WATCH_S", 0.05)
    if is_written:
        monkeypatch.setattr(adoption.time, "sleep", lambda _: store_result(root / "door", NOW))

    clone = start(root, now_ns, state="clone", device=device, is_on_share=is_on_share)
    assert (clone.folders.folder("door") == root / "door") == is_adopted
    assert result.exists()


def test_a_clone_that_returns_gets_its_folder_back_and_nobody_loses_video(root):
    _, files = recorded(root, HOUR, keep=30 * DAY)
    clone = start(root, keep=DAY, state="clone")
    clone.run_until(NOW, NOW + 5 * DAY)
    files.append(store_video(clone.folders.folder("door"), NOW + 5 * DAY))

    first = start(root, NOW + 5 * DAY, keep=30 * DAY)
    assert clone.housekeeper.needs_sweep()
    clone.sweep(NOW + 5 * DAY)
    assert first.folders.folder("door") == root / "door"
    assert clone.folders.folder("door") == root / f"door.{clone.folders.owner[:8]}"
    start(root, NOW + 6 * DAY, keep=DAY, state="clone")
    assert read_mark(root / "door").owner == first.folders.owner
    assert all(remain(files))


@pytest.mark.parametrize("maps_ids", [False, True])
def test_another_users_folder_is_adopted_only_where_ids_mean_nothing(
    root, maps_ids, monkeypatch, caplog
):
    recorded(root, HOUR, device="same")
    user_id = give_to_another_user(*root.rglob("*"))
    if maps_ids:  # a mock of such a share, on which new files get that owner too
        create = tempfile.TemporaryFile

        def create_mapped(**options):
            file = create(**options)
            os.fchown(file.fileno(), user_id, user_id)
            return file

        monkeypatch.setattr(tempfile, "TemporaryFile", create_mapped)

    node = start(root, NOW + DAY, state="root's", device="same")
    assert (node.folders.folder("door") == root / "door") == maps_ids
    assert (read_mark(root / "door").owner == node.folders.owner) == maps_ids
    assert (f"of the user {user_id}" in caplog.text) != maps_ids


def test_a_folder_that_sudo_has_left_is_reported(root, monkeypatch, caplog):
    closed = root / "door.1a2b3c4d"
    closed.mkdir()
    monkeypatch.setattr(os, "access", lambda path, mode: path != closed)  # root may read any folder
    recorded(root, HOUR)
    assert f"{closed} belongs to another user" in caplog.text

    folders, warning = folders_to_forget(
        Archive(root), "door", Config(), any_owner=True, as_node=False
    )
    assert folders == ["door"]
    assert warning.startswith(f"{closed} belongs to another user")


def test_a_running_clone_takes_its_folder_back(root):
    first, _ = recorded(root, HOUR)
    clone = start(root, state="clone")
    assert first.housekeeper.needs_sweep()
    for node in first, clone, first:
        node.sweep(NOW + SECOND)
    assert first.folders.folder("door") == root / "door"
    assert clone.folders.folder("door") != root / "door"


def test_a_camera_that_a_reload_adds_adopts_its_folder_on_a_share(root):
    recorded(root, HOUR, device="same")
    node = StoringNode(root, root.parent / "new card", {}, node="board", is_on_share=True)
    settings = node.folders.settings._replace(keep_ns={"door": DAY}, devices={"door": "same"})
    assert node.folders.claim("door", settings) == root / "door"


def test_a_disk_that_is_mounted_after_the_start_is_adopted(root):
    recorded(root, HOUR)
    root.rename(root.with_name("disk"))
    root.mkdir()
    node = start(root, state="new card")
    shutil.rmtree(root)
    root.with_name("disk").rename(root)
    node.sweep(NOW)
    assert [folder.name for folder in root.iterdir()] == ["door"]
    assert read_mark(root / "door").owner == node.folders.owner


def test_a_cameras_device_is_its_address_without_the_password():
    device = adoption.device_of("rtsp://admin:old@camera/main")
    assert device == adoption.device_of("rtsp://admin:new@camera/main")
    assert device != adoption.device_of("rtsp://admin:old@camera/main?channel=2")
    assert device != adoption.device_of("rtsp://admin:old@camera/ch2")
    assert device != adoption.device_of("rtsp://admin:old@other/main")
