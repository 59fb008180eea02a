"""Selects an application's cameras with a query: ``where`` in ``[apps.NAME]``."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.history.archive import Archive
from edgesdk.history.query import ask, lacks_results

log = logging.getLogger(__name__)

Cameras = tuple[str, ...]


def choose_cameras(
    config: Config, before: Mapping[str, Cameras], *, strict: bool = False
) -> dict[str, Cameras]:
    """Returns the cameras of each application that has a ``where``: the names in the query's first
    column.

    The query runs over the table ``cameras`` (``name``, ``place``) and the stored results. If it
    fails or names an unknown camera, that is logged and the result in *before* is kept; with
    *strict*, UsageError is raised instead, unless the query only lacks results so far.
    """
    cameras = [(name, camera.place) for name, camera in config.cameras.items()]
    results = Archive(Path(config.history.path)).results() if config.history else []
    chosen = {}
    for name, app in config.apps.items():
        if app.where is None:
            continue
        try:
            found = {str(row[0]) for row in ask(results, app.where, cameras=cameras).rows}
            if unknown := found - config.cameras.keys():
                raise UsageError(f"there is no camera {min(unknown)}")
            chosen[name] = tuple(camera for camera in config.cameras if camera in found)
        except UsageError as error:
            if strict and not (config.history and lacks_results(str(error))):
                raise UsageError(f"where: {error}") from None
            chosen[name] = before.get(name, ())
            log.warning("apps.%s.where: %s", name, error)
    return chosen
