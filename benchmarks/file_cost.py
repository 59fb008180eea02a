"""Times watch and a survey on video files, beside a loop with OpenCV, OpenVINO and supervision.

usage: python benchmarks/file_cost.py VIDEO YOLOX_NANO.ONNX [--runs 3] [--b-frames 0] [--files 1]

The first minute of VIDEO is encoded as 1080p H.264 at 25 FPS and 4 Mbit/s, with sensor noise. The
programs analyse it at 5 FPS and count one line, in turn. Times include their start, and a first run
of each fills the caches. The loop has no motion gate, and seeks no small objects. With several
--files, the survey and the loop get that minute so many times, with gaps, and watch is left out.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

FILE_FPS = 25
ANALYSED_FPS = 5
SIZE = 1920, 1080
LINE = [[0.5, 0], [0.5, 1]]


def plain_loop(card: str, model: str) -> None:
    import cv2
    from generated_scenes.trackers import byte_track, line_zone
    from sliced_loop import PersonDetector

    detect = PersonDetector(model)
    for video in sorted(Path(card).iterdir()):
        tracker = byte_track(ANALYSED_FPS)
        line = line_zone(LINE, SIZE)
        capture = cv2.VideoCapture(str(video))
        number = 0
        while capture.grab():
            if number % (FILE_FPS // ANALYSED_FPS) == 0:
                _, image = capture.retrieve()
                tracks = tracker.update(detect(image))
                line.trigger(tracks[tracks.tracker_id >= 0])
            number += 1


def seconds_of(command: list[str]) -> tuple[float, float]:
    """Runs *command*, and returns its wall time and the CPU time of all its processes."""
    before = os.times()
    start_s = time.monotonic()
    subprocess.run(command, check=True, capture_output=True)
    after = os.times()
    user_s = after.children_user - before.children_user
    return time.monotonic() - start_s, user_s + after.children_system - before.children_system


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("video")
    parser.add_argument("model", type=os.path.abspath)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--b-frames", default="0")
    parser.add_argument("--files", type=int, default=1, choices=range(1, 25), metavar="N")
    parser.add_argument("--as-loop", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.as_loop:
        plain_loop(arguments.video, arguments.model)
        return

    with tempfile.TemporaryDirectory() as folder:
        clip = str(Path(folder, "clip.mp4"))
        filters = f"fps={FILE_FPS},scale={SIZE[0]}:{SIZE[1]},noise=alls=3:allf=t,format=yuv420p"
        encoder = ["-preset", "superfast", "-g", "50", "-b:v", "4M", "-bf", arguments.b_frames]
        seconds_of(["ffmpeg", "-i", arguments.video, "-t", "60", "-vf", filters, *encoder, clip])
        for kind in ("CACHE", "STATE", "DATA"):
            os.environ[f"XDG_{kind}_HOME"] = folder

        card = Path(folder, "card")
        card.mkdir()
        (card / "20260101_000000.mp4").hardlink_to(clip)

        edgesdk = [sys.executable, "-m", "edgesdk"]
        params = [f"--param=model={arguments.model}", f"--param=lines.line={LINE}"]
        commands = {
            "survey": [*edgesdk, "survey", str(card), "--start", "name", *params],
            "loop": [sys.executable, __file__, str(card), arguments.model, "--as-loop"],
        }
        if arguments.files == 1:
            camera = ["--camera", f"file=file:{clip}?pace=fast", "--out", f"{folder}/results.jsonl"]
            commands["watch"] = [*edgesdk, "run", "edgesdk.programs:watch", *params, *camera]
        for command in commands.values():
            seconds_of(command)
        for hour in range(1, arguments.files):
            (card / f"20260101_{hour:02}0000.mp4").hardlink_to(clip)
        runs = [list(map(seconds_of, commands.values())) for _ in range(arguments.runs)]

    cores = len(os.sched_getaffinity(0))
    for name, (wall_s, cpu_s) in zip(commands, np.median(runs, axis=0), strict=True):
        use = cpu_s / wall_s / cores
        print(f"{name:7}{wall_s:6.1f} s, CPU {cpu_s:5.1f} s, {use:.0%} of the cores")


if __name__ == "__main__":
    main()
