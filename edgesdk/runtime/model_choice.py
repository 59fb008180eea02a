"""Compiles a node's applications with the models that their requirements have chosen."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

from edgesdk.errors import ModelError, NetworkUnavailable
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.models import ModelRegistry
from edgesdk.runtime.model_manager import Progress, download_progress, no_progress
from edgesdk.runtime.node_spec import NodeSpec, Pairs

# In the history's folder, so that the choices move with the values that depend on them.
_COPY = "model-choices.json"


def compile_with_choices(
    spec: NodeSpec,
    since: Pairs,
    registry: ModelRegistry,
    progress: Progress = no_progress,
    cancel: threading.Event | None = None,
    *,
    archive: Path | None = None,
) -> ExecutionPlan:
    """Compiles *spec*, and records the models of its requirements: see
    :meth:`ModelRegistry.choosing`, which may download them.

    archive: a history that is only read, in place of the one that *spec* records to.
    Raises as :meth:`NodeSpec.compile`; also NetworkUnavailable and Cancelled.
    """
    own = spec.config.history
    history = archive or (Path(own.path) if own else None)
    has_values = False
    with suppress(OSError):
        has_values = history is not None and any(history.glob("*/????-??-??"))
    with registry.choosing(
        download_progress(progress, cancel or threading.Event()),
        copy=None if history is None else history / _COPY,
        update_copy=archive is None,
        has_values=has_values,
    ) as resolve:
        # Applications without cameras here run operators for peers, whose ids depend on the model.
        with suppress(ModelError, NetworkUnavailable):
            spec.idle(resolve)
        return spec.compile(resolve, since)
