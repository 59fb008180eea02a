"""Deploys, rolls back and removes an application, in waves of nodes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.config import Name
from edgesdk.deployment.camera_search import find_cameras, patterns_of
from edgesdk.deployment.documents import (
    MAX_WATCH_S,
    PASSED,
    PUBLISH,
    SKIPPED,
    SUPERSEDED,
    TRIAL,
    DeploymentReport,
    NodeOutcome,
    OutcomeState,
    TrialProgress,
    TrialRequest,
)
from edgesdk.deployment.health import WATCH_S
from edgesdk.deployment.manifest import ApplicationManifest, manifest_of
from edgesdk.deployment.packing import PackedApplication, ParamsChoice
from edgesdk.deployment.pinning import DeployedModels
from edgesdk.deployment.records import (
    NEEDS_PARAMS,
    NEEDS_PINS,
    DeploymentRecord,
    Release,
    SignedRecord,
    converted,
    decode_params,
    encode_params,
    sign,
)
from edgesdk.deployment.survey import ClusterSurvey
from edgesdk.deployment.uploads import Uploads
from edgesdk.deployment.waves import next_wave, sharing_groups, trial_rank
from edgesdk.errors import ClusterError, EdgeError, PeerError, UsageError
from edgesdk.models.remote import Progress
from edgesdk.support.durations import SIZE_FORM, format_count, format_size, parse_size
from edgesdk.support.node_requests import NodeRequest, fan_out

Command = Literal["deploy", "deploy --rollback", "undeploy"]
OnNode = Callable[[NodeOutcome], object]

_PUBLISH_STEP = NodeRequest[SignedRecord, Any](PUBLISH.verb, Any, timeout_s=20.0)
_MAX_TIMEOUT_S = 86400.0
_TRIAL_MARGIN_S = 1800.0  # beyond the watch: a small board may download and compile models
_NOT_OPTED_IN = "it does not accept programs; set programs = true under [node]"
_ORIGINS = {"configuration": "its configuration", "manage": "an assignment of edgesdk manage"}


def deploy(
    cluster: ClusterNodes,
    app: str,
    *,
    cameras: Sequence[str] = (),
    where: str = "",
    name: str | None = None,
    memory: str | None = None,
    timeout: float | None = None,
    params: Mapping[str, object] | None = None,
    reset_params: bool = False,
    watch: float = WATCH_S,
    allow_empty: bool = False,
    on_node: OnNode = lambda outcome: None,
    on_packed: Callable[[DeploymentReport], object] = lambda report: None,
    progress: Progress = lambda step, done, total: None,
) -> DeploymentReport:
    """Deploys or updates an application on one node and then in waves, until a node fails.

    Args:
        cluster: The result of :func:`connect`.
        app: ``FILE.py:NAME``, or ``package.module:NAME`` if it is installed on the nodes.
        cameras: Patterns of camera names. With neither these nor *where*, an update keeps its
            selection, and a new application gets the cameras that its code names, or all.
        where: A condition or a SELECT that the cameras must satisfy.
        name: The application's name in results. Default: the name in its code.
        memory: The memory limit of its worker, such as ``"4GB"``.
        timeout: The time limit of one operator call, in seconds. An update keeps both limits
            unless they are given.
        params: Values for the application's keyword parameters. An update keeps the others.
        reset_params: Return the parameters that are not given to their defaults.
        watch: The longest time in seconds to watch the first frames on each node. Unless it is 0,
            the watch is repeated while those frames need a model that the node is still building.
        allow_empty: Deploy even if no camera matches yet.
        on_node: Called with each node's outcome as soon as it is known, and again if a failure in
            its wave withdraws it. Calls of it and of *progress* may come from other threads, but
            never overlap.
        on_packed: Called with the result of :func:`preview` before anything is uploaded.
        progress: Called while a model is downloaded, uploaded or built, with a description, the
            bytes so far, and the bytes in all or None.

    Returns:
        The outcome on each node. ``complete`` is false if a node failed.

    Raises:
        EdgeError: The arguments or the application are invalid, or no node can take it. No node
            was changed.
    """
    patterns = patterns_of(cameras)
    limits = _limits(memory, timeout)
    camera_rows, _ = find_cameras(cluster, patterns or ("*",), "")
    camera_names = sorted({row.name for row in camera_rows})
    kept_params = {} if reset_params else _deployed_params(cluster)
    choice = ParamsChoice(encode_params(params or {}), kept_params, name)
    manifest = manifest_of(app, camera_names, choice, progress, pull=True)
    packed, models = manifest
    preview_report = _preview_report(packed, models, name, patterns, where)
    on_packed(preview_report)

    rollout = _Rollout(cluster, "deploy", preview_report.app, on_node, progress)
    rollout.check_name_is_free()
    where = where.strip()
    earlier = rollout.record.latest()
    if earlier is not None:  # an update keeps the settings that are not given
        if not patterns and not where:
            patterns = earlier.cameras
            where = earlier.where
        limits = {"memory": earlier.memory, "timeout_ns": earlier.timeout_ns} | limits
    release = _release_of(manifest, patterns, where, limits)

    # An empty selection is probably a typo, unless it is in force or offline nodes may match it.
    if earlier is None:
        allow_empty |= bool(rollout.survey.missing)
    else:
        allow_empty |= (earlier.patterns, earlier.where) == (release.patterns, release.where)

    program = packed.program
    uploads = Uploads(cluster, program, models.streams, progress)
    report = rollout.run(release, watch, uploads, allow_empty=allow_empty)
    return replace(
        report,
        files=program.files,
        left_out=program.left_out,
        models=models.digests,
        model_warnings=models.warnings,
    )


def _release_of(
    manifest: ApplicationManifest, patterns: Sequence[str], where: str, limits: Mapping[str, object]
) -> Release:
    """Returns the release of *manifest* for these cameras. Raises UsageError."""
    packed = manifest.packed
    address = packed.program.address
    if packed.params:
        address = NEEDS_PARAMS + address
    if manifest.has_custom_models:
        address = NEEDS_PINS + address

    fields = {
        "version": packed.program.sha256,
        "size": len(packed.program.data),
        "address": address,
        "params": packed.params,
        "models": msgspec.to_builtins(manifest.models.pins),
        **limits,
        "cameras": patterns,
        "where": where,
        "declared": packed.patterns,
    }
    try:
        return msgspec.convert(fields, Release)  # unlike the constructor, this checks the lengths
    except msgspec.ValidationError as error:
        raise UsageError(f"an option is too long: {error}") from None


def preview(
    app: str,
    *,
    cameras: Sequence[str] = (),
    where: str = "",
    name: str | None = None,
    memory: str | None = None,
    timeout: float | None = None,
    params: Mapping[str, object] | None = None,
    progress: Progress = lambda step, done, total: None,
) -> DeploymentReport:
    """Returns the version, the files and the models that :func:`deploy` would upload with these
    arguments, and what it would leave out. Contacts no node, and downloads only a model that is
    named by its address. Raises EdgeError as :func:`deploy` does."""
    patterns = patterns_of(cameras)
    _limits(memory, timeout)  # validates them
    choice = ParamsChoice(encode_params(params or {}))
    packed, models = manifest_of(app, (), choice, progress, pull=False)
    return _preview_report(packed, models, name, patterns, where)


def _deployed_params(cluster: ClusterNodes) -> dict[str, str]:
    """Returns the encoded parameters of each deployed application, by name."""
    survey = ClusterSurvey(cluster)
    releases = {name: survey.record(name).latest() for name in survey.deployed()}
    return {name: release.params for name, release in releases.items() if release is not None}


def _preview_report(
    packed: PackedApplication,
    models: DeployedModels,
    name: str | None,
    patterns: Sequence[str],
    where: str,
) -> DeploymentReport:
    name = _checked_name(packed.name if name is None else name)
    program = packed.program
    content = f"{format_count(len(program.files), 'file')}, {format_size(len(program.data))} packed"
    return DeploymentReport(
        command="deploy",
        app=name,
        version=program.sha256,
        cameras=list(patterns),
        where=where.strip(),
        complete=True,
        nodes=[],
        summary=f"dry run: {name} would be at version {program.sha256[:12]} "
        f"({content if program.data else 'an installed module'}); nothing was uploaded",
        files=program.files,
        left_out=program.left_out,
        models=models.digests,
        model_warnings=models.warnings,
        dry_run=True,
        params=decode_params(packed.params),
    )


def rollback(
    cluster: ClusterNodes,
    name: str,
    *,
    watch: float = WATCH_S,
    on_node: OnNode = lambda outcome: None,
    progress: Progress = lambda step, done, total: None,
) -> DeploymentReport:
    """Undoes the last command that changed the application *name*, as :func:`deploy` would.

    After a stopped rollout, the nodes that it changed return to the version of the others.
    Otherwise all return to the previous version and its cameras. Raises UsageError if there is
    none.
    """
    rollout = _Rollout(cluster, "deploy --rollback", _checked_name(name), on_node, progress)
    rollout.check_is_deployed()
    record = rollout.record
    if not record.revision and name in rollout.survey.untrusted:
        raise UsageError(f"{name}: {rollout.survey.untrusted[name]}; deploy it from its source")
    release = record.current if record.pins else record.previous
    if release is not None:
        return rollout.run(release, watch)
    if not record.pins:
        raise UsageError(f"{name} has no previous version; to remove it: edgesdk undeploy {name}")
    return rollout.remove()


def undeploy(
    cluster: ClusterNodes, name: str, *, on_node: OnNode = lambda outcome: None
) -> DeploymentReport:
    """Removes the application *name* from every node. Its stored results stay. Raises UsageError if
    it was never deployed."""
    rollout = _Rollout(cluster, "undeploy", _checked_name(name), on_node)
    rollout.check_is_deployed()
    return rollout.remove()


def _limits(memory: str | None, timeout: float | None) -> dict[str, object]:
    """Returns the given limits as fields of a release. Raises UsageError."""
    limits: dict[str, object] = {}
    if memory is not None:
        try:
            parse_size(memory)
        except ValueError:
            raise UsageError(f"--memory is {memory!r:.80}; expected {SIZE_FORM}") from None
        limits["memory"] = memory
    if timeout is not None:
        if not 0.001 <= timeout <= _MAX_TIMEOUT_S:
            raise UsageError(f"--timeout is {timeout:g} s; expected 1ms to 1d")
        limits["timeout_ns"] = round(timeout * 1e9)
    return limits


def _checked_name(name: str) -> str:
    try:
        msgspec.convert(name, Name)
    except msgspec.ValidationError:
        raise UsageError(
            f"{name!r:.80} is not an application's name; expected up to 64 letters, digits, '.', "
            "'_' and '-', as edgesdk apps lists them"
        ) from None
    return name


class _Rollout:
    """Carries out one command for the application *name*."""

    def __init__(
        self,
        cluster: ClusterNodes,
        command: Command,
        name: str,
        on_node: OnNode,
        progress: Progress = lambda step, done, total: None,
    ) -> None:
        self._cluster = cluster
        self._name = name
        self._on_node = on_node
        self._progress = progress
        self._command: Command = command
        self.survey = ClusterSurvey(cluster)
        self.record = self.survey.record(name)
        self._outcomes: dict[str, NodeOutcome] = {}
        self._outcome_lock = threading.Lock()
        self._last_step = 0

    def check_name_is_free(self) -> None:
        if conflicts := self._describe_name_conflicts(opted_in_only=True):
            raise UsageError(
                f"an application named {self._name} already runs on {conflicts}; remove it there, "
                "or deploy under another name with --name"
            )

    def check_is_deployed(self) -> None:
        deployed = self.survey.deployed()
        if self._name not in deployed:
            sentences = [f"{self._name} is not deployed"]
            if conflicts := self._describe_name_conflicts(opted_in_only=False):
                sentences.append(f"it runs on {conflicts}, so change it there")
            active = sorted(app for app in deployed if not self.survey.record(app).removed)
            sentences.append(f"deployed applications: {', '.join(active) or 'none'}")
            if self.survey.missing:
                sentences.append(f"no answer from {', '.join(self.survey.missing)}")
            raise UsageError("; ".join(sentences))

    def run(
        self,
        release: Release,
        watch: float,
        uploads: Uploads | None = None,
        *,
        allow_empty: bool = True,
    ) -> DeploymentReport:
        """Brings each node to *release*, until one fails."""
        if not 0 <= watch <= MAX_WATCH_S:
            raise UsageError(f"--watch is {watch}; expected 0 to {MAX_WATCH_S:g} seconds")

        cameras = self._targets(release, allow_empty)
        streams = self._cluster.streams
        pending_nodes = sorted(cameras, key=lambda node: trial_rank(cameras[node], streams[node]))
        inventories = self.survey.inventories
        groups = sharing_groups({node: inventories[node].camera_nodes for node in pending_nodes})
        self.record = self.record.first_step(time.time_ns() // 1_000_000)

        is_tried = False
        try:
            while pending_nodes and not self._has_failed():
                wave = next_wave(pending_nodes, groups) if is_tried else pending_nodes[:1]
                self._run_wave(wave, release, watch, uploads)
                if self._has_failed():
                    self._withdraw_unverified(wave)
                pending_nodes = [node for node in pending_nodes if node not in self._outcomes]

                # A standby runs no camera and proves nothing, so the next node goes alone too.
                has_run = any(outcome.cameras for outcome in self._outcomes.values())
                is_tried = has_run or not any(cameras[node] for node in pending_nodes)
        except BaseException:  # above all, Ctrl-C
            self._publish_stop(release)
            raise

        if self._has_failed():
            return self._stop_at_failure(release, pending_nodes)
        self._publish(self._next_step(release).finished(release))
        return self._report(release, f"{self._name} is at version {release.version[:12]}")

    def remove(self) -> DeploymentReport:
        record = self.record.first_step(time.time_ns() // 1_000_000)
        failures = self._publish(record.finished(None))
        for node in sorted(self.survey.inventories):
            version = self.survey.version(node, self._name)
            if node in failures:
                state = OutcomeState.FAILED
                outcome = NodeOutcome(
                    node=node, state=state, version=version, detail=failures[node]
                )
            else:
                state = OutcomeState.REMOVED if version else OutcomeState.UNCHANGED
                outcome = NodeOutcome(node=node, state=state)
            self._record_outcome(outcome)
        if failed := ", ".join(self._nodes_in(OutcomeState.FAILED)):
            return self._report(None, f"{self._name} may still run on {failed}; repeat the command")
        return self._report(None, f"{self._name} is removed")

    def _targets(self, release: Release, allow_empty: bool) -> dict[str, list[str]]:
        """Returns the nodes to change, each with its selected cameras."""
        inventories = self.survey.inventories
        refusals = {
            node: _NOT_OPTED_IN for node in sorted(inventories) if not inventories[node].programs
        }
        targets = sorted(inventories.keys() - refusals.keys())
        reasons = [f"{node}: {reason}" for node, reason in (refusals | self.survey.missing).items()]
        if not targets:
            raise ClusterError(f"no node can take {self._name}: {'; '.join(reasons)}")

        camera_rows, _ = find_cameras(self._cluster, release.patterns, release.where)
        if not camera_rows and not allow_empty:
            selection = ", ".join(release.patterns)
            if release.where:
                selection += f" where {release.where}"
            left_out = "".join(f"; {reason}" for reason in reasons)
            raise UsageError(
                f"no camera on {', '.join(targets)} matches {selection}; list them with edgesdk "
                f"cameras, or add --allow-empty to deploy for cameras that come later{left_out}"
            )

        for node, reason in refusals.items():
            self._record_outcome(NodeOutcome(node=node, state=OutcomeState.REFUSED, detail=reason))
        return {node: [row.name for row in camera_rows if row.node == node] for node in targets}

    def _next_step(self, release: Release, wave: Sequence[str] = ()) -> DeploymentRecord:
        """Returns a record, later than all before, that pins *wave* and the nodes that passed."""
        record = self.record
        for node in (*self._nodes_in(*PASSED), *wave):
            record = record.pinned(node, release)
        self._last_step += 1
        return replace(record, step=self._last_step)

    def _run_wave(
        self, wave: list[str], release: Release, watch: float, uploads: Uploads | None
    ) -> None:
        """Has the nodes of *wave* try *release* concurrently, unless an upload fails."""
        if uploads is not None and (upload_errors := uploads.send(wave)):
            self._record_errors(upload_errors)
            return

        while wave:
            # One record pins the whole wave. With one each, gossip would undo the others' updates.
            signed = sign(self._next_step(release, wave), self._cluster.credentials)
            trial = TrialRequest(signed, watch, shows_builds=True)
            errors = fan_out(partial(self._try, trial), wave).errors

            # A node refuses the record if a faster one has passed it on already, so it gets a later
            # one. If all refuse, another command has really overtaken this one.
            overtaken = [node for node, error in errors.items() if SUPERSEDED in str(error)]
            wave = overtaken if len(overtaken) < len(wave) else []
            self._record_errors({node: errors[node] for node in errors if node not in wave})

    def _try(self, trial: TrialRequest, node: str) -> None:
        """Has *node* carry out *trial*, and records its outcome. Raises EdgeError."""
        outcome = replace(self._await_outcome(trial, node), node=node)
        previous_version = self.survey.version(node, self._name)
        if outcome.state is OutcomeState.UNCHANGED and outcome.version != previous_version:
            # It has caught up from a peer meanwhile.
            outcome = replace(outcome, state=OutcomeState.UPDATED)

        if outcome.state is OutcomeState.UPDATED and outcome.cameras and not outcome.verified:
            detail = f"not verified: it processed no frame within {trial.watch_s:g} s"
            outcome = replace(outcome, detail=detail)
        self._record_outcome(outcome)

    def _await_outcome(self, trial: TrialRequest, node: str) -> NodeOutcome:
        """Repeats the request until *node* has an outcome. A build may take any time."""
        waiting_since_s = time.monotonic()
        while time.monotonic() < waiting_since_s + trial.watch_s + _TRIAL_MARGIN_S:
            answer = self._cluster.request(node, TRIAL.verb, trial, TRIAL.timeout_s)
            if isinstance(answer, dict) and "build" in answer:
                waiting_since_s = time.monotonic()
                build = converted(answer, TrialProgress).build
                with self._outcome_lock:
                    self._progress(f"waiting for {node}, which is {build}", 0, None)
            elif answer is not None:
                return converted(answer, NodeOutcome)
        raise ClusterError("it has not finished starting the new version")

    def _withdraw_unverified(self, wave: Sequence[str]) -> None:
        """Takes a version back from the nodes of a failed *wave* that could not show its fault."""
        for node in self._nodes_in(OutcomeState.UPDATED):
            outcome = self._outcomes[node]
            version = self.survey.version(node, self._name)
            if node in wave and version and not outcome.verified:
                detail = "not verified in a wave that has failed; it returns to this version"
                self._record_outcome(
                    NodeOutcome(
                        node=node, state=OutcomeState.NOT_ATTEMPTED, version=version, detail=detail
                    )
                )

    def _record_errors(self, errors: Mapping[str, EdgeError]) -> None:
        for node, error in errors.items():
            outcome = NodeOutcome(node=node, state=OutcomeState.FAILED, detail=str(error))
            if isinstance(error, PeerError) and error.cause == "refused":
                outcome = replace(outcome, version=self.survey.version(node, self._name))
            else:
                detail = f"{error}; its state is unknown: check it with edgesdk apps"
                outcome = replace(outcome, detail=detail)
            self._record_outcome(outcome)

    def _publish_stop(self, release: Release) -> None:
        """Unpins the nodes of the last wave that have not passed. Every node gets the record,
        because a rollback must find out about the changed nodes even while they are offline."""
        if self._nodes_in(*PASSED):
            signed = sign(self._next_step(release), self._cluster.credentials)
            self._cluster.ask_all(_PUBLISH_STEP, signed)

    def _stop_at_failure(self, release: Release, pending_nodes: list[str]) -> DeploymentReport:
        self._publish_stop(release)
        for node in pending_nodes:
            version = self.survey.version(node, self._name)
            self._record_outcome(
                NodeOutcome(node=node, state=OutcomeState.NOT_ATTEMPTED, version=version)
            )

        failed = ", ".join(self._nodes_in(OutcomeState.FAILED))
        message = f"the rollout of {self._name} {release.version[:12]} stopped at {failed}"
        if changed := ", ".join(self._nodes_in(OutcomeState.UPDATED)):
            message += (
                f". The new version runs only on {changed}. Deploy a corrected one, or go back "
                f"with: edgesdk deploy --rollback {self._name}"
            )
        else:
            message += ". No other node was changed, so no rollback is needed"
        return self._report(release, message)

    def _publish(self, record: DeploymentRecord) -> dict[str, str]:
        """Sends the final record to every node, and returns the failures. One node is enough,
        because the others fetch it. Raises ClusterError if none took it."""
        replies = self._cluster.ask_all(PUBLISH, sign(record, self._cluster.credentials))
        failures = replies.reasons()
        if not replies.answers:
            reasons = "; ".join(f"{node}: {reason}" for node, reason in failures.items())
            raise ClusterError(f"no node stored the change, so repeat the command: {reasons}")
        return failures

    def _report(self, release: Release | None, summary: str) -> DeploymentReport:
        is_complete = not self._has_failed()
        for node, reason in self.survey.missing.items():
            state = OutcomeState.TOO_OLD if node in self._cluster.too_old else OutcomeState.OFFLINE
            self._record_outcome(NodeOutcome(node=node, state=state, detail=reason))

        if is_complete and release is not None:
            outcomes = [self._outcomes[node] for node in self._nodes_in(*PASSED)]
            cameras = sum(len(outcome.cameras) for outcome in outcomes)
            summary += (
                f" on {format_count(len(outcomes), 'node')} and {format_count(cameras, 'camera')}"
            )
        if is_complete and (offline := self._nodes_in(OutcomeState.OFFLINE)):
            summary += f"; offline, and will catch up on returning: {', '.join(offline)}"
        if is_complete and release is not None and (skipped := self._nodes_in(*SKIPPED)):
            summary += f"; skipped: {', '.join(skipped)}"

        return DeploymentReport(
            command=self._command,
            app=self._name,
            version=release.version if release else "",
            cameras=list(release.patterns) if release else [],
            where=release.where if release else "",
            params=decode_params(release.params) if release else {},
            complete=is_complete,
            nodes=[self._outcomes[node] for node in sorted(self._outcomes)],
            summary=summary,
        )

    def _record_outcome(self, outcome: NodeOutcome) -> None:
        with self._outcome_lock:
            self._outcomes[outcome.node] = outcome
            self._on_node(outcome)

    def _has_failed(self) -> bool:
        return bool(self._nodes_in(OutcomeState.FAILED))

    def _nodes_in(self, *states: OutcomeState) -> list[str]:
        outcomes = self._outcomes.copy()  # after Ctrl-C, trials may still add to them
        return sorted(node for node, outcome in outcomes.items() if outcome.state in states)

    def _describe_name_conflicts(self, *, opted_in_only: bool) -> str:
        """Names the nodes where an application of this name has another origin."""
        conflicts = []
        for node, inventory in sorted(self.survey.inventories.items()):
            if opted_in_only and not inventory.programs:
                continue
            for status in inventory.applications:
                if status.app == self._name and status.origin != "deploy":
                    origin = _ORIGINS.get(status.origin, status.origin)
                    conflicts.append(f"{node} (from {origin})")
        return ", ".join(conflicts)
