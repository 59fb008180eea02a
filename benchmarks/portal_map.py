"""Measures how long the portal's map takes to show many cameras in Chromium.

    python benchmarks/portal_map.py [--cameras 120000] [--runs 5] [--screenshot FILE]

The cameras are generated around 300 random towns, and none is opened: every snapshot is one fixed
image. Each run has a new browser profile, and the portal's cache of positions is empty. The time
runs from the start of navigation until the frame after the markers and the count have appeared.
Needs Playwright, and Chromium on the PATH.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import cv2
import numpy as np
from playwright.sync_api import sync_playwright

from edgesdk.fleet.portal.accounts import GUEST, Accounts
from edgesdk.fleet.portal.api import Portal
from edgesdk.fleet.portal.app import make_portal_app
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.lists.reader import read_camera_list
from edgesdk.fleet.portal.programs import Programs
from edgesdk.support.web.server import HttpServer

WATCH = """
window.shown = new Promise((resolve) => {
  const check = () => {
    const ready = document.querySelector(".cluster, .pin")
      && document.querySelector("#count").textContent.startsWith(EXPECTED);
    requestAnimationFrame(ready ? () => resolve(performance.now()) : check);
  };
  check();
});
"""


def generated_list(count: int) -> bytes:
    random = np.random.default_rng(0)
    towns = random.uniform((-40, -125), (60, 145), (300, 2))
    points = towns[random.integers(len(towns), size=count)] + random.normal(0, 0.5, (count, 2))
    rows = (
        f"Camera {index},http://cameras.invalid/{index}.jpg,{lat:.5f},{lon:.5f}"
        for index, (lat, lon) in enumerate(points)
    )
    return "\n".join(["name,url,lat,lon", *rows]).encode()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cameras", type=int, default=120_000)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--screenshot", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        database = Database(Path(folder) / "portal.sqlite")
        cameras, data = Cameras(database), generated_list(options.cameras)
        began = time.perf_counter()
        cameras.store("generated", read_camera_list(data), trusted=False)
        print(f"import of {options.cameras} cameras: {time.perf_counter() - began:.2f} s")
        jpeg = cv2.imencode(".jpg", np.full((90, 160, 3), 128, np.uint8))[1].tobytes()
        snapshots = Mock(picture=lambda camera: jpeg)
        accounts, programs = Accounts(database, guest=GUEST), Programs(Path(folder))
        app = make_portal_app(Portal(accounts, cameras, snapshots, programs, Mock()))
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        with closing(HttpServer(app, "127.0.0.1:0")) as server, closing(browser):
            server.start()
            seconds = []
            for _ in range(options.runs):
                cameras.refresh_points()
                with browser.new_page(viewport={"width": 1280, "height": 800}) as page:
                    page.add_init_script(WATCH.replace("EXPECTED", f'"{options.cameras:,} "'))
                    page.goto(server.url)
                    seconds.append(page.evaluate("window.shown") / 1000)
                    if options.screenshot:
                        page.wait_for_load_state("networkidle")
                        page.screenshot(path=options.screenshot)
    print(f"map shown after: median {statistics.median(seconds):.2f} s, max {max(seconds):.2f} s")


if __name__ == "__main__":
    main()
