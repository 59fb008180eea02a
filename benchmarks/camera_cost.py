"""What one recorded 1080p camera costs with ``watch``, still and busy, beside ffmpeg.

usage: python benchmarks/camera_cost.py VTEST.AVI [--model yolox-nano] [--seconds 30]
                                        [--client BUILD]

The busy scene is ten seconds of the video, and the still one its background. Each is sent over RTSP
as H.264 with sensor noise: a 1080p main stream of 4 Mbit/s and a 640x360 sub-stream. The peer is a
usual NVR's pair of ffmpeg processes, which copy the main stream and decode the sub-stream; it
detects nothing. A still camera's cost is the difference between nodes with three cameras and with
one, per camera; a busy one's is that of its whole node. It needs ``ffmpeg`` and an idle machine.

With --client, a CMake build with the C client, it instead compares still RTSP cameras with
``client:`` cameras that are connected and silent. Their cost is the difference between six and one.
"""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
from host_cost import Bench, Program

FPS = 20
VIDEO_FPS = 10
FIRST_FRAME = 300
STREAMS = {"main": ((1920, 1080), 4_000_000), "sub": ((640, 360), 512_000)}
NOISE_LEVELS = 3
SETTLING_S = 15
# A busy node's start-up does not cancel out in a difference, and takes this long on a slow CPU.
BUSY_SETTLING_S = 40


def write_stream(path: Path, images: Iterable[Any], size: tuple[int, int], bit_rate: int) -> Path:
    """Encodes BGR *images* as a camera does: a keyframe every 2 s, and no B-frames."""
    noise = np.empty(size[::-1], np.int16)
    with av.open(str(path), "w") as container:
        options = {"preset": "veryfast", "x264-params": f"keyint={2 * FPS}:scenecut=0:bframes=0"}
        stream = container.add_stream("libx264", FPS, options=options)
        stream.codec_context.width, stream.codec_context.height = size
        stream.codec_context.bit_rate = bit_rate
        for image in images:
            cv2.randn(noise, 0, NOISE_LEVELS)
            noisy = np.clip(cv2.resize(image, size) + noise[..., None], 0, 255).astype(np.uint8)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(noisy, "bgr24")))
        container.mux(stream.encode())
    return path


def serve_scene(bench: Bench, name: str, images: list[Any]) -> dict[str, str]:
    """Returns the addresses of the streams of a camera that shows *images* in a loop."""
    return {
        stream: bench.serve(write_stream(bench.folder / f"{name}-{stream}.mp4", images, *encoding))
        for stream, encoding in STREAMS.items()
    }


def ffmpeg(bench: Bench, uri: str, *output: str) -> Program:
    progress = Path(tempfile.mkdtemp(dir=bench.folder)) / "progress"
    source = "-threads", "1", "-rtsp_transport", "tcp", "-i", uri
    command = "ffmpeg", "-v", "error", "-y", *source, "-progress", str(progress), *output
    return bench.start(*command, output=progress)


def watch(bench: Bench, model: str, cameras: list[dict[str, str]], **tables: Any) -> Program:
    """Starts a node that records and watches *cameras*, which are given by their keys."""
    app = {"app": "edgesdk.programs:watch", "params": {"model": model}}
    if "cluster" in tables:
        app["deadline"] = "30s"  # a client's only frame must give a result, while other nodes start
    by_name = {f"camera{number}": {"keep": "1d", **keys} for number, keys in enumerate(cameras)}
    return bench.agent(
        "edgesdk.programs:watch",
        [],
        cameras=by_name,
        apps={name: {**app, "cameras": [name]} for name in by_name},  # as edgesdk init writes them
        history={"path": tempfile.mkdtemp(dir=bench.folder)},
        **tables,
    )


def watch_silent_clients(bench: Bench, model: str, build: Path, image: Path, count: int) -> Program:
    """Starts a node with *count* cameras whose clients send *image* once, and then rest."""
    [cluster] = bench.cluster(1)
    clients = [f"client{count}-{number}" for number in range(count)]
    node = watch(bench, model, [{"uri": f"client:{name}"} for name in clients], cluster=cluster)
    for name in clients:
        command = [str(build / "client_load"), bench.client_bundle(name), "detect", str(image)]
        command += ["--no-discovery", "--seed", cluster["listen"], "--deadline-ms", "60000"]
        bench.start(*command, "--rate", "0.001", "--seconds", "2000")
    return node


def measure_clients(bench: Bench, model: str, build: Path, background: Any) -> None:
    uris = serve_scene(bench, "still", [background] * 4 * FPS)
    image = bench.folder / "still.jpg"
    cv2.imwrite(str(image), cv2.resize(background, STREAMS["main"][0]))

    rtsp_camera = {"uri": uris["main"], "substream": uris["sub"]}
    nodes = [watch_silent_clients(bench, model, build, image, count) for count in (6, 1)]
    nodes += [watch(bench, model, [rtsp_camera] * count) for count in (3, 1)]
    six, one, three_rtsp, one_rtsp = bench.measure(*nodes, settling_s=SETTLING_S)
    print(f"silent client: {100 * (six.cores - one.cores) / 5:.2f} % of a core")
    print(f"still RTSP camera: {100 * (three_rtsp.cores - one_rtsp.cores) / 2:.2f} % of a core")


def measure(bench: Bench, model: str, scene: str, uris: dict[str, str]) -> None:
    settings = {"no key": {}, "substream": {"substream": uris["sub"]}}
    if scene == "still":
        settings["idle"] = {"idle": "keyframes"}
    counts = (3, 1) if scene == "still" else (1,)
    settling_s = SETTLING_S if scene == "still" else BUSY_SETTLING_S

    for name, keys in settings.items():
        nodes = [watch(bench, model, [{"uri": uris["main"], **keys}] * count) for count in counts]
        segments = str(bench.folder / "nvr%d.mp4")
        copier = ffmpeg(bench, uris["main"], "-c", "copy", "-f", "segment", segments)
        decoder = ffmpeg(bench, uris["sub"], "-vf", "fps=5", "-f", "rawvideo", os.devnull)
        *ours, copying, decoding = bench.measure(*nodes, copier, decoder, settling_s=settling_s)

        cores = ours[0].cores
        if scene == "still":
            cores = (cores - ours[1].cores) / (counts[0] - counts[1])
        peer_cores = copying.cores + decoding.cores
        print(
            f"{scene:6}{name:10}{100 * cores:6.1f} % of a core; ffmpeg {100 * peer_cores:.1f} %; "
            f"ratio {cores / peer_cores:.1f}; {ours[-1].per_second:.1f} results per second",
            flush=True,
        )


def read_scenes(video: Path) -> dict[str, list[Any]]:
    """Returns the BGR frames of 4 s of the ``still`` scene, and of 10 s of the ``busy`` one."""
    with av.open(str(video)) as source:
        frames = itertools.islice(source.decode(video=0), FIRST_FRAME + 10 * VIDEO_FPS)
        images = [frame.to_ndarray(format="bgr24") for frame in frames]
    background = np.median(images[::10], axis=0).astype(np.uint8)
    return {
        "still": [background] * 4 * FPS,
        "busy": [image for image in images[FIRST_FRAME:] for _ in range(FPS // VIDEO_FPS)],
    }


def model_argument(model: str) -> str:
    """Returns a model's name as it is, and its file as an absolute path."""
    return str(Path(model).resolve()) if Path(model).exists() else model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("video", type=Path)
    parser.add_argument("--model", default="yolox-nano", type=model_argument)
    parser.add_argument("--seconds", type=float, default=30.0, help="length of each measurement")
    parser.add_argument("--client", type=Path, metavar="BUILD")
    arguments = parser.parse_args()
    if not shutil.which("ffmpeg"):
        parser.error("the peer needs ffmpeg; install it")

    scenes = read_scenes(arguments.video)
    model = arguments.model
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(Path(folder), arguments.seconds, stack)
        del os.environ["EDGESDK_MODEL_MIRROR"]  # a named model may be downloaded
        if arguments.client is not None:
            measure_clients(bench, model, arguments.client.resolve(), scenes["still"][0])
            return
        for scene, scene_images in scenes.items():
            measure(bench, model, scene, serve_scene(bench, scene, scene_images))


if __name__ == "__main__":
    main()
