"""Ends the scripts of a job whose manager wants to know whether they exit without an error."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from functools import partial

from edgesdk.graph.custom import CustomStep
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.runtime.scripts.sandbox import FRAME_S, ScriptProcess


def end_scripts(graphs: Iterable[StageGraph], app: str, runner: UserOperatorRunner) -> str:
    """Shows the scripts of *app* the end of their streams, waits for their exits, and returns the
    first of their errors, if any. Pause their cameras first, or a further frame restarts them."""
    processes: list[ScriptProcess] = []
    finished = threading.Semaphore(0)

    def finish(step: CustomStep) -> None:
        # Script cannot get a method for this, since its source is part of its operator id.
        process = getattr(step.keeper, "_process", None)
        if isinstance(process, ScriptProcess):
            process.finish()
            processes.append(process)

    calls = 0
    for graph in graphs:
        for stage in graph.stages.values():
            if app in stage.planned.applications and isinstance(stage.step, CustomStep):
                # On its own thread, it comes after the frames that the script still has.
                call = partial(finish, stage.step)
                runner.call(stage.thread, call, lambda outcome: finished.release(), lossless=True)
                calls += 1

    give_up_s = time.monotonic() + FRAME_S
    for _ in range(calls):
        finished.acquire(timeout=max(0.0, give_up_s - time.monotonic()))
    for process in processes:
        process.join()
    return next((process.last_error for process in processes if process.last_error), "")
