"""Measures how fast recordings are processed and counted again, with real nodes on one host.

usage: python benchmarks/reprocessing.py MODEL VIDEO [--only peer|recount] [--minutes 10]

MODEL is a file for ``edgesdk models add``. VIDEO is scaled to 1080p, and repeated as the recording
of a camera that runs ``watch`` with a line.

* peer: ``edgesdk run --from`` on one core, alone and with an idle peer on another core.
* recount: ``edgesdk counts --recompute`` after the line was moved, and its peak memory over one and
  ten days, each of which has a copy of the recording.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

import av
import numpy as np

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.history.store.values import VALUES_FILE
from edgesdk.support.listen import free_port
from edgesdk.support.time_units import DAY, SECOND

FPS = 10
FILE_SECONDS = 20
DAYS = 10
START_NS = time.time_ns() // DAY * DAY - DAY // 2
CORES = dict(zip(("recorder", "peer"), sorted(os.sched_getaffinity(0)), strict=False))
CAMERA = """
history = { path = "history", free = "0%" }
cameras.door = { uri = "synthetic:?width=64&height=64&fps=0.02", keep = "30d" }
apps.door.app = "edgesdk.programs:watch"
apps.door.params = { model = "detector", lines = { gate = [[0.5, 0], [0.5, 1]] } }
"""


class Measured(NamedTuple):
    output: str
    seconds: float
    peak_mb: float


def write_videos(video: Path, folder: Path, size: tuple[int, int], bit_rate: int) -> list[Path]:
    """Encodes the whole files that *video* fills, as a camera's recording has them."""
    files = []
    with av.open(str(video)) as source:
        frames = source.decode(video=0)
        for number in range(source.streams.video[0].frames // (FPS * FILE_SECONDS)):
            files.append(folder / f"{number}.mp4")
            with av.open(str(files[-1]), "w") as output:
                options = {"g": str(2 * FPS), "bf": "0", "preset": "superfast"}
                stream = output.add_stream("libx264", rate=FPS, options=options)
                stream.codec_context.width, stream.codec_context.height = size
                stream.codec_context.bit_rate = bit_rate
                for index in range(FPS * FILE_SECONDS):
                    frame = next(frames).reformat(*size, "yuv420p")
                    frame.pts = index
                    frame.time_base = Fraction(1, FPS)
                    frame.pict_type = av.video.frame.PictureType.NONE
                    output.mux(stream.encode(frame))
                output.mux(stream.encode())
    return files


def write_recording(videos: list[Path], camera: Path, minutes: int) -> Path:
    """Repeats *videos* in one hour of *camera*, and returns that hour's folder."""
    hour = hour_folder(camera, START_NS)
    hour.mkdir(parents=True)
    for number in range(minutes * 60 // FILE_SECONDS):
        video = videos[number % len(videos)]
        rows = np.zeros(FPS * FILE_SECONDS, FRAME_ROW)
        with av.open(str(video)) as source:
            context = source.streams.video[0].codec_context
            rows["width"] = context.width
            rows["height"] = context.height
            rows["key"] = [packet.is_keyframe for packet in source.demux() if packet.size]

        indices = np.arange(len(rows))
        rows["file_ms"] = number * FILE_SECONDS * 1000
        rows["file_us"] = indices * 10**6 // FPS
        rows["rate"] = FPS
        rows["incarnation"] = DAYS
        rows["sequence"] = 1 + number * len(rows) + indices
        rows["utc_ns"] = START_NS + (number * len(rows) + indices) * SECOND // FPS
        rows["mono_ns"] = rows["utc_ns"]
        os.link(video, hour / video_name(int(rows["file_ms"][0])))
        with (hour / FRAMES_FILE).open("ab") as index:
            rows.tofile(index)
    return hour


def copy_to_earlier_day(hour: Path, days: int) -> None:
    copy = hour_folder(hour.parents[1], START_NS - days * DAY)
    shutil.copytree(hour, copy, ignore=shutil.ignore_patterns("*.mp4"))
    for video in hour.glob("*.mp4"):
        os.link(video, copy / video.name)

    rows = np.fromfile(copy / FRAMES_FILE, FRAME_ROW)
    rows["utc_ns"] -= days * DAY
    rows["incarnation"] -= days
    rows.tofile(copy / FRAMES_FILE)
    with closing(sqlite3.connect(copy / VALUES_FILE)) as database, database:
        database.execute("UPDATE vals SET incarnation = incarnation - ?", (days,))
        database.execute("UPDATE gates SET incarnation = incarnation - ?", (days,))
        database.execute("DELETE FROM frame_times")


def start(folder: Path, node: str, *words: str, **streams: Any) -> subprocess.Popen[str]:
    """Starts a command on the core, and with the home folder, of *node*."""
    command = ["taskset", "-c", str(CORES[node]), sys.executable, "-m", "edgesdk", *words]
    environment = {name: text for name, text in os.environ.items() if not name.startswith("XDG_")}
    environment |= {"HOME": str(folder / node), "TZ": "UTC"}
    return subprocess.Popen(command, cwd=folder, env=environment, text=True, **streams)


def run(folder: Path, *words: str) -> Measured:
    started_s = time.monotonic()
    with start(folder, "recorder", *words, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"edgesdk {words[0]} has failed")
    return Measured(output, time.monotonic() - started_s, usage.ru_maxrss * 1024 / 1e6)


def set_up(folder: Path, model: Path) -> None:
    """Writes the files of two nodes. Only the recorder has the model and an application."""
    shutil.copy(model, folder / f"detector{model.suffix}")
    run(folder, "models", "add", f"detector{model.suffix}")
    run(folder, "cluster", "init", "site")
    seeds: list[str] = []
    for node, tables in (("recorder", CAMERA), ("peer", "")):
        run(folder, "cluster", "add", node, "--dir", "site")
        address = f"127.0.0.1:{free_port()}"
        cluster = f'bundle = "site/{node}.bundle"\nlisten = "{address}"\nseeds = {seeds}\n'
        (folder / f"{node}.toml").write_text(
            f'node.name = "{node}"\n{tables}[cluster]\n{cluster}discovery = false\n'
        )
        seeds.append(address)


@contextmanager
def agent(folder: Path, node: str) -> Iterator[subprocess.Popen[str]]:
    with start(
        folder, node, "agent", "--config", f"{node}.toml", stdout=subprocess.DEVNULL
    ) as process:
        try:
            time.sleep(10)  # it loads its model, and meets its peer
            yield process
        finally:
            process.terminate()


def reprocess(folder: Path, hour: Path) -> tuple[float, int]:
    """Processes *hour* without stored values. Returns the seconds, and the line's crossings."""
    for file in [*hour.glob(f"{VALUES_FILE}*"), *folder.glob("results.jsonl")]:
        file.unlink()
    span = "--from", f"{hour.parent.name} 12:00", "--to", f"{hour.parent.name} 13:00"
    measured = run(folder, "run", "--config", "recorder.toml", *span, "--out", "results.jsonl")
    print(measured.output)
    line = json.loads((folder / "results.jsonl").read_text().splitlines()[-1])["outputs"]["gate"]
    return measured.seconds, line["in"] + line["out"]


def recount(folder: Path, hour: Path, minutes: int) -> None:
    config = folder / "recorder.toml"
    config.write_text(config.read_text().replace("[0.5,", "[0.6,"))
    for days in (1, DAYS):
        for earlier in range(1, days):
            copy_to_earlier_day(hour, earlier)
        span = "--from", f"{days}d", "--to", "yesterday", "--by", "day"
        measured = run(folder, "counts", "--config", config.name, *span, "--recompute", "--json")
        total = json.loads(measured.output)["counters"][0]["total"]
        print(
            f"{days} days: {total['in'] + total['out']} crossings, {measured.peak_mb:.0f} MB, "
            f"{days * minutes * 60 / measured.seconds:.0f} times real time (target: 50)"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("model", type=Path)
    parser.add_argument("video", type=Path)
    parser.add_argument("--only", choices=("peer", "recount"))
    parser.add_argument("--minutes", type=int, default=10, help="at most 60")
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="edgesdk-") as name:
        folder = Path(name)
        set_up(folder, arguments.model)
        # In a subprocess, because a command's peak memory starts at that of its parent.
        with ProcessPoolExecutor(1) as pool:
            videos = pool.submit(write_videos, arguments.video, folder, (1920, 1080), 4_000_000)
        with agent(folder, "recorder"):
            hour = write_recording(videos.result(), folder / "history" / "door", arguments.minutes)
            with agent(folder, "peer"):
                shared_s, shared_count = reprocess(folder, hour)
            if arguments.only != "recount":
                alone_s, alone_count = reprocess(folder, hour)
                print(f"one node: {alone_s:.1f} s, {alone_count} crossings")
                print(f"two nodes: {shared_s:.1f} s, {shared_count} crossings")
                print(f"{alone_s / shared_s:.2f} times as fast (target: 1.7)")
            if arguments.only != "peer":
                recount(folder, hour, arguments.minutes)


if __name__ == "__main__":
    main()
