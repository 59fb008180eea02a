"""Takes the manual's screenshots of a camera node's web UI.

usage: python docs/tools/node_screenshots.py [MODEL]

A node runs ``watch`` with real inference on scenes of the demo's street video, which are slowed
down and looped. The page Counts shows generated results, because it takes a week to fill. Needs
ffmpeg, Chromium, the ``dev`` extra and an idle machine, in the afternoon.
"""

from __future__ import annotations

import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from playwright.sync_api import Page, sync_playwright

import edgesdk as edge
from edgesdk.capture.recording.files import hour_folder
from edgesdk.models import ModelRegistry
from edgesdk.support.records import CaptureTime, ResultRecord, encode_line
from edgesdk.support.time_units import DAY, HOUR, SECOND

OUT = Path(__file__).resolve().parents[1] / "images"
ADDRESS = "127.0.0.1:8089"
LINE = {"type": "line_count"}
SCENES = {
    "crossing": (108, 136, 'classes = ["person", "bicycle", "motorcycle"]'),
    "avenue": (
        138,
        186,
        'classes = ["car"]\nzones.road = [[0, 0.2], [1, 0.2], [1, 0.8], [0, 0.8]]',
    ),
}
"""Each camera's first and last frame in the video, and its parameters."""
NODE = f"""
[node]
name = "nvr"
state = "state"
[web]
listen = "{ADDRESS}"
[history]
path = "history"
"""
CAMERA = """
[cameras.{name}]
uri = "{name}.mp4?loop=1"
title = "{title}"
keep = "1d"
[apps.{name}]
app = "edgesdk.programs:watch"
cameras = ["{name}"]
[apps.{name}.params]
model = "{model}"
score = 0.35
moving_camera = true
{params}
"""


def write_node(model: str) -> None:
    """Writes the videos and the configuration, in the working directory."""
    video, text = ModelRegistry().asset("bikes.mp4"), NODE
    for name, (first, last, params) in SCENES.items():
        scene = f"trim=start_frame={first}:end_frame={last},setpts=5*(PTS-STARTPTS)"
        scene += ",crop=484:272:156:0"  # 16:9, like the UI's tiles
        options = ["-v", "error", "-i", str(video), "-vf", scene, "-r", "5", "-g", "5"]
        subprocess.run(["ffmpeg", *options, f"{name}.mp4"], check=True)
        text += CAMERA.format(name=name, title=name.title(), model=model, params=params)
    Path("node.toml").write_text(text)


def take_screenshots(page: Page) -> None:
    page.goto(f"http://{ADDRESS}/")
    page.wait_for_timeout(15_000)  # for events and rates
    page.locator("#cameras").screenshot(path=OUT / "cameras.jpg", quality=88)
    page.screenshot(path=OUT / "live.jpg", quality=88, full_page=True)
    page.get_by_role("button", name="live view of Avenue").click()
    page.get_by_role("button", name="Draw a line").click()
    image = page.locator("#viewer svg")
    image.drag_to(image, source_position={"x": 420, "y": 40}, target_position={"x": 420, "y": 330})
    page.get_by_label("Name").fill("gate")
    page.get_by_role("button", name="Paths").click()
    page.wait_for_timeout(2_000)
    page.locator("#viewer").screenshot(path=OUT / "editor.jpg", quality=88)
    page.get_by_role("button", name="Discard").click()
    page.get_by_role("button", name="Close").click()
    page.get_by_role("link", name="Events").click()
    page.wait_for_timeout(5_000)
    page.screenshot(path=OUT / "events.jpg", quality=88)
    page.locator("#events img").last.click()
    page.wait_for_timeout(3_000)
    page.locator("#event").screenshot(path=OUT / "playback.jpg", quality=88)


def generate_results(camera: str, busiest_hour: int) -> None:
    """Stores a result per minute for eight days, with a gap of two hours this morning."""
    now_ns = time.time_ns()
    gap_ns = now_ns // DAY * DAY + 3 * HOUR
    random = np.random.default_rng(busiest_hour)
    totals = {"in": 0, "out": 0}
    for number, time_ns in enumerate(range(now_ns - 8 * DAY, now_ns, 60 * SECOND)):
        if gap_ns <= time_ns < gap_ns + 2 * HOUR:
            continue
        crossings = []
        for direction, peak_hour in (("in", busiest_hour), ("out", busiest_hour + 1)):
            if random.random() < 0.8 * math.exp(-((time_ns % DAY / HOUR - peak_hour) ** 2) / 12):
                totals[direction] += 1
                track = sum(totals.values())
                crossings.append({"track_id": track, "label": "person", "direction": direction})

        crossed = [crossing["track_id"] for crossing in crossings]
        record = ResultRecord(
            app=camera,
            camera=camera,
            incarnation=1,
            sequence=number,
            state="ok",
            captured=CaptureTime(utc_ns=time_ns, mono_ns=time_ns),
            width=1920,
            height=1080,
            outputs={"entrance": LINE | totals | {"crossed": crossed, "crossings": crossings}},
        )
        folder = hour_folder(Path("history", camera), time_ns)
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / f"{camera}.jsonl").open("ab") as file:
            file.write(encode_line(record))


def take_counts_screenshot(page: Page) -> None:
    """Replaces the node's configuration and history, in the working directory."""
    shutil.rmtree("history")
    text = NODE
    for camera, busiest_hour in (("shop", 14), ("cafe", 11)):
        generate_results(camera, busiest_hour)
        text += f'[cameras.{camera}]\nuri = "synthetic:"\ntitle = "{camera.title()}"\n'
    Path("node.toml").write_text(text)

    with edge.start_node("node.toml"):
        page.set_viewport_size({"width": 1100, "height": 560})
        page.goto(f"http://{ADDRESS}/counts")
        page.wait_for_selector("body:not(:has(#notes p)) .counter")
        page.screenshot(path=OUT / "counts.png")


def main(model: str = "yolox-nano") -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1100, "height": 740})
        os.chdir(folder)  # the UI shows the videos' paths
        write_node(model)
        with edge.start_node("node.toml"):
            take_screenshots(page)
        take_counts_screenshot(page)


if __name__ == "__main__":
    main(*sys.argv[1:])
