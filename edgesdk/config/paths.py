"""Resolves the paths of a configuration."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.config.schema import CameraConfig, Config, NodeConfig

CLOCK_FILE = "history-clock.json"
SITE_FOLDER = "site"
"""The folder in a node's state for shared cameras, and the keys of ``invite --config``."""


def places_file(node: NodeConfig) -> Path:
    """Returns the database of the node's places, which exists once it has had one."""
    return state_directory(node) / "places.sqlite"


def state_directory(config: NodeConfig) -> Path:
    """Returns ``[node] state``, or ``$XDG_STATE_HOME/edgesdk``; does not create it."""
    if config.state:
        return Path(config.state)
    home = os.environ.get("XDG_STATE_HOME", "")
    base = Path(home) if os.path.isabs(home) else Path.home() / ".local" / "state"
    return base / "edgesdk"


def join_paths(config: Config, directory: Path) -> Config:
    """Returns *config* with its relative paths joined to *directory*."""

    def joined(table: Any, *fields: str) -> Any:
        paths = {name: getattr(table, name) for name in fields if table is not None}
        resolved = {
            n: str(directory / Path(p).expanduser()) for n, p in paths.items() if p is not None
        }
        return msgspec.structs.replace(table, **resolved) if resolved else table

    def joined_camera(camera: CameraConfig) -> CameraConfig:
        signals = {name: joined(signal, "mqtt_ca") for name, signal in camera.signals.items()}
        return replace(camera, uri=_joined_source(camera.uri, directory), signals=signals)

    replace = msgspec.structs.replace
    cameras = config.cameras.items()
    apps = config.apps.items()
    return replace(
        config,
        node=joined(config.node, "state", "cache"),
        web=joined(config.web, "certificate", "key"),
        results=joined(config.results, "out"),
        cameras={name: joined_camera(camera) for name, camera in cameras},
        apps={n: replace(a, app=joined_application(a.app, directory)) for n, a in apps},
        cluster=joined(config.cluster, "bundle", "authority"),
        serve=joined(config.serve, "authority", "mqtt_ca"),
        history=joined(config.history, "path"),
        home_assistant=joined(config.home_assistant, "mqtt_ca"),
    )


def _joined_source(uri: str, directory: Path) -> str:
    if uri.startswith("file:"):
        path = uri.removeprefix("file:")
        return uri if path.startswith("/") else f"file:{directory / path}"
    if re.match(r"[A-Za-z][A-Za-z0-9+.-]*:", uri) or uri.startswith(("/", "~")):
        return uri
    return str(directory / uri)


def joined_application(app: str, directory: Path) -> str:
    """Returns the address *app* with its file, if any, joined to *directory*."""
    place, _, name = app.rpartition(":")
    return f"{directory / place}:{name}" if place.endswith(".py") else app
