"""Selects cameras with a query: ``where`` in ``[apps.NAME]``, and ``--where`` in a cluster."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.history.sql.query import CameraRow, QueryResult, ask, lacks_results
from edgesdk.runtime.node_spec import node_name
from edgesdk.runtime.video_probe import VideoProbe, VideoProperties

log = logging.getLogger(__name__)

Cameras = tuple[str, ...]

_BLANKS_AND_COMMENTS = re.compile(r"\s+|--[^\n]*|/\*.*?\*/", re.DOTALL)
_STATEMENT = re.compile(r"(?P<brackets>[ (]*)(?:SELECT|WITH|FROM|VALUES)\b", re.IGNORECASE)
_VIDEO = re.compile(r"\b(?:width|height|fps|codec)\b", re.IGNORECASE)


def choose_cameras(
    config: Config,
    before: Mapping[str, Cameras],
    *,
    strict: bool = False,
    probe: VideoProbe | None = None,
) -> dict[str, Cameras]:
    """Returns the cameras of each application that has a ``where``; see :func:`select_cameras`.

    If the query fails or names an unknown camera, that is logged and the result in *before* is
    kept; with *strict*, UsageError is raised instead, unless the query only lacks results so far.
    Without a *probe*, video properties are NULL.
    """
    chosen = {}
    for name, app in config.apps.items():
        if app.where is None:
            continue
        try:
            rows = camera_rows(
                config, node_name(config.node), probe if needs_video(app.where) else None
            )
            selected = select_cameras(config, app.where, rows)
            if unknown := selected - config.cameras.keys():
                raise UsageError(f"there is no camera {min(unknown)}")
            chosen[name] = tuple(camera for camera in config.cameras if camera in selected)
        except UsageError as error:
            if strict and not (config.history and lacks_results(str(error))):
                raise UsageError(f"where: {error}") from None
            chosen[name] = before.get(name, ())
            log.warning("apps.%s.where: %s", name, error)
    return chosen


def needs_video(where: str) -> bool:
    """Returns whether *where* names a video property, which may take seconds to measure."""
    return _VIDEO.search(where) is not None


def camera_rows(config: Config, node: str, probe: VideoProbe | None) -> list[CameraRow]:
    """Returns the cameras of *config* as rows of the table ``cameras``."""
    uris = {name: camera.uri for name, camera in config.cameras.items()}
    video = {} if probe is None else probe.properties(uris)
    return [
        CameraRow(name, camera.place, node, *video.get(name, VideoProperties()))
        for name, camera in config.cameras.items()
    ]


def select_cameras(
    config: Config,
    where: str,
    own: Sequence[CameraRow],
    others: Callable[[], Sequence[CameraRow]] = tuple,
) -> set[str]:
    """Returns the names that *where* selects for the node with the cameras *own*.

    *where* is a condition on the table ``cameras``, or a SELECT whose first column has the names.
    It also sees the results in *config*'s history. *others* returns the rest of the cluster's
    cameras. Rows whose column ``node`` names another node are ignored. Raises UsageError.
    """
    if not own:
        return set()
    results = Path(config.history.path) if config.history else ()
    remote = others() if re.search(r"\bcameras\b", where, re.IGNORECASE) else ()
    where, result = _ask_where(results, where, [*own, *remote])
    columns = [column.lower() for column in result.columns]
    if "node" in columns[1:]:
        node_column = columns.index("node", 1)
        return {str(row[0]) for row in result.rows if row[node_column] == own[0].node}
    names = {row.name for row in own}
    if any(row.name in names for row in remote):
        # A name without a node must not select a camera for its namesake's properties.
        distinct = [row for row in remote if row.name not in names]
        result = ask(results, where, cameras=[*own, *distinct])
    return {str(row[0]) for row in result.rows}


def _ask_where(
    results: Path | Sequence[Path], where: str, cameras: Sequence[CameraRow]
) -> tuple[str, QueryResult]:
    """Returns the statement that *where* stands for, and its result. Raises UsageError."""
    start = _STATEMENT.match(_BLANKS_AND_COMMENTS.sub(" ", where))
    if start and "(" not in start["brackets"]:
        return where, ask(results, where, cameras=cameras)

    # "(SELECT" begins a union of statements, or a condition. Only the former yields names.
    if start:
        with suppress(UsageError):
            result = ask(results, where, cameras=cameras)
            if not any(isinstance(row[0], bool) for row in result.rows):
                return where, result

    # The user's own SQL: `ask` accepts a single SELECT that can read nothing but these tables.
    statement = f"SELECT name, node FROM cameras WHERE (\n{where}\n)"
    return statement, ask(results, statement, cameras=cameras)
