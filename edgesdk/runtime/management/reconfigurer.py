"""Owns what a node runs, and the changes that wait for an accelerator's build.

Every change comes here as an edit of the :class:`Inputs`: a reload of the file, a save in the web
UI, a peer's edit, an assignment or a deployment. An **attempt** holds the lock. It applies the edit
to the applied inputs, prepares the result beside the running node, and has one of three outcomes:

* **Committed.** The pipelines, the applied inputs and the time zone switch together, between two
  frames. Then the services are told.
* **Refused.** What it had loaded is released, and nothing has changed.
* **Pending.** A running stream would lose its results until a build has ended. The change keeps its
  applications and models, and waits *without the lock*. After the build it is attempted again, on
  the inputs that are applied by then.

So a line that is saved during a build is committed at once, as is a camera's failover. The pending
change includes them when it is committed, and cannot undo them if it fails. A pending version of
the file would replace the one with the line, so the save amends that version too. It is refused
only if that version changes the same setting. A save that itself needs a build is pending like any
change, until it is committed or a reload replaces it.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from edgesdk.config import Config
from edgesdk.errors import Cancelled, EdgeError
from edgesdk.runtime.management.assignment import effective_config
from edgesdk.runtime.management.inputs import (
    FILE,
    Change,
    Composition,
    ConfigSupply,
    FileVersion,
    Inputs,
)
from edgesdk.runtime.models.builds import wait_limits
from edgesdk.runtime.models.builds.device_builds import DeviceBuilds, StillBuilding
from edgesdk.runtime.node_spec import Changes, LoadedApplications, NodeSpec, with_sources

if TYPE_CHECKING:
    from edgesdk.runtime.isolation.applications import ApplicationWorkers
    from edgesdk.runtime.reload import Reloader
    from edgesdk.runtime.service import NodeHost

log = logging.getLogger("edgesdk.runtime.agent")

T = TypeVar("T")


@dataclass(eq=False)
class SubmittedChange:
    """Holds the progress of *change*.

    Attributes:
        edits: Its own edit, and those that have amended it.
        spec: While it is pending, what it would run, with its applications as they were loaded.
        build: While it is pending, the digest of the model that it awaits.
        models: While it is pending, the digests of all its models.
        reason: While it is pending, why it waits.
        successor: The change that has replaced it, whose outcome it shares.
        outcome: The changes once it is committed, or the reason why it was refused.
    """

    change: Change
    edits: list[Callable[[Inputs], Inputs]]
    submitted_ns: int = field(default_factory=time.monotonic_ns)
    spec: NodeSpec | None = None
    build: str = ""
    models: frozenset[str] = frozenset()
    reason: str = ""
    successor: SubmittedChange | None = None
    outcome: Changes | str | None = None

    def edited(self, inputs: Inputs) -> Inputs:
        for edit in self.edits:
            inputs = edit(inputs)
        return inputs


class Reconfigurer:
    """Changes a node that starts with *config* and the extra *cameras*. Thread-safe.

    Args:
        resolve: Loads a configuration's applications, except those that it is given.
        check: Raises unless the node can be reconfigured now.

    Attributes:
        applied: The inputs that the node runs.
        own: Their configuration, without assignments, deployments and the extra cameras.
        reads: How many committed changes have read the applications' code again.
    """

    def __init__(
        self,
        config: Config,
        cameras: Mapping[str, str],
        reloader: Reloader,
        workers: ApplicationWorkers,
        builds: DeviceBuilds,
        host: NodeHost,
        *,
        resolve: Callable[[Config, LoadedApplications], NodeSpec],
        check: Callable[[], None],
        stopping: threading.Event,
    ) -> None:
        self._lock = threading.RLock()
        self.applied = Inputs(FileVersion(config))
        self.own = config
        self.reads = 0
        self._supply = ConfigSupply(lambda: config)
        self._pending: Sequence[SubmittedChange] = ()  # replaced, never mutated
        self._cameras = cameras
        self._reloader = reloader
        self._workers = workers
        self._builds = builds
        self._host = host
        self._resolve = resolve
        self._check = check
        self._stopping = stopping

    def use_supply(self, supply: ConfigSupply, inputs: Inputs) -> None:
        """Notes, before the start, that the node's configuration is from *inputs* of *supply*."""
        self._supply = supply
        self.applied = inputs

    def between_attempts(self, action: Callable[[], T]) -> T:
        """Calls *action* while nothing else changes the node or its file, and returns its result.

        *action* may :meth:`submit` a change, but must not :meth:`wait` for it.
        """
        with self._lock:
            return action()

    def change(self, change: Change) -> Changes:
        """Calls :meth:`submit` and :meth:`wait`."""
        return self.wait(self.submit(change))

    def submit(self, change: Change) -> SubmittedChange:
        """Attempts *change*. Raises EdgeError if it is refused. Follow it with :meth:`wait`."""
        submitted = SubmittedChange(change, [change.edit])
        with self._lock:
            self._check()
            self._attempt(submitted)
        return submitted

    def submit_file(
        self, origin: Path | Config | None = None, *, keep_quarantine: bool = False
    ) -> SubmittedChange:
        """Reads *origin*, by default the current file, and submits it. No other change reads it."""
        with self._lock:
            file = self._supply.read(origin or self.latest().file.origin)
            change = Change(
                FILE,
                lambda inputs: dataclasses.replace(inputs, file=file),
                recomposes=True,
                rereads=None,
                lifts_quarantine=not keep_quarantine,
            )
            return self.submit(change)

    def wait(self, submitted: SubmittedChange, *, may_postpone: bool = False) -> Changes:
        """Returns once *submitted* is committed, and the services know.

        Raises EdgeError if it is refused. If it *may_postpone*, it raises StillBuilding instead of
        waiting for a long build, and the change stays pending for a later call.
        """
        limit_s = wait_limits.START_WAIT_S if may_postpone else math.inf
        while True:
            with self._lock:
                while submitted.successor is not None:
                    submitted = submitted.successor
                if submitted.outcome is None and not self.awaits_build(submitted):
                    self._attempt(submitted)
                outcome = submitted.outcome
            if outcome is not None:
                break

            try:
                has_ended = self._wait_for_build(submitted, limit_s)
            except BaseException:  # such as Ctrl-C
                self.withdraw(submitted)
                raise
            if not has_ended:
                raise StillBuilding(submitted.reason)

        if isinstance(outcome, str):  # another thread has attempted it
            raise EdgeError(outcome)
        self._host.work_changed()
        if submitted.change.recomposes:
            self._host.reloaded()
        return outcome

    def withdraw(self, submitted: SubmittedChange) -> None:
        """Refuses *submitted* if it is pending, which ends the builds that only it needs."""
        with self._lock:
            if submitted in self._pending:
                held_before = self._held()
                submitted.outcome = "the change was withdrawn"
                self._pending = [other for other in self._pending if other is not submitted]
                self._release(held_before, lift=False)

    def pending(self, subject: str) -> SubmittedChange | None:
        return next((other for other in self._pending if other.change.subject == subject), None)

    def awaits_build(self, submitted: SubmittedChange | None = None) -> bool:
        """Returns whether a build still holds up *submitted*, or by default any change."""
        waiting = self._pending if submitted is None else [submitted]
        digests = {other.build for other in waiting if not self._cancel_of(other).is_set()}
        return any(build.card.digest in digests for build in self._builds.in_progress())

    def latest(self) -> Inputs:
        """Returns the inputs as they are once every pending change is committed."""
        inputs = self.applied
        for submitted in self._pending:
            inputs = submitted.edited(inputs)
        return inputs

    def with_cameras(self, config: Config) -> Config:
        return replace(config, cameras=with_sources(config, self._cameras))

    def replan(self) -> None:
        """Compiles the running applications again, because the choice of models has changed."""
        with self._lock:
            self._reloader.reload(self._reloader.spec, Change(), self._stopping, self._held())
        self._host.work_changed()

    def switch_cameras(self, opening: Collection[str], closing: Collection[str]) -> None:
        with self._lock:
            self._reloader.switch_cameras(opening, closing)

    def _attempt(self, submitted: SubmittedChange) -> None:
        """Commits *submitted*, makes it pending, or raises. Requires the lock."""
        change = submitted.change
        held_before = self._held()
        self._pending = [other for other in self._pending if other is not submitted]
        try:
            submitted.outcome = self._prepare_and_commit(submitted)
        except StillBuilding as error:
            submitted.build = error.digest
            submitted.models = error.models
            submitted.reason = str(error)
            self._pending = [*self._without_replaced(submitted), submitted]
        except BaseException as error:
            submitted.outcome = str(error)
            raise
        else:
            self._pending = self._without_replaced(submitted)
            if change.amends_file and (pending_file := self.pending(FILE)):
                pending_file.edits.append(change.edit)
        finally:
            is_committed = isinstance(submitted.outcome, Changes)
            self._release(held_before, lift=is_committed and change.lifts_quarantine)

    def _prepare_and_commit(self, submitted: SubmittedChange) -> Changes:
        change = submitted.change
        cancel = self._cancel_of(submitted)
        if cancel.is_set():
            raise Cancelled("the node was stopped")

        started_ns = time.monotonic_ns()
        inputs = submitted.edited(self.applied)
        composition = Composition(self.own)
        if change.recomposes:
            composition = self._supply.compose(inputs, self.applied)
        config = change.config
        if config is None:
            own = self.with_cameras(composition.config)
            config = effective_config(own, inputs.assignment, inputs.deployed)
        spec = self._resolve(config, self._reusable_applications(submitted))
        submitted.spec = spec

        def commit() -> None:
            composition.commit()
            self.applied = inputs
            self.own = composition.config
            self.reads += change.rereads is None

        waited_ns = started_ns - submitted.submitted_ns
        awaiting = {camera: until_ns + waited_ns for camera, until_ns in change.awaiting.items()}
        change = dataclasses.replace(change, awaiting=awaiting)
        changes = self._reloader.reload(spec, change, cancel, self._held(), commit)
        if change.recomposes:
            log.info("configuration reloaded: %s", changes)
            if changes.restart_needed:
                log.warning("restart the agent to change: %s", ", ".join(changes.restart_needed))
        return changes

    def _reusable_applications(self, submitted: SubmittedChange) -> LoadedApplications:
        """Returns the applications whose files are not read, since they may hold half an edit."""
        rereads = submitted.change.rereads
        running = self._reloader.spec.loaded_applications
        first_read = {} if submitted.spec is None else submitted.spec.loaded_applications

        reusable = {}
        for name in {*running, *first_read}:
            source = first_read if rereads is None or name in rereads else running
            if name in source:
                reusable[name] = source[name]
        return reusable

    def _without_replaced(self, submitted: SubmittedChange) -> list[SubmittedChange]:
        """Lets *submitted* replace the pending changes that it outdates, and returns the others."""
        subject = submitted.change.subject
        others = []
        for other in self._pending:
            other_subject = FILE if other.change.amends_file else other.change.subject
            if subject and subject == other_subject:
                other.successor = submitted
            else:
                others.append(other)
        return others

    def _wait_for_build(self, submitted: SubmittedChange, limit_s: float) -> bool:
        """Returns False if its build goes on after *limit_s*."""
        progress = submitted.change.progress
        with suppress(Cancelled):  # the next attempt reports that
            return self._builds.wait(
                submitted.build,
                limit_s,
                lambda part, step: progress(step, part),
                self._cancel_of(submitted),
            )
        return True

    def _cancel_of(self, submitted: SubmittedChange) -> threading.Event:
        cancel = submitted.change.cancel
        return self._stopping if cancel is None or self._stopping.is_set() else cancel

    def _held(self) -> frozenset[str]:
        """Returns the digests of the pending changes' models."""
        return frozenset[str]().union(*(submitted.models for submitted in self._pending))

    def _release(self, held_before: frozenset[str], *, lift: bool) -> None:
        """Frees the models and workers that neither the node nor a pending change needs."""
        self._reloader.unload_unless_running(held_before - self._held())
        applications = self._reloader.spec.applications
        for submitted in self._pending:
            assert submitted.spec is not None
            applications += submitted.spec.applications
        self._workers.keep(applications, lift=lift)
