"""Migrates the state of stateful operators between nodes, together with their stream.

State is JSON-compatible data or bytes. A custom operator can migrate if its state is a dict of such
data, or if its class has ``export_state()`` and ``import_state(state)``, as the built-in operators
do. Other operators start afresh, which is reported to the caller.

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
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.graph.plan import Step
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner, run_call
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.pipeline.stages import Stage, StageGraph

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed
    from edgesdk.runtime.pipeline.dispatcher import FrameDispatcher

log = logging.getLogger(__name__)

MAX_STATE_BYTES = 64 << 10
"""Per operator, as msgpack."""

_MAX_BYTES = 768 << 10  # per transfer; a request holds 1 MiB
_MAX_DEPTH = 16
_WAIT_S = 4.0
_IN_FLIGHT_S = 3.0
WAIT_NS = 10_000_000_000
"""How long a camera waits for announced states."""

# an older timestamp indicates a different clock, regardless of the boot id
_TRANSIT_NS = 60_000_000_000

Key = tuple[str, ...]
"""A camera and an operator's id, which is the same on every node; then an application, unless the
state serves all."""

States = dict[Key, tuple[Any, int]]
"""States, and by how much this node's clock is ahead of the one in their times, in ns."""


class OperatorState(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of one operator on one camera.

    *apps* use this instance of the operator: isolated applications each have their own. Earlier
    releases send none, and their state serves all applications.
    """

    camera: str
    operator: str
    name: str = ""
    state: Any = None
    apps: tuple[str, ...] = ()


class NotMoved(msgspec.Struct, frozen=True, kw_only=True):
    """Names an operator that starts without its state, and the reason."""

    camera: str
    operator: str
    name: str
    why: str


class StateBundle(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the exported states of some streams of *cameras*, taken at *taken_ns*
    (CLOCK_MONOTONIC).

    *boot* identifies the machine's boot; agents with the same one share that clock.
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

    dispatcher.call(pause, _WAIT_S)
    end = time.monotonic() + _IN_FLIGHT_S
    while any(feed.pipeline.open_tasks for feed in local_feeds) and time.monotonic() < end:
        time.sleep(0.005)


def export_states(
    graphs: Iterable[StageGraph],
    streams: Sequence[tuple[str, str]],
    dispatcher: FrameDispatcher,
    runner: UserOperatorRunner,
    wait_s: float = _WAIT_S,
) -> StateBundle:
    """Returns the states of *streams* (application, camera), taken between two frames.

    *graphs* are those running on *dispatcher*, and *runner* calls their custom operators. Call it
    from another thread; the streams keep running. An operator whose step lasts longer than *wait_s*
    is not exported.
    """
    stateful = [
        (graph.camera, stage)
        for graph in graphs
        for stage in graph.stages.values()
        if stage.stateful
        and any((app, graph.camera) in streams for app in stage.planned.applications)
    ]
    taken_ns = time.monotonic_ns()
    outcomes: dict[int, Outcome] = {}
    all_there = threading.Event()

    def keep(index: int, outcome: Outcome) -> None:
        outcomes[index] = outcome
        if len(outcomes) == len(stateful):
            all_there.set()

    def ask() -> None:
        for index, (_, stage) in enumerate(stateful):
            done = partial(keep, index)
            export = partial(_export_step, stage.step)
            if stage.own:
                # Export on the operator's thread, ahead of its queue, which may be long: streams
                # migrate away from overloaded nodes.
                runner.interject(stage.thread, export, done)
            else:
                done(run_call(export))

    if stateful:
        dispatcher.post([ask])
        all_there.wait(wait_s)
    states: list[OperatorState] = []
    not_moved: list[NotMoved] = []
    remaining_bytes = _MAX_BYTES
    for index, (camera, stage) in enumerate(stateful):
        identity = {"camera": camera, "operator": stage.planned.id, "name": stage.planned.name}
        outcome = outcomes.get(index)
        if outcome is None or outcome.values is None:
            error = None if outcome is None else outcome.error
            reason = (
                str(error) if isinstance(error, EdgeError) else f"{type(error).__name__}: {error}"
            )
            reason = f"no state arrived within {wait_s:g} s" if error is None else reason
            not_moved.append(NotMoved(**identity, why=reason[:200]))
            continue
        (data,) = outcome.values
        if len(data) > remaining_bytes:
            not_moved.append(
                NotMoved(**identity, why="too many states are being transferred at once")
            )
            continue
        remaining_bytes -= len(data)
        apps = tuple(sorted(stage.planned.applications))
        states.append(OperatorState(**identity, state=msgspec.msgpack.decode(data), apps=apps))
    cameras = sorted({camera for _, camera in streams})
    return StateBundle(
        states=states, anew=not_moved, cameras=cameras, taken_ns=taken_ns, boot=_boot()
    )


def states_of(bundle: StateBundle, now_ns: int) -> States:
    """Returns the states of *bundle* by their key. If the sender has another clock, the transfer is
    assumed to have taken no time.
    """
    clock_offset_ns = now_ns - bundle.taken_ns
    if bundle.boot == _boot() != "" and 0 <= clock_offset_ns < _TRANSIT_NS:
        clock_offset_ns = 0
    states: States = {}
    for state in bundle.states:
        key = state.camera, state.operator
        keys: list[Key] = [(*key, app) for app in state.apps]
        states |= dict.fromkeys(keys or [key], (state.state, clock_offset_ns))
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
    claimed: list[str] = []
    until = time.monotonic_ns() + WAIT_NS

    def claim() -> None:
        # States arrive a few cameras at a time, so every camera that still waits gets more time.
        claimed.extend(c for c, feed in feeds.items() if feed.claim(until) and c in local_feeds)

    dispatcher.call(claim, _WAIT_S)
    for camera in local_feeds.keys() - claimed:
        log.warning(
            "camera %s starts without its earlier state: it arrived too late from the previous "
            "node",
            camera,
        )
    for camera in claimed:
        restore(local_feeds[camera].pipeline.graph, states)
    if claimed:
        dispatcher.call(lambda: [local_feeds[camera].claim(0) for camera in claimed], _WAIT_S)
    return {camera: sum(key[0] == camera for key in states) for camera in claimed}


def restore(graph: StageGraph, states: States, before: StageGraph | None = None) -> None:
    """Imports *states* into the new operators of *graph*, those that *before* lacks.

    An operator that rejects its state starts afresh, which is logged. So do all operators
    downstream of a restarted tracker, because its ids no longer match the counted ones.
    """
    if not any(key[0] == graph.camera for key in states):
        return
    go_on = {stage.index for stage, _ in graph.shared(before)} if before else set()
    renamed: set[int] = set()
    for stage in graph.stages.values():
        follows_renamed = not renamed.isdisjoint(stage.inputs)
        if follows_renamed:
            renamed.add(stage.index)
        if not stage.stateful or stage.index in go_on:
            continue
        key = graph.camera, stage.planned.id
        keys = [(*key, app) for app in stage.planned.applications]
        received = next(
            (states[candidate] for candidate in keys if candidate in states), states.get(key)
        )
        was_restored = (
            received is not None
            and not follows_renamed
            and _restore_one(stage, graph.camera, *received)
        )
        if not was_restored and stage.planned.kind == "track":
            renamed.add(stage.index)


def _restore_one(stage: Stage, camera: str, state: Any, ahead_ns: int) -> bool:
    take_over: Callable[[Any, int], None] | None = getattr(stage.start(), "import_state", None)
    try:
        if take_over is None:
            raise TypeError("the operator cannot import state")
        take_over(state, ahead_ns)
    except Exception as error:  # user code, with a state from another node
        log.warning("%s on %s starts without its earlier state: %s", stage.where, camera, error)
        stage.discard()
        stage.start()
        return False
    stage.has_imported_state = True
    log.info("%s on %s continues with its earlier state", stage.where, camera)
    return True


@cache
def _boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def _export_step(step: Step | None) -> bytes:
    """Returns the state of *step* as msgpack. Raises UsageError, and any exception from
    user code.
    """
    export: Callable[[], Any] | None = getattr(step, "export_state", None)
    if export is None:
        raise UsageError("the operator cannot export its state")
    state = export()
    kind = _not_plain(state)
    if kind is not None:
        raise UsageError(f"its state holds {kind}, which is not plain data")
    data = msgspec.msgpack.encode(state)
    if len(data) > MAX_STATE_BYTES:
        raise UsageError(f"its state is larger than {MAX_STATE_BYTES} bytes")
    return data


def _not_plain(value: Any, depth: int = 0) -> str | None:
    """Names what in *value* cannot be sent to another node as plain data; None if all of it can."""
    if depth > _MAX_DEPTH:
        return "tables nested too deeply"
    if value is None or type(value) in (bool, float, str, bytes):
        return None
    if type(value) is int:
        return None if -(1 << 63) <= value < 1 << 64 else "an integer beyond 64 bits"
    if type(value) is list:
        return next((k for v in value if (k := _not_plain(v, depth + 1))), None)
    if isinstance(value, dict):
        if not all(type(key) in (str, int) for key in value):
            return "keys that are neither text nor integers"
        return next((k for v in value.values() if (k := _not_plain(v, depth + 1))), None)
    return f"a value of type {type(value).__name__}"
