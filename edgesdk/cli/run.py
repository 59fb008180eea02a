"""``edgesdk run``: runs applications on cameras until the streams end or it is stopped."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edgesdk.cli.options import (
    Cameras,
    ConfigFile,
    HistoryFolder,
    Json,
    Params,
    ResultsFile,
    Until,
    Verbose,
    WebAddress,
    duration_option,
)
from edgesdk.errors import CaptureError, EdgeError, SinkError, UsageError
from edgesdk.node.host.settings import at_rate, named_cameras, parse_params, run_settings
from edgesdk.node.host.status import prints_to_log, publish_status
from edgesdk.support import aliases

if TYPE_CHECKING:
    from edgesdk.node import RunningNode
    from edgesdk.support.records import DemoSummary, RunSummary


def run(
    apps: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[APP]...", help="Applications as FILE.py:NAME or package.module:NAME."
        ),
    ] = None,
    camera: Cameras = None,
    config: ConfigFile = None,
    out: ResultsFile = None,
    video: Annotated[
        Path | None,
        typer.Option(
            "--video",
            metavar="FILE",
            help="Write every frame with its results drawn in to this .mp4 file.",
        ),
    ] = None,
    duration: Annotated[
        float | None,
        duration_option("--duration", help="Stop after this time, such as 90 (seconds) or 10m."),
    ] = None,
    frames: Annotated[
        int | None,
        typer.Option("--frames", metavar="N", help="Stop after N frames from each camera."),
    ] = None,
    fps: Annotated[
        float | None,
        typer.Option(
            "--fps",
            metavar="N",
            help="Process N frames per second, overriding the application's rate.",
        ),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="TIME",
            help='Process recordings since this time, such as 7d or "2026-12-17 15:00".',
        ),
    ] = None,
    until: Until = None,
    history: HistoryFolder = None,
    quick: Annotated[
        bool, typer.Option("--quick", help="With --from: first print an estimate from key frames.")
    ] = False,
    complete: Annotated[
        bool,
        typer.Option(
            "--complete", help="With --from: also process frames that were dropped in the live run."
        ),
    ] = False,
    web: WebAddress = None,
    state: Annotated[
        Path | None,
        typer.Option(
            "--state", metavar="DIR", help="State directory, which holds undelivered results."
        ),
    ] = None,
    as_json: Json = False,
    verbose: Verbose = False,
    param: Params = None,
) -> None:
    """Run applications on cameras, video files or recordings.

    \b
    Example:
      edgesdk run people.py:people --camera door=rtsp://192.168.1.20/stream1
      edgesdk run people.py:people --camera street=clip.mp4 --video out.mp4
      edgesdk run edgesdk.programs:watch --camera street=clip.mp4 --param classes=car
      edgesdk run people.py:people --from 1d --history recordings
    """
    from edgesdk.cli.display import EMPTY_SUMMARY, progress_display, show_node, summary_lines
    from edgesdk.cli.interrupts import in_background, interrupts
    from edgesdk.support.log import log_to_stderr
    from edgesdk.support.records import print_line

    _check_positive("--duration", duration)
    _check_positive("--frames", frames)
    _check_positive("--fps", fps)
    params = parse_params(param)
    if verbose:
        log_to_stderr(verbose=True)
    settings = run_settings(config, state, web)
    if since is not None and video is not None:
        raise UsageError("--video does not go with --from; for recordings, use edgesdk export")
    if since is not None:
        from edgesdk.cli.replay import find_span, run_over

        span, chosen = find_span(settings, since, until, history, quiet=as_json), camera or ()
        applications = at_rate(apps or (), fps, params)
        if quick and not as_json:
            first = run_over(span, applications, chosen, quick=True)
            if first is None or interrupts.requested.is_set():
                raise typer.Exit(130)
            print("estimate from key frames and stored outputs; the exact result follows:")
            for line in summary_lines(first.summary()):
                print(f"  {line}")
            sys.stdout.flush()
        exact = run_over(
            span, applications, chosen, out=out, complete=complete, quiet=as_json, config=settings
        )
        summary = EMPTY_SUMMARY if exact is None else exact.summary()
        close_errors = () if exact is None else exact.close_errors
    elif until is not None or history is not None or quick or complete:
        option_names = "--to, --quick, --complete and --history"
        raise UsageError(f"{option_names} go with --from: add --from TIME")
    else:
        camera_uris = named_cameras(camera or ())
        started_nodes: list[RunningNode] = []
        videos = None
        if video is not None:
            from edgesdk.node.loop.camera_videos import CameraVideos, without_frame_loss

            videos = CameraVideos(video, on_error=interrupts.requested.set)
            settings, camera_uris = without_frame_loss(settings, camera_uris)

        def start() -> None:
            # Runs in the background: imports take seconds on a cold disk, and user code runs here.
            from edgesdk.node import start_node

            started_nodes.append(
                start_node(
                    settings,
                    at_rate(apps or (), fps, params),
                    camera_uris,
                    out=out,
                    frames=frames,
                    standing=False,
                    buffer_results=False,
                    folder=None if config is None else config.parent,
                    progress=show_progress,
                    cancel=interrupts.requested,
                    before_start=None if videos is None else videos.attach,
                )
            )

        with prints_to_log():
            try:
                with progress_display(as_json) as show_progress:
                    started = in_background(start)
                if started:
                    publish_status(started_nodes[0].url)
                    show_node(started_nodes[0], duration=duration, quiet=as_json)
            finally:
                if started_nodes and not interrupts.left_behind:
                    from edgesdk.runtime.scripts.sandbox import finish_scripts

                    started_nodes[0].close()
                    finish_scripts()
                if videos is not None:
                    videos.close()
        for written in videos.videos.values() if videos and not as_json else ():
            print(f"video {written.path}: {written.frames} frames")
        summary = started_nodes[0].summary() if started_nodes else EMPTY_SUMMARY
        close_errors = started_nodes[0].node.close_errors if started_nodes else ()
    if as_json:
        print_line(summary)
    else:
        for line in summary_lines(summary):
            print(line)
    check_written(summary)
    check_closed(close_errors)
    if since is None:
        check_seen(summary)


def check_closed(close_errors: Sequence[str]) -> None:
    """Exits with EdgeError's code if an operator's ``close()`` has failed."""
    for message in close_errors:
        print(f"error: {message}", file=sys.stderr)
    if close_errors:
        raise typer.Exit(EdgeError.exit_code)


def check_seen(summary: RunSummary) -> None:
    """Exits with CaptureError's code if every camera ended without a frame."""
    cameras = summary.cameras.items()
    if cameras and all(camera.state == "ended" and not camera.frames for _, camera in cameras):
        for name, camera in cameras:
            print(f"error: camera {name} delivered no frame: {camera.reason}", file=sys.stderr)
        raise typer.Exit(CaptureError.exit_code)


def check_written(summary: RunSummary | DemoSummary) -> None:
    """Exits with SinkError's code if results were not written to their file."""
    for sink in summary.sinks.values():
        if sink.writes_file and sink.pending + sink.discarded:
            lost = sink.pending + sink.discarded
            reason = sink.last_error or "the run ended first"
            print(
                f"error: {lost} results were not delivered to {sink.target}: {reason}",
                file=sys.stderr,
            )
            raise typer.Exit(SinkError.exit_code)


def _check_positive(option: str, value: float | None) -> None:
    if value is not None and not value > 0:
        raise UsageError(f"{option} is {value:g}; expected a number above 0")


aliases.forward_moved_names(__name__)
