"""Jobs on machines of their own: cloud instances or Kubernetes pods.

Each job has its own ``edgesdk manage`` process, which launches the instances, collects the results
and terminates the instances at the end, even if the portal is not running.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgesdk.cluster.pki.authority import Authority
from edgesdk.fleet.control.budget import Account
from edgesdk.fleet.control.fleet import ManageDocument
from edgesdk.fleet.portal.jobs.estimate import Need, plan_text
from edgesdk.fleet.portal.jobs.process import JobOutcome, JobProcess, Usage
from edgesdk.fleet.portal.programs import Program
from edgesdk.support.files import write_atomically

__all__ = ["LaunchSettings", "LaunchedJob"]

_RESTART_DELAY_S = 20.0  # from the start of a manager that fails until the next


@dataclass(frozen=True)
class LaunchSettings:
    """The provider's settings for jobs.

    machines: the ``[machines.NAME]`` tables of a plan file.
    options: the provider options for ``edgesdk manage``.
    usd: the budget for all jobs in 30 days.
    """

    machines: str
    options: Sequence[str]
    usd: float


class LaunchedJob(JobProcess):
    """Runs a job on its own machines.

    launch_settings: None if the portal no longer launches instances; started jobs continue.
    need: the program's resource usage.
    usd: the job's budget.
    """

    result_delay_s = 15.0

    def __init__(
        self, folder: Path, launch_settings: LaunchSettings | None, need: Need, usd: float
    ) -> None:
        super().__init__(folder)
        self._launch_settings = launch_settings
        self._need = need
        self._usd = usd
        self._plan_file = folder / "plan.toml"
        self._options_file = folder / "manage.json"
        self._started_s = float("-inf")
        self._is_cleanup_run = False  # the manager only terminates the instances, and then exits

    def write(
        self,
        program: Program,
        fps: float,
        cameras: Mapping[int, str],
        params: dict[str, Any] | None = None,
    ) -> None:
        """Writes the plan and the machines' certificate authority, once."""
        if self._plan_file.exists() or self._launch_settings is None:
            return
        self._copy_script(program)
        authority = Authority.create(self.folder / "cluster", f"job-{self.folder.name}")
        options = [*self._launch_settings.options, "--cluster-dir", str(authority.folder)]
        options += ["--bundle", str(authority.operator_bundle)]
        self._options_file.write_text(json.dumps(options))

        uris = {f"c{camera}": uri for camera, uri in cameras.items()}
        streams = plan_text(self._need, len(uris), fps, program.name, program.address, uris, params)
        text = f"{self._launch_settings.machines}\n{streams}"
        write_atomically(self._plan_file, text.encode(), mode=0o600)  # it has passwords

    def command(self, seconds: float) -> list[str]:
        self._started_s = time.monotonic()
        self._is_cleanup_run = seconds <= 0
        return [
            *("manage", self._plan_file.name, "--apply", "--json", "--folder", str(self.folder)),
            *("--budget", f"{self._usd:.4f}", "--duration", f"{max(0.0, seconds):.1f}"),
            *json.loads(self._options_file.read_bytes()),
        ]

    def stop(self, *, force: bool = False) -> None:
        """Asks the manager to terminate the instances and exit. Never kills it, even with
        *force*.
        """
        if not self._is_cleanup_run:
            super().stop()

    def has_billed_instances(self) -> bool:
        return self._plan_file.exists() and (
            self.outcome().was_killed or bool(self._account().machines)
        )

    def running(self) -> bool:
        """Returns whether the manager is running, or has just failed and is waiting for a
        restart.
        """
        is_too_early_to_restart = time.monotonic() < self._started_s + _RESTART_DELAY_S
        if super().running():
            return True
        return (
            is_too_early_to_restart and bool(self.outcome().error) and self.has_billed_instances()
        )

    def spent(self) -> float | None:
        return self._account().committed(time.monotonic())

    def usage(self) -> Usage | None:
        return None  # usage on other machines does not predict local usage

    def outcome(self) -> JobOutcome:
        result = self._read_outcome(ManageDocument)
        if not isinstance(result, ManageDocument):
            return JobOutcome(error=result or "")
        # A manager that left its instances running counts as killed.
        return JobOutcome(is_complete=result.released, seconds=result.seconds)

    def camera_states(self, *, running: bool) -> Mapping[str, Mapping[str, Any]]:
        state = "streaming" if running else "ended"
        frame_counts = self.frame_counter.frames()
        return {
            camera: {"state": state, "frames": frames} for camera, frames in frame_counts.items()
        }

    def _account(self) -> Account:
        return Account(self.folder / "account.json", 0.0)
