"""Small history folders, and the retention of a node on a clock that the test sets."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np

from edgesdk.capture.recording.recorder import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.history.retention.housekeeping import Housekeeper
from edgesdk.history.store.ownership import CameraFolders, RetentionSettings, owner_id
from edgesdk.history.store.values import KeptValue, write_values
from edgesdk.support.durations import parse_space

SECOND = 10**9
HOUR = 3600 * SECOND
DAY = 24 * HOUR
NOW = 20_000 * DAY + HOUR // 2


def store_video(camera: Path, *times: int) -> Path:
    """Adds a file of 100 bytes with a frame at each of *times*; a frame's number is its second."""
    folder, file_ms = hour_folder(camera, times[0]), times[0] % HOUR // 10**6
    folder.mkdir(parents=True, exist_ok=True)
    while (folder / video_name(file_ms)).exists():
        file_ms += 1
    (folder / video_name(file_ms)).write_bytes(bytes(100))
    rows = np.zeros(len(times), FRAME_ROW)
    rows["file_ms"], rows["utc_ns"], rows["incarnation"] = file_ms, times, 1
    rows["sequence"] = rows["utc_ns"] // SECOND
    with (folder / FRAMES_FILE).open("ab") as index:
        index.write(rows.tobytes())
    return folder / video_name(file_ms)


def store_result(camera: Path, utc_ns: int) -> Path:
    file = hour_folder(camera, utc_ns) / "people.jsonl"
    file.parent.mkdir(parents=True, exist_ok=True)
    record = {"app": "people", "incarnation": 1, "sequence": utc_ns // SECOND}
    with file.open("a") as lines:
        print(json.dumps({**record, "captured": {"utc_ns": utc_ns}}), file=lines)
    return file


def store_value(camera: Path, utc_ns: int, value: bytes = b"value") -> Path:
    kept = KeptValue(camera.name, utc_ns, 1, utc_ns // SECOND, "model", (value, []))
    write_values(hour_folder(camera, utc_ns), [kept])
    return hour_folder(camera, utc_ns) / "values.sqlite"


def contents(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


class StoringNode:
    """A process of a node, from its start: its folders and their retention."""

    def __init__(
        self,
        root: Path,
        state: Path,
        keep_ns: Mapping[str, int | None],
        *,
        results_ns: int | None = None,
        free: str | None = "0%",
        disk: Callable[[Path], tuple[int, int]] | None = None,
        node: str = "",
        device: str = "",
        is_on_share: bool = False,
    ) -> None:
        devices = dict.fromkeys(keep_ns, device)
        settings = RetentionSettings(keep_ns, results_ns, free and parse_space(free), {}, devices)
        space = {"disk_space": disk} if disk else {}
        self.folders = CameraFolders(
            root,
            owner_id(state),
            node or state.name,
            settings,
            is_on_share=lambda: is_on_share,
            **space,
        )
        self.housekeeper = Housekeeper(self.folders, state, **space)

    def sweep(self, now_ns: int, clock_error_ns: int = 0) -> None:
        self.housekeeper.observe_clock(now_ns + clock_error_ns, now_ns)
        self.housekeeper.sweep()

    def run_until(self, start_ns: int, end_ns: int, clock_error_ns: int = 0) -> None:
        """Sweeps twice a day, which is often enough for whatever waits for a day."""
        for now_ns in (*range(start_ns, end_ns, DAY // 2), end_ns):
            self.sweep(now_ns, clock_error_ns)

    @property
    def problems(self) -> list[str]:
        return [problem.text for problem in self.housekeeper.problems.current]
