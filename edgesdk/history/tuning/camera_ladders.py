"""Measures and stores an application's ladders on one camera, from a video or its recordings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from edgesdk.capture import Kind, parse_source
from edgesdk.config import ApplicationConfig, Config, state_directory
from edgesdk.graph import Application
from edgesdk.graph.ladders import Ladder
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.location import history_root
from edgesdk.history.tuning.ladder import Excerpt, LadderSearch
from edgesdk.runtime import Node
from edgesdk.runtime.loader import load_entry
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.runtime.pipeline.ladders import check_ladders, write_ladders


def measure_ladders(
    settings: Config,
    application: str,
    camera: str,
    source: str | tuple[int, int],
    frames: int,
    *,
    history: Path | None = None,
    full: bool = False,
    params: Mapping[str, object] | None = None,
    progress: Progress = no_progress,
) -> tuple[dict[str, Ladder], Path]:
    """Returns the ladders of *application* on up to *frames* frames, and the file that has them.

    source: a URI, or a time range of the camera's recordings in UTC nanoseconds.
    full: see :meth:`LadderSearch.run`. Raises EdgeError.
    """
    state = state_directory(settings.node)
    check_ladders(state)  # before minutes of measuring
    # Use only [node]; the file's cameras, applications and sinks must not run.
    machine = Config(node=settings.node)
    if isinstance(source, str) and parse_source(source).kind is Kind.FILE and "pace=" not in source:
        source += "&pace=fast" if "?" in source else "?pace=fast"  # process every frame

    @contextmanager
    def open_node(compared: Application[Any]) -> Iterator[Node]:
        if isinstance(source, str):
            yield Node([compared], {camera: source}, config=machine, frames=frames)
            return
        excerpt = Excerpt(Archive(history_root(settings, history)), frames)
        with replay_node(excerpt, [compared], [camera], *source, config=machine) as node:
            yield node

    loaded = load_entry(None, ApplicationConfig(app=application, params=dict(params or {})))
    ladders = LadderSearch(loaded, camera, open_node, settings.node, frames, progress).run(
        full=full
    )
    return ladders, write_ladders(state, camera, ladders)
