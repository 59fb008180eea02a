"""Estimates the resource requirements of one stream from the measurements of a test run.

The model follows Kaseb et al., "Cloud Resource Management for Analyzing Big Real-Time Visual Data
from Network Cameras" (IEEE TCC 2017): CPU use is linear in the frame rate, and memory is constant.
It is extended to separate fixed costs per machine (the agent, a loaded model) from costs per
stream, and costs per source frame (decoding) from costs per analysed frame.

All functions are pure. CPU is in cores, memory in bytes, accelerator use as the busy fraction of
one accelerator, and rates in frames per second.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import UsageError

SATURATED_ETA = 0.95
_TELLING_ETA = 0.5
_SETTLED = 0.05

Amount = Annotated[float, msgspec.Meta(ge=0)]


class ResourceUse(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the measurements of one run: *streams* cameras of one resolution, each analysed at
    *fps*.

    cpu, memory and accelerator are of the machine, all streams together; cpu_seconds: cpu in each
    second of the run, in order. eta: actual over desired rate, mean over the cameras. others: cores
    that the rest of the machine used meanwhile.
    """

    streams: Annotated[int, msgspec.Meta(ge=1)]
    fps: Annotated[float, msgspec.Meta(gt=0)]
    cpu: Amount
    memory: Annotated[int, msgspec.Meta(ge=0)]
    accelerator: Amount
    eta: Annotated[float, msgspec.Meta(ge=0, le=1)]
    cpu_seconds: tuple[Amount, ...] = ()
    others: Amount = 0.0


@dataclass(frozen=True, slots=True)
class Needs:
    """The requirements of one stream: cores, bytes, and fraction of an accelerator."""

    cpu: float
    memory: float
    accelerator: float


class Fit(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the fitted line ``cpu = cpu_shared + streams * (cpu_fixed + cpu_per_frame * fps)``, and
    likewise for memory and accelerator.

    *cpu_error* and *memory_error* are the largest relative deviations of a measurement from the
    fit. *content_variation* shows the effect of changing content on per-second CPU use: the 90th
    minus the 10th percentile, divided by the mean, as the median over the runs.
    """

    cpu_shared: Amount
    cpu_fixed: Amount
    cpu_per_frame: Amount
    memory_shared: Amount
    memory: Amount
    accelerator_per_frame: Amount
    cpu_error: Amount
    memory_error: Amount
    content_variation: Amount

    def needs(self, fps: float) -> Needs:
        """Returns the needs of one stream analysed at *fps*."""
        return Needs(
            cpu=self.cpu_fixed + self.cpu_per_frame * fps,
            memory=self.memory,
            accelerator=self.accelerator_per_frame * fps,
        )


def per_stream(runs: Sequence[ResourceUse]) -> float:
    """Cores that one more stream costs, over *runs* of one rate with different numbers of them."""
    if len(runs) == 1:
        return runs[0].cpu / runs[0].streams
    counts = np.array([run.streams for run in runs], dtype=np.float64)
    cpu = np.array([run.cpu for run in runs], dtype=np.float64)
    return float(max(0.0, np.polyfit(counts, cpu, 1)[0]))


def has_settled(runs: Sequence[ResourceUse]) -> bool:
    """Returns whether the last run changed the estimate of one stream by less than 5 %.

    runs: of one rate, in the order in which cameras were added. A machine that cannot keep up
    settles it too: more cameras would measure the machine, not the streams.
    """
    if runs and runs[-1].eta < SATURATED_ETA:
        return True
    if len(runs) < 3:
        return False
    now, before = per_stream(runs), per_stream(runs[:-1])
    return abs(now - before) <= _SETTLED * max(now, 1e-3)


def further_runs(
    lower: Sequence[float], sustained: int, max_streams: int
) -> list[tuple[int, float]]:
    """Returns the stream counts to run at the rates *lower* than the desired one.

    *sustained* is the number of streams that the machine sustained at the desired rate. Each rate
    is run with one stream and with several, to separate fixed costs from per-stream costs. If the
    machine sustained only one stream, two are run at the lowest rate.
    """
    stream_count = min(sustained, max_streams)
    runs = [(1, rate) for rate in lower]
    if stream_count > 1:
        return [*runs, *((stream_count, rate) for rate in lower)]
    return [*runs, (2, min(lower))] if lower and max_streams > 1 else runs


def fit(runs: Sequence[ResourceUse]) -> Fit:
    """Fits *runs* of one resolution: :func:`fit_together` of one."""
    return fit_together([runs])[0]


def fit_together(groups: Sequence[Sequence[ResourceUse]]) -> list[Fit]:
    """Fits the runs of one application, given as one group per resolution.

    Runs that missed their target rate are excluded. Fixed machine costs do not depend on the
    resolution, so they are fitted across all groups, which separates them better from per-stream
    costs. Residuals are relative, so that small and large requirements are equally accurate.
    Accelerator time per frame is the median of the runs with the fewest streams, in which no frame
    waits for another's batch. Raises UsageError if a group has no usable run.
    """
    usable = [_unsaturated_runs(runs) for runs in groups]
    runs = [run for group in usable for run in group]
    group_of_run = np.repeat(np.arange(len(usable)), [len(group) for group in usable])
    streams = np.array([run.streams for run in runs], dtype=np.float64)
    frames = np.array([run.streams * run.fps for run in runs], dtype=np.float64)
    cpu = np.array([run.cpu for run in runs], dtype=np.float64)
    memory = np.array([run.memory for run in runs], dtype=np.float64)
    accelerator = np.array([run.accelerator for run in runs], dtype=np.float64)
    constant = np.ones_like(streams)
    membership = (group_of_run[:, None] == np.arange(len(usable))).astype(np.float64)
    streams_of, frames_of = membership * streams[:, None], membership * frames[:, None]
    terms = np.column_stack([constant, streams_of, frames_of])
    cpu_found = _solve_nnls(*_relative(terms, cpu))
    memory_terms = np.column_stack([constant, streams_of])
    memory_found = _solve_nnls(*_relative(memory_terms, memory))
    cpu_fitted, memory_fitted = terms @ cpu_found, memory_terms @ memory_found
    fits = []
    for number in range(len(usable)):
        in_group = group_of_run == number
        smallest = in_group & (streams == streams[in_group].min())
        fits.append(
            Fit(
                cpu_shared=cpu_found[0],
                cpu_fixed=cpu_found[1 + number],
                cpu_per_frame=cpu_found[1 + len(usable) + number],
                memory_shared=memory_found[0],
                memory=memory_found[1 + number],
                accelerator_per_frame=float(np.median(accelerator[smallest] / frames[smallest])),
                cpu_error=_largest_deviation(cpu_fitted[in_group], cpu[in_group]),
                memory_error=_largest_deviation(memory_fitted[in_group], memory[in_group]),
                content_variation=float(
                    np.median([_variation(run.cpu_seconds) for run in usable[number]])
                ),
            )
        )
    return fits


def _unsaturated_runs(runs: Sequence[ResourceUse]) -> list[ResourceUse]:
    usable = [run for run in runs if run.eta >= SATURATED_ETA]
    if len({run.fps for run in usable}) == 1:
        # A single rate cannot give the cost per frame. Runs that missed their rate still show it,
        # although they do not show the machine's capacity.
        short = (run for run in runs if _TELLING_ETA <= run.eta < SATURATED_ETA)
        usable += [msgspec.structs.replace(run, fps=run.fps * run.eta) for run in short]
    if not usable:
        best = max((run.eta for run in runs), default=0.0)
        rates = sorted({run.fps for run in runs})
        raise UsageError(
            f"this machine reached {best:.0%} of the desired rate at best (rates "
            f"{', '.join(f'{rate:g}' for rate in rates)} fps): measure at lower rates, with --fps"
        )
    return usable


def published_fit(
    figures: Sequence[tuple[float, float, float, float]], *, machine: tuple[float, float]
) -> Fit:
    """Fits the same line to published figures of one stream each: (fps, cores, bytes, accelerator).

    *machine* holds the fixed cores and bytes per machine, which per-stream figures cannot show.
    Memory is the largest figure.
    """
    rates, cpu, memory, accelerator = (np.array(c, np.float64) for c in zip(*figures, strict=True))
    terms = np.column_stack([np.ones_like(rates), rates])
    if len(set(rates.tolist())) > 1:
        fixed, per_frame = _solve_nnls(*_relative(terms, cpu))
    else:
        fixed, per_frame = 0.0, float(cpu.mean() / rates[0])
    return Fit(
        cpu_shared=machine[0],
        cpu_fixed=fixed,
        cpu_per_frame=per_frame,
        memory_shared=machine[1],
        memory=float(memory.max()),
        accelerator_per_frame=float(np.median(accelerator / rates)),
        cpu_error=_largest_deviation(fixed + per_frame * rates, cpu) if cpu.any() else 0.0,
        memory_error=0.0,
        content_variation=0.0,
    )


def interpolate(low: tuple[int, Needs], high: tuple[int, Needs], pixels: int) -> Needs:
    """Returns the requirements at *pixels* per frame, linearly from two measured resolutions.

    Decoding and resizing scale with the pixel count and inference does not, so requirements are
    affine in it. Extrapolated values are never negative.
    """
    (low_pixels, at_few), (high_pixels, at_many) = low, high
    share = (pixels - low_pixels) / (high_pixels - low_pixels)

    def on_line(a: float, b: float) -> float:
        return max(0.0, a + share * (b - a))

    return Needs(
        cpu=on_line(at_few.cpu, at_many.cpu),
        memory=on_line(at_few.memory, at_many.memory),
        accelerator=on_line(at_few.accelerator, at_many.accelerator),
    )


def _relative(
    columns: NDArray[np.float64], values: NDArray[np.float64]
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    weight = 1.0 / np.maximum(values, 1e-3 * max(float(values.max()), 1e-9))
    return columns * weight[:, None], values * weight


def _solve_nnls(columns: NDArray[np.float64], values: NDArray[np.float64]) -> list[float]:
    """Solves non-negative least squares by repeatedly removing the most negative column.

    Collinear columns (a single stream count or rate) share the cost: the result is the minimum-norm
    solution on normalised columns.
    """
    used = list(range(columns.shape[1]))
    coefficients = np.zeros(columns.shape[1])
    while used:
        part = columns[:, used]
        scale = np.linalg.norm(part, axis=0)
        solved = np.linalg.lstsq(part / scale, values, rcond=None)[0] / scale
        if (solved >= 0).all():
            coefficients[used] = solved
            break
        used.pop(int(np.argmin(solved * scale)))
    return [float(value) for value in coefficients]


def _largest_deviation(fitted: NDArray[np.float64], measured: NDArray[np.float64]) -> float:
    return float(np.max(np.abs(fitted - measured) / np.maximum(measured, 1e-9)))


def _variation(seconds: Sequence[float]) -> float:
    if len(seconds) < 2:
        return 0.0
    values = np.array(seconds)
    low, high = np.percentile(values, [10, 90])
    return float((high - low) / max(float(values.mean()), 1e-9))
