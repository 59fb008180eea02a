"""Advises on saved lines that lie where they cannot count."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from edgesdk.graph.counting.paths import PathRecorder
from edgesdk.graph.counting.placement import line_advice
from edgesdk.node.paths.live_trail import counters_of, trail_frame
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.problems import NodeProblem, OpenProblems

if TYPE_CHECKING:
    from edgesdk.graph.plan import PlannedOperator
    from edgesdk.runtime import Node
    from edgesdk.runtime.delivery.results import FrameResult
    from edgesdk.runtime.pipeline.stages import Stage

log = logging.getLogger(__name__)

_KEPT_PATHS = 60
_CHECK_S = 15.0
_LAST_CHECK_S = 2.0
_CHECK_S_PER_LINE = 1.0  # so that many lines take no larger share of the CPU


@dataclass
class _Stream:
    """Holds the paths since its *lines* were last edited, and the *advice* on those, by name."""

    lines: dict[str, PlannedOperator]
    recorder: PathRecorder = field(default_factory=lambda: PathRecorder(_KEPT_PATHS))
    advice: dict[str, str] = field(default_factory=dict)
    is_checked: bool = False


class LineMonitor(NodeService):
    """Follows the tracks at the lines of *node*. Thread-safe."""

    outlives_node = True  # a short run gets its advice at the end

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._streams: dict[tuple[str, str, str], _Stream] = {}  # by camera, application and line
        self._problems = OpenProblems(log)
        self._loop = BackgroundLoop(
            "line advice", self._check, self._interval_s, on_stop=self._check
        )
        node.result_store.listeners.append(self._on_result)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: each change of the work is a change of the lines."""

    def work_changed(self) -> None:
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop(_LAST_CHECK_S)

    def problems(self) -> Sequence[NodeProblem]:
        return self._problems.current

    def advice_on(self, camera: str) -> dict[str, str]:
        """Returns the advice on each line of *camera* that has some, by the line's name."""
        with self._lock:
            streams = [stream for key, stream in self._streams.items() if key[0] == camera]
        return {name: text for stream in streams for name, text in stream.advice.items()}

    def _on_result(self, result: FrameResult) -> None:
        by_input: dict[tuple[int, ...], dict[str, Stage]] = {}
        for name, counter in counters_of(result).items():
            # What a condition leaves out would pass for misses.
            if counter.planned.counts == "line" and not counter.has_condition:
                by_input.setdefault(counter.inputs, {})[name] = counter

        for counters in by_input.values():
            first = next(iter(counters))
            frame = trail_frame(result, counters[first])
            is_whole = counters[first].inputs[0] == counters[first].tracker
            estimates = frame.context.estimates
            objects = (
                estimates.values()
                if is_whole and estimates
                else frame.context.estimates_of(frame.tracks)
            )
            with self._lock:
                stream = self._stream((result.record.camera, result.record.app, first), counters)
                stream.recorder.add(frame, objects)
                stream.is_checked &= not objects
                for name in counters:
                    stream.recorder.note_counts(name, (result.values or {})[name])

    def _stream(self, key: tuple[str, str, str], counters: dict[str, Stage]) -> _Stream:
        lines = {name: counter.planned for name, counter in counters.items()}
        stream = self._streams.get(key)
        if stream is None or (stream.lines != lines and _ids(stream.lines) != _ids(lines)):
            if stream is not None or not self._streams:  # a further one waits for the next check
                self._loop.wake()
            stream = self._streams[key] = _Stream(lines)
        stream.lines = lines
        return stream

    def _interval_s(self) -> float | None:
        with self._lock:
            line_count = sum(len(stream.lines) for stream in self._streams.values())
        return max(_CHECK_S, _CHECK_S_PER_LINE * line_count) if line_count else None

    def _check(self) -> None:
        with self._lock:
            self._streams = {key: one for key, one in self._streams.items() if self._runs(key, one)}
            streams = dict(self._streams)

        problems = []
        for (camera, *_), stream in streams.items():
            if not stream.is_checked:
                self._advise(stream)
            for name, advice in stream.advice.items():
                text = f"line {name!r} of camera {camera} {advice}"
                problems.append(NodeProblem("configuration", f"{camera}/{name}", text))
        self._problems.update(dict.fromkeys(problems))

    def _runs(self, key: tuple[str, str, str], stream: _Stream) -> bool:
        camera, app, _ = key
        plan = self._node.plan
        if plan is None:
            return True
        outputs = plan.outputs.get((app, camera), {})
        running = {name: plan.operators[outputs[name]] for name in stream.lines if name in outputs}
        return _ids(running) == _ids(stream.lines)

    def _advise(self, stream: _Stream) -> None:
        with self._lock:
            paths = stream.recorder.paths()
            stream.is_checked = all(path.has_end for path in paths)
        advice = {}
        for name, line in stream.lines.items():
            params = line.params
            shape = params["line"], name, params["anchor"], params["margin"]
            if text := line_advice(paths, *shape, had_advice=name in stream.advice):
                advice[name] = text
        stream.advice = advice


def _ids(lines: dict[str, PlannedOperator]) -> dict[str, str]:
    return {name: line.id for name, line in lines.items()}
