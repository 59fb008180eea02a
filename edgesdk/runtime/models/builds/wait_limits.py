"""Decides how long a start or a reload waits for an accelerator."""

from __future__ import annotations

import math
from typing import NamedTuple

# A board loads a cached engine within this time, and most faults of a model have shown by then.
START_WAIT_S = 10.0
RELOAD_WAIT_S = 3.0


class WaitLimits(NamedTuple):
    """Limits the wait for a model's builds. By default, it lasts until they have ended.

    Attributes:
        interim_s: The limit if another device can run the model meanwhile.
        unserved_s: The limit if none can.
        max_cost_ns: A device that needs longer for an inference does not count.
        must_serve: Whether the wait ends with StillBuilding if no device counts by then.
    """

    interim_s: float = math.inf
    unserved_s: float = math.inf
    max_cost_ns: float = math.inf
    must_serve: bool = False


UNLIMITED = WaitLimits()
NO_WAIT = WaitLimits(0.0, 0.0)


def wait_limits(
    *,
    is_running: bool,
    has_other_work: bool,
    interrupts_stream: bool,
    max_cost_ns: float,
) -> WaitLimits:
    """Returns the limits for a node with live cameras.

    has_other_work: it has a use without the model, such as recording.
    interrupts_stream: a stream that runs without the model now would need it. The change then
        waits outside, so that others can pass it.
    """
    interim_s = RELOAD_WAIT_S if is_running else START_WAIT_S
    if interrupts_stream:
        return WaitLimits(interim_s, interim_s, max_cost_ns, must_serve=True)

    may_go_unserved = is_running or has_other_work
    return WaitLimits(interim_s, START_WAIT_S if may_go_unserved else math.inf, max_cost_ns)
