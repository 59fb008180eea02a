"""Tells an empty mount point from the changes that an owner makes on purpose."""

import contextlib
import os
import shutil
import subprocess
import uuid

import pytest

from edgesdk.capture.recording.files import hour_folder
from edgesdk.capture.recording.mounts import (
    MountedFolder,
    MountGuard,
    may_be_mount_point,
)
from edgesdk.capture.recording.writer import RecordingWriter, VideoFile
from tests.waiting import PATIENCE, wait_for

PATH = "/mnt/nas/history"
CARD = MountedFolder("/", "/", "card", "ext4", "/")
ON_CARD = MountedFolder(PATH, "/", "card", "ext4", PATH)
ON_SHARE = MountedFolder(PATH, "/mnt/nas", "nas:/video", "nfs4", "/history")
# Release 0.10 noted the mounts that systemd makes for a service.
ON_CARD_IN_SERVICE = MountedFolder(PATH, PATH, "card", "ext4", PATH)
ON_SHARE_IN_SERVICE = MountedFolder(PATH, PATH, "nas:/video/history", "nfs4", "/")
ON_DISK_IN_SERVICE = MountedFolder(PATH, PATH, "sda1", "ext4", "/history")
VOLUME = "/var/lib/docker/volumes/video/_data"


def mounted(source, top="", file_system="ext4"):
    """Returns the history where the folder *top* of *source* is mounted at /mnt/nas."""
    return MountedFolder(PATH, "/mnt/nas", source, file_system, f"{top}/history")


ON_HOST = {
    "an absent share": (ON_SHARE, ON_CARD, True),
    "an absent share of a service": (ON_SHARE_IN_SERVICE, ON_CARD, True),
    "an absent disk of a service": (ON_DISK_IN_SERVICE, ON_CARD, True),
    "a failed automount": (ON_SHARE, mounted("systemd-1", file_system="autofs"), True),
    "an absent binding": (mounted("card", "/video"), ON_CARD, True),
    "an absent binding of the same name": (mounted("sda1", "/mnt/nas"), ON_CARD, True),
    "a bound folder of an absent disk": (mounted("sda1", "/a"), mounted("card", "/usb/a"), True),
    "an emptied share": (ON_SHARE, ON_SHARE, False),
    "a first disk": (ON_CARD, ON_SHARE, False),
    "a first subvolume": (ON_CARD, mounted("sda1", "/video"), False),
    "an emptied folder of a service": (ON_CARD_IN_SERVICE, ON_CARD, False),
    "a replaced disk": (ON_SHARE, mounted("sdb1"), False),
    "a replaced disk of a service": (ON_DISK_IN_SERVICE, mounted("sdb1"), False),
    "another folder of the card": (mounted("card", "/a"), mounted("card", "/b"), False),
    "a bound subvolume of an absent disk": (mounted("sda1", "/@a"), mounted("card", "/usb"), True),
    "a cloned card": (ON_CARD, MountedFolder(PATH, "/", "ssd", "ext4", PATH), False),
    "a folder bound in place of a disk": (ON_SHARE, mounted("card", "/srv/video"), False),
    "a changed link": (ON_SHARE, MountedFolder("/srv/a", "/", "card", "ext4", "/srv/a"), False),
}
# Whatever their paths are, these may be the host's bare mount point.
OTHER_VOLUMES = {
    "an absent disk": (mounted("sda1"), mounted("card", "/mnt/usb")),
    "an absent folder": (mounted("sda1", "/a"), mounted("card", "/mnt/usb/a")),
    "an absent subvolume": (mounted("sda1", "/@video"), mounted("card", "/@/mnt/video")),
    "an absent binding": (mounted("sda1", "/nvr/store/a"), mounted("card", "/srv/cameras/a")),
    "an absent binding of the same name": (mounted("sda1", "/srv/a"), mounted("card", "/srv/a")),
    "the card has the disk's name": (mounted("sda1", "/a"), mounted("sda1", "/mnt/usb/a")),
    "a mount point on another data disk": (mounted("sda1", "/a"), mounted("sdb1", "/usb")),
    "a new volume": (mounted("card", VOLUME), mounted("card", "/volumes/new/_data")),
}
HOSTS_FILE = MountedFolder("/etc/hosts", "/etc/hosts", "card", "ext4", "/var/lib/docker/hosts")
SECOND_VOLUME = MountedFolder("/media", "/media", "card", "ext4", "/mnt")


@pytest.mark.parametrize("situation", ON_HOST)
def test_a_folder_without_the_history_on_a_host(situation):
    before, now, is_absent = ON_HOST[situation]
    assert may_be_mount_point(before, now, [CARD, now]) == is_absent


@pytest.mark.parametrize("situation", OTHER_VOLUMES)
def test_a_container_refuses_another_empty_volume_once_it_has_recorded(situation):
    before, now = OTHER_VOLUMES[situation]
    mounts = [HOSTS_FILE, SECOND_VOLUME, now]
    assert may_be_mount_point(before, now, mounts)
    assert not may_be_mount_point(before, now, mounts, was_blank=True)


def test_a_container_accepts_what_cannot_be_a_mount_point():
    before, subvolume = mounted("sda1", "/a"), mounted("sdb1", "/video", "btrfs")
    assert not may_be_mount_point(before, before, [HOSTS_FILE])
    assert not may_be_mount_point(before, mounted("sdb1"), [HOSTS_FILE])
    assert not may_be_mount_point(before, subvolume, [HOSTS_FILE], subvolumes=[subvolume.point])


def test_a_share_with_a_folder_as_its_top_may_move_to_another_server():
    before, now = mounted("//nas/share/a", "/a", "cifs"), mounted("//new/share/a", "/a", "cifs")
    assert not may_be_mount_point(before, now, [CARD, now])


@pytest.mark.parametrize(("source", "top"), [("sda1", "/@data/other"), ("sdb1", "/@data/nvr")])
def test_a_host_may_bind_another_folder_of_a_subvolume(source, top):
    before, now = mounted("sda1", "/@data/nvr", "btrfs"), mounted(source, top, "btrfs")
    disk = MountedFolder("/mnt/data", "/mnt/data", source, "btrfs", "/@data")
    assert not may_be_mount_point(before, now, [CARD, disk, now], subvolumes=[disk.point])


def test_a_subvolume_of_the_system_disk_is_missed():
    before, now = mounted("sda1", "/@video/a", "btrfs"), mounted("sda1", "/@/mnt/video/a", "btrfs")
    system = MountedFolder("/", "/", "sda1", "btrfs", "/@")
    assert may_be_mount_point(before, now, [system, now], subvolumes=["/"])


class MockShare:
    """A tmpfs that is named as an NFS export, and is bound to *point*."""

    def __init__(self, folder):
        # All processes see the mount, and a guard takes mounts of one name for the same share.
        self.export = f"nas:/{uuid.uuid4()}"
        self.content = folder / "content"
        self.point = folder / "the nas"
        self.history = self.point / "history"
        self.note = folder / "note.json"
        self.content.mkdir()
        self.point.mkdir()

    def bind(self, folder):
        subprocess.run(["mount", "--bind", folder, self.point], check=True)

    def unmount(self):
        subprocess.run(["umount", "--lazy", self.point], check=True)

    def guard(self):
        return MountGuard(self.history, self.note)


@pytest.fixture
def share(tmp_path):
    share = MockShare(tmp_path)
    mount = ["mount", "-t", "tmpfs", share.export, share.content]
    if subprocess.run(mount, check=False).returncode:
        pytest.skip("needs the right to mount a file system")
    share.history.mkdir()  # an earlier start without the share has left this
    share.guard().remember()
    share.bind(share.content)
    share.history.mkdir()
    share.guard().remember()
    yield share
    subprocess.run(["umount", "--lazy", "--quiet", share.point, share.content], check=False)


@pytest.mark.parametrize("is_in_container", [False, True])
def test_a_share_is_missed_while_running_and_at_a_start(share, is_in_container):
    running = share.guard()
    running.check()
    share.unmount()
    if is_in_container:
        share.bind(share.point)

    for call in running.check, share.guard().check, share.guard().remember:
        with pytest.raises(OSError, match="the nas is not mounted"):
            call()
    assert running.network_share == share.export

    share.bind(share.content)
    running.check()
    if is_in_container:
        share.unmount()


def test_no_video_is_written_below_the_mount_point(share):
    writer = RecordingWriter(share.guard())
    hour = share.history / "door/2026-12-17/15"
    files = [VideoFile(hour, file_ms, 0) for file_ms in range(3)]
    writer.add_video(files[0], b"before", 1, last=True)
    wait_for(lambda: not writer.waiting)

    share.unmount()
    writer.add_video(files[1], b"meanwhile", 1, last=True)
    wait_for(lambda: not writer.waiting)
    assert "is not mounted" in writer.error
    assert not list(share.history.iterdir())

    share.bind(share.content)
    writer.add_video(files[2], b"after", 1, last=True)
    writer.close(PATIENCE)
    assert [file.read_bytes() for file in sorted(hour.iterdir())] == [b"before", b"after"]


def test_an_emptied_share_needs_no_action(share):
    shutil.rmtree(share.history)
    share.guard().check()
    share.unmount()
    with pytest.raises(OSError, match="is not mounted"):
        share.guard().check()


def test_an_empty_folder_that_is_bound_in_place_of_the_share_needs_no_action(share, tmp_path):
    share.unmount()
    (tmp_path / "video").mkdir()
    share.bind(tmp_path / "video")
    share.guard().remember()
    assert not share.guard().network_share


def test_a_history_that_was_moved_to_the_system_disk_needs_no_action(share):
    share.unmount()
    shutil.copytree(share.content / "history", share.history, dirs_exist_ok=True)
    share.guard().remember()
    shutil.rmtree(share.history)
    share.guard().check()
    assert not share.guard().network_share


def record(share, seconds_after_note):
    made_at = share.note.stat().st_mtime + seconds_after_note
    hour = hour_folder(share.history / "door", int(made_at * 1e9))
    hour.mkdir(parents=True)
    (hour / "people.jsonl").touch()
    os.utime(hour, (made_at, made_at))


def test_a_history_that_was_moved_without_hidden_files_needs_no_action(share):
    record(share, 1)
    share.unmount()
    shutil.move(share.content / "history/door", share.history)
    share.guard().remember()
    assert not share.guard().network_share


def test_strays_from_before_the_share_do_not_hide_its_absence(share):
    share.unmount()
    record(share, -1)
    (share.history / "door/2020-01-01/00").mkdir(parents=True)  # an old hour, changed lately
    with pytest.raises(OSError, match="is not mounted"):
        share.guard().check()


def test_a_service_notes_the_same_mount_as_a_shell(share):
    note = share.note.read_text()
    subprocess.run(["mount", "--bind", share.history, share.history], check=True)
    share.guard().remember()
    assert share.note.read_text() == note


def test_a_backup_from_before_the_disk_was_renamed_needs_no_action(share, tmp_path):
    backup = shutil.copytree(share.history, tmp_path / "backup")
    share.unmount()
    subprocess.run(["mount", "-t", "tmpfs", "new-nas:/video", share.point], check=True)
    share.history.mkdir()
    share.guard().remember()
    share.unmount()
    with pytest.raises(OSError, match="is not mounted"):
        share.guard().check()

    shutil.copytree(backup, share.history, dirs_exist_ok=True)
    share.guard().check()


def test_deleting_the_note_gives_up_the_share_without_a_restart(share):
    running = share.guard()
    share.unmount()
    with pytest.raises(OSError, match="is not mounted"):
        running.check()
    assert running.remedy.endswith(f"delete {share.note}")

    share.note.unlink()
    running.remember()
    assert not running.network_share


def test_a_note_that_is_absent_with_its_disk_still_counts(share):
    (share.content / "state").mkdir()
    share.unmount()
    (share.point / "state").mkdir()
    share.bind(share.content)
    running = MountGuard(share.history, share.point / "state/note.json")
    running.remember()
    share.unmount()
    with pytest.raises(OSError, match="is not mounted"):
        running.check()


@pytest.mark.parametrize("has_recorded", [False, True])
def test_a_volume_is_missed_once_it_has_recordings(share, has_recorded):
    share.unmount()
    for volume in "first", "second":
        (share.content / volume).mkdir()
    share.bind(share.content / "first")
    share.history.mkdir()
    running = share.guard()
    running.remember()
    noted_at = share.note.stat().st_mtime
    if has_recorded:
        record(share, 1)
    running.note_recordings()
    assert share.note.stat().st_mtime == pytest.approx(noted_at, abs=1e-3)

    share.unmount()
    share.bind(share.content / "second")
    subprocess.run(["umount", "--lazy", share.content], check=True)  # as a container lacks it
    with pytest.raises(OSError, match="not mounted") if has_recorded else contextlib.nullcontext():
        share.guard().check()


def test_a_binding_is_missed_in_a_partition_with_the_same_path_inside():
    before = MountedFolder("/srv/video/history", "/srv/video", "sda1", "ext4", "/video/history")
    now = MountedFolder(before.path, "/srv", "sdb2", "ext4", before.inside)
    assert may_be_mount_point(before, now, [CARD])


@pytest.mark.parametrize(("point", "is_absent"), [("/mnt/new", False), ("/", True)])
def test_a_folder_of_another_data_disk_may_be_bound(point, is_absent):
    before = mounted("sda1", "/nvr")
    now = mounted("nvme0n1p1", "/cameras")
    disk = MountedFolder(point, point, now.source, "ext4", "/")
    assert may_be_mount_point(before, now, [disk]) == is_absent
