"""Decides whether a node can afford to save CPU time and memory, instead of time per inference."""

from __future__ import annotations

from typing import NamedTuple

from edgesdk.graph.plan import ExecutionPlan
from edgesdk.support.time_units import SECOND

_UNSAMPLED_FPS = 30.0
# The decoders need the rest.
_MAX_SHARE_OF_CORES = 0.6
_MIN_INFERENCES_PER_DEADLINE = 4
# OpenVINO takes about 130 MB more than the other runtimes.
LARGE_RUNTIMES = frozenset({"openvino"})
# Inference is a third of a busy camera's cost, so this is a tenth of that.
_CLOSE_RATIO = 1.3


class InferenceWorkload(NamedTuple):
    """Describes a node's inferences while all its cameras are busy: their number per second, and
    the shortest deadline."""

    rate: float
    deadline_ns: int

    def is_light(self, work_ns: int, cores: int) -> bool:
        """Returns whether it leaves time to spare, if an inference takes *work_ns* of CPU time."""
        fits_cores = self.rate * work_ns <= _MAX_SHARE_OF_CORES * cores * SECOND
        return fits_cores and _MIN_INFERENCES_PER_DEADLINE * work_ns <= self.deadline_ns


def inference_rate(plan: ExecutionPlan) -> float:
    """Estimates the inferences per second of *plan*, as one per model and analysed frame."""
    rate = 0.0
    for camera in plan.cameras:
        operators = [operator for operator in plan.operators if operator.camera == camera]
        rates = [operator.params["fps"] for operator in operators if operator.kind == "sample"]
        required = [operator for operator in operators if not operator.is_optional]
        models = {operator.card_digest for operator in required if operator.card_digest}
        rate += len(models) * max(rates, default=_UNSAMPLED_FPS)
    return rate


def weighted_work_ns(backend: str, work_ns: int) -> float:
    """Returns the figure by which runtimes are ranked, so that a small one wins a close result."""
    return work_ns * _CLOSE_RATIO if backend in LARGE_RUNTIMES else work_ns
