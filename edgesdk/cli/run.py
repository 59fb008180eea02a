"""``edgesdk run``: runs applications on cameras until the streams end or it is stopped."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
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
from edgesdk.node.host.settings import at_rate, named_cameras, parse_params
from edgesdk.support.durations import format_count

if TYPE_CHECKING:
    from edgesdk.node.demo.summary import DemoSummary
    from edgesdk.runtime.node import Node
    from edgesdk.support.records import PeerShare, RunSummary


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
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.support.log import log_to_stderr

    _check_positive("--duration", duration)
    _check_positive("--frames", frames)
    _check_positive("--fps", fps)
    load_applications = partial(at_rate, apps or (), fps, parse_params(param))
    if verbose:
        log_to_stderr(verbose=True)
    settings = settings_in_site_time(config, state, web)

    if since is None:
        from edgesdk.cli.live import run_live

        if until is not None or history is not None or quick or complete:
            raise UsageError(
                "--to, --quick, --complete and --history go with --from: add --from TIME"
            )
        node = run_live(
            settings,
            load_applications,
            named_cameras(camera or ()),
            folder=None if config is None else config.parent,
            out=out,
            video=video,
            frames=frames,
            duration=duration,
            quiet=as_json,
        )
        summary = _report(node, as_json)
        check_seen(summary)
        return

    from edgesdk.cli.replay import find_span, peer_shares, print_estimate, print_notes, run_over
    from edgesdk.history.replay.configured import configured_applications

    if video is not None:
        raise UsageError("--video does not go with --from; for recordings, use edgesdk export")
    span = find_span(settings, since, until, history, quiet=as_json)
    applications = load_applications()
    cameras = camera or ()
    if not applications:
        configured = configured_applications(settings, span, cameras)
        applications = [app if fps is None else app.at_rate(fps) for app in configured]
    if quick and not as_json:
        print_estimate(span, applications, cameras, config=settings)
    node = run_over(
        span, applications, cameras, out=out, complete=complete, quiet=as_json, config=settings
    )
    print_notes(node)
    _report(node, as_json, () if node is None else peer_shares(node))


def _report(node: Node | None, as_json: bool, peers: tuple[PeerShare, ...] = ()) -> RunSummary:
    """Prints and returns the summary of a finished run, unless lost output makes it exit.

    *node* is None if the run was interrupted before its node had started.
    """
    from edgesdk.cli.display import EMPTY_SUMMARY, summary_lines
    from edgesdk.support.records import print_line

    summary = EMPTY_SUMMARY if node is None else node.summary()
    summary = msgspec.structs.replace(summary, peers=peers)
    if as_json:
        print_line(summary)
    else:
        for line in summary_lines(summary):
            print(line)

    check_written(summary)
    check_closed(() if node is None else node.close_errors)
    return summary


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
        lost_count = sink.pending + sink.discarded
        if sink.writes_file and lost_count:
            reason = sink.last_error or "the run ended first"
            print(
                f"error: {format_count(lost_count, 'result was', 'results were')} not delivered "
                f"to {sink.target}: {reason}",
                file=sys.stderr,
            )
            raise typer.Exit(SinkError.exit_code)


def _check_positive(option: str, value: float | None) -> None:
    if value is not None and not value > 0:
        raise UsageError(f"{option} is {value:g}; expected a number above 0")
