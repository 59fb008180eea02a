"""Measures the cost of recording, querying and reprocessing the history.

usage: python benchmarks/history.py [--only recording|kills|week|year|spread|helping]

* recording: two workers read one 1080p RTSP camera at 25 frames per second, and one records.
* kills: workers are killed while they record, and their recordings are compared with the live
  frames.
* week: a query for peak hours over a week of 16 cameras at 5 frames per second, 48 million results.
  One synthetic day of one camera is packed as a node packs it, and linked 112 times.
* year: short queries over a year of four cameras, and over its last day alone.
* spread: sixteen mock peers, which only sleep, share the reprocessing of a camera.
* helping: the goodput of a node's live cameras while it reprocesses a peer's recordings, in every
  other period of ten seconds.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import av
import msgspec
import numpy as np

from edgesdk.capture import CaptureSupervisor, parse_source
from edgesdk.capture.readers.recordings import SELECTED_ROW
from edgesdk.capture.recording.recorder import hour_folder, video_name
from edgesdk.config import ApplicationConfig, Config
from edgesdk.core.ring import RingMissing, RingReader
from edgesdk.errors import CaptureError
from edgesdk.history.events.result_worker import refresh_hour
from edgesdk.history.replay.segment_messages import (
    REQUEST_FILE,
    FillAnswer,
    FillRequest,
    SegmentStep,
    SharedApplication,
)
from edgesdk.history.replay.segment_offload import Helpers
from edgesdk.history.replay.segment_server import FillServer
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.sql.query import ask
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.frames import pixels_of
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.support.listen import free_port

HOUR = 3600 * 10**9
CAMERAS, DAYS, FPS = 16, 7, 5
QUERY = "SELECT hour(time), sum(len(line.crossed)) FROM people GROUP BY ALL ORDER BY 2 DESC"


_MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(used.ru_utime + used.ru_stime, used.ru_maxrss)
"""


def write_video(path: Path, size: tuple[int, int], seconds: int) -> None:
    """Writes a video of 25 frames per second in which a pattern moves over noise."""
    width, height = size
    noise = np.random.default_rng(1).integers(90, 130, (height, 2 * width, 3), np.uint8)
    with av.open(str(path), "w") as out:
        stream = out.add_stream("libx264", rate=25, options={"g": "50", "preset": "ultrafast"})
        stream.codec_context.width = width
        stream.codec_context.height = height
        stream.codec_context.pix_fmt = "yuv420p"
        stream.codec_context.bit_rate = 4_000_000
        for number in range(25 * seconds):
            picture = noise[:, number * 4 % width :][:, :width].copy()
            picture[200:400, number * 8 % (width - 200) :][:, :200] = (30, 200, 240)
            out.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "bgr24")))
        out.mux(stream.encode())


@contextmanager
def camera(folder: Path, name: str) -> Iterator[str]:
    """Serves the videos of *folder* over RTSP, and yields the URL of *name*, which loops."""
    ports = [str(free_port()), str(free_port())]
    program = str(Path(sys.executable).with_name("rtsp-server"))
    command = [program, "-d", str(folder), "-H", "127.0.0.1", "-p", ports[0], "-cp", ports[1]]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        time.sleep(1)
        yield f"rtsp://127.0.0.1:{ports[0]}/{name}?play_count=0"
    finally:
        server.kill()
        server.wait()


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def recording(folder: Path, seconds: int = 60) -> None:
    """Prints the CPU time that recording adds to a 1080p camera's worker."""
    write_video(folder / "street.mp4", (1920, 1080), 20)
    supervisor = CaptureSupervisor()
    with camera(folder, "street.mp4") as url:
        kept = {"plain": "", "recorded": str(folder / "past" / "street")}
        for name, record in kept.items():
            supervisor.add(name, parse_source(url), ring=shm_name(), record=record)
        supervisor.add(
            "copied", parse_source(url), ring=shm_name(), record=str(folder / "copy"), copy=True
        )
        names = (*kept, "copied")
        while any(supervisor.status(name).frames < 50 for name in names):
            time.sleep(0.2)
        pids = {name: supervisor.status(name).pid for name in names}
        before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        time.sleep(seconds)
        used = {name: cpu_seconds(pid) - before[name] for name, pid in pids.items()}
        supervisor.close()
    plain, recorded, copied = (100 * used[name] / seconds for name in names)
    print(f"1080p, 25 fps: {plain:.1f} % of a core; recorded too: {recorded:.1f} %, that is")
    print(f"{recorded - plain:+.1f} (target: below 1.5). Copied without decoding: {copied:.1f} %")


def kills(folder: Path, count: int = 20) -> None:
    """Kills recording workers. Prints the frames lost, and whether the others match the live
    ones.
    """
    write_video(folder / "small.mp4", (320, 240), 20)
    worst = lost = compared = wrong = 0
    with camera(folder, "small.mp4") as url:
        for number in range(count):
            past = folder / f"kill-{number}"
            live = watch(url, past / "door", 1.0 + number % 7 / 5)
            rows = Archive(past).frame_rows("door", 0, 1 << 62)
            found = {int(row["sequence"]): row for row in rows}
            missing = 0
            for sequence, (utc_ns, digest) in live.items():
                try:
                    row = found[sequence]
                    pixels = pixels_of(past / "door", row)
                except (KeyError, CaptureError):
                    missing += 1
                    continue
                compared += 1
                same = hashlib.sha256(pixels).digest() == digest and int(row["utc_ns"]) == utc_ns
                wrong += not same
            worst, lost = max(worst, missing), lost + missing
    print(f"{count} workers killed: {worst} frames lost at most (target: 1), {lost} in all")
    print(f"{compared} frames recovered, {wrong} differ from the live frames (target: 0)")


def watch(url: str, record: Path, seconds: float) -> dict[int, tuple[int, bytes]]:
    """Returns the time and pixel hash, by sequence, of each frame that a worker published."""
    live: dict[int, tuple[int, bytes]] = {}
    supervisor, ring = CaptureSupervisor(), shm_name()
    supervisor.add("door", parse_source(url), ring=ring, record=str(record), slots=16)
    reader, until = None, 0.0
    while not until or time.monotonic() < until:
        try:
            reader = reader or RingReader(ring)
        except RingMissing:
            time.sleep(0.01)
            continue
        for frame in reader.take(8):
            until = until or time.monotonic() + seconds
            digest = hashlib.sha256(np.ascontiguousarray(frame.pixels())).digest()
            live[frame.sequence] = frame.properties.capture_utc_ns, digest
        time.sleep(0.005)
    os.kill(supervisor.status("door").pid, 9)
    supervisor.close()
    return live


def day_of_results(
    folder: Path, begin: int = 1_797_465_600 * 10**9, count: int = 24, *, pack: bool = True
) -> list[Path]:
    """Makes the results of one camera for *count* hours from *begin*, and returns their files."""
    hours: list[Path] = []
    random = np.random.default_rng(1)
    track = total = 0
    for hour in range(count):
        place = hour_folder(folder / "model", begin + hour * HOUR)
        place.mkdir(parents=True)
        busy = 0.002 + 0.02 * max(0.0, np.sin((hour - 6) * np.pi / 12)) ** 2
        lines = []
        crossings = random.random(3600 * FPS) < busy
        people = random.poisson(3.6, 3600 * FPS)
        for number in range(3600 * FPS):
            utc_ns = begin + hour * HOUR + number * 10**9 // FPS
            crossed = []
            if crossings[number]:
                track, total = track + 1, total + 1
                crossed = [track]
            items = [
                {
                    "box": [100.25 + 40 * i, 200.5, 160.75 + 40 * i, 380.125],
                    "score": round(0.5 + (number * 7 + i) % 50 / 100, 3),
                    "label_id": 1,
                    "label": "person",
                    "track_id": track + i,
                }
                for i in range(people[number])
            ]
            record = {
                "schema": 1,
                "id": f"people/street/1/{hour * 18000 + number}",
                "app": "people",
                "camera": "street",
                "incarnation": 1,
                "sequence": hour * 18000 + number,
                "state": "ok",
                "reason": None,
                "captured": {"utc_ns": utc_ns, "mono_ns": utc_ns},
                "width": 1920,
                "height": 1080,
                "outputs": {
                    "tracks": {"type": "detections", "items": items},
                    "line": {"type": "line_count", "in": total, "out": 0, "crossed": crossed},
                },
                "provenance": [{"operator": "detect", "id": "5f0c" * 16, "model": "7a23" * 16}],
                "timings_ns": {"infer": 21_000_000 + number % 977, "total": 30_000_000 + number},
            }
            lines.append(msgspec.json.encode(record))
        (place / "people.jsonl").write_bytes(b"\n".join(lines) + b"\n")
        if pack:
            pack_hour(place)
        hours += place.glob("people.*")
    return hours


def week(folder: Path) -> None:
    """Prints the time and memory of a query for peak hours over a week of 16 cameras."""
    hours = day_of_results(folder)
    past = folder / "week"
    for number in range(CAMERAS):
        for day in range(DAYS):
            for hour, file in enumerate(hours):
                place = past / f"camera-{number}" / f"2026-12-{day + 10:02}" / f"{hour:02}"
                place.mkdir(parents=True)
                os.link(file, place / file.name)
    size = sum(file.stat().st_size for file in hours) * CAMERAS * DAYS / 1e9
    command = [sys.executable, "-I", "-m", "edgesdk", "query", QUERY, "--history", str(past)]
    # From a small process: this one's peak would count as the child's.
    measured = [sys.executable, "-c", _MEASURE, *command]
    began = time.monotonic()
    done = subprocess.run(measured, capture_output=True, text=True, check=True, cwd="/")
    took = time.monotonic() - began
    *answer, figures = done.stdout.splitlines()
    cpu, peak = map(float, figures.split())
    print(f"16 cameras, 7 days, {size:.1f} GB: peak hours in {took:.1f} s, {cpu:.1f} s of CPU")
    print(f"(target: below 10), {peak / 1000:.0f} MB (target: below 150)")
    print("\n".join(answer[:4]))


def year(folder: Path) -> None:
    """Prints the time of short queries over a year of four cameras, and over its last day alone.

    The last two hours are JSON lines, as on a running node. All earlier ones link one packed hour.
    """
    now = time.time_ns() // HOUR * HOUR
    (packed,) = day_of_results(folder / "packed", now - 2 * HOUR, 1)
    recent = day_of_results(folder / "lines", now - HOUR, 2, pack=False)
    for name, days in (("day", 1), ("year", 365)):
        for camera in range(4):
            for age in range(24 * days):
                place = hour_folder(folder / name / f"camera-{camera}", now - age * HOUR)
                place.mkdir(parents=True)
                file = recent[1 - age] if age < 2 else packed
                os.link(file, place / file.name)
    for file in recent:
        refresh_hour(str(file.parent))  # as a node does every five minutes
    last_hour = "time > now() - INTERVAL 1 HOUR"
    for sql in (
        "SELECT 1",
        f"SELECT camera, sum(len(line.crossed)) FROM people WHERE {last_hour} GROUP BY ALL",
        f"SELECT DISTINCT camera FROM detections WHERE label = 'person' AND {last_hour}",
        "SELECT count(*) FROM people WHERE time BETWEEN now() - INTERVAL 100 DAY "
        "AND now() - INTERVAL 100 DAY + INTERVAL 1 HOUR",
    ):
        seconds: dict[str, list[float]] = {}
        for _ in range(7):
            for name in ("day", "year"):
                command = ["-m", "edgesdk", "query", sql, "--history", str(folder / name)]
                began = time.monotonic()
                subprocess.run([sys.executable, *command], capture_output=True, check=True, cwd="/")
                seconds.setdefault(f"command, {name}", []).append(time.monotonic() - began)
                began = time.monotonic()
                ask(folder / name, sql)
                seconds.setdefault(f"node, {name}", []).append(time.monotonic() - began)
        medians = (f"{name} {np.median(one):.2f} s" for name, one in sorted(seconds.items()))
        print(f"{sql}\n  {'; '.join(medians)} (target: below 1)")


def spread(folder: Path, nodes: int = 16) -> None:
    """Prints the time to reprocess a camera with peers, beside the bound at full utilisation.

    A minute of video takes each peer a second, plus 50 ms for the transfer.
    """
    for hours in (1, 6):
        limit = 60 * hours / (nodes + 1)
        share = limit / seconds_with_helpers(folder / str(hours), hours, nodes)
        print(f"{nodes} helpers, {hours} h of video: {share:.2f} of the bound (target: 0.85)")


def seconds_with_helpers(folder: Path, hours: int, nodes: int) -> float:
    at = np.arange(3600 * FPS * hours)
    rows = np.zeros(len(at), SELECTED_ROW)
    rows["sequence"], rows["decode"] = at, True
    rows["utc_ns"] = 1_797_465_600 * 10**9 + at * 10**9 // FPS
    rows["file_ms"] = at // FPS // 20 % 180 * 20_000
    rows["file_us"] = at % (20 * FPS) * 10**6 // FPS
    for hour in range(hours):
        place = hour_folder(folder, int(rows["utc_ns"][hour * 3600 * FPS]))
        place.mkdir(parents=True)
        rows["hour"][at // FPS // 3600 == hour] = str(place.relative_to(folder)).encode()
        for file_ms in range(0, 3_600_000, 20_000):
            (place / video_name(file_ms)).write_bytes(b"video")
    rows.tofile(folder / "selection")
    left = np.memmap(folder / "selection", SELECTED_ROW, mode="r")["decode"]
    at_work = [threading.Lock() for _ in range(nodes)]
    taken = 0

    def ask(node: int, request: Any) -> dict[str, Any]:
        pictures = len(request["rows"]) // SELECTED_ROW.itemsize - request["lead"]
        time.sleep(0.05)
        with at_work[node]:
            time.sleep(pictures / 60 / FPS)
        return {"done": pictures, "busy": False, "values": [], "executions": []}

    began = time.monotonic()
    helpers = Helpers(
        *(folder, folder / "selection", "people", []),
        nodes=range(nodes),
        ask=ask,
        local_progress=lambda: taken,
    )
    worked = 0.0
    while taken < len(left):
        if left[taken]:
            worked += 1 / 60 / FPS
            time.sleep(max(0.0, began + worked - time.monotonic()))
        taken += 1
    helpers.close()
    return time.monotonic() - began


_PEOPLE = """
import edgesdk as edge

@edge.app(deadline="500ms")
def people(camera: edge.Camera):
    return camera.sample(fps=5).detect("person-ssdlite", score=0.5).track()
"""


def helping(folder: Path, turns: int = 12, seconds: float = 10) -> None:
    """Prints the goodput of two live cameras with and without reprocessing for a peer."""
    (folder / "people.py").write_text(_PEOPLE)
    app = f"{folder / 'people.py'}:people"
    video = ModelRegistry().asset("bikes.mp4")
    with CaptureSupervisor() as supervisor:
        source, record = parse_source(f"{video}?pace=fast"), str(folder / "past" / "door")
        supervisor.add("door", source, ring=shm_name(), record=record, copy=True)
        while supervisor.status("door").state.value != "ended":
            time.sleep(0.1)
    rows = Archive(folder / "past").frame_rows("door", 0, 1 << 62)
    rows["decode"] = True
    names = {(row["hour"].decode(), int(row["file_ms"])) for row in rows}
    files = {
        f"{hour}/{file_ms}": (folder / "past" / "door" / hour / video_name(file_ms)).read_bytes()
        for hour, file_ms in names
    }
    config = Config(apps={"people": ApplicationConfig(app=app)})
    live = dict.fromkeys(("left", "right"), f"{video}?loop=true")
    with Node((), live, config=config) as node:
        assert node.plan is not None
        operators = [p.id for p in node.plan.operators if p.role == "inference"]
        apps = [SharedApplication("people.py:people")]
        request = FillRequest("", "door", operators, rows.tobytes(), 0, {}, apps)
        files[REQUEST_FILE] = msgspec.msgpack.encode(request)
        server = FillServer(lambda: node)

        def process_segment() -> FillAnswer:
            for name, data in files.items():
                server.step(SegmentStep("segment", "append", name, data))
            answer = server.step(SegmentStep("segment", "run"))
            assert answer is not None
            return answer

        def ended() -> np.ndarray:
            frames = [one.frames for one in node.summary().applications["people"].cameras.values()]
            good = sum(one.ok for one in frames)
            return np.array(
                [good, good + sum(one.late + one.dropped + one.failed for one in frames)]
            )

        time.sleep(seconds)
        counts, pictures = np.zeros((2, 2)), 0
        for turn in range(turns):
            before, until = ended(), time.monotonic() + seconds
            while turn % 2 and time.monotonic() < until:
                answer = process_segment()
                pictures += answer.done
                time.sleep(0.1 if answer.busy else 0)
            time.sleep(max(0.0, until - time.monotonic()))
            counts[turn % 2] += ended() - before
    alone, busy = 100 * counts[:, 0] / counts[:, 1]
    print(
        f"goodput of live cameras: {alone:.2f} %; while the node reprocesses for a peer: "
        f"{busy:.2f} %"
    )
    print(f"({alone - busy:+.2f} points; target: below 0.5), with {pictures} frames reprocessed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--only", choices=("recording", "kills", "week", "year", "spread", "helping")
    )
    only = parser.parse_args().only
    for part in (recording, kills, week, year, spread, helping):
        if only in (None, part.__name__):
            with tempfile.TemporaryDirectory(prefix="edgesdk-") as folder:
                part(Path(folder))


if __name__ == "__main__":
    main()
