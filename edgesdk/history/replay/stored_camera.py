"""Reads what the history has of one camera's frames, for a replay with its present settings."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import Kind, Source
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.replay.rotations import Rotations
from edgesdk.history.replay.updates import UpdatedValues
from edgesdk.history.store.blank_history import BlankHistory
from edgesdk.runtime.pipeline.feed.signals import SIGNALS_KEY, SignalValues
from edgesdk.runtime.pipeline.score_heads import ScoreHeads
from edgesdk.runtime.pipeline.services import Replay, Start
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.runtime.pipeline.tracking import NO_TOTALS_KEY, RESTART_KEY
from edgesdk.support.durations import format_time
from edgesdk.support.records import Provenance
from edgesdk.support.time_units import HOUR, SECOND

_SIGNAL_REACH_S = 1.0
_SAME_CLOCK_NS = 30 * SECOND  # a larger change between the two clocks is a reboot
_GATE_AREAS = ("zone", "ignore", "ignore_until_entered")


class StoredCamera(BlankHistory, Replay):
    """Reads the *folder* of a camera, whichever name a method is given. It stores nothing.

    Frames have the updates and the rotation of their time, unless :meth:`follow` is called.

    Attributes:
        values: Its stored values.
    """

    def __init__(self, folder: Path) -> None:
        self.values = UpdatedValues(folder)
        self._folder = folder
        self._rotations: Rotations | None = None
        self._has_areas_on_pixels = False
        self._guessed_until_ns = 0
        self._kind: Kind | None = None

    def follow(self, graph: StageGraph, source: Source | None, heads: ScoreHeads | None) -> None:
        """Applies the rotation of the camera's present *source*, and its update in *heads*."""
        self._kind = None if source is None else source.kind
        if heads is not None:
            self.values.follow(graph, heads)
        self._rotations = Rotations(self._folder, source)
        self._has_areas_on_pixels = any(map(_may_have_area, graph.stages.values()))

    def add_rows(self, rows: NDArray[np.void]) -> None:
        """Prepares for the frames in *rows* (SELECTED_ROW), before they are replayed."""
        if self._rotations is not None:
            self._rotations.add(rows)

    def notes(self, camera: str) -> list[str]:
        """Says why the replay of the frames so far may differ from the live run of *camera*."""
        notes = []
        if self._rotations is not None and self._rotations.until_ns:
            note = (
                f"the video of {camera} until {format_time(self._rotations.until_ns)} has another "
                "rotation; the present lines and zones were rotated to match it"
            )
            if self._has_areas_on_pixels:
                note += ", but not the areas of gates, crops and custom operators"
            notes.append(note)
        if self._rotations is not None and self._rotations.unknown_until_ns:
            until = format_time(self._rotations.unknown_until_ns)
            notes.append(
                f"the video of {camera} until {until} does not say its rotation; if rotate has "
                "changed since then, the present lines and zones do not match it"
            )
        if self._guessed_until_ns:
            notes.append(
                f"the restarts of {camera} until {format_time(self._guessed_until_ns)} were not "
                "recorded; objects that were in view at one may be counted differently"
            )
        return notes

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None:
        return self.values.gate(operator, (info.incarnation, info.sequence), info.capture_utc_ns)

    def is_blank(self, camera: str, info: FrameInfo) -> bool:
        return True

    def value_key(self, camera: str, operator: str, info: FrameInfo) -> str:
        return self.values.key_of(operator, (info.incarnation, info.sequence), info.capture_utc_ns)

    def rotation(self, camera: str, info: FrameInfo) -> int:
        return 0 if self._rotations is None else self._rotations.degrees.get(info.incarnation, 0)

    def signals(self, camera: str, info: FrameInfo) -> SignalValues:
        """A frame that was not sampled live has the values on which its neighbours agree."""
        reach = math.ceil(_SIGNAL_REACH_S * max(info.frame_rate or 0, 1))
        earlier, later = self.values.values_around(SIGNALS_KEY, info, reach)
        if not isinstance(earlier, dict) or not isinstance(later, dict):
            return {}
        return {name: value for name, value in earlier.items() if later.get(name) == value}

    def start_between(self, camera: str, earlier: FrameInfo, later: FrameInfo) -> Start:
        has_restarted = self._noted_between(RESTART_KEY, earlier, later)
        if has_restarted is None:
            return self._guessed_start(earlier, later)
        if not has_restarted:
            return Start.RECONNECTION
        lacks_totals = self._noted_between(NO_TOTALS_KEY, earlier, later)
        return Start.RESTART_WITHOUT_TOTALS if lacks_totals else Start.RESTART

    def _noted_between(self, key: str, earlier: FrameInfo, later: FrameInfo) -> bool | None:
        """Returns whether *key* is true of any incarnation since *earlier*; None if unknown."""
        incarnations = range(earlier.incarnation + 1, later.incarnation + 1)
        # An incarnation's first frames may lack video, or have been skipped.
        times_ns = earlier.capture_utc_ns, later.capture_utc_ns - HOUR, later.capture_utc_ns
        decisions = {self.values.decision_in(key, incarnations, time_ns) for time_ns in times_ns}
        return None if decisions == {None} else True in decisions

    def _guessed_start(self, earlier: FrameInfo, later: FrameInfo) -> Start:
        """Tells a restart from the frames' numbers, for releases up to 0.7, which noted none."""
        has_begun_again = later.sequence <= earlier.sequence
        if self._kind is Kind.RING:
            # The numbers are the writer's, so they usually go on while the node restarts.
            self._guessed_until_ns = max(self._guessed_until_ns, later.capture_utc_ns)
            clock_change_ns = _clock_offset_ns(later) - _clock_offset_ns(earlier)
            has_restarted = not has_begun_again or abs(clock_change_ns) > _SAME_CLOCK_NS
        else:
            has_restarted = has_begun_again

        if not has_restarted:
            return Start.RECONNECTION
        return Start.RESTART_WITHOUT_TOTALS if self._kind is Kind.FILE else Start.RESTART

    def keep(
        self,
        camera: str,
        operator: str,
        info: FrameInfo,
        values: Sequence[Any],
        provenance: Sequence[Provenance],
    ) -> None:
        pass

    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None:
        pass

    def close(self) -> None:
        """Closes the files, which later calls open again."""
        self.values.close()


def _may_have_area(stage: Stage) -> bool:
    """Returns whether *stage* may depend on positions in the frame that cannot be rotated."""
    if stage.own or stage.planned.kind in ("crop", "zone"):
        return True
    return stage.planned.kind == "gate" and any(map(stage.planned.params.get, _GATE_AREAS))


def _clock_offset_ns(info: FrameInfo) -> int:
    return info.capture_utc_ns - info.capture_mono_ns
