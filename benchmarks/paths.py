"""Time of the editor's preview for 500 tracks, and of a month's heat map.

usage: python benchmarks/paths.py [--days 30]

The tracks are generated: each crosses a 1080p frame in 5 s at 5 FPS, and a new one begins at the
given interval. If supervision is installed, its LineZone and PolygonZone count the same boxes.
The history is that of events.py, and a real agent serves it: first without caches, as with results
that were copied there, and then with them. DuckDB adds up the same packed files for comparison.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import duckdb
import httpx
import numpy as np
from events import agent, write_packed_hours

from edgesdk.config import Config
from edgesdk.graph.counting.paths import TrailFrame
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.node.paths.latest_tracks import LatestTracks
from edgesdk.node.paths.messages import PathQuery
from edgesdk.support.time_units import DAY, HOUR, SECOND
from edgesdk.values import Detections

TRACKS = 500
TRACK_FRAMES = 25
SIZE = 1920, 1080
LINE = (0.5, 0.0), (0.5, 1.0)
ZONE = [(0.4, 0.2), (0.6, 0.2), (0.6, 0.9), (0.4, 0.9)]
RUNS = 5
HEAT_SQL = """
    SELECT floor((i.box[1] + i.box[3]) / 60), floor(i.box[4] / 30), count(*)
    FROM (SELECT unnest(tracks.items) AS i FROM read_parquet(?)) GROUP BY ALL
"""


def traffic(interval_frames: int) -> list[TrailFrame]:
    tracker = ByteTrack(high=0.5, low=0.1, start=0.6, overlap=0.2, lost_ns=30 * SECOND, confirm=2)
    trail = []
    for number in range(TRACKS * interval_frames + TRACK_FRAMES):
        boxes = []
        for track in range(TRACKS):
            age = number - 1 - track * interval_frames
            if 0 <= age < TRACK_FRAMES:
                left, top = age * 72, 100 + track % 7 * 120
                boxes.append((left, top, left + 140, top + 90))
        ones = np.ones(len(boxes), np.float32)
        corners = np.array(boxes, np.float32).reshape(-1, 4)
        detections = Detections(corners, 0.9 * ones, ones.astype(np.int32), ("car",) * len(boxes))
        info = FrameInfo(number, 1, number * SECOND // 5, number * SECOND // 5, *SIZE)
        trail.append(TrailFrame(info, tracker.step(detections, info), tracker.context))
    return trail


def median_s(work: Callable[[], object]) -> float:
    seconds = []
    for _ in range(RUNS):
        started = time.perf_counter()
        work()
        seconds.append(time.perf_counter() - started)
    return float(np.median(seconds))


def count_with_supervision(trail: list[TrailFrame], kind: str) -> None:
    import supervision as sv

    zone: Any = sv.PolygonZone((np.array(ZONE) * SIZE).astype(int))
    if kind == "line":
        zone = sv.LineZone(*(sv.Point(*point) for point in np.array(LINE) * SIZE))
    for frame in trail:
        zone.trigger(sv.Detections(frame.tracks.boxes, tracker_id=frame.tracks.track_ids))


def measure_previews() -> None:
    no_plan: Any = None  # it is needed only for a history
    for interval_frames in (3, 15):
        trail = traffic(interval_frames)
        tracks = LatestTracks(Config(), no_plan, "camera", "app", "objects")
        for frame in trail:
            tracks.add_live(frame)
        for kind, query in (("line", PathQuery(line=LINE)), ("zone", PathQuery(zone=ZONE))):
            preview = tracks.preview(query)
            text = f"{median_s(partial(tracks.preview, query)):.2f} s"
            if find_spec("supervision"):
                peer_s = median_s(partial(count_with_supervision, trail, kind))
                text += f"; supervision {peer_s:.2f} s"
            counted = f"{sum(preview.counts.values())} of {preview.objects} tracks"
            print(f"{kind}, {counted} in {len(trail)} frames: {text}")


def measure_heat(folder: Path, days: int) -> None:
    end_ns = time.time_ns() // HOUR * HOUR
    camera = folder / "history/door"
    write_packed_hours(camera, end_ns - days * DAY, end_ns)
    period = {"from": (end_ns - days * DAY) // 1_000_000, "to": end_ns // 1_000_000}
    with agent(folder, [camera]) as url:

        def read() -> None:
            while not httpx.get(f"{url}/past/door/heat", params=period, timeout=60).json()[
                "complete"
            ]:
                pass

        started = time.perf_counter()
        read()
        print(f"heat map of {days} days without caches: {time.perf_counter() - started:.1f} s")
        print(f"with caches: {median_s(read):.2f} s")
    files = [f"{camera}/*/*/*.parquet"]
    print(f"DuckDB: {median_s(lambda: duckdb.execute(HEAT_SQL, files).fetchall()):.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--days", type=int, default=30)
    days = parser.parse_args().days
    measure_previews()
    with tempfile.TemporaryDirectory() as folder:
        measure_heat(Path(folder), days)


if __name__ == "__main__":
    main()
