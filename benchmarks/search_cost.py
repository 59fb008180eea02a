"""Measures the time of a search by description, and what indexing costs the nodes.

usage: python benchmarks/search_cost.py query [--events 100000]
       python benchmarks/search_cost.py backlog VTEST.AVI YOLOX_NANO.ONNX [--cameras 3]

The search model must be in the default cache: edgesdk search --install.

query: three agents on loopback have the events, in a week of four cameras each. Their vectors are
random. The first page is timed beside that of the page Events without a description.

backlog: a node records and watches busy 1080p cameras, and has an hour of earlier 1080p events.
It runs without search, with the model, and as a board that uses its peer's model. Memory is
the PSS of its process tree. Choose --cameras for a load of about 70 %.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import psutil
import serve as pool_benchmark
from camera_cost import STREAMS, read_scenes, write_stream
from events import append_results, link_video, write_segment
from host_cost import Bench, Program

from edgesdk.capture.recording.files import FRAMES_FILE, hour_folder, video_name
from edgesdk.history.events.index import EventIndex
from edgesdk.history.events.listing import EventQuery
from edgesdk.history.events.result_worker import refresh_hour
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.vectors import RowState, append_rows, new_row, read_vectors
from edgesdk.inference.artifacts import default_cache
from edgesdk.models.siglip.files import DIMENSIONS
from edgesdk.models.siglip.processes import KEEP_S
from edgesdk.site.search.tracks import key_of, label_hash
from edgesdk.support.listen import free_port
from edgesdk.support.time_units import HOUR

NODES = 3
CAMERAS = [f"camera{number}" for number in range(4)]
HOURS = 7 * 24
TEXTS = "a white van", "a red car", "person with a red coat", "a lorry", "a dog"
SETTLING_S = 40
MEASURED_S = 60
MODEL_CACHE = default_cache()  # before a Bench changes it


def megabytes(node: Program) -> float:
    total = 0
    for process in node.family():
        with suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total / 1e6


def start(bench: Bench, history: Path, holds_model: bool, search: bool, **tables: Any) -> Program:
    state = Path(tempfile.mkdtemp(dir=bench.folder))
    cache = MODEL_CACHE if holds_model else bench.folder / "cache"
    node = {"state": str(state), "cache": str(cache)}
    settings = {"path": str(history), "free": "0%", "search": search}
    return bench.agent("", [], **{"node": node, "history": settings, "apps": {}, **tables})


def write_hour(camera: Path, hour_ns: int, tracks: int) -> None:
    """Writes packed results with *tracks* of one frame each, and an empty video."""
    folder = hour_folder(camera, hour_ns)
    folder.mkdir(parents=True)
    with (folder / "watch.jsonl").open("w") as file:
        for track in range(tracks):
            utc_ns = hour_ns + track * HOUR // tracks
            item = {"box": [0, 0, 80, 60], "score": 0.9, "label": "car", "track_id": track}
            result = {"app": "watch", "incarnation": 1, "sequence": utc_ns // 10**8, "state": "ok"}
            result |= {"captured": {"utc_ns": utc_ns}, "width": 1920, "height": 1080}
            result |= {"outputs": {"tracks": {"type": "detections", "items": [item]}}}
            print(json.dumps({**result, "timings_ns": {"total": 1}}), file=file)
    pack_hour(folder)
    refresh_hour(str(folder))
    (folder / video_name(0)).touch()
    (folder / FRAMES_FILE).write_bytes(b"\0")


def write_vectors(archive: Archive, random: np.random.Generator) -> None:
    index = EventIndex(archive)
    for hour in archive.hours():
        rows = []
        for track in index.events_of_hour(
            EventQuery(), str(hour.folder), hour.begins_ns // 1000, ""
        ):
            fields = {"start_us": track.start_us, "label": label_hash(track.label)}
            vector = random.integers(-127, 128, DIMENSIONS)
            rows.append(new_row(RowState.INDEXED, key=key_of(track), vector=vector, **fields))
        append_rows(hour.folder, np.concatenate([*rows, new_row(RowState.COMPLETE, key=1)]))


def timed(url: str, **parameters: str) -> tuple[float, dict[str, Any]]:
    start_s = time.monotonic()
    answer = httpx.get(url, params={"limit": 48, **parameters}, timeout=120).raise_for_status()
    return time.monotonic() - start_s, answer.json()


def measure_query(bench: Bench, events: int) -> None:
    tracks_per_hour = -(-events // (NODES * len(CAMERAS) * HOURS))
    last_hour_ns = (time.time_ns() // HOUR - 2) * HOUR
    for hours_ago in range(HOURS):
        write_hour(bench.folder / "camera", last_hour_ns - hours_ago * HOUR, tracks_per_hour)

    histories = [bench.folder / f"history{number}" for number in range(NODES)]
    for number, history in enumerate(histories):
        for camera in CAMERAS:
            shutil.copytree(bench.folder / "camera", history / camera, copy_function=os.link)
        write_vectors(Archive(history), np.random.default_rng(number))

    nodes = []
    for number, (history, cluster) in enumerate(zip(histories, bench.cluster(NODES), strict=True)):
        listen = f"127.0.0.1:{free_port()}"  # the last node is asked, and the first has the model
        cameras = {name: {"uri": "synthetic:?fps=1", "keep": "30d"} for name in CAMERAS}
        tables = {"cameras": cameras, "cluster": cluster, "web": {"listen": listen}}
        nodes.append(start(bench, history, number == 0, True, **tables))
    time.sleep(SETTLING_S)

    before = list(map(megabytes, nodes))
    cold_s, answer = timed(f"http://{listen}/past/search", q="a bus")
    assert (len(answer["events"]), answer["absent"], answer["unindexed"]) == (48, {}, 0), answer
    warm_s = [timed(f"http://{listen}/past/search", q=text)[0] for text in TEXTS]
    in_use = list(map(megabytes, nodes))
    time.sleep(KEEP_S + 10)
    afterwards = list(map(megabytes, nodes))
    listed_s = [timed(f"http://{listen}/past/events")[0] for _ in TEXTS]

    print(f"{tracks_per_hour * NODES * len(CAMERAS) * HOURS:,} events")
    print(f"first page: {cold_s:.2f} s with a cold model, then {statistics.median(warm_s):.2f} s")
    print(f"without a description: {statistics.median(listed_s):.2f} s")
    for name, number in (("holder", 0), ("another node", 1)):
        figures = f"{before[number]:.0f} before, {in_use[number]:.0f} in use"
        print(f"MB of {name}: {figures}, {afterwards[number]:.0f} afterwards")


def indexed(history: Path) -> int:
    return sum(len(read_vectors(hour.folder).rows) for hour in Archive(history).hours())


def observe(name: str, node: Program, history: Path) -> None:
    pool_benchmark.wait(node.frames)
    time.sleep(SETTLING_S)
    first_byte = node.output.stat().st_size
    first_rows = indexed(history)
    first_cpu_s = node.cpu_seconds()
    memory = []
    end_s = time.monotonic() + MEASURED_S
    while time.monotonic() < end_s:
        memory.append(megabytes(node))
        time.sleep(0.5)
    load = (node.cpu_seconds() - first_cpu_s) / MEASURED_S / len(os.sched_getaffinity(0))
    lines = node.output.read_bytes()[first_byte:].split(b"\n")[1:-1]
    node.stop()

    results = [result for result in map(json.loads, lines) if result["state"] != "skipped"]
    in_time_ms = [r["timings_ns"]["total"] / 1e6 for r in results if r["state"] == "ok"]
    print(
        f"{name:16}load {load:4.0%}  in time {len(in_time_ms)} of {len(results)}  "
        f"95th percentile {np.percentile(in_time_ms, 95):4.0f} ms  "
        f"MB {statistics.median(memory):.0f}, at most {max(memory):.0f}  "
        f"events indexed {indexed(history) - first_rows}",
        flush=True,
    )


def measure_backlog(bench: Bench, video: Path, detector: Path, count: int) -> None:
    scene = write_stream(bench.folder / "busy.mp4", read_scenes(video)["busy"], *STREAMS["main"])
    camera = {"uri": bench.serve(scene), "keep": "1d"}
    cameras = {f"camera{number}": camera for number in range(count)}
    apps = {"watch": {"app": "edgesdk.programs:watch", "params": {"model": str(detector)}}}

    hour_ns = (time.time_ns() // HOUR - 3) * HOUR
    earlier = bench.folder / "earlier"
    write_segment(bench.folder / "segment.mp4", "libx264")
    append_results(earlier, hour_ns, hour_ns + HOUR)
    link_video(earlier, bench.folder / "segment.mp4", hour_ns)
    pack_hour(hour_folder(earlier, hour_ns))
    refresh_hour(str(hour_folder(earlier, hour_ns)))

    peer_cluster, *clusters = bench.cluster(4)
    start(bench, bench.folder / "peer", True, False, cluster=peer_cluster)  # shares its libraries
    for name, cluster in zip(
        ("without search", "with the model", "as a board"), clusters, strict=True
    ):
        history = Path(tempfile.mkdtemp(dir=bench.folder))
        shutil.copytree(earlier, history / "camera0", copy_function=os.link)
        tables = {"cameras": cameras, "apps": apps, "cluster": cluster}
        node = start(bench, history, name == "with the model", name != "without search", **tables)
        observe(name, node, history)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("query").add_argument("--events", type=int, default=100_000)
    backlog = parts.add_parser("backlog")
    backlog.add_argument("video", type=Path)
    backlog.add_argument("model", type=Path)
    backlog.add_argument("--cameras", type=int, default=3)
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        bench = Bench(Path(temporary), MEASURED_S, stack)
        if arguments.part == "query":
            measure_query(bench, arguments.events)
        else:
            measure_backlog(bench, arguments.video, arguments.model.resolve(), arguments.cameras)


if __name__ == "__main__":
    main()
