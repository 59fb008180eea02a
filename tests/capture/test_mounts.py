"""Tells an empty mount point from the changes that an owner makes on purpose."""

import shutil
import subprocess

import pytest

from edgesdk.capture.recording.mounts import MountedFolder, MountGuard, is_unmounted
from edgesdk.capture.recording.writer import RecordingWriter, VideoFile
from tests.waiting import PATIENCE, wait_for

PATH = "/mnt/nas/history"
ON_SHARE = MountedFolder(PATH, "/mnt/nas", "nas:/video", "nfs4", "/history")
ON_CARD = MountedFolder(PATH, "/", "/dev/mmcblk0p2", "ext4", PATH)
ON_CARD_IN_SERVICE = MountedFolder(PATH, PATH, "/dev/mmcblk0p2", "ext4", PATH)
ON_SHARE_IN_SERVICE = MountedFolder(PATH, PATH, "nas:/video/history", "nfs4", "/")


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        (ON_SHARE, ON_CARD, True),
        (ON_SHARE, ON_CARD_IN_SERVICE, True),
        (ON_SHARE_IN_SERVICE, ON_CARD, True),
        (ON_SHARE, MountedFolder(PATH, "/mnt/nas", "systemd-1", "autofs", "/history"), True),
        (ON_SHARE, ON_SHARE, False),
        (ON_CARD, ON_SHARE, False),
        (ON_CARD_IN_SERVICE, ON_CARD, False),
        (ON_CARD, ON_CARD_IN_SERVICE, False),
        (ON_SHARE, MountedFolder(PATH, "/mnt/nas", "/dev/sdb1", "ext4", "/history"), False),
        (ON_SHARE, MountedFolder("/srv/video", "/", "/dev/sda1", "ext4", "/srv/video"), False),
    ],
)
def test_only_an_empty_mount_point_is_a_fault(before, now, expected):
    assert is_unmounted(before, now) == expected


def test_a_bound_folder_of_an_absent_disk_is_a_fault():
    before = MountedFolder(PATH, "/mnt/nas", "/dev/sda1", "ext4", "/video/history")
    now = MountedFolder(PATH, "/mnt/nas", "/dev/mmcblk0p2", "ext4", "/usb/video/history")
    assert is_unmounted(before, now, origins={now.inside})


class MockShare:
    """A tmpfs that is named as an NFS export, and is bound to *point*."""

    def __init__(self, folder):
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
    mount = ["mount", "-t", "tmpfs", "nas:/video", share.content]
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
    assert running.network_share == "nas:/video"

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


def test_deleting_the_note_gives_up_the_share(share):
    share.unmount()
    share.note.unlink()
    share.guard().remember()
    assert not share.guard().network_share
