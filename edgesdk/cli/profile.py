"""``edgesdk profile``: measures the resource usage of applications on real frames."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Annotated

import msgspec
from typer import Argument, Option

from edgesdk.cli.options import (
    Cameras,
    ConfigFile,
    HistoryFolder,
    Json,
    Params,
    Until,
    duration_option,
)
from edgesdk.config import NodeConfig, load_config
from edgesdk.errors import UsageError
from edgesdk.fleet.profiling.profile import Profile, read_published
from edgesdk.node.host.settings import named_cameras, parse_params, run_settings
from edgesdk.support.records import encode_line, print_line

Texts = list[str] | None
Text = str | None
File = Path | None

_BUSY = 0.25  # cores


def profile(
    apps: Annotated[
        Texts,
        Argument(
            metavar="APP...", help="Applications as FILE.py:NAME. Several are measured together."
        ),
    ] = None,
    camera: Cameras = None,
    fps: Annotated[
        list[float] | None,
        Option(metavar="R", help="Frame rate to measure at. Repeatable. Default: 5 and 10."),
    ] = None,
    seconds: Annotated[
        int, duration_option(integer=True, help="Seconds per measurement, after warm-up.")
    ] = 6,
    most: Annotated[int, Option(metavar="N", help="Maximum number of concurrent cameras.")] = 4,
    at: Annotated[
        Texts,
        Option(
            metavar="FPS@WxH",
            help="Predict one stream's usage at this frame rate and resolution. Repeatable.",
        ),
    ] = None,
    config: ConfigFile = None,
    out: Annotated[
        File, Option(metavar="FILE", help="Also write the profile to this file.")
    ] = None,
    published: Annotated[
        File, Option(metavar="FILE", help="Use these published figures instead of measuring.")
    ] = None,
    since: Annotated[
        Text,
        Option(
            "--from",
            metavar="TIME",
            help="Instead, compare two applications on recordings since this time, such as 1d.",
        ),
    ] = None,
    until: Until = None,
    history: HistoryFolder = None,
    fresh: Annotated[
        bool, Option("--fresh", help="Measure again, ignoring earlier results.")
    ] = False,
    as_json: Json = False,
    param: Params = None,
) -> None:
    """Measure the CPU, memory and accelerator usage of applications.

    The profile models usage by frame rate and resolution, and is an input to edgesdk plan.

    \b
    Example:
      edgesdk profile people.py:people --camera door=door.mp4 --out people.json
    """
    params = parse_params(param)
    if since is not None:
        from edgesdk.cli.interrupts import interrupts
        from edgesdk.cli.replay import compare_over, find_span

        span = find_span(run_settings(config), since, until, history, quiet=as_json)
        with interrupts:
            compare_over(span, apps or (), camera or (), as_json=as_json, params=params)
        return
    rates = sorted(set(fps or (5.0, 10.0)))
    if not all(0 < rate <= 1000 for rate in rates):
        raise UsageError(f"--fps is {min(rates):g}; expected a rate above 0, to 1000")
    for option, value, minimum in (("--seconds", seconds, 2), ("--most", most, 1)):
        if value < minimum:
            raise UsageError(f"{option} is {value}; expected {minimum} or more")
    targets = [_parse_at(text) for text in at or ()]
    if published is not None:
        if apps or camera or params:
            raise UsageError(
                "--published uses figures instead of measuring: leave APP, --camera and --param out"
            )
        measured_profile = read_published(published)
    elif not apps or not camera:
        raise UsageError("nothing to measure: give an APP and a --camera, or --published FILE")
    else:
        from edgesdk.fleet.profiling.profiler import Profiler
        from edgesdk.runtime.node_spec import cache_directory

        node = NodeConfig() if config is None else load_config(config).node
        measured_profile = Profiler(
            apps=apps,
            cameras=named_cameras(camera),
            fps=rates,
            seconds=seconds,
            most=most,
            config=None if config is None else str(config),
            cache=cache_directory(node) / "profiles",
            fresh=fresh,
            params=params,
            told=lambda text: print(text, file=sys.stderr),
        ).measure()
    predictions = tuple(measured_profile.predict(*place) for place in targets)
    measured_profile = msgspec.structs.replace(measured_profile, predictions=predictions)
    if out is not None:
        try:
            out.write_bytes(encode_line(measured_profile))
        except OSError as error:
            raise UsageError(f"--out {out}: {error.strerror}") from None
    if as_json:
        print_line(measured_profile)
    else:
        _show(measured_profile)


def _parse_at(text: str) -> tuple[float, int, int]:
    match = re.fullmatch(r"(\d{1,4}(?:\.\d+)?)@(\d{1,5})x(\d{1,5})", text)
    if match is None or not (float(match[1]) and int(match[2]) and int(match[3])):
        raise UsageError(f"--at {text!r}: expected FPS@WIDTHxHEIGHT, such as 7.5@960x540")
    return float(match[1]), int(match[2]), int(match[3])


def _show(measured_profile: Profile) -> None:
    print(f"{', '.join(measured_profile.applications)} on {measured_profile.device_class}")
    if measured_profile.evidence == "stand-in":
        print("measured with an emulated accelerator, not a real one")
    elif measured_profile.evidence == "published":
        print(f"published figures, not measured here: {measured_profile.source}")
    if measured_profile.shared:
        print(f"counted once for several applications: {', '.join(measured_profile.shared)}")
    for resolution in measured_profile.resolutions:
        fit = resolution.fit
        print(f"{resolution.width}x{resolution.height}{', cached' if resolution.cached else ''}:")
        print(
            f"  per stream   {fit.cpu_fixed:.4f} + {fit.cpu_per_frame:.5f} x fps cores, "
            f"{fit.memory / 1e6:.1f} MB, {fit.accelerator_per_frame:.5f} x fps of an accelerator"
        )
        print(f"  per machine  {fit.cpu_shared:.4f} cores, {fit.memory_shared / 1e6:.0f} MB once")
        print(
            f"  the fit is off by at most {fit.cpu_error:.1%} (CPU), {fit.memory_error:.1%} "
            f"(memory); CPU usage varied with the content by {fit.content_variation:.0%}"
        )
    others = max(
        (run.others for resolution in measured_profile.resolutions for run in resolution.runs),
        default=0.0,
    )
    if others > _BUSY:
        print(
            f"other programs used up to {others:.1f} cores during the measurement, which adds "
            "about 15% to the CPU time per frame; measure again on an idle machine"
        )
    for guess in measured_profile.predictions:
        print(
            f"{guess.fps:g} fps at {guess.width}x{guess.height} ({guess.basis}): {guess.cpu:.3f} "
            f"cores, {guess.memory / 1e6:.1f} MB, accelerator {guess.accelerator:.1%}; alone on a "
            f"machine {guess.machine_cpu + guess.cpu:.3f} cores, "
            f"{(guess.machine_memory + guess.memory) / 1e6:.0f} MB"
        )
