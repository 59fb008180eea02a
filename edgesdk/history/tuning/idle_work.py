"""Runs a node's background work in a separate process, using idle CPU time.

It accepts or rejects score heads on trial, and measures ladders that are missing or were measured
on a different scene.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.config import Config, read_value, state_directory
from edgesdk.errors import EdgeError
from edgesdk.graph import Application
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.history.tuning.adaptation import judge_trials
from edgesdk.history.tuning.ladder import Excerpt, LadderSearch
from edgesdk.inference.discovery import excluding_remote_devices
from edgesdk.runtime import Node
from edgesdk.runtime.loader import decode_entries
from edgesdk.runtime.node_spec import resolve
from edgesdk.runtime.pipeline.ladders import write_ladders
from edgesdk.support.time_units import HOUR

log = logging.getLogger(__name__)

_MAX_FRAMES = 600


def renew_ladders(root: Path, config: Config) -> None:
    """Measures the ladders that the applications of *config* lack, and those of cameras whose scene
    has changed, on the last hour of recordings in *root*.
    """
    archive = Archive(root)
    state = state_directory(config.node)
    now = time.time_ns()
    for placement in resolve(config, standing=True).placements:
        app = placement.application
        if app.accuracy >= 1 or app.exact:
            continue

        for camera in placement.cameras:
            if camera not in config.cameras:
                continue

            @contextmanager
            def open_node(compared: Application[Any], camera: str = camera) -> Iterator[Node]:
                machine = Config(node=config.node)
                excerpt = Excerpt(archive, _MAX_FRAMES)
                span = now - HOUR, now
                with replay_node(excerpt, [compared], [camera], *span, config=machine) as node:
                    yield node

            search = LadderSearch(app, camera, open_node, config.node, _MAX_FRAMES)
            try:
                with excluding_remote_devices(config.stays_on_node(camera)):
                    if not search.is_done():
                        write_ladders(state, camera, search.run())
            except (EdgeError, OSError) as error:
                log.info("%s has no new ladder: %s", camera, error)


def run(request: bytes) -> None:
    """Runs all idle work. *request* has the history folder, a configuration without applications,
    and their encoded entries."""
    kind = tuple[bytes, Config, str]
    folder, config, entries = msgspec.msgpack.decode(request, type=kind, dec_hook=read_value)
    root = Path(os.fsdecode(folder))
    judge_trials(root, config)
    renew_ladders(root, msgspec.structs.replace(config, apps=decode_entries(entries)))
