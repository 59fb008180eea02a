"""Compares states, and turns their lasting changes into events. A state is a boolean or a text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from edgesdk.graph.events import MAX_NAME_LENGTH, Event
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.state import StateV1, read_state
from edgesdk.values import plain

State = bool | str | None


class Equals:
    """Returns whether a text is one of *texts*; None while it is unknown."""

    def __init__(self, *, texts: Sequence[str]) -> None:
        self._texts = texts

    def step(self, value: object, info: FrameInfo) -> bool | None:
        if value is not None and not isinstance(value, str):
            raise ValueError(f"got {value!r:.60}; expected a text, or None for unknown")
        return None if value is None else value in self._texts


class _ChangesState(StateV1, frozen=True):
    reported: State


class StateChanges:
    """Reports a state once it has lasted for *after_ns*, if it differs from the last one."""

    def __init__(self, *, after_ns: int, initial: State, label: str | None) -> None:
        self._after_ns = after_ns
        self._label = label
        self._reported = initial
        self._current: tuple[State, int] | None = None  # with the incarnation
        self._since_ns = 0

    def export_state(self) -> dict[str, Any]:
        return {"v": 1, "reported": self._reported}

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        self._reported = read_state(state, _ChangesState).reported

    def step(self, value: Any, info: FrameInfo) -> list[Event]:
        state = plain(value)
        if state is not None and not isinstance(state, bool | str):
            raise ValueError(f"got {value!r:.60}; expected a boolean, a text, or None for unknown")
        if None not in (state, self._reported) and type(state) is not type(self._reported):
            raise ValueError(
                f"got {state!r:.60} after {self._reported!r:.60}; the states and initial must be "
                "all booleans or all texts"
            )
        if (state, info.incarnation) != self._current:
            self._current = state, info.incarnation
            self._since_ns = info.capture_mono_ns
        if state is None or info.capture_mono_ns - self._since_ns < self._after_ns:
            return []

        previous, self._reported = self._reported, state
        if previous is None:  # the first text is no change
            previous = False if isinstance(state, bool) else state
        if state == previous:
            return []
        return [Event(self._label_of(state), fields={"previous": self._label_of(previous)})]

    def _label_of(self, state: bool | str) -> str:
        if isinstance(state, str):  # a signal may have any text
            text = "".join(one if one.isprintable() else " " for one in state).strip()
        elif self._label is None:
            text = "on" if state else "off"
        else:
            text = self._label if state else f"not {self._label}"
        return text[:MAX_NAME_LENGTH] or "(empty)"
