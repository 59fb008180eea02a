"""Prepares the node of one application and one source, which reads and keeps no files."""

from __future__ import annotations

import copy
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from edgesdk.config import Config, NodeConfig
from edgesdk.errors import UsageError
from edgesdk.graph import Application
from edgesdk.runtime.loader import load_application

CAMERA = "camera"


def sole_application(app: Application[Any] | str, caller: str) -> Application[Any]:
    """Returns a copy of *app* that runs on any camera. Raises UsageError, which names *caller*."""
    application = load_application(app) if isinstance(app, str) else app
    if not isinstance(application, Application):
        raise UsageError(
            f"{caller}: {app!r:.60} is not an application; write @edge.app above the function, and "
            "pass it as the first argument"
        )
    application = copy.copy(application)
    application.cameras = None
    return application


def private_folder(parts: ExitStack) -> Path:
    """Returns a new folder, which *parts* removes."""
    # A TemporaryDirectory would also be removed by the exit of a forked child.
    folder = tempfile.mkdtemp(prefix="edgesdk-")
    parts.callback(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)


def private_config(folder: Path) -> Config:
    return Config(node=NodeConfig(state=str(folder)))
