"""Stores since when each line has had its place and its ground, which its results do not say.

Reports tell from this when their figures changed their meaning. Times are Unix seconds.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import read_dispensable_document

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.runtime import Node

LINE_VERSIONS_FILE = "line-versions.json"

_FORMAT = 1
_MAX_VERSIONS = 50  # of one line

Rows = Sequence[Sequence[float]]
LineChange = tuple[int, Literal["reversed", "ground"]]


class LineVersion(msgspec.Struct, frozen=True):
    """Holds the *points* and the *ground* of a line from *since_s* on, which is 0 if it is unknown.
    A line that was removed has no points."""

    since_s: int
    points: list[list[float]] = []
    ground: list[list[float]] = []


CameraLines = dict[str, list[LineVersion]]
"""The versions of a camera's lines, the oldest first, by ``APPLICATION.OUTPUT``."""


class _VersionsFile(msgspec.Struct):
    schema: int = _FORMAT
    cameras: dict[str, CameraLines] = {}


def read_line_versions(state: Path) -> dict[str, CameraLines] | None:
    """Returns the lines by camera; None if none were noted yet. Raises UsageError."""
    stored = read_dispensable_document(state / LINE_VERSIONS_FILE, _VersionsFile, _FORMAT)
    return None if stored is None else stored.cameras


def changes_of(versions: Sequence[LineVersion]) -> list[LineChange]:
    """Returns when a line's directions or speeds got another meaning."""
    changes: list[LineChange] = []
    for old, new in pairwise(version for version in versions if version.points):
        if is_reversed(old.points, new.points):
            changes.append((new.since_s, "reversed"))
        if old.ground and new.ground and old.ground != new.ground:
            changes.append((new.since_s, "ground"))
    return changes


def placed_at(versions: Sequence[LineVersion]) -> int:
    """Returns since when a line has had its last points; 0 if that is unknown."""
    since_s = 0
    for version in reversed(versions):
        if version.points != versions[-1].points:
            break
        since_s = version.since_s
    return since_s


def is_reversed(old: Rows, new: Rows) -> bool:
    """Returns whether the line *new* points more against the line *old* than along it."""
    return sum((old[1][axis] - old[0][axis]) * (new[1][axis] - new[0][axis]) for axis in (0, 1)) < 0


def _note_lines(lines: CameraLines, plan: ExecutionPlan, camera: str, now_s: int) -> None:
    apps = plan.applications_on(camera)
    present = {name: LineVersion(now_s) for name in lines if name.partition(".")[0] in apps}
    for app in apps:
        for output, index in plan.outputs[app, camera].items():
            if (operator := plan.operators[index]).counts == "line":
                rows = operator.params["line"], operator.params.get("ground", ())
                points, ground = ([list(row) for row in one] for one in rows)
                present[f"{app}.{output}"] = LineVersion(now_s, points, ground)

    for name, version in present.items():
        versions = lines.get(name, [])
        if not versions or msgspec.structs.replace(versions[-1], since_s=now_s) != version:
            lines[name] = [*versions, version][-_MAX_VERSIONS:]


class LineVersionRecorder(NodeService):
    """Notes the lines of *node* in its folder *state*, whenever its work changes."""

    def __init__(self, node: Node, state: Path) -> None:
        self._node = node
        self._state = state
        self._loop = BackgroundLoop("versions of lines", self._record, lambda: None)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: a reload is a change of work too."""

    def work_changed(self) -> None:
        self._loop.wake()

    def close(self) -> None:
        self._loop.stop()

    def _record(self) -> None:
        plan = self._node.plan
        stored = read_line_versions(self._state)
        cameras = {camera: dict(lines) for camera, lines in (stored or {}).items()}
        now_s = 0 if stored is None else int(time.time())
        for camera in plan.cameras if plan else ():
            assert plan is not None
            _note_lines(cameras.setdefault(camera, {}), plan, camera, now_s)
        if cameras != stored:
            data = msgspec.json.encode(_VersionsFile(cameras=cameras))
            write_atomically(self._state / LINE_VERSIONS_FILE, data, mode=0o600)
