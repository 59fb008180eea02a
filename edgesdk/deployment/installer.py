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
from edgesdk.deployment.documents import ApplicationStatus, NodeOutcome, OutcomeState
from edgesdk.deployment.health import WATCH_S, cameras_of, state_of, totals_of, watch_first_frames
from edgesdk.deployment.records import Release, SignedRecord, decode_params
from edgesdk.deployment.store import DeploymentStore
from edgesdk.errors import Cancelled, EdgeError, ProgramError, UnknownModel
from edgesdk.runtime.agent import DeployedApplication
from edgesdk.runtime.programs import ProgramStore, version_of_address

if TYPE_CHECKING:
    from edgesdk.runtime.agent import Agent

log = logging.getLogger(__name__)

_RETRY_S = 30.0
_SOUND = ("running", "slow", "idle", "waiting")
_MODEL_ADVICE = "to upload a model, deploy again from a machine that has it"


class _Failure(NamedTuple):
    """Why *release* does not run, as of the record's *revision*, and when to try it again."""

    release: Release
    revision: int
    message: str
    retry_at: float


class ReleaseInstaller:
    """Changes what *agent* runs on the node *name*, one application at a time. Thread-safe.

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
        self._name, self._agent, self._store, self._programs = name, agent, store, programs
        self._cameras, self._fetch, self._stopping = cameras, fetch, stopping
        self._lock = threading.Lock()
        self._active: dict[str, tuple[Release, tuple[str, ...]]] = {}
        self._failures: dict[str, _Failure] = {}
        self._query_errors: dict[str, str] = {}

    def restore(self) -> None:
        """Starts what ran before the restart. Needs no peer; failures are logged and retried."""
        with self._lock:
            for app, entry in self._store.entries.items():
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
            is_news, record = self._store.is_news(signed, direct=True), signed.record()
            app, release = record.name, record.release_for(self._name)
            if not is_news or release is None:
                raise ProgramError(
                    f"a later command has changed {app} on this node; check it with: edgesdk apps"
                )
            if self._release(app) == release and state_of(self._agent.node, app)[0] in _SOUND:
                self._store.note_running(signed, *self._active[app])
                self._failures.pop(app, None)
                return self._outcome(app, "unchanged")
            try:
                verified = self._change(signed, release, watch_s)
            except EdgeError:
                return self._outcome(app, "failed", detail=self._failures[app].message)
            outcome = self._outcome(app, "updated", verified=verified)
            log.info("deployed %s, version %s", app, release.version[:12])
            return outcome

    def reconcile(self, app: str, *, reselect: bool = False) -> None:
        """Applies the stored record of *app*. With *reselect*, its query is evaluated again.

        Raises EdgeError only if a removal fails: other failures appear in :meth:`statuses`.
        """
        with self._lock:
            entry = self._store.entries[app]
            record = entry.signed.record()
            desired, failure = (
                record.release_for(self._name, entry.running),
                self._failures.get(app),
            )
            if failure is not None and record.revision > failure.revision:
                del self._failures[app]
                failure = None
            if desired is None:
                self._run(app, None)
                self._store.note_running(entry.signed, None)
            elif not self._agent.own_config.node.programs:
                return
            elif desired != self._release(app) and (
                failure is None
                or failure.release != desired
                or time.monotonic() >= failure.retry_at
            ):
                self._catch_up(entry.signed, desired, passed_before=desired == entry.running)
            elif reselect and app in self._active:
                self._reselect(app, entry.signed)

    def statuses(self) -> list[ApplicationStatus]:
        """Describes every application of the node, and those that it should run but does not."""
        node, entries = self._agent.node, self._store.entries
        accepts = self._agent.own_config.node.programs
        rows: dict[tuple[str, str], ApplicationStatus] = {}
        origins = self._agent.origins()
        for app, origin in origins.items():
            state, error = state_of(node, app)
            error = self._programs.shortened(error)
            totals, config = totals_of(node, app).values(), node.config.apps.get(app)
            release = self._release(app) if origin == "deploy" else None
            rows[app, origin] = ApplicationStatus(
                app=app,
                node=self._name,
                origin=origin,
                version=release.version
                if release
                else version_of_address(config.app if config else ""),
                state=state,
                cameras=cameras_of(node, app),
                ok=sum(counts.ok for counts in totals),
                failed=sum(counts.failed for counts in totals),
                error="; ".join(filter(None, (self._problem(app) * (origin == "deploy"), error))),
                models={
                    operator.model.name: operator.model.digest
                    for operator in (node.plan.operators if node.plan else ())
                    if operator.model is not None and app in operator.applications
                },
            )
        for app in entries.keys() | self._failures.copy().keys():
            desired = app in entries and entries[app].signed.record().release_for(self._name)
            if (app, "deploy") not in rows and (desired or app in self._failures):
                error = self._problem(app) if accepts else "programs = true is not set under [node]"
                state = "refused" if not accepts else "failed" if error else "pending"
                rows[app, "deploy"] = ApplicationStatus(
                    app=app, node=self._name, origin="deploy", state=state, error=error
                )
        return list(rows.values())

    def _problem(self, app: str) -> str:
        if (failure := self._failures.get(app)) is not None:
            return f"version {failure.release.version[:12]} was not applied: {failure.message}"
        return self._query_errors.get(app, "")

    def _release(self, app: str) -> Release | None:
        active = self._active.get(app)
        return None if active is None else active[0]

    def _outcome(self, app: str, state: OutcomeState, **fields: Any) -> NodeOutcome:
        release = self._release(app)
        return NodeOutcome(
            node=self._name,
            state=state,
            version=release.version if release else "",
            cameras=cameras_of(self._agent.node, app) if release else [],
            **fields,
        )

    def _catch_up(self, signed: SignedRecord, release: Release, *, passed_before: bool) -> None:
        if not passed_before and (reason := self._store.distrust(signed)):
            self._note_failure(signed, release, ProgramError(reason), retry=False)
            return
        with suppress(EdgeError):  # it is logged, and reported in the status
            self._change(signed, release, 0.0 if passed_before else WATCH_S)
            log.info("caught up with %s, version %s", signed.record().name, release.version[:12])

    def _change(self, signed: SignedRecord, release: Release, watch_s: float) -> bool:
        """Switches to *release*, and returns whether it produced a result. If it fails, the
        previous release runs again, the failure is noted, and EdgeError is raised."""
        app = signed.record().name
        before, started = self._active.get(app, (None, ())), False
        try:
            self._fetch(release)
            selected = self._cameras.selected_by(release)
            self._run(app, release, selected)
            started = True
            verified = watch_first_frames(self._agent.node, app, watch_s, self._stopping)
            self._store.note_running(signed, release, selected)
        except EdgeError as error:
            if started and not self._stopping.is_set():
                error = self._revert(app, error, *before)
            # A version that failed on frames is not retried: that would interrupt the working one.
            self._note_failure(signed, release, error, retry=not started)
            raise
        self._failures.pop(app, None)
        self._query_errors.pop(app, None)
        return verified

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
        release, before = self._active[app]
        try:
            if (selected := self._cameras.selected_by(release)) != before:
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
            return
        patterns = selected if release.where else release.patterns
        address = self._programs.address(release.program_address())
        timeout = None if release.timeout_ns is None else Duration(release.timeout_ns)
        pins, params = tuple(release.model_pins().items()), decode_params(release.params)
        self._agent.deploy(
            app, DeployedApplication(address, patterns, release.memory, timeout, pins, params)
        )
        self._active[app] = release, selected

    def _note_failure(
        self, signed: SignedRecord, release: Release, error: EdgeError, *, retry: bool
    ) -> None:
        record, message = signed.record(), self._programs.shortened(str(error))
        if isinstance(error, UnknownModel):
            message += f"; {_MODEL_ADVICE}"
        previous = self._failures.get(record.name)
        if not isinstance(error, Cancelled) and (previous is None or previous.message != message):
            log.error("%s, version %s, cannot run: %s", record.name, release.version[:12], message)
        retry_at = time.monotonic() + _RETRY_S if retry else math.inf
        self._failures[record.name] = _Failure(release, record.revision, message, retry_at)
