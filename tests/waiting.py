"""Waits for what threads and other processes do, with one patience for the whole suite.

No test asserts how fast something is: benchmarks measure that. A test passes however busy the
machine is, and fails once an event has not come within the patience.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import psutil

PATIENCE = 120.0
"""Seconds after which an event counts as one that never comes."""

LONGER_THAN_PATIENCE = 600.0
"""Seconds for what hangs in a test, so that nobody can sit it out."""

T = TypeVar("T")


def wait_for(
    condition: Callable[[], T],
    what: str = "what was waited for",
    *,
    every: float = 0.01,
    skip_s: float = 0.0,
) -> T:
    """Polls until *condition* returns something true, and returns that.

    *every*: seconds between two looks, more where a look itself costs time: it takes that from
    what is waited for. *skip_s*: seconds by which each look advances the clock of this process's
    background loops, so that their polls and retries come early.
    """
    end = (began := time.monotonic()) + PATIENCE
    while not (found := condition()):
        now = time.monotonic()
        assert now < end, f"{what} did not happen within {PATIENCE:g} s"
        if skip_s:
            # Not at the top: write_stores.py uses this module with earlier releases.
            from edgesdk.support.background import advance_loop_time

            advance_loop_time(skip_s)
        time.sleep(max(every, min(0.2, 4 * (now - began))))
        began = time.monotonic()
    return found


def wait_for_analysis(node, feed, frames):
    """Waits until *feed* has taken that many *frames* and none is in flight, so that the next
    frame replaces none."""
    wait_for(lambda: feed.frames >= frames, f"frame {frames}")
    # The dispatcher counts a frame before it opens that frame's task.
    assert node.dispatcher.call(lambda: None, PATIENCE)
    wait_for(lambda: not feed.pipeline.open_tasks, f"the analysis of frame {frames}")


def worker_pid(supervisor, camera):
    """Returns the pid of a capture worker. Frames may precede it, and a signal to the 0 that stands
    for it until then would end the whole test run."""
    return wait_for(lambda: supervisor.status(camera).pid, "the worker's pid")


def children_running(text, parent=None):
    """Returns the children of the pid *parent*, or of this process, whose command contains *text*.
    A child may end at any moment, also while it is inspected."""
    found = []
    for child in psutil.Process(parent).children():
        with suppress(psutil.NoSuchProcess):
            if text in " ".join(child.cmdline()):
                found.append(child)
    return found
