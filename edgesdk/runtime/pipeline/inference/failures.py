"""Turns a stage's errors and dropped requests into the values that its frame's results report."""

from __future__ import annotations

import logging
from collections.abc import Callable

from edgesdk.errors import BackendError, EdgeError, PeerFailed, ProgramError
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.pipeline.frame_task import Missing
from edgesdk.runtime.pipeline.stages import Stage
from edgesdk.support.log import ThrottledLogger

# Logging configurations know these messages by the pipeline's name.
_throttled_log = ThrottledLogger(logging.getLogger("edgesdk.runtime.pipeline.camera_pipeline"))

MAX_REASON_LENGTH = 500


class StageFailures:
    """Describes why stages of *camera* on *node* have no value."""

    def __init__(self, node: str, camera: str, clock: Callable[[], int]) -> None:
        self._node = node
        self._camera = camera
        self._clock = clock

    def of_outcome(self, stage: Stage, outcome: Outcome) -> Missing:
        """Returns the value of a stage whose request was dropped or has failed."""
        if outcome.dropped is not None:
            return Missing(End("dropped", outcome.dropped))
        assert outcome.error is not None
        return self.of_error(stage, outcome.error)

    def of_error(self, stage: Stage, error: Exception) -> Missing:
        """Returns the value of a stage that raised *error*. Logs an unexpected error."""
        node = error.node if isinstance(error, PeerFailed) else self._node
        # A script's error already includes the location in the user's file.
        location = node if isinstance(error, ProgramError) else f"{node}: {stage.where}"
        if isinstance(error, BackendError) and error.backend:
            location += f": {error.backend}:{error.device}"

        if isinstance(error, EdgeError):
            reason = str(error)
        else:
            reason = f"{type(error).__name__}: {error}"
            message = f"{stage.where} failed on {self._camera}"
            _throttled_log.warn(message, error, self._clock())

        # The traceback holds the frame's pixels, and often the error itself.
        error.__traceback__ = None
        one_line_reason = " ".join(reason.split())
        return Missing(End("failed", f"{location}: {one_line_reason}"[:MAX_REASON_LENGTH]))
