"""Retries the downloads that made requirements fall back, and switches to those models."""

from __future__ import annotations

import logging
import threading

from edgesdk.config import state_directory
from edgesdk.errors import EdgeError, ModelError
from edgesdk.models import ModelRegistry
from edgesdk.runtime.models.manager import download_progress, no_progress
from edgesdk.runtime.node_spec import NodeSpec
from edgesdk.runtime.pipeline.score_heads import has_updates

log = logging.getLogger(__name__)

_FIRST_PAUSE_S = 30.0
_LONGEST_PAUSE_S = 3600.0


def end_fallbacks(spec: NodeSpec, registry: ModelRegistry) -> None:
    """Switches each requirement whose awaited model has arrived.

    A fallback stays if *spec* names it, or if this node has learned an update for it, which would
    not apply to another model.
    """
    for requirement, card in registry._chooser.awaited().items():
        is_pinned = any(requirement in (app.models or {}) for app in spec.config.apps.values())
        if not card.has_files or is_pinned:
            continue
        fallback = registry.choices().get(requirement, "")
        if has_updates(state_directory(spec.config.node), fallback):
            continue
        try:
            registry._chooser.end_fallback(requirement)
        except ModelError as error:
            log.warning("%r keeps %s: %s", requirement, fallback, error)
        else:
            log.warning("%r now uses %s instead of %s", requirement, card.name, fallback)


def retry_downloads(registry: ModelRegistry, stop: threading.Event) -> None:
    """Downloads the awaited models, with growing pauses. Blocks until it has them, or *stop*."""
    pause_s = _FIRST_PAUSE_S
    while True:
        try:
            for card in registry._chooser.awaited().values():
                if not card.has_files:
                    registry.pull([card], download_progress(no_progress, stop))
                    log.info("%s was downloaded; restart to use it", card.name)
            return
        except EdgeError as error:
            log.debug("the download failed again: %s", error)
        if stop.wait(pause_s):
            return
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
