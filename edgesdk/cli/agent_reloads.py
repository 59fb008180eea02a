"""Carries out an agent's reloads, and repeats one that had to wait for an accelerator's build."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from edgesdk.node.config_source import log_failed_reload
from edgesdk.runtime.models.builds.device_builds import StillBuilding

if TYPE_CHECKING:
    from edgesdk.node import RunningNode

log = logging.getLogger("edgesdk.cli.agent")

_REFUSED = "the configuration file has errors; the previous configuration stays in force"
_POSTPONED = "the new configuration takes effect after an accelerator's build"


class AgentReloads:
    """Reloads the *running* node. One thread at a time may use it.

    modified_ns: returns the modification time of its configuration file.
    is_stopping: returns whether the agent is being stopped, which cancels a reload.
    """

    def __init__(
        self, running: RunningNode, modified_ns: Callable[[], int], is_stopping: Callable[[], bool]
    ) -> None:
        self._running = running
        self._modified_ns = modified_ns
        self._is_stopping = is_stopping
        self._postponed_file_ns: int | None = None

    @property
    def is_postponed(self) -> bool:
        return self._postponed_file_ns is not None

    def reload(self) -> str:
        """Returns why the file is not in force, for systemd's status; empty if it is."""
        self._postponed_file_ns = None
        modified_ns = self._modified_ns()
        try:
            self._running.reload(may_postpone=True)
        except StillBuilding as error:
            log.warning("%s; %s", error, _POSTPONED)
            self._postponed_file_ns = modified_ns
            return _POSTPONED
        except Exception as error:
            if not self._is_stopping():
                log_failed_reload(error)
            return _REFUSED
        return ""

    def take_due(self) -> bool:
        """Returns, once, whether the postponed reload should be repeated now."""
        if not self.is_postponed or self._running.node.reload_awaits_build:
            return False

        is_same_file = self._postponed_file_ns == self._modified_ns()
        self._postponed_file_ns = None
        if not is_same_file:  # it may hold half an edit
            log.warning("the build has ended, but the configuration file has changed; reload again")
        return is_same_file
