"""Time to the first page of events, to the start of a clip and to counts, with a week of results.

usage: python benchmarks/events.py [--days 7] [--cameras 16] [--folder DIR] [--year]

The history is synthetic: cameras at 5 FPS, on each of which a track begins every 20 s and crosses
a line. Each hour is written once, packed as a node packs it, and hard-linked for every camera, so
the files are in the page cache. A bicycle in the oldest hour is the rare event. The last
hours have 1080p video at 25 FPS: H.265 on the second camera, H.264 on the others. The node is a
real agent. It first starts without event caches, as after an upgrade. It then starts with them, and
five minutes of results arrive that no cache has, which is the most that a running node lags.
With --year, one day's files are linked into all earlier days, each with the cache of its counts
that a node keeps, and only counts are measured, once the node has checked all hours.
Needs DuckDB, Playwright and Chromium on the PATH. With --folder, the event caches are reused.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import av
import duckdb
import httpx
import numpy as np
import psutil
from msgspec.structs import replace
from playwright.sync_api import Page, sync_playwright

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.history.counts.days import count_day, save_day
from edgesdk.history.events.cache import read_cache, updated
from edgesdk.history.events.result_worker import refresh_hour
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.support.listen import free_port
from edgesdk.support.records import CaptureTime, Provenance, ResultRecord, StageTimes, encode_line
from edgesdk.support.time_units import DAY, HOUR, SECOND

STEP_NS = SECOND // 5
SEGMENT_FRAMES, VIDEO_FPS = 500, 25
LATE_NS = 300 * SECOND
RUNS = 5
IDLE_PERCENT = 20
COMPLETE_COUNTS = "body:not(:has(#notes p)) .counter"
YEAR_DAYS = 364  # within the default retention
MADE_BY = Provenance(
    operator="detect",
    id="5b20a39a" * 4,
    execution_id="c0ffee12" * 4,
    model="yolox-tiny",
    card="9f86d081" * 8,
    backend="openvino",
    backend_version="2026.0",
    precision="fp32",
    executed_on="bench",
)


def result_lines(start_ns: int, end_ns: int, label: str = "person") -> Iterator[bytes]:
    """Yields the results of a period. Each track lasts 30 s, and crosses the line after 10 s."""
    random = np.random.default_rng(start_ns)
    for frame in range(start_ns // STEP_NS, end_ns // STEP_NS):
        newest, age = divmod(frame, 100)
        items = []
        for track, frames in ((newest, age), (newest - 1, age + 100))[: 1 + (age < 50)]:
            x, y, score = (random.random(3) + np.array([frames * 11, 400, 0])).round(2).tolist()
            item = {"box": [x, y, x + 160, y + 400], "score": 0.5 + score / 2, "label_id": 0}
            items.append({**item, "label": label if track % 3 else "car", "track_id": track})
        crossed = [newest] * (age == 50)
        line = {"type": "line_count", "in": newest + (age >= 50), "out": 0, "crossed": crossed}
        yield encode_line(
            ResultRecord(
                app="people",
                camera="camera",
                incarnation=1,
                sequence=frame,
                state="ok",
                captured=CaptureTime(utc_ns=frame * STEP_NS, mono_ns=frame * STEP_NS),
                width=1920,
                height=1080,
                outputs={"tracks": {"type": "detections", "items": items}, "line": line},
                provenance=[MADE_BY],
                timings_ns=StageTimes(infer=20_000_000, total=25_000_000),
            )
        )


def append_results(camera: Path, start_ns: int, end_ns: int, label: str = "person") -> None:
    for hour_ns in range(start_ns - start_ns % HOUR, end_ns, HOUR):
        folder = hour_folder(camera, hour_ns)
        folder.mkdir(parents=True, exist_ok=True)
        span = max(start_ns, hour_ns), min(end_ns, hour_ns + HOUR)
        with (folder / "people.jsonl").open("ab") as file:
            file.writelines(result_lines(*span, label))


def write_packed_hours(camera: Path, first_ns: int, end_ns: int) -> None:
    """Packs the first hour, and writes the others by shifting its times, ids and counts."""
    append_results(camera, first_ns, first_ns + HOUR)
    pack_hour(hour_folder(camera, first_ns))
    (template,) = hour_folder(camera, first_ns).glob("*.parquet")
    for hours in range(1, (end_ns - first_ns) // HOUR):
        folder, tracks = hour_folder(camera, first_ns + hours * HOUR), 180 * hours
        folder.mkdir(parents=True)
        duckdb.execute(
            f"""COPY (SELECT * REPLACE (
                time + INTERVAL {hours} HOUR AS time, sequence + {18_000 * hours} AS sequence,
                {{items: [struct_update(i, track_id := i.track_id + {tracks})
                    FOR i IN tracks.items]}} AS tracks,
                struct_update(line, "in" := line."in" + {tracks},
                    crossed := [i + {tracks} FOR i IN line.crossed]) AS line
            ) FROM '{template}') TO '{folder / template.name}' (COMPRESSION zstd)"""
        )


def write_segment(file: Path, codec: str) -> None:
    """Encodes 20 s of a moving texture at 4 Mbit/s, with a key frame every 2 s."""
    texture = np.random.default_rng(0).integers(0, 255, (68, 200, 3), np.uint8)
    texture = texture.repeat(16, axis=0).repeat(16, axis=1)[:1080]
    movflags = "frag_every_frame+empty_moov+default_base_moof+delay_moov"
    with av.open(str(file), "w", options={"movflags": movflags}) as output:
        options = {"preset": "ultrafast", "g": "50", "x265-params": "bframes=0:log-level=none"}
        stream: Any = output.add_stream(codec, rate=VIDEO_FPS, options=options)
        stream.codec_context.width = 1920
        stream.codec_context.height = 1080
        stream.codec_context.bit_rate = 4_000_000
        for number in range(SEGMENT_FRAMES):
            image = np.ascontiguousarray(texture[:, 2 * number : 2 * number + 1920])
            output.mux(stream.encode(av.VideoFrame.from_ndarray(image, "bgr24")))
        output.mux(stream.encode())


def link_video(camera: Path, segment: Path, hour_ns: int) -> None:
    folder, frames = hour_folder(camera, hour_ns), np.arange(3600 * VIDEO_FPS)
    folder.mkdir(parents=True, exist_ok=True)
    rows = np.zeros(len(frames), FRAME_ROW)
    rows["file_ms"] = frames // SEGMENT_FRAMES * 20_000
    rows["file_us"] = frames % SEGMENT_FRAMES * (1_000_000 // VIDEO_FPS)
    rows["utc_ns"] = rows["mono_ns"] = hour_ns + frames * (SECOND // VIDEO_FPS)
    rows["width"], rows["height"], rows["rate"] = 1920, 1080, VIDEO_FPS
    rows["incarnation"], rows["sequence"], rows["key"] = 1, frames, frames % 50 == 0
    (folder / FRAMES_FILE).write_bytes(rows.tobytes())
    for file_ms in np.unique(rows["file_ms"]).tolist():
        os.link(segment, folder / video_name(file_ms))


def build(folder: Path, cameras: list[Path], days: int, end_ns: int) -> None:
    packed_ns = end_ns - end_ns % HOUR
    first_ns = packed_ns - days * 24 * HOUR
    write_packed_hours(cameras[0], first_ns, packed_ns)
    append_results(cameras[0], packed_ns, end_ns)
    for camera in cameras[1:]:
        shutil.copytree(cameras[0], camera, copy_function=os.link)
    append_results(cameras[-1], first_ns - 60 * SECOND, first_ns - 30 * SECOND, "bicycle")
    pack_hour(hour_folder(cameras[-1], first_ns - HOUR))
    for codec in ("libx264", "libx265"):
        write_segment(folder / f"{codec}.mp4", codec)
    for camera in cameras:
        segment = folder / ("libx265.mp4" if camera == cameras[1] else "libx264.mp4")
        for hour_ns in (packed_ns - HOUR, packed_ns, packed_ns + HOUR):
            link_video(camera, segment, hour_ns)
    print(f"{len(cameras) * (end_ns - first_ns) // STEP_NS:,} results")


def build_caches(cameras: list[Path]) -> None:
    """Builds the first camera's caches, and copies them to the others, which have its results."""
    root = cameras[0].parent
    for file in root.glob("*/*/*/*.events"):
        file.unlink()
    began, size = time.process_time(), 0
    for hour in Archive(root).hours(cameras[0].name):
        refresh_hour(str(hour.folder))
    seconds = time.process_time() - began
    for file in cameras[0].glob("*/*/*.events"):
        size += file.stat().st_size
        for camera in cameras[1:]:
            shutil.copy(file, camera / file.relative_to(cameras[0]))
    refresh_hour(str(next(Archive(root).hours()).folder))  # the bicycle's
    print(f"building one camera's caches: {seconds:.1f} s of CPU, {size / 1e6:.1f} MB")


def extend_to_a_year(camera: Path, days: int, end_ns: int) -> None:
    """Repeats the last whole day before the camera's first one."""
    template = hour_folder(camera, end_ns - DAY).parent
    counted = count_day(
        str(template),
        lambda files: (updated(files, read_cache(files)).header.counts, ""),
        lambda _: {},
    )
    line = counted.counters["people"]["line"]
    for days_ago in range(days + 1, YEAR_DAYS):
        start_ns = (end_ns // DAY - days_ago) * DAY
        folder = hour_folder(camera, start_ns).parent
        if folder.exists():
            continue
        without_video = shutil.ignore_patterns("*.mp4", FRAMES_FILE, "counts.cache")
        shutil.copytree(template, folder, copy_function=os.link, ignore=without_video)

        day = count_day(str(folder), lambda _: ({}, ""), lambda _: {})
        analysed = [(start_ns // 1000, (start_ns + DAY) // 1000)]
        day.counters["people"]["line"] = replace(line, analysed=analysed, unreliable=[])
        save_day(str(folder), day)


@contextmanager
def agent(folder: Path, cameras: list[Path]) -> Iterator[str]:
    listen = f"127.0.0.1:{free_port()}"
    lines = ['node.state = "state"', 'history = { path = "history", free = "0%" }']
    lines += [
        f'web.listen = "{listen}"',
        *(f'cameras.{c.name}.uri = "synthetic:"' for c in cameras),
    ]
    (folder / "node.toml").write_text("\n".join(lines))
    command = [sys.executable, "-I", "-m", "edgesdk", "agent", "--config", "node.toml"]
    environment = {**os.environ, "XDG_STATE_HOME": str(folder)}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL) as node:
        try:
            while node.poll() is None:
                with suppress(httpx.TransportError):
                    httpx.get(f"http://{listen}/healthz")
                    break
                time.sleep(0.2)
            time.sleep(2)  # its first sweep
            yield f"http://{listen}"
        finally:
            node.terminate()


def report(name: str, measure: Callable[[int], float]) -> None:
    first, *others = (measure(run) for run in range(RUNS))
    print(f"{name:44} first {first:5.2f} s, then a median of {statistics.median(others):5.2f} s")


def listed(page: Page, url: str, selector: str = ".event") -> float:
    """Returns the seconds from the navigation to *url* until *selector* appears."""
    page.goto("about:blank")
    time.sleep(1)  # the thumbnails of the previous run
    page.goto(url, wait_until="commit")
    found = f"() => document.querySelector('{selector}') && performance.now()"
    return float(page.wait_for_function(found).json_value()) / 1000


def clip(page: Page, url: str, run: int) -> float:
    listed(page, url)
    event = page.locator(".event").nth(2 * run)
    began = page.evaluate("performance.now()")
    event.click()
    playing = "() => document.querySelector('#look.rolling') && performance.now()"
    return float(page.wait_for_function(playing).json_value() - began) / 1000


def measure(page: Page, url: str, cameras: list[Path]) -> None:
    h264, h265 = (f"{url}/events?camera={camera.name}" for camera in cameras[:2])
    rare = f"{url}/events?label=bicycle"
    report("first page of events", lambda _: listed(page, f"{url}/events"))
    report("a class that only the oldest hour has", lambda _: listed(page, rare))
    report("timelines of 6 hours", lambda _: listed(page, f"{url}/past", ".timeline .found"))
    report("click to playback, H.264", lambda run: clip(page, h264, run))
    report("click to playback, H.265 (transcoded)", lambda run: clip(page, h265, run))


def measure_year(page: Page, url: str) -> None:
    seconds = counts(page, url, YEAR_DAYS, "day")
    print(f"{'counts of a year, while hours are checked':44} first {seconds:5.2f} s")
    while psutil.cpu_percent(interval=2) > IDLE_PERCENT:
        pass
    report("counts of a week, by hour", lambda _: counts(page, url, 7, "hour"))
    report("counts of a year, by day", lambda _: counts(page, url, YEAR_DAYS, "day"))


def counts(page: Page, url: str, days: int, step: str) -> float:
    """Returns the seconds until the page Counts shows the complete counts of the last *days*."""
    first_day = date.today() - timedelta(days=days - 1)
    return listed(page, f"{url}/counts?from={first_day}&step={step}", COMPLETE_COUNTS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--days", type=int, default=7)
    parser.add_argument("--cameras", type=int, default=16, choices=range(2, 65), metavar="N")
    parser.add_argument("--folder", type=Path, help="keep the history here, and reuse it")
    parser.add_argument("--year", action="store_true", help="measure counts, with a year stored")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch, sync_playwright() as driver:
        folder = (options.folder or Path(scratch)).absolute()
        cameras = [folder / "history" / f"camera{n:02}" for n in range(options.cameras)]
        end_ns = time.time_ns() - LATE_NS
        is_new = not cameras[0].exists()
        page = driver.chromium.launch(executable_path=shutil.which("chromium")).new_page()
        if is_new:
            build(folder, cameras, options.days, end_ns)
            with agent(folder, cameras) as url:
                seconds = listed(page, f"{url}/events")
                print(f"{'first page of events, without any cache':44} first {seconds:5.2f} s")
            build_caches(cameras)
        for camera in cameras if options.year else ():
            extend_to_a_year(camera, options.days, end_ns)
        with agent(folder, cameras) as url:
            if is_new:
                # The cameras share this file, so it ends with its hour.
                next_hour_ns = end_ns - end_ns % HOUR + HOUR
                append_results(cameras[0], end_ns, min(end_ns + LATE_NS, next_hour_ns))
            if options.year:
                measure_year(page, url)
            else:
                measure(page, url, cameras)


if __name__ == "__main__":
    main()
