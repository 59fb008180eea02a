"""``edgesdk tour``: counts people in a sample video on two nodes, which fail over and offload."""

from __future__ import annotations

import math
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Annotated

import typer

from edgesdk.cli.display import progress_display
from edgesdk.cli.init import free_web_address
from edgesdk.cli.interrupts import interrupts
from edgesdk.cli.options import WebAddress, duration_option
from edgesdk.errors import Cancelled, EdgeError, UsageError
from edgesdk.models import ModelRegistry
from edgesdk.node.demo.report import fresh_results
from edgesdk.node.host.settings import run_settings
from edgesdk.node.tour.site import FIRST, SECOND, TourSite
from edgesdk.node.tour.video_camera import video_camera
from edgesdk.runtime.models.manager import download_progress
from edgesdk.support.durations import format_count
from edgesdk.support.model_references import DEFAULT_REQUIREMENT

_POLL_S = 0.2
_REPORT_INTERVAL_S = 5.0
_READY_S = 240.0  # the first run compiles the detector
_TRY_DOCTOR = "run edgesdk doctor to check this machine"
_FILMED_FPS = 7  # the video's file states 10, at which its people would walk too fast
_CLIP_NAME = "tour.mp4"
_MAX_CLIP_S = 90.0
_NEXT_STEPS = """
To watch your own camera, give its address:
  edgesdk init --camera "Front door=192.168.1.20"
  edgesdk agent --config node.toml"""


def tour(
    keep_running: Annotated[
        bool, typer.Option("--keep-running", help="Continue until Ctrl-C, to explore the web UI.")
    ] = False,
    duration: Annotated[
        float,
        duration_option(
            "--duration",
            minimum=1,
            maximum=3600,
            help="Seconds of counting: half on the first node, and half on the second.",
        ),
    ] = 40.0,
    out: Annotated[
        Path, typer.Option("--out", metavar="DIR", help="Directory for the annotated video.")
    ] = Path(),
    web: WebAddress = None,
) -> None:
    """Count people in a sample video on two nodes, with failover and offloading.

    Two real nodes on this machine share the video as a camera, record it, and measure counts and
    speeds at a line. The first is stopped halfway, and the second takes over. The first returns
    without an inference runtime, so it offloads its frames. The tour ends with the counts and an
    annotated video, and deletes its nodes and their recordings.

    \b
    Example:
      edgesdk tour --keep-running
    """
    from edgesdk.history.video.clip_encoder import require_x264

    require_x264("the tour")
    web = run_settings(web=web).web.listen or free_web_address()
    fresh_results(out, _CLIP_NAME).unlink()  # an unwritable folder is reported before any work
    with ExitStack() as stack, suppress(Cancelled):
        video, model = _download()
        folder = tempfile.TemporaryDirectory(prefix="edgesdk-tour-", ignore_cleanup_errors=True)
        stack.enter_context(folder)
        camera_url = stack.enter_context(video_camera(video, _FILMED_FPS))
        site = stack.enter_context(closing(TourSite(Path(folder.name), web)))

        _print_now("Setting up two nodes, as edgesdk init, invite and join do on two machines.")
        site.set_up(camera_url, model)
        _start_nodes(site)
        with suppress(Cancelled):
            _show_failover(site, duration / 2)
            _show_offloading(site, video, model, duration / 2)
            if keep_running:
                _print_now(f"Both nodes keep running at {site.url}. Press Ctrl-C to end the tour.")
                while True:
                    _pause(site)
        _conclude(site, out)


def _download() -> tuple[Path, str]:
    """Returns the sample video and the name of the detector. Raises EdgeError."""
    registry = ModelRegistry()
    with progress_display(quiet=False) as show_progress:
        progress = download_progress(show_progress, interrupts.requested)
        detector = registry.obtain(DEFAULT_REQUIREMENT, progress)
        video = registry.asset("vtest.avi", progress)

    if detector.fallback:
        print(f"warning: {detector.fallback}", file=sys.stderr)
    _print_now(
        f"The detector is {detector.card.name}. The video is from PETS 2009, University of Reading."
    )
    return video, detector.card.name


def _start_nodes(site: TourSite) -> None:
    site.start(FIRST)
    _await_state(site, FIRST, "streaming")
    _print_now("The first node records the camera, and counts the people who cross a line.")

    site.start(SECOND)
    _await_state(site, SECOND, "standby")
    _print_now("The second node has found the first, and stands by.")
    _print_now(f"\nOpen {site.url} for Live, Events, playback and Counts.")
    _print_now("On Live, select the camera and choose Paths to see where the people go.\n")


def _show_failover(site: TourSite, duration_s: float) -> None:
    _report_counts(site, duration_s)
    _print_now("Stopping the first node.")
    site.stop(FIRST)
    _await_state(site, SECOND, "streaming")
    _print_now("The second node has taken over the camera.")


def _show_offloading(site: TourSite, video: Path, model: str, duration_s: float) -> None:
    end_s = time.monotonic() + duration_s  # the second node counts while the first one starts
    site.make_first_offload(video, model)
    site.start(FIRST)
    _await_state(site, FIRST, "standby")
    _print_now(
        "\nThe first node is back, as a small board with a camera of its own. Its inference\n"
        "runtime is turned off, so it must offload that camera's frames. The page Cluster shows\n"
        "their flow."
    )

    deadline_s = time.monotonic() + _READY_S
    while not site.offloaded_frames():
        if time.monotonic() > deadline_s:
            raise EdgeError(f"after {_READY_S:.0f} s, no frame was offloaded; {_TRY_DOCTOR}")
        _pause(site)
    _report_counts(site, max(end_s - time.monotonic(), duration_s / 2))


def _conclude(site: TourSite, out: Path) -> None:
    _print_now(f"\nCounts of both nodes: {_counts_text(site)}")
    if frame_count := site.offloaded_frames():
        _print_now(
            f"Offloaded frames: {frame_count}, from the first node to the second, because the\n"
            "first had no runtime. Both share this machine's CPU, so nothing got faster."
        )
    with progress_display(quiet=False) as show_progress:
        show_progress("exporting the annotated video", None)
        clip = site.clip(_MAX_CLIP_S)

    clip_file = fresh_results(out, _CLIP_NAME)
    try:
        clip_file.write_bytes(clip)
    except OSError as error:
        raise UsageError(f"{clip_file}: {error.strerror}; choose another --out") from None
    _print_now(f"Annotated video: {clip_file}\n{_NEXT_STEPS}")


def _report_counts(site: TourSite, duration_s: float) -> None:
    report_count = math.ceil(duration_s / _REPORT_INTERVAL_S)
    for _ in range(report_count):
        _pause(site, duration_s / report_count)
        owner = SECOND if site.camera_state(SECOND) == "streaming" else FIRST
        text = f"  on the {owner} node: {_counts_text(site)}"
        if frame_count := site.offloaded_frames():
            text += f"; {format_count(frame_count, 'frame')} analysed for the first"
        _print_now(text)


def _counts_text(site: TourSite) -> str:
    texts = []
    for counter in site.counts():
        outward = f", out {counter.total.went_out or 0}" if counter.kind == "line" else ""
        text = f"in {counter.total.came_in or 0}{outward} ({counter.kind} {counter.name})"
        speeds = (counter.total.speeds or {}).get("person")
        if speeds is not None and speeds.median is not None:
            text += f", median speed {speeds.median} km/h"
        texts.append(text)
    return "; ".join(texts)


def _await_state(site: TourSite, node: str, expected: str) -> None:
    deadline_s = time.monotonic() + _READY_S
    while (state := site.camera_state(node)) != expected:
        if time.monotonic() > deadline_s:
            raise EdgeError(
                f"after {_READY_S:.0f} s, the camera is {state or 'absent'} on the {node} node, "
                f"and not {expected}; {_TRY_DOCTOR}"
            )
        _pause(site)


def _pause(site: TourSite, seconds: float = _POLL_S) -> None:
    """Raises Cancelled after a signal, and EdgeError if a node has exited."""
    if interrupts.requested.wait(seconds):
        raise Cancelled("the tour was interrupted")
    site.check()


def _print_now(text: str) -> None:
    print(text, flush=True)
