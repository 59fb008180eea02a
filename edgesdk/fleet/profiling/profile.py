"""An application's resource profile, printed by ``edgesdk profile --json`` for the planner.

A profile comes from a test run, or from published figures for hardware that is not available.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from edgesdk import __version__
from edgesdk.errors import ConfigError, UsageError
from edgesdk.fleet.profiling.estimation import (
    Amount,
    Fit,
    ResourceUse,
    fit_together,
    interpolate,
    published_fit,
)
from edgesdk.support.toml import read_text
from edgesdk.support.toml.structs import ErrorList, read_struct

_EXPECTED = "a profile from `edgesdk profile --json`"

Basis = Literal["measured", "published", "interpolated"]
Count = Annotated[int, msgspec.Meta(ge=0)]


class ResolutionProfile(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements at one resolution. *source_fps* is the decoded frame rate.

    *cached* is true if they come from an earlier run of the same operators on the same device type.
    """

    width: Annotated[int, msgspec.Meta(ge=1)]
    height: Annotated[int, msgspec.Meta(ge=1)]
    source_fps: Amount
    runs: tuple[ResourceUse, ...]
    fit: Fit
    cached: bool = False

    @classmethod
    def of(
        cls, size: tuple[int, int], source_fps: float, runs: tuple[ResourceUse, ...]
    ) -> ResolutionProfile:
        """Fits the model to *runs*. Raises UsageError if no run reached its target rate."""
        (fit,) = fit_together([runs])
        return cls(width=size[0], height=size[1], source_fps=source_fps, runs=runs, fit=fit)

    @staticmethod
    def together(resolutions: Sequence[ResolutionProfile]) -> tuple[ResolutionProfile, ...]:
        """Fits all resolutions of one application jointly; see ``estimation.fit_together``."""
        fits = fit_together([resolution.runs for resolution in resolutions])
        return tuple(
            msgspec.structs.replace(resolution, fit=fitted)
            for resolution, fitted in zip(resolutions, fits, strict=True)
        )


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted requirements of one stream: cores, bytes, and fraction of one accelerator.

    A machine that runs n streams needs *machine_cpu* + n x *cpu*, and likewise for memory. *basis*
    is ``measured`` or ``published`` for that resolution, or ``interpolated`` between two.
    """

    fps: Amount
    width: Count
    height: Count
    cpu: Amount
    memory: Amount
    accelerator: Amount
    machine_cpu: Amount = 0.0
    machine_memory: Amount = 0.0
    basis: Basis


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The document that ``edgesdk profile --json`` prints.

    *applications* were measured together on each camera. *shared* lists the operators that serve
    several of them and were therefore counted once. *evidence* is ``stand-in`` if the accelerator
    was emulated, or ``published`` if the figures were not measured but taken from *source*.
    """

    schema: Literal[1] = 1
    command: Literal["profile"] = "profile"
    applications: tuple[str, ...]
    operators: tuple[str, ...]
    shared: tuple[str, ...] = ()
    device_class: str
    executed_on: tuple[str, ...] = ()
    evidence: Literal["real", "stand-in", "published"] = "real"
    source: str = ""
    edgesdk: str
    resolutions: tuple[ResolutionProfile, ...]
    predictions: tuple[Prediction, ...] = ()
    seconds: Amount = 0.0

    def predict(self, fps: float, width: int, height: int) -> Prediction:
        """Predicts the requirements of a *width* x *height* stream analysed at *fps*.

        An unmeasured resolution is estimated linearly from the two nearest measured ones. Raises
        UsageError if only one was measured.
        """
        basis: Basis = "published" if self.evidence == "published" else "measured"
        fits = {(r.width, r.height): r.fit for r in self.resolutions}
        fit = fits.get((width, height))
        if fit is not None:
            needs = fit.needs(fps)
        else:
            by_pixels = {w * h: size_fit for (w, h), size_fit in fits.items()}
            if len(by_pixels) < 2:
                names = ", ".join(f"{w}x{h}" for w, h in fits) or "none"
                raise UsageError(
                    f"{width}x{height} was not measured (only {names} was), and interpolation "
                    "needs two resolutions: add a camera with another resolution using --camera"
                )
            basis = "interpolated"
            pixels = width * height
            nearest_two = sorted(by_pixels, key=lambda size: abs(size - pixels))[:2]
            low_pixels, high_pixels = sorted(nearest_two)
            fit = by_pixels[high_pixels]  # gives the costs per machine
            low_needs = by_pixels[low_pixels].needs(fps)
            needs = interpolate((low_pixels, low_needs), (high_pixels, fit.needs(fps)), pixels)

        return Prediction(
            fps=fps,
            width=width,
            height=height,
            cpu=needs.cpu,
            memory=needs.memory,
            accelerator=needs.accelerator,
            machine_cpu=fit.cpu_shared,
            machine_memory=fit.memory_shared,
            basis=basis,
        )


def load_profile(path: str | Path) -> Profile:
    """Reads the output of ``edgesdk profile --json``. Raises ConfigError, naming the field."""
    text = read_text(path, most_mib=8, expected=_EXPECTED)
    try:
        return msgspec.json.decode(text, type=Profile)
    except msgspec.DecodeError as error:
        raise ConfigError(f"{path}: {error}: expected {_EXPECTED}") from None


PublishedAmount = Annotated[
    float, msgspec.Meta(ge=0, le=1e6, description="an amount per stream, 0 or more")
]
ShortText = Annotated[str, msgspec.Meta(min_length=1, max_length=1024, description="a string")]


class Figure(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A ``[[figures]]`` entry: one stream's cores, GB and accelerator fraction at one rate."""

    resolution: Annotated[
        str,
        msgspec.Meta(
            pattern=r"^[1-9][0-9]{0,4}x[1-9][0-9]{0,4}\Z", description='a size such as "1280x720"'
        ),
    ]
    fps: Annotated[
        float,
        msgspec.Meta(gt=0, le=1000, description="a frame rate above 0 and up to 1000, such as 10"),
    ]
    cpu: PublishedAmount = 0.0
    memory: PublishedAmount = 0.0
    accelerator: PublishedAmount = 0.0


class PublishedFigures(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The input of ``edgesdk profile --published``.

    *source* states who published the figures, where and when. *machine_cpu* and *machine_memory*
    are the fixed requirements per machine, regardless of the number of streams.
    """

    schema: Annotated[int, msgspec.Meta(ge=1, le=1, description="1")] = 1
    source: ShortText
    device: ShortText
    applications: Annotated[
        tuple[ShortText, ...], msgspec.Meta(description="a list of strings")
    ] = ()
    machine_cpu: PublishedAmount = 0.0
    machine_memory: PublishedAmount = 0.0
    figures: tuple[Figure, ...]


def read_published(file: Path) -> Profile:
    """Builds a profile from the figures in *file* (TOML). Raises ConfigError with all errors."""
    text = read_text(file, most_mib=1, expected="published figures in TOML")
    published = read_struct(text, PublishedFigures, file=str(file), check=_check)
    sizes = dict.fromkeys(figure.resolution for figure in published.figures)
    return Profile(
        applications=published.applications,
        operators=(),
        device_class=published.device,
        evidence="published",
        source=published.source,
        edgesdk=__version__,
        resolutions=tuple(_resolution(published, size) for size in sizes),
    )


def _check(published: PublishedFigures, errors: ErrorList) -> None:
    if not published.figures:
        errors.add(("figures",), "figures: expected at least one [[figures]] table")


def _resolution(published: PublishedFigures, size: str) -> ResolutionProfile:
    figures = [figure for figure in published.figures if figure.resolution == size]
    fit = published_fit(
        [(f.fps, f.cpu, f.memory * 1e9, f.accelerator) for f in figures],
        machine=(published.machine_cpu, published.machine_memory * 1e9),
    )
    width, _, height = size.partition("x")
    return ResolutionProfile(
        width=int(width),
        height=int(height),
        source_fps=0.0,
        runs=tuple(
            ResourceUse(
                streams=1,
                fps=f.fps,
                cpu=f.cpu,
                memory=int(f.memory * 1e9),
                accelerator=f.accelerator,
                eta=1.0,
            )
            for f in figures
        ),
        fit=fit,
    )
