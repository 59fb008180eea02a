"""Builds a node's status snapshot and its run summary."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk import __version__
from edgesdk.capture import CameraStatus
from edgesdk.capture.status import NEXT_TRY, WRONG_LOGIN
from edgesdk.runtime.delivery.results import ResultStream
from edgesdk.runtime.loader import DeployedConfig
from edgesdk.runtime.pipeline.camera import CameraFeed
from edgesdk.support.background import failing_loops
from edgesdk.support.problems import NodeProblem, texts_of
from edgesdk.support.records import (
    ApplicationSummary,
    CameraFrames,
    CameraSummary,
    FrameCounts,
    LatencyMs,
    ModelShare,
    OperatorTiming,
    Placed,
    RunSummary,
    SlowAnalysis,
    map_images,
)
from edgesdk.support.redaction import redact
from edgesdk.support.snapshot import (
    ApplicationHealth,
    CameraView,
    DeviceView,
    NodeSnapshot,
    OperatorView,
    SharedCameraView,
)

if TYPE_CHECKING:
    from edgesdk.config import CameraConfig
    from edgesdk.runtime.accounting.analysis_rates import AnalysisRates
    from edgesdk.runtime.delivery.result_store import ResultStore
    from edgesdk.runtime.inference_service import InferenceService
    from edgesdk.runtime.models.emulator import EmulatedDevice
    from edgesdk.runtime.node_spec import NodeSpec
    from edgesdk.runtime.pipeline_manager import PipelineManager
    from edgesdk.runtime.service import NodeHost

_TASK_REMEDY = "remove that cause, or else restart the node and report the error in its log"
_QUIET_STATES = ("streaming", "standby", "ended")


class StatusSources(NamedTuple):
    """Holds the parts of a node that keep counters, what it runs now, and for how many *seconds*.

    *fallbacks* has a warning for each fallback model in use.
    """

    spec: NodeSpec
    seconds: float
    fallbacks: tuple[str, ...]
    inference: InferenceService
    pipelines: PipelineManager
    result_store: ResultStore
    analysis_rates: AnalysisRates
    emulated: EmulatedDevice | None
    host: NodeHost
    model_shares: Callable[[str, str], list[ModelShare]]  # by application and camera


def take_snapshot(
    node: StatusSources,
    *,
    name: str,
    has_started: bool,
    not_ready: tuple[str, ...],
    health: Mapping[str, ApplicationHealth],
) -> NodeSnapshot:
    """Returns the node's current status. It is cheap enough to call twice per second."""
    queues = {
        f"infer/{device}": executor.waiting()
        for device, executor in node.inference.executor_pool.executors.items()
    }
    for app, executor in node.inference.operator_registry.executors.items():
        queues[f"own/{app}"] = executor.waiting()
    for camera, feed in node.pipelines.feeds.items():
        queues[f"open/{camera}"] = feed.pipeline.open_tasks

    latency = {key: stream.latency.view() for key, stream in node.pipelines.result_streams.items()}
    cameras = {camera: _camera_view(node, camera) for camera in node.spec.cameras}
    problems = (*node.host.problems(), *_runtime_problems(node, cameras))
    return NodeSnapshot(
        name=name,
        version=__version__,
        seconds=node.seconds,
        ready=has_started and not not_ready,
        not_ready=not_ready,
        cameras=cameras,
        applications=_applications(node),
        latency=latency,
        operators=[
            OperatorView(kind=clock.kind, id=clock.id, seconds=clock.latency.view())
            for clock in node.pipelines.clocks.values()
        ],
        publish_error=node.host.publish_error(),
        queues=queues,
        inferences=dict(node.inference.inferences),
        devices={
            device.name: DeviceView(
                lost="" if device.lost is None else str(device.lost), executed=device.executed
            )
            for executor in node.inference.executor_pool.executors.values()
            for device in executor.devices()
        },
        placed=_placement_counts(node),
        sinks=node.result_store.stats(),
        emulated=None if node.emulated is None else node.emulated.view(),
        pool=node.host.pool(),
        health=health,
        membership=node.host.membership(),
        warnings=texts_of(problems, "configuration", "place"),
        node_problems=texts_of(problems, "listed_node"),
        fallbacks=node.fallbacks,
        disk_problems=texts_of(problems, "disk"),
        reported=problems,
    )


def _runtime_problems(
    node: StatusSources, cameras: Mapping[str, CameraView]
) -> Iterator[NodeProblem]:
    analysed = {camera for _, camera in node.spec.pairs}
    for name, view in cameras.items():
        is_recorded = node.spec.cameras[name].keep and node.spec.config.history is not None
        if view.state not in _QUIET_STATES and (name in analysed or is_recorded):
            reason = (view.reason or "").partition(NEXT_TRY)[0]
            yield NodeProblem(
                "camera", name, f"camera {name} is {view.state}: {reason}".rstrip(": ")
            )

        status = node.pipelines.status(name)
        if status.wrong_camera:
            yield NodeProblem("wrong_camera", name, f"camera {name}: {status.wrong_camera}")
        if status.stream_problem:
            yield NodeProblem("stream", name, f"camera {name}: {status.stream_problem}")
        for advice in status.advice:
            yield NodeProblem("configuration", name, f"camera {name}: {advice}")

    yield from node.inference.model_manager.problems()
    for task, error in sorted(failing_loops().items()):
        text = f"background task {task!r} keeps failing: {error}; {_TASK_REMEDY}"
        yield NodeProblem("task", task, text)
    for warning in node.fallbacks:
        yield NodeProblem("fallback", "", warning)


def summarise(node: StatusSources) -> RunSummary:
    """Returns the counters so far, or the final ones after :meth:`stop`."""
    return RunSummary(
        seconds=round(node.seconds, 3),
        applications=_applications(node),
        cameras={name: _camera_summary(node, name) for name in node.spec.cameras},
        inferences=dict(node.inference.inferences),
        operators=_operators(node),
        sinks=node.result_store.stats(),
        emulated=None if node.emulated is None else node.emulated.view(),
        placed=_placement_counts(node),
        devices_lost={
            device.name: str(device.last_loss)
            for executor in node.inference.executor_pool.executors.values()
            for device in executor.devices()
            if device.last_loss is not None
        },
        fallbacks=node.fallbacks,
    )


def _placement_counts(node: StatusSources) -> Placed:
    operator_executors = node.inference.operator_registry.executors
    executors = [*node.inference.executor_pool.executors.values(), *operator_executors.values()]
    return Placed(
        executed=sum(executor.executed for executor in executors),
        received=sum(executor.received for executor in executors),
        offloaded=node.inference.offloaded,
        duplicates=node.inference.duplicates,
    )


def _applications(node: StatusSources) -> dict[str, ApplicationSummary]:
    cameras: dict[str, dict[str, CameraFrames]] = {}
    for (app, camera), stream in node.pipelines.result_streams.items():
        slow = node.analysis_rates.problems.get((app, camera))
        cameras.setdefault(app, {})[camera] = _frames(stream, slow, node.model_shares(app, camera))
    return {app: ApplicationSummary(cameras=by_camera) for app, by_camera in cameras.items()}


def _operators(node: StatusSources) -> dict[str, OperatorTiming]:
    timings: dict[str, OperatorTiming] = {}
    for clock in node.pipelines.clocks.values():
        p50 = clock.latency.ms(0.5)
        p99 = clock.latency.ms(0.99)
        if p50 is None or p99 is None:
            continue
        # Equal operators on two cameras share an id, so the busier one's figures are shown.
        name = f"{clock.kind} {clock.id[:8]}"
        existing = timings.get(name)
        if existing is None or existing.count < clock.latency.count:
            timings[name] = OperatorTiming(p50_ms=p50, p99_ms=p99, count=clock.latency.count)
    return timings


def _camera(
    node: StatusSources, camera: str
) -> tuple[CameraFeed | None, CameraStatus, dict[str, Any]]:
    """Returns the feed and status of *camera*, and the fields that snapshot and summary share."""
    feed = node.pipelines.feeds.get(camera)
    status = node.pipelines.status(camera)
    error = feed.error if feed else ""
    state: str = status.state.value
    if status.is_frozen and state == "streaming":
        state = "stalled"
    reason = status.reason or error or status.disk_error
    shared = node.host.shared_cameras().get(camera, SharedCameraView())
    if reason and WRONG_LOGIN in reason:
        cause, separator, next_try = reason.partition(NEXT_TRY)
        remedy = login_remedy(camera, node.spec.cameras[camera], shared.editor)
        reason = "" if WRONG_LOGIN in shared.problem else f"{cause}; {remedy}{separator}{next_try}"
    if shared.problem:
        state = "reconnecting" if camera in node.pipelines.standby else state
        reason = "; ".join(filter(None, (shared.problem, reason)))
    elif camera in node.pipelines.standby:
        state = "standby"
        reason = f"it runs on {shared.owner}" if shared.owner else None

    fields = {
        "state": state,
        "uri": node.spec.sources[camera].redacted,
        "reason": reason,
        "frames": feed.frames if feed else status.frames,
        "restarts": status.restarts,
        "damaged": status.damaged,
        "unrecorded": status.unrecorded,
    }
    return feed, status, fields


def login_remedy(name: str, camera: CameraConfig | None, editor: str) -> str:
    """Says where the password of the camera *name* must change. *camera* is None if this node lacks
    its entry. *editor* is the node whose file has a shared camera, or empty."""
    keys = "both uri and substream" if camera and camera.substream else "the uri"
    if camera is None:
        keys += ", and any substream,"
    where = f" on {editor}" if editor else ""
    if not editor and (camera is None or camera.nodes):
        where = " on each of its nodes"
    return (
        f"put the new password into {keys} of [cameras.{name}] in node.toml{where}, and then run "
        "systemctl reload edgesdk-agent there, or restart the node"
    )


def _camera_view(node: StatusSources, camera: str) -> CameraView:
    feed, status, fields = _camera(node, camera)
    return CameraView(
        **fields,
        title=node.spec.cameras[camera].title,
        place=node.spec.cameras[camera].place,
        fps=status.fps,
        incarnations=feed.incarnation if feed else 0,
        width=status.width,
        height=status.height,
        codec=status.codec or None,
        dropped_full=status.dropped_full,
        watch=watch_of(node.spec, camera),
        nodes=node.spec.cameras[camera].nodes,
        owner=node.host.shared_cameras().get(camera, SharedCameraView()).owner,
    )


def watch_of(spec: NodeSpec, camera: str) -> tuple[str, dict[str, Any]] | None:
    """Returns the name and parameters of the configured ``watch`` that runs on *camera* alone."""
    for placement in spec.placements:
        name = placement.application.name
        entry = spec.config.apps.get(name)
        if entry is None or isinstance(entry, DeployedConfig) or placement.cameras != (camera,):
            continue
        if entry.app.endswith("programs:watch"):
            return name, redacted_params(entry.params or {})
    return None


def redacted_params(params: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the parameters of ``watch`` without the secrets in a model's address."""
    redacted = dict(params)
    if model := params.get("model"):
        is_list = isinstance(model, list | tuple)
        redacted["model"] = list(map(redact, model)) if is_list else redact(model)
    return redacted


def _camera_summary(node: StatusSources, camera: str) -> CameraSummary:
    feed, status, fields = _camera(node, camera)
    return CameraSummary(
        **fields,
        fps=round(fields["frames"] / node.seconds, 2) if node.seconds else 0.0,
        incarnations=feed.incarnations if feed else 0,
        codec=status.codec,
    )


def _frames(
    stream: ResultStream, slow: SlowAnalysis | None, models: list[ModelShare]
) -> CameraFrames:
    counts = asdict(stream.channel.counts.snapshot())
    del counts["open"]
    outputs = {
        name: value for name, value in stream.last_outputs.items() if _is_running_count(value)
    }
    for name, event in stream.events.last.items():
        if isinstance(outputs.get(name), dict) and "events" in outputs[name]:
            outputs[name] = {**outputs[name], "last": event}
    rung, accuracy = stream.last_rung
    return CameraFrames(
        frames=FrameCounts(**counts),
        dropped_by_reason=dict(stream.channel.dropped_by_reason),
        outputs=map_images(outputs, lambda name, image: None),
        latency_ms=LatencyMs(p50=stream.latency.ms(0.5), p99=stream.latency.ms(0.99)),
        rung=rung,
        accuracy=accuracy,
        counts_unreliable=stream.count_rates.problem,
        counts_unreliable_seconds=round(stream.count_rates.unreliable_ns / 1e9, 1),
        unknown_conditions=stream.unknown_conditions,
        event_flood=stream.events.problem(time.monotonic_ns()),
        slow=slow,
        models=models,
    )


def _is_running_count(value: object) -> bool:
    """Returns whether an output is a running count of the graph, not a value of a single frame."""
    per_frame_types = ("detections", "classification", "embedding", "raw")
    return not isinstance(value, dict) or value.get("type") not in per_frame_types
