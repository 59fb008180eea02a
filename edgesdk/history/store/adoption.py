"""Decides whether a folder with another node's id is this node's own, from before a reinstallation.

Boards that were cloned from one image have the same names too, and may share a NAS. So the camera
must fit as well, nobody may be writing, and a former owner that returns gets its folder back.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from edgesdk.capture.recording.mounts import short_digest
from edgesdk.history.store.hour_folders import days_of, hours_of, names_in
from edgesdk.history.store.marks import FolderMark, FormerOwner
from edgesdk.support.listen import is_loopback_url
from edgesdk.support.redaction import redact_url, split_url
from edgesdk.support.time_units import HOUR, SECOND

IDLE_NS = 300 * SECOND
"""After this time without a write, a folder's node counts as gone."""

_WATCH_S = 3.0  # a node that records video writes several times per second
_POLL_S = 0.2


def may_adopt(mark: FolderMark, device: str, idle_ns: int, *, is_on_share: bool) -> bool:
    """Returns whether a node with the names in *mark* may adopt its folder, which was last written
    *idle_ns* ago, for a camera that is *device*. Pure."""
    if mark.device and mark.device == device:
        return True
    # A camera may get a new address with the card, but on a share it is more likely a clone's.
    return idle_ns >= IDLE_NS and not (mark.device and is_on_share)


def taken_over(mark: FolderMark, owner: str, folder: Path) -> FolderMark:
    """Returns the *mark* of *folder* for the node *owner*. Its hours so far keep their periods."""
    keep_ns, results_ns = mark.periods_of(0)
    is_returned = mark.former is not None and mark.former.owner == owner
    last_ns = max((start_ns for start_ns, _ in _hours_in(folder)), default=0)
    former = FormerOwner("" if is_returned else mark.owner, last_ns, keep_ns or 0, results_ns)
    return replace(mark, owner=owner, former=former, pending=None)


def device_of(uri: str) -> str:
    """Returns a digest of a network camera's address, or of the board that has the source *uri*."""
    address = ""
    with suppress(ValueError):
        parts = split_url(uri)
        query = redact_url(uri).partition("?")[2]  # a recorder's channel may be there
        address = f"{parts.hostname}:{parts.port}{parts.path}?{query}"
    board = _hardware_address() if not address or is_loopback_url(uri) else ""
    return short_digest(f"{address} {board}".encode()) if address or board else ""


def _hardware_address() -> str:
    """Returns the lowest permanent MAC address of this machine; empty if there is none."""
    addresses = []
    for device in Path("/sys/class/net").glob("*/device"):
        with suppress(OSError):
            if (device.parent / "addr_assign_type").read_text().strip() == "0":
                addresses.append((device.parent / "address").read_text().strip())
    return min(addresses, default="")


def idle_time_ns(folder: Path) -> int:
    """Returns how long ago a camera's *folder* was last written."""
    now_ns = time.time_ns()
    start_ns, files = _latest_hour(folder)
    # A copy changes the times of files, but not their hour.
    changed_ns = max((changed_ns for changed_ns, _ in files.values()), default=0)
    return now_ns - min(changed_ns, start_ns + HOUR)


def is_being_written(folder: Path) -> bool:
    """Watches a camera's *folder* for up to three seconds."""
    before = _latest_hour(folder)
    deadline_s = time.monotonic() + _WATCH_S
    while time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
        if _latest_hour(folder) != before:
            return True
    return False


def _latest_hour(folder: Path) -> tuple[int, dict[str, tuple[int, int]]]:
    """Returns the start of the newest hour that has begun, and its files' times and sizes."""
    now_ns = time.time_ns()
    begun = [(start_ns, hour) for start_ns, hour in _hours_in(folder) if start_ns <= now_ns]
    start_ns, hour = max(begun, default=(0, ""))
    files = {}
    # Closing the file of a database would drop the locks that this process holds on it.
    for name in filter(lambda name: name.endswith((".jsonl", ".mp4")), names_in(hour)):
        # Only opening a file renews what an NFS client knows of it.
        with suppress(OSError), open(os.path.join(hour, name), "rb") as file:
            status = os.fstat(file.fileno())
            files[name] = status.st_mtime_ns, status.st_size
    return start_ns, files


def _hours_in(folder: Path) -> list[tuple[int, str]]:
    return [hour for day in days_of(str(folder)) for hour in hours_of(*day)]
