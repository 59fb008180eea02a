"""Measures how many small people each ``regions`` mode finds, and what it costs in inferences.

usage: python benchmarks/regions.py VTEST.AVI [--model yolox-nano] [--first 100] [--at 200,120]
                                              [--cluster] [--device-ms 100]

vtest.avi (768x576, people about 80 px tall; Debian's opencv-doc has it) is pasted unscaled into
1080p and 4K frames filled with its own background. The reference is model-labelled: the same
model's detections at native size with a score of at least 0.65. So the figure is the loss by
scale, not accuracy.

--cluster plays the 4K video as a live camera, first on one node and then with three idle peers.
Each node has an emulated accelerator: results are real, padded to --device-ms per inference.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import av
import numpy as np

import edgesdk as edge
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node
from edgesdk.support.listen import free_port

SIZES = {"1080p": (1920, 1080), "4K": (3840, 2160)}
FPS, FRAMES, WARM_UP = 10, 70, 20
LIVE_FPS, LIVE_FRAMES, LIVE_WARM_UP = 5, 250, 100
EDGESDK = str(Path(sys.executable).with_name("edgesdk"))
Boxes = dict[int, list[list[float]]]

APPLICATION = """
import edgesdk as edge

@edge.app(deadline="1s")
def people(camera):
    return {{"people": camera.detect({model!r}, classes=["person"], score=0.4, regions="auto")}}
"""
NODE = """
[node]
name = "{name}"
state = "{name}"
threads = 1
[cluster]
bundle = "site/{name}.bundle"
listen = "127.0.0.1:{port}"
seeds = {seeds}
discovery = false
[emulated]
name = "emulated"
models.{model}.base = "{device_ms}ms"
"""
CAMERA = """
[cameras.yard]
uri = "file:{video}"
[apps.people]
app = "people.py:people"
[results]
out = "{out}"
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("video", type=Path)
    parser.add_argument("--model", default="yolox-nano")
    parser.add_argument("--first", type=int, default=100, help="first frame of the clip")
    parser.add_argument("--at", default="200,120", help="left,top of the clip in the large frame")
    parser.add_argument("--cluster", action="store_true")
    parser.add_argument("--device-ms", type=int, default=100)
    args = parser.parse_args()
    with av.open(str(args.video)) as source:
        video = [frame.to_ndarray(format="bgr24") for frame in source.decode(video=0)]
    background = np.median(video[::40], axis=0).astype(np.uint8)
    left, top = map(int, args.at.split(","))
    clip = video[args.first :: FPS // LIVE_FPS if args.cluster else 1]
    clip = clip[: LIVE_FRAMES if args.cluster else FRAMES]

    def pasted(size: str) -> Iterator[Any]:
        width, height = SIZES[size]
        large = np.tile(background, (4, 5, 1))[:height, :width].copy()
        for frame in clip:
            large[top : top + frame.shape[0], left : left + frame.shape[1]] = frame
            yield large

    with tempfile.TemporaryDirectory(prefix="edgesdk-regions-") as name:
        folder, fps = Path(name), LIVE_FPS if args.cluster else FPS
        native = write(folder / "native.mp4", clip, fps)
        reference = {
            sequence: [list(np.add(box, (left, top, left, top))) for box in boxes]
            for sequence, boxes in detect(native, args.model, None, 0.65)[0].items()
            if sequence > (LIVE_WARM_UP if args.cluster else WARM_UP)
        }
        print(f"{sum(map(len, reference.values()))} model-labelled people, model {args.model}")
        if args.cluster:
            large = write(folder / "4K.mp4", pasted("4K"), fps)
            for peers in (0, 3):
                found = live(folder / f"peers-{peers}", large, peers, args)
                in_time = len(found.keys() & reference.keys()) / len(reference)
                share = recall(reference, found)
                print(f"{peers} idle peers: {share:.2f} found, {in_time:.2f} of frames in time")
            return
        print(f"native: the gate passes {gated(native)} of {len(clip)} frames")
        for size in SIZES:
            large = write(folder / f"{size}.mp4", pasted(size), fps)
            for mode in ("frame", "tiles", "motion", "auto"):
                found, inferences = detect(large, args.model, mode, 0.4)
                share, each = recall(reference, found), inferences / len(clip)
                print(f"{size} {mode}: {share:.2f} found, {each:.1f} inferences per frame")
            print(f"{size}: the gate passes {gated(large)} of {len(clip)} frames")


def write(path: Path, frames: Iterable[Any], fps: int) -> Path:
    """Encodes BGR *frames* as H.264."""
    with av.open(str(path), "w") as output:
        stream = output.add_stream("libx264", fps, {"crf": "16", "preset": "veryfast"})
        for number, frame in enumerate(frames):
            if not number:
                stream.codec_context.height, stream.codec_context.width = frame.shape[:2]
            output.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="bgr24")))
        output.mux(stream.encode())
    return path


def run(build: Any, video: Path) -> tuple[list[dict[str, Any]], int]:
    """Runs an application over all of *video*; returns its records and the inference count."""
    out = video.with_suffix(".jsonl")
    out.unlink(missing_ok=True)
    app = edge.app(name="benchmark", deadline="30s")(build)
    with Node([app], {"yard": f"file:{video}?pace=fast"}, out=out) as node:
        node.wait()
    return read(out), sum(node.summary().inferences.values())


def read(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def boxes_of(records: Iterable[dict[str, Any]]) -> Boxes:
    return {
        record["sequence"]: [item["box"] for item in record["outputs"]["people"]["items"]]
        for record in records
        if record["state"] == "ok"
    }


def detect(video: Path, model: str, regions: str | None, score: float) -> tuple[Boxes, int]:
    def build(camera: edge.Camera) -> Any:
        return {"people": camera.detect(model, classes=["person"], score=score, regions=regions)}

    records, inferences = run(build, video)
    return boxes_of(records), inferences


@edge.operator(version=1)
def passed(frame: edge.FrameView) -> bool:
    return True


def gated(video: Path) -> int:
    return len(run(lambda camera: {"passed": camera.gate().apply(passed)}, video)[0])


def recall(reference: Boxes, found: Boxes) -> float:
    """Returns the share of *reference* boxes that a found box overlaps by at least half."""
    hits = [
        any(overlap(box, other) >= 0.5 for other in found.get(sequence, ()))
        for sequence, boxes in reference.items()
        for box in boxes
    ]
    return sum(hits) / len(hits)


def overlap(a: list[float], b: list[float]) -> float:
    shared = np.clip(np.minimum(a[2:], b[2:]) - np.maximum(a[:2], b[:2]), 0, None).prod()
    areas = sum((box[2] - box[0]) * (box[3] - box[1]) for box in (a, b))
    return float(shared / (areas - shared))


def live(folder: Path, video: Path, peers: int, args: argparse.Namespace) -> Boxes:
    """Plays *video* in real time on one of 1 + *peers* agents; returns the boxes that came in
    time."""
    folder.mkdir()
    (folder / "people.py").write_text(APPLICATION.format(model=args.model))
    model, out = ModelRegistry().resolve(args.model).name, folder / "results.jsonl"
    ports = [free_port() for _ in range(1 + peers)]
    seeds = json.dumps([f"127.0.0.1:{port}" for port in ports])

    def command(*words: str) -> None:
        subprocess.run([EDGESDK, *words], cwd=folder, check=True, capture_output=True)

    command("cluster", "init", "site")
    with ExitStack() as stack:
        for number, port in reversed(list(enumerate(ports))):
            name = f"node{number}"
            command("cluster", "add", name, "--dir", "site")
            text = NODE.format(
                name=name, port=port, seeds=seeds, model=model, device_ms=args.device_ms
            )
            text += "" if number else CAMERA.format(video=video, out=out)
            (folder / f"{name}.toml").write_text(text)
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            words = [EDGESDK, "agent", "--config", f"{name}.toml"]
            agent = subprocess.Popen(words, cwd=folder, stdout=log, stderr=log)
            stack.callback(agent.wait)
            stack.callback(agent.terminate)
        time.sleep(LIVE_FRAMES / LIVE_FPS + 10)  # the video's length, and the agent's start
        if not out.exists():
            sys.exit((folder / "node0.log").read_text())
    return boxes_of(read(out))


if __name__ == "__main__":
    main()
