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

# "Eta" is the achieved frame rate divided by the desired one.
SATURATED_ETA = 0.95  # below this, the machine did not keep up
_MIN_USABLE_ETA = 0.5  # below this, a run does not even show the cost per frame
_SETTLED_CHANGE = 0.05

Amount = Annotated[float, msgspec.Meta(ge=0)]


class ResourceUse(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the measurements of one run: *streams* cameras of one resolution, each analysed at
    *fps*.

    cpu, memory, accelerator: the use of all streams together.
    eta: the achieved rate divided by the desired one, averaged over the cameras.
    cpu_seconds: the CPU use in each second of the run, in order.
    others: the cores that the rest of the machine used meanwhile.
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
    """Returns the cores that one more stream costs. *runs* have one rate, and different numbers of
    streams."""
    if len(runs) == 1:
        return runs[0].cpu / runs[0].streams
    counts = np.array([run.streams for run in runs], dtype=np.float64)
    cpu = np.array([run.cpu for run in runs], dtype=np.float64)
    slope, _ = np.polyfit(counts, cpu, 1)
    return float(max(0.0, slope))


def has_settled(runs: Sequence[ResourceUse]) -> bool:
    """Returns whether the last run changed the estimate of one stream by less than 5 %.

    *runs* have one rate, and are in the order in which cameras were added. Also returns True if the
    machine cannot keep up: more cameras would measure the machine, not the streams.
    """
    if runs and runs[-1].eta < SATURATED_ETA:
        return True
    if len(runs) < 3:
        return False
    estimate = per_stream(runs)
    previous_estimate = per_stream(runs[:-1])
    return abs(estimate - previous_estimate) <= _SETTLED_CHANGE * max(estimate, 1e-3)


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
    if lower and max_streams > 1:
        return [*runs, (2, min(lower))]
    return runs


def fit(runs: Sequence[ResourceUse]) -> Fit:
    """Fits the *runs* of a single resolution; see :func:`fit_together`."""
    return fit_together([runs])[0]


def fit_together(groups: Sequence[Sequence[ResourceUse]]) -> list[Fit]:
    """Fits the runs of one application, given as one group per resolution.

    Runs that missed their target rate are excluded. Fixed machine costs do not depend on the
    resolution, so they are fitted across all groups, which separates them better from per-stream
    costs. Residuals are relative, so that small and large requirements are equally accurate.
    Accelerator time per frame is the median of the runs with the fewest streams, in which no frame
    waits for another's batch. Raises UsageError if a group has no usable run.
    """
    usable_groups = [_unsaturated_runs(runs) for runs in groups]
    runs = [run for group in usable_groups for run in group]
    group_of_run = np.repeat(np.arange(len(usable_groups)), [len(group) for group in usable_groups])
    streams = np.array([run.streams for run in runs], dtype=np.float64)
    frames = np.array([run.streams * run.fps for run in runs], dtype=np.float64)
    cpu = np.array([run.cpu for run in runs], dtype=np.float64)
    memory = np.array([run.memory for run in runs], dtype=np.float64)
    accelerator = np.array([run.accelerator for run in runs], dtype=np.float64)

    # Each run is a row. The columns are the machine's constant, then each group's streams, then
    # each group's frames per second. A run has zeros in the columns of the other groups.
    constant = np.ones_like(streams)
    membership = (group_of_run[:, None] == np.arange(len(usable_groups))).astype(np.float64)
    stream_columns = membership * streams[:, None]
    frame_columns = membership * frames[:, None]
    cpu_terms = np.column_stack([constant, stream_columns, frame_columns])
    cpu_coefficients = _solve_nnls(*_weighted_by_value(cpu_terms, cpu))
    memory_terms = np.column_stack([constant, stream_columns])
    memory_coefficients = _solve_nnls(*_weighted_by_value(memory_terms, memory))
    cpu_fitted = cpu_terms @ cpu_coefficients
    memory_fitted = memory_terms @ memory_coefficients

    fits = []
    for group_index in range(len(usable_groups)):
        in_group = group_of_run == group_index
        has_fewest_streams = in_group & (streams == streams[in_group].min())
        accelerator_per_frame = accelerator[has_fewest_streams] / frames[has_fewest_streams]
        variations = [_variation(run.cpu_seconds) for run in usable_groups[group_index]]
        stream_column = 1 + group_index
        frame_column = 1 + len(usable_groups) + group_index
        fits.append(
            Fit(
                cpu_shared=cpu_coefficients[0],
                cpu_fixed=cpu_coefficients[stream_column],
                cpu_per_frame=cpu_coefficients[frame_column],
                memory_shared=memory_coefficients[0],
                memory=memory_coefficients[stream_column],
                accelerator_per_frame=float(np.median(accelerator_per_frame)),
                cpu_error=_largest_deviation(cpu_fitted[in_group], cpu[in_group]),
                memory_error=_largest_deviation(memory_fitted[in_group], memory[in_group]),
                content_variation=float(np.median(variations)),
            )
        )
    return fits


def _unsaturated_runs(runs: Sequence[ResourceUse]) -> list[ResourceUse]:
    usable = [run for run in runs if run.eta >= SATURATED_ETA]
    if len({run.fps for run in usable}) == 1:
        # A single rate cannot give the cost per frame. Runs that missed their rate still show it,
        # although they do not show the machine's capacity.
        slow_runs = (run for run in runs if _MIN_USABLE_ETA <= run.eta < SATURATED_ETA)
        usable += [msgspec.structs.replace(run, fps=run.fps * run.eta) for run in slow_runs]
    if not usable:
        best_eta = max((run.eta for run in runs), default=0.0)
        rates = sorted({run.fps for run in runs})
        raise UsageError(
            f"this machine reached {best_eta:.0%} of the desired rate at best (rates "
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
        fixed, per_frame = _solve_nnls(*_weighted_by_value(terms, cpu))
    else:
        fixed = 0.0
        per_frame = float(cpu.mean() / rates[0])
    machine_cpu, machine_memory = machine
    return Fit(
        cpu_shared=machine_cpu,
        cpu_fixed=fixed,
        cpu_per_frame=per_frame,
        memory_shared=machine_memory,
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
    low_pixels, low_needs = low
    high_pixels, high_needs = high
    share = (pixels - low_pixels) / (high_pixels - low_pixels)

    def on_line(at_low: float, at_high: float) -> float:
        return max(0.0, at_low + share * (at_high - at_low))

    return Needs(
        cpu=on_line(low_needs.cpu, high_needs.cpu),
        memory=on_line(low_needs.memory, high_needs.memory),
        accelerator=on_line(low_needs.accelerator, high_needs.accelerator),
    )


def _weighted_by_value(
    columns: NDArray[np.float64], values: NDArray[np.float64]
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Divides each row by its value, so that least squares minimises relative errors. Values below
    a thousandth of the largest are weighted like that thousandth."""
    weight = 1.0 / np.maximum(values, 1e-3 * max(float(values.max()), 1e-9))
    return columns * weight[:, None], values * weight


def _solve_nnls(columns: NDArray[np.float64], values: NDArray[np.float64]) -> list[float]:
    """Solves non-negative least squares by repeatedly removing the most negative column.

    Collinear columns (a single stream count or rate) share the cost: the result is the minimum-norm
    solution on normalised columns.
    """
    active_columns = list(range(columns.shape[1]))
    coefficients = np.zeros(columns.shape[1])
    while active_columns:
        submatrix = columns[:, active_columns]
        scale = np.linalg.norm(submatrix, axis=0)
        solution = np.linalg.lstsq(submatrix / scale, values, rcond=None)[0] / scale
        if (solution >= 0).all():
            coefficients[active_columns] = solution
            break
        active_columns.pop(int(np.argmin(solution * scale)))
    return [float(value) for value in coefficients]


def _largest_deviation(fitted: NDArray[np.float64], measured: NDArray[np.float64]) -> float:
    return float(np.max(np.abs(fitted - measured) / np.maximum(measured, 1e-9)))


def _variation(seconds: Sequence[float]) -> float:
    if len(seconds) < 2:
        return 0.0
    values = np.array(seconds)
    low, high = np.percentile(values, [10, 90])
    return float((high - low) / max(float(values.mean()), 1e-9))
