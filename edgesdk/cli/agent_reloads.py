"""Carries out an agent's reloads, and resumes one that had to wait for an accelerator's build."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from edgesdk.node.config_source import log_failed_reload
from edgesdk.runtime.management.inputs import FILE
from edgesdk.runtime.models.builds.device_builds import StillBuilding

if TYPE_CHECKING:
    from edgesdk.node import RunningNode

log = logging.getLogger("edgesdk.cli.agent")

_REFUSED = "the configuration file has errors; the previous configuration stays in force"
_POSTPONED = "the new configuration takes effect after an accelerator's build"


class AgentReloads:
    """Reloads the *running* node. One thread at a time may use it.

    is_stopping: returns whether the agent is being stopped, which cancels a reload.
    """

    def __init__(self, running: RunningNode, is_stopping: Callable[[], bool]) -> None:
        self._agent = running.agent
        self._reconfigurer = running.agent.reconfigurer
        self._is_stopping = is_stopping
        self.is_postponed = False  # as systemd's status says

    @property
    def is_due(self) -> bool:
        """Whether :meth:`resume` should be called now."""
        pending = self._reconfigurer.pending(FILE)
        is_waiting = pending is not None and self._reconfigurer.awaits_build(pending)
        return self.is_postponed and not is_waiting

    def reload(self) -> str:
        """Returns why the file is not in force, for systemd's status; empty if it is.

        If the file is refused, an earlier postponed reload still takes effect.
        """
        return self._problem_of(self._apply_file)

    def resume(self) -> str:
        """Applies the postponed configuration, unless another has replaced it. See `reload`."""
        return self._problem_of(self._apply_postponed)

    def _apply_file(self) -> None:
        self._agent.reload(may_postpone=True)

    def _apply_postponed(self) -> None:
        if pending := self._reconfigurer.pending(FILE):
            self._reconfigurer.wait(pending, may_postpone=True)

    def _problem_of(self, apply: Callable[[], None]) -> str:
        try:
            apply()
        except StillBuilding as error:
            log.warning("%s; %s", error, _POSTPONED)
            return _POSTPONED
        except Exception as error:
            if not self._is_stopping():
                log_failed_reload(error)
            return _REFUSED
        finally:
            self.is_postponed = self._reconfigurer.pending(FILE) is not None
        return ""
