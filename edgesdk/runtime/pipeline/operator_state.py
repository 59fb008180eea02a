"""Migrates the state of stateful operators between nodes, together with their stream.

A *stream* is one application on one camera. State is JSON-compatible data or bytes. A custom
operator can migrate if its state is a dict of such data, or if its class has ``export_state()`` and
``import_state(state)``, as the built-in operators do. Other operators start afresh, which is
reported to the caller.

To avoid missed or duplicate events, the new node opens the camera first and skips its frames until
the old node's state arrives: see ``Assignments.awaits``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.graph.plan import Step
from edgesdk.runtime.accounting.totals import OpenStays
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner, run_call
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline.dispatcher import FrameDispatcher

log = logging.getLogger(__name__)

MAX_STATE_BYTES = 64 << 10
"""The maximum size of one operator's state, as msgpack."""
_MAX_BUNDLE_BYTES = 768 << 10  # a request holds 1 MiB
_MAX_DEPTH = 16
_MAX_REASON_LENGTH = 200

WAIT_NS = 10 * SECOND
"""How long a camera waits for announced states."""
_CALL_TIMEOUT_S = 4.0
"""How long to wait for a call on the dispatcher or on an operator's thread."""
_IN_FLIGHT_TIMEOUT_S = 3.0
_IN_FLIGHT_POLL_S = 0.005
_MAX_TRANSIT_NS = 60 * SECOND
"""A bundle that seems older than this is from a different clock, regardless of the boot id."""

Key = tuple[str, ...]
"""Identifies a state: (camera, operator id, application), or without the application if the state
serves all. An operator's id is the same on every node."""


class ReceivedState(NamedTuple):
    """Holds a *state*, the nanoseconds that convert its times to this node's clock, and the
    *open_stays* of :class:`OperatorState`."""

    state: Any
    clock_offset_ns: int
    open_stays: Mapping[str, int]


States = dict[Key, ReceivedState]


class OperatorState(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of one operator on one camera.

    *apps* use this instance of the operator: isolated applications each have their own. Earlier
    releases send none, and their state serves all applications. A zone's *open_stays* are beside
    its *state*, because release 0.11 refuses a state with further fields.
    """

    camera: str
    operator: str
    name: str = ""
    state: Any = None
    apps: tuple[str, ...] = ()
    open_stays: OpenStays = {}


class NotMoved(msgspec.Struct, frozen=True, kw_only=True):
    """Names an operator that starts without its state, and the reason."""

    camera: str
    operator: str
    name: str
    why: str


class StateBundle(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the exported states of some streams of *cameras*.

    Attributes:
        anew: The operators whose state could not be exported, and which start afresh.
        taken_ns: The time of the export, on CLOCK_MONOTONIC.
        boot: Identifies the machine's boot. Agents with the same one share that clock.
    """

    states: list[OperatorState] = []
    anew: list[NotMoved] = []
    cameras: list[str] = []
    taken_ns: int = 0
    boot: str = ""


def pause_cameras(
    cameras: Iterable[str],
    seconds: float,
    feeds: Mapping[str, CameraFeed],
    dispatcher: FrameDispatcher,
) -> None:
    """Skips the frames of *cameras* for *seconds*, and waits briefly for those in flight.

    A state that is exported afterwards covers exactly the frames that this node has reported.
    *dispatcher* polls *feeds*. Call it from another thread.
    """
    local_feeds = [feeds[camera] for camera in cameras if camera in feeds]
    until_ns = time.monotonic_ns() + int(seconds * 1e9)

    def pause() -> None:
        for feed in local_feeds:
            feed.pause(until_ns)

    dispatcher.call(pause, _CALL_TIMEOUT_S)
    give_up_s = time.monotonic() + _IN_FLIGHT_TIMEOUT_S
    while any(feed.pipeline.open_tasks for feed in local_feeds) and time.monotonic() < give_up_s:
        time.sleep(_IN_FLIGHT_POLL_S)


def export_states(
    graphs: Iterable[StageGraph],
    streams: Sequence[tuple[str, str]],
    dispatcher: FrameDispatcher,
    runner: UserOperatorRunner,
    wait_s: float = _CALL_TIMEOUT_S,
) -> StateBundle:
    """Returns the states of *streams* (application, camera), taken between two frames.

    *graphs* are those running on *dispatcher*, and *runner* calls their custom operators. Call it
    from another thread; the streams keep running. An operator whose current call lasts longer than
    *wait_s* is not exported.
    """
    stages = _stateful_stages(graphs, streams)
    taken_ns = time.monotonic_ns()
    outcomes = _run_exports(stages, dispatcher, runner, wait_s)

    states: list[OperatorState] = []
    not_moved: list[NotMoved] = []
    remaining_bytes = _MAX_BUNDLE_BYTES
    for stage in stages:
        planned = stage.planned
        identity = {"camera": planned.camera, "operator": planned.id, "name": planned.name}
        outcome = outcomes.get(stage)
        if outcome is None or outcome.values is None:
            not_moved.append(NotMoved(**identity, why=_export_failure_reason(outcome, wait_s)))
            continue

        data, open_stays = outcome.values[0]
        if len(data) > remaining_bytes:
            reason = "too many states are being transferred at once"
            not_moved.append(NotMoved(**identity, why=reason))
            continue
        remaining_bytes -= len(data)
        apps = tuple(sorted(planned.applications))
        state = msgspec.msgpack.decode(data)
        states.append(OperatorState(**identity, state=state, apps=apps, open_stays=open_stays))

    cameras = sorted({camera for _, camera in streams})
    return StateBundle(
        states=states, anew=not_moved, cameras=cameras, taken_ns=taken_ns, boot=_boot_id()
    )


def _stateful_stages(
    graphs: Iterable[StageGraph], streams: Sequence[tuple[str, str]]
) -> list[Stage]:
    """Returns the stateful stages of *graphs* that one of *streams* uses."""
    stages = []
    for graph in graphs:
        for stage in graph.stages.values():
            is_used = any((app, graph.camera) in streams for app in stage.planned.applications)
            if stage.stateful and is_used:
                stages.append(stage)
    return stages


def _run_exports(
    stages: Sequence[Stage], dispatcher: FrameDispatcher, runner: UserOperatorRunner, wait_s: float
) -> dict[Stage, Outcome]:
    """Exports each stage on the thread that runs it, and waits up to *wait_s* for all of them.

    Returns their outcomes. Those that are still missing may be added by other threads later.
    """
    outcomes: dict[Stage, Outcome] = {}
    all_exported = threading.Event()

    def on_exported(stage: Stage, outcome: Outcome) -> None:
        outcomes[stage] = outcome
        if len(outcomes) == len(stages):
            all_exported.set()

    def start_exports() -> None:
        for stage in stages:
            export = partial(_export_step, stage.step)
            if stage.own:
                # Export on the operator's thread, ahead of its queue, which may be long: streams
                # migrate away from overloaded nodes.
                runner.interject(stage.thread, export, partial(on_exported, stage))
            else:
                on_exported(stage, run_call(export))

    if stages:
        dispatcher.post([start_exports])
        all_exported.wait(wait_s)
    return outcomes


def _export_failure_reason(outcome: Outcome | None, wait_s: float) -> str:
    error = None if outcome is None else outcome.error
    if error is None:
        reason = f"no state arrived within {wait_s:g} s"
    elif isinstance(error, EdgeError):
        reason = str(error)
    else:
        reason = f"{type(error).__name__}: {error}"
    return reason[:_MAX_REASON_LENGTH]


def states_of(bundle: StateBundle, now_ns: int) -> States:
    """Returns the states of *bundle* by their key.

    If the sender has another clock, the transfer is assumed to have taken no time.
    """
    age_ns = now_ns - bundle.taken_ns
    has_same_boot = bundle.boot != "" and bundle.boot == _boot_id()
    has_same_clock = has_same_boot and 0 <= age_ns < _MAX_TRANSIT_NS
    clock_offset_ns = 0 if has_same_clock else age_ns

    states: States = {}
    for state in bundle.states:
        shared_key = (state.camera, state.operator)
        app_keys: list[Key] = [(*shared_key, app) for app in state.apps]
        for key in app_keys or [shared_key]:
            states[key] = ReceivedState(state.state, clock_offset_ns, state.open_stays)
    return states


def import_states(
    states: States,
    cameras: Sequence[str],
    feeds: Mapping[str, CameraFeed],
    dispatcher: FrameDispatcher,
) -> dict[str, int]:
    """Imports *states* into those of *cameras* that wait for them, and starts these.

    Returns the number of states per camera. *dispatcher* polls *feeds*. Call it from another
    thread.
    """
    local_feeds = {camera: feeds[camera] for camera in cameras if camera in feeds}
    waiting_cameras: list[str] = []
    until_ns = time.monotonic_ns() + WAIT_NS

    def extend_waits() -> None:
        # States arrive a few cameras at a time, so every camera that still waits gets more time.
        for camera, feed in feeds.items():
            if feed.claim(until_ns) and camera in local_feeds:
                waiting_cameras.append(camera)

    def end_waits() -> None:
        for camera in waiting_cameras:
            local_feeds[camera].claim(until_ns=0)

    dispatcher.call(extend_waits, _CALL_TIMEOUT_S)
    for camera in local_feeds.keys() - waiting_cameras:
        log.warning(
            "camera %s starts without its earlier state: it arrived too late from the previous "
            "node",
            camera,
        )

    for camera in waiting_cameras:
        restore(local_feeds[camera].pipeline.graph, states)
    if waiting_cameras:
        dispatcher.call(end_waits, _CALL_TIMEOUT_S)
    return {camera: _state_count(states, camera) for camera in waiting_cameras}


def _state_count(states: States, camera: str) -> int:
    return sum(1 for state_camera, *_ in states if state_camera == camera)


def restore(graph: StageGraph, states: States, before: StageGraph | None = None) -> None:
    """Imports *states* into the new operators of *graph*, those that *before* lacks.

    An operator that rejects its state starts afresh, which is logged. So do all operators
    downstream of a restarted tracker, because its ids no longer match the counted ones.
    """
    if not _state_count(states, graph.camera):
        return
    inherited_stages = {stage for stage, _ in graph.common_stages(before)} if before else set()

    # The indices of the restarted trackers, and of all stages after them.
    stages_with_new_ids: set[int] = set()
    for stage in graph.stages.values():
        receives_new_ids = not stages_with_new_ids.isdisjoint(stage.inputs)
        if receives_new_ids:
            stages_with_new_ids.add(stage.index)
        if receives_new_ids or not stage.stateful or stage in inherited_stages:
            continue

        entry = _state_for(stage, graph.camera, states)
        was_restored = entry is not None and _restore_stage(stage, graph.camera, entry)
        if not was_restored and stage.planned.kind == "track":
            stages_with_new_ids.add(stage.index)


def _state_for(stage: Stage, camera: str, states: States) -> ReceivedState | None:
    """Returns the entry for one of the stage's applications, or else the one that serves all."""
    for app in stage.planned.applications:
        key = (camera, stage.planned.id, app)
        if key in states:
            return states[key]
    return states.get((camera, stage.planned.id))


def _restore_stage(stage: Stage, camera: str, received: ReceivedState) -> bool:
    """Imports a state into *stage*. If that fails, it restarts the stage and returns False."""
    import_state: Callable[[Any, int], None] | None = getattr(stage.start(), "import_state", None)
    try:
        if import_state is None:
            raise TypeError("the operator cannot import state")
        import_state(received.state, received.clock_offset_ns)
    except Exception as error:  # user code, with a state from another node
        log.warning("%s on %s starts without its earlier state: %s", stage.where, camera, error)
        stage.discard()
        stage.start()
        return False

    if isinstance(stage.step, ZoneCount):
        stage.step.stays.inherit(received.open_stays)
    stage.has_imported_state = True
    log.info("%s on %s continues with its earlier state", stage.where, camera)
    return True


@cache
def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _export_step(step: Step | None) -> tuple[bytes, OpenStays]:
    """Returns the state of *step*, an operator's instance, as msgpack, and its open stays.

    Raises UsageError, and any exception from user code.
    """
    export: Callable[[], Any] | None = getattr(step, "export_state", None)
    if export is None:
        raise UsageError("the operator cannot export its state")

    state = export()
    unsupported_part = _unsupported_part(state)
    if unsupported_part is not None:
        raise UsageError(f"its state holds {unsupported_part}, which is not plain data")

    data = msgspec.msgpack.encode(state)
    if len(data) > MAX_STATE_BYTES:
        raise UsageError(f"its state is larger than {MAX_STATE_BYTES} bytes")
    return data, step.stays.open_stays if isinstance(step, ZoneCount) else {}


def _unsupported_part(value: Any, depth: int = 0) -> str | None:
    """Describes the first part of *value* that is not plain data; None if there is none."""
    if depth > _MAX_DEPTH:
        return "tables nested too deeply"
    if value is None or type(value) in (bool, float, str, bytes):
        return None
    if type(value) is int:
        return None if -(1 << 63) <= value < (1 << 64) else "an integer beyond 64 bits"

    elements: Iterable[Any]
    if type(value) is list:
        elements = value
    elif isinstance(value, dict):
        if not all(type(key) in (str, int) for key in value):
            return "keys that are neither text nor integers"
        elements = value.values()
    else:
        return f"a value of type {type(value).__name__}"

    for element in elements:
        description = _unsupported_part(element, depth + 1)
        if description is not None:
            return description
    return None
