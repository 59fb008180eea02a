"""Brings a node's deployed applications to the releases that their records name."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.config import Duration
from edgesdk.deployment.cameras import NodeCameras
from edgesdk.deployment.documents import SUPERSEDED, ApplicationStatus, NodeOutcome, OutcomeState
from edgesdk.deployment.health import (
    WATCH_S,
    Probation,
    cameras_of,
    check_builds,
    state_of,
    totals_of,
    unbuilt_models,
    watch_first_frames,
)
from edgesdk.deployment.records import Release, SignedRecord, decode_params
from edgesdk.deployment.store import ActiveRelease, DeploymentStore, Rejection
from edgesdk.errors import Cancelled, EdgeError, ProgramError, UnknownModel
from edgesdk.runtime.management.assignment import DeployedApplication
from edgesdk.runtime.programs import ProgramStore, version_of_address

if TYPE_CHECKING:
    from edgesdk.runtime.agent import Agent

log = logging.getLogger(__name__)

_RETRY_S = 30.0
_HEALTHY_STATES = ("running", "slow", "idle", "waiting")
_MODEL_ADVICE = "to upload a model, deploy again from a machine that has it"


class _Failure(NamedTuple):
    """Why *release* does not run, as of the record's *revision*, and when to try it again."""

    release: Release
    revision: int
    message: str
    retry_at: float


class _WaitingTrial(NamedTuple):
    """A trial of the record *signed* that waits for a build, and the release that it replaces."""

    signed: SignedRecord
    previous: ActiveRelease | None


class _TrialSuperseded(Exception):
    """A later change has taken the application over from a waiting trial."""


class ReleaseInstaller:
    """Changes what *agent* runs on the node *name*, one application at a time. Thread-safe.

    A trial that waits for a build lets other changes go ahead, even those of its own application.
    *fetch* obtains a release's program and models, or raises EdgeError. *stopping* aborts any
    change.
    """

    def __init__(
        self,
        name: str,
        agent: Agent,
        store: DeploymentStore,
        programs: ProgramStore,
        cameras: NodeCameras,
        fetch: Callable[[Release], object],
        stopping: threading.Event,
    ) -> None:
        self._name = name
        self._agent = agent
        self._store = store
        self._programs = programs
        self._cameras = cameras
        self._fetch = fetch
        self._stopping = stopping
        self._lock = threading.Lock()
        self._active: dict[str, ActiveRelease] = {}
        self._waiting: dict[str, _WaitingTrial] = {}
        self._failures: dict[str, _Failure] = {}
        self._probations: dict[str, Probation] = {}
        self._query_errors: dict[str, str] = {}

    def restore(self) -> None:
        """Starts what ran before the restart. Needs no peer; failures are logged and retried."""
        with self._lock:
            for app, entry in self._store.entries.items():
                if entry.rejection is not None:
                    self._failures[app] = _Failure(*entry.rejection, retry_at=math.inf)
                if entry.running is not None and self._agent.own_config.node.programs:
                    try:
                        self._run(app, entry.running, entry.selected)
                    except EdgeError as error:
                        self._note_failure(entry.signed, entry.running, error, retry=True)

    def try_record(self, signed: SignedRecord, watch_s: float) -> NodeOutcome:
        """Runs one step of an administrator's rollout. The record is stored only if its release
        passes. Raises EdgeError if the record is refused."""
        self._agent.check_accepts_programs()
        with self._lock:
            is_news = self._store.is_news(signed, direct=True)
            record = signed.record()
            app = record.name
            release = record.release_for(self._name)
            refusal = f"{SUPERSEDED} {app} on this node; check it with: edgesdk apps"
            if not is_news or release is None:
                raise ProgramError(refusal)

            has_passed = self._active_release(app) == release and app not in self._waiting
            if has_passed and self._is_healthy(app):
                self._store.note_running(signed, release, self._active[app].selected)
                self._failures.pop(app, None)
                return self._outcome(app, OutcomeState.UNCHANGED)

            try:
                verified = self._change(signed, release, watch_s, awaits_builds=watch_s > 0)
            except _TrialSuperseded:
                raise ProgramError(refusal) from None
            except EdgeError:
                return self._outcome(app, OutcomeState.FAILED, detail=self._failures[app].message)
            outcome = self._outcome(app, OutcomeState.UPDATED, verified=verified)
            log.info("deployed %s, version %s", app, release.version[:12])
            return outcome

    def reconcile(self, app: str, *, reselect: bool = False) -> None:
        """Applies the stored record of *app*. With *reselect*, its query is evaluated again.

        Raises EdgeError only if a removal fails: other failures appear in :meth:`statuses`.
        """
        with self._lock:
            entry = self._store.entries[app]
            if app in self._waiting and entry.signed.order() <= self._waiting[app].signed.order():
                return

            record = entry.signed.record()
            desired = record.release_for(self._name, entry.running)
            failure = self._failures.get(app)
            if failure is not None and record.revision > failure.revision:
                del self._failures[app]
                failure = None

            if desired is None:
                self._run(app, None)
                self._store.note_running(entry.signed, None)
            elif not self._agent.own_config.node.programs:
                return
            elif desired != self._active_release(app) and _may_try(desired, failure):
                self._catch_up(entry.signed, desired, passed_before=desired == entry.running)
            elif reselect and app in self._active and app not in self._waiting:
                self._reselect(app, entry.signed)

    def judge_probations(self) -> None:
        """Verifies the releases on probation by their frames, or returns to their former ones."""
        with self._lock:
            for app, entry in self._store.entries.items():
                is_running = entry.running == self._active_release(app) and app not in self._waiting
                if entry.former is not None and is_running:
                    try:
                        self._judge(app, entry.signed, entry.former)
                    except EdgeError as error:
                        if not self._stopping.is_set():
                            log.error("the probation of %s could not be ended: %s", app, error)

    def _judge(self, app: str, signed: SignedRecord, former: ActiveRelease) -> None:
        release = self._active[app].release
        try:
            if self._probations[app].has_passed(time.monotonic()):
                self._store.end_probation(app)
        except ProgramError as fault:
            self._probations[app] = Probation(self._agent.node, app)  # in case the return fails
            self._run(app, *former)
            self._note_failure(signed, release, fault, retry=False)
            rejection = Rejection(release, signed.record().revision, self._failures[app].message)
            self._store.note_running(signed, *former, rejection=rejection)

    def awaited_build(self, app: str) -> str:
        """Describes the build for which a trial of *app* waits; empty if there is none."""
        node = self._agent.node
        unbuilt = unbuilt_models(node, app) if app in self._waiting else set()
        for build in node.model_manager.builds.in_progress():
            # An update of a running stream already waits while it loads the model.
            is_loading = node.model_manager.ready_ns(build.card.digest) is not None
            if is_loading or build.card.digest in unbuilt:
                return str(build)
        return ""

    def statuses(self) -> list[ApplicationStatus]:
        """Describes every application of the node, and those that it should run but does not."""
        entries = self._store.entries
        accepts_programs = self._agent.own_config.node.programs
        origins = self._agent.origins()
        statuses = [self._running_status(app, origin) for app, origin in origins.items()]

        for app in entries.keys() | self._failures.copy().keys():
            is_desired = app in entries and entries[app].signed.record().release_for(self._name)
            if origins.get(app) != "deploy" and (is_desired or app in self._failures):
                statuses.append(self._missing_status(app, accepts_programs))
        return statuses

    def _running_status(self, app: str, origin: str) -> ApplicationStatus:
        node = self._agent.node
        state, runtime_error = state_of(node, app)
        runtime_error = self._programs.shortened(runtime_error)
        totals = totals_of(node, app).values()

        config = node.config.apps.get(app)
        release = self._active_release(app) if origin == "deploy" else None
        version = release.version if release else version_of_address(config.app if config else "")
        deployment_error = self._problem(app) if origin == "deploy" else ""
        operators = node.plan.operators if node.plan else ()
        return ApplicationStatus(
            app=app,
            node=self._name,
            origin=origin,
            version=version,
            state=state,
            cameras=cameras_of(node, app),
            ok=sum(counts.ok for counts in totals),
            failed=sum(counts.failed for counts in totals),
            error="; ".join(filter(None, (deployment_error, runtime_error))),
            models={
                operator.model.name: operator.model.digest
                for operator in operators
                if operator.model and not operator.is_optional and app in operator.applications
            },
        )

    def _missing_status(self, app: str, accepts_programs: bool) -> ApplicationStatus:
        """Describes a deployed application that does not run here."""
        if accepts_programs:
            error = self._problem(app)
            state = "failed" if error else "pending"
        else:
            error = "programs = true is not set under [node]"
            state = "refused"
        return ApplicationStatus(
            app=app, node=self._name, origin="deploy", state=state, error=error
        )

    def _is_healthy(self, app: str) -> bool:
        state, _ = state_of(self._agent.node, app)
        return state in _HEALTHY_STATES

    def _problem(self, app: str) -> str:
        if (failure := self._failures.get(app)) is not None:
            return f"version {failure.release.version[:12]} was not applied: {failure.message}"
        return self._query_errors.get(app, "")

    def _active_release(self, app: str) -> Release | None:
        active = self._active.get(app)
        return None if active is None else active.release

    def _outcome(self, app: str, state: OutcomeState, **fields: Any) -> NodeOutcome:
        release = self._active_release(app)
        return NodeOutcome(
            node=self._name,
            state=state,
            version=release.version if release else "",
            cameras=cameras_of(self._agent.node, app) if release else [],
            **fields,
        )

    def _catch_up(self, signed: SignedRecord, release: Release, *, passed_before: bool) -> None:
        """Switches to *release* outside a rollout. One that has *passed_before* on this node is
        neither verified nor watched again."""
        if not passed_before and (reason := self._store.distrust(signed)):
            self._note_failure(signed, release, ProgramError(reason), retry=False)
            return
        with suppress(EdgeError):  # it is logged, and reported in the status
            self._change(signed, release, 0.0 if passed_before else WATCH_S)
            log.info("caught up with %s, version %s", signed.record().name, release.version[:12])

    def _change(
        self, signed: SignedRecord, release: Release, watch_s: float, *, awaits_builds: bool = False
    ) -> bool:
        """Switches to *release*, and returns whether it produced a result. If it fails, the
        previous release runs again, the failure is noted, and EdgeError is raised."""
        app = signed.record().name
        previous = self._waiting[app].previous if app in self._waiting else self._active.get(app)
        previous_release, previous_selection = previous or (None, ())
        has_started = False
        try:
            self._fetch(release)
            selected = self._cameras.selected_by(release)
            self._run(app, release, selected)
            has_started = True
            if awaits_builds and unbuilt_models(self._agent.node, app):
                verified = self._watch_during_build(app, _WaitingTrial(signed, previous), watch_s)
            else:
                verified = watch_first_frames(self._agent.node, app, watch_s, self._stopping)
            # A release that is on probation itself is no safe place to return to.
            entry = self._store.entries.get(app)
            former = (entry.former if entry else None) or previous
            if verified or not watch_s or (former and former.release == release):
                former = None
            self._store.note_running(signed, release, selected, former=former)
        except EdgeError as error:
            if has_started and not self._stopping.is_set():
                error = self._revert(app, error, previous_release, previous_selection)
            # A version that failed on frames is not retried: that would interrupt the working one.
            self._note_failure(signed, release, error, retry=not has_started)
            raise
        self._failures.pop(app, None)
        self._query_errors.pop(app, None)
        return verified

    def _watch_during_build(self, app: str, trial: _WaitingTrial, watch_s: float) -> bool:
        """Repeats :func:`watch_first_frames` while the frames of *app* need a model's build.

        Requires the lock, and releases it meanwhile. Also raises _TrialSuperseded.
        """
        node = self._agent.node
        self._waiting[app] = trial
        self._lock.release()
        try:
            first_totals = totals_of(node, app)
            while self._waiting.get(app) is trial:
                was_building = bool(unbuilt_models(node, app))
                verified = watch_first_frames(node, app, watch_s, self._stopping)

                # Behind a motion gate or at a low rate, a pause between frames must not end it.
                is_idle = totals_of(node, app) == first_totals
                has_stand_in = verified and bool(unbuilt_models(node, app))
                if not was_building or is_idle or has_stand_in:
                    return verified
                check_builds(node, app)
            return False
        finally:
            self._lock.acquire()
            if self._waiting.get(app) is not trial:
                raise _TrialSuperseded
            del self._waiting[app]

    def _revert(
        self, app: str, cause: EdgeError, release: Release | None, selected: tuple[str, ...]
    ) -> EdgeError:
        """Returns to *release* after *cause*, and returns the error to report."""
        try:
            self._run(app, release, selected)
        except EdgeError as error:
            with suppress(EdgeError):
                self._run(app, None)
            return ProgramError(f"{cause}; the previous version did not start again: {error}")
        return cause

    def _reselect(self, app: str, signed: SignedRecord) -> None:
        release, previous_selection = self._active[app]
        try:
            if (selected := self._cameras.selected_by(release)) != previous_selection:
                self._run(app, release, selected)
                self._store.note_running(signed, release, selected)
            self._query_errors.pop(app, None)
        except EdgeError as error:
            if self._query_errors.get(app) != str(error) and not self._stopping.is_set():
                log.warning("%s keeps its cameras: %s", app, error)
            self._query_errors[app] = str(error)

    def _run(self, app: str, release: Release | None, selected: tuple[str, ...] = ()) -> None:
        """Makes *release* the running version of *app*. After an EdgeError, nothing has changed."""
        if release is None:
            if app in self._active:
                self._agent.deploy(app, None)
                del self._active[app]
                self._waiting.pop(app, None)
            return

        patterns = selected if release.where else release.patterns
        address = self._programs.address(release.program_address())
        timeout = None if release.timeout_ns is None else Duration(release.timeout_ns)
        pins = tuple(release.model_pins().items())
        params = decode_params(release.params)
        self._agent.deploy(
            app, DeployedApplication(address, patterns, release.memory, timeout, pins, params)
        )
        self._active[app] = ActiveRelease(release, selected)
        self._probations[app] = Probation(self._agent.node, app)
        self._waiting.pop(app, None)

    def _note_failure(
        self, signed: SignedRecord, release: Release, error: EdgeError, *, retry: bool
    ) -> None:
        record = signed.record()
        message = self._programs.shortened(str(error))
        if isinstance(error, UnknownModel):
            message += f"; {_MODEL_ADVICE}"
        previous = self._failures.get(record.name)
        if not isinstance(error, Cancelled) and (previous is None or previous.message != message):
            log.error("%s, version %s, cannot run: %s", record.name, release.version[:12], message)
        retry_at = time.monotonic() + _RETRY_S if retry else math.inf
        self._failures[record.name] = _Failure(release, record.revision, message, retry_at)


def _may_try(release: Release, failure: _Failure | None) -> bool:
    """Returns whether *release* may be started, given its application's last *failure*."""
    return failure is None or failure.release != release or time.monotonic() >= failure.retry_at
