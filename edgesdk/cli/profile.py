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
from edgesdk.cli.site_time import settings_in_site_time
from edgesdk.config import NodeConfig, load_config
from edgesdk.errors import UsageError
from edgesdk.fleet.profiling.profile import Profile, read_published
from edgesdk.node.host.settings import named_cameras, parse_params
from edgesdk.support.records import encode_line, print_line

_DEFAULT_RATES = (5.0, 10.0)
_MAX_FPS = 1000
_DISTURBING_CORES = 0.25  # if other programs used more during a measurement, it gets a warning
_BYTES_PER_MB = 1e6


def profile(
    apps: Annotated[
        list[str] | None,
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
        list[str] | None,
        Option(
            metavar="FPS@WxH",
            help="Predict one stream's usage at this frame rate and resolution. Repeatable.",
        ),
    ] = None,
    config: ConfigFile = None,
    out: Annotated[
        Path | None, Option(metavar="FILE", help="Also write the profile to this file.")
    ] = None,
    published: Annotated[
        Path | None,
        Option(metavar="FILE", help="Use these published figures instead of measuring."),
    ] = None,
    since: Annotated[
        str | None,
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

        settings = settings_in_site_time(config)
        span = find_span(settings, since, until, history, quiet=as_json)
        with interrupts:
            compare_over(
                span, apps or (), camera or (), as_json=as_json, params=params, config=settings
            )
        return

    rates = sorted(set(fps or _DEFAULT_RATES))
    _check_ranges(rates, seconds, most)
    targets = [_parse_at(text) for text in at or ()]

    if published is not None:
        if apps or camera or params:
            raise UsageError(
                "--published uses figures instead of measuring: leave APP, --camera and --param out"
            )
        usage = read_published(published)
    elif not apps or not camera:
        raise UsageError("nothing to measure: give an APP and a --camera, or --published FILE")
    else:
        from edgesdk.fleet.profiling.profiler import Profiler

        profiler = Profiler(
            apps=apps,
            cache=_profile_cache(config),
            cameras=named_cameras(camera),
            fps=rates,
            seconds=seconds,
            max_cameras=most,
            config=None if config is None else str(config),
            fresh=fresh,
            params=params,
            on_progress=lambda text: print(text, file=sys.stderr),
        )
        usage = profiler.measure()

    predictions = tuple(usage.predict(*target) for target in targets)
    _write(msgspec.structs.replace(usage, predictions=predictions), out, as_json)


def _check_ranges(rates: list[float], seconds: int, max_cameras: int) -> None:
    for rate in rates:
        if not 0 < rate <= _MAX_FPS:
            raise UsageError(f"--fps is {rate:g}; expected a rate above 0, to {_MAX_FPS}")
    for option, value, minimum in (("--seconds", seconds, 2), ("--most", max_cameras, 1)):
        if value < minimum:
            raise UsageError(f"{option} is {value}; expected {minimum} or more")


def _parse_at(text: str) -> tuple[float, int, int]:
    """Returns the frame rate, width and height in the value of ``--at``."""
    if match := re.fullmatch(r"(\d{1,4}(?:\.\d+)?)@(\d{1,5})x(\d{1,5})", text):
        target = float(match[1]), int(match[2]), int(match[3])
        if all(target):
            return target
    raise UsageError(f"--at {text!r}: expected FPS@WIDTHxHEIGHT, such as 7.5@960x540")


def _profile_cache(config: Path | None) -> Path:
    from edgesdk.runtime.node_spec import cache_directory

    node_config = NodeConfig() if config is None else load_config(config).node
    return cache_directory(node_config) / "profiles"


def _write(usage: Profile, out: Path | None, as_json: bool) -> None:
    if out is not None:
        try:
            out.write_bytes(encode_line(usage))
        except OSError as error:
            raise UsageError(f"--out {out}: {error.strerror}") from None

    if as_json:
        print_line(usage)
    else:
        _print_origin(usage)
        _print_fits(usage)
        _print_disturbance(usage)
        _print_predictions(usage)


def _print_origin(usage: Profile) -> None:
    print(f"{', '.join(usage.applications)} on {usage.device_class}")
    if usage.evidence == "stand-in":
        print("measured with an emulated accelerator, not a real one")
    elif usage.evidence == "published":
        print(f"published figures, not measured here: {usage.source}")
    if usage.shared:
        print(f"counted once for several applications: {', '.join(usage.shared)}")


def _print_fits(usage: Profile) -> None:
    for resolution in usage.resolutions:
        fit = resolution.fit
        stream_mb = fit.memory / _BYTES_PER_MB
        machine_mb = fit.memory_shared / _BYTES_PER_MB

        print(f"{resolution.width}x{resolution.height}{', cached' if resolution.cached else ''}:")
        print(
            f"  per stream   {fit.cpu_fixed:.4f} + {fit.cpu_per_frame:.5f} x fps cores, "
            f"{stream_mb:.1f} MB, {fit.accelerator_per_frame:.5f} x fps of an accelerator"
        )
        print(f"  per machine  {fit.cpu_shared:.4f} cores, {machine_mb:.0f} MB once")
        print(
            f"  the fit is off by at most {fit.cpu_error:.1%} (CPU), {fit.memory_error:.1%} "
            f"(memory); CPU usage varied with the content by {fit.content_variation:.0%}"
        )


def _print_disturbance(usage: Profile) -> None:
    other_cores = 0.0
    for resolution in usage.resolutions:
        for run in resolution.runs:
            other_cores = max(other_cores, run.others)

    if other_cores > _DISTURBING_CORES:
        print(
            f"other programs used up to {other_cores:.1f} cores during the measurement, which adds "
            "about 15% to the CPU time per frame; measure again on an idle machine"
        )


def _print_predictions(usage: Profile) -> None:
    for prediction in usage.predictions:
        stream_mb = prediction.memory / _BYTES_PER_MB
        alone_cores = prediction.machine_cpu + prediction.cpu
        alone_mb = (prediction.machine_memory + prediction.memory) / _BYTES_PER_MB
        print(
            f"{prediction.fps:g} fps at {prediction.width}x{prediction.height} "
            f"({prediction.basis}): {prediction.cpu:.3f} cores, {stream_mb:.1f} MB, "
            f"accelerator {prediction.accelerator:.1%}; "
            f"alone on a machine {alone_cores:.3f} cores, {alone_mb:.0f} MB"
        )
