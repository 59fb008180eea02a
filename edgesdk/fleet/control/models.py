"""Resolves model requirements once for a fleet.

Machines that chose for themselves would differ after one failed download, and with them the
results and the operator ids by which state migrates.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import replace

from edgesdk.config import ApplicationConfig
from edgesdk.errors import Cancelled, ModelError, NetworkUnavailable
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.graph import compile_applications
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.runtime.loader import load_entry
from edgesdk.runtime.models.choice import fallback_warning
from edgesdk.runtime.models.manager import download_progress, no_progress


def with_fleet_models(
    streams: Sequence[ManagedStream],
    registry: ModelRegistry,
    report: Callable[[str], object],
    stop: threading.Event,
) -> list[ManagedStream]:
    """Returns *streams* with a model for each requirement of their applications.

    The models are chosen, downloaded and recorded in *registry* as for a node, so a restart keeps
    them. *report* receives each choice, and why none could be made. *stop* cancels a download.
    """
    models: dict[str, dict[str, str]] = {}  # by class: the model name for each requirement
    stream_by_class = {stream.class_name: stream for stream in streams}
    for name, stream in stream_by_class.items():
        try:
            models[name] = _choose(stream, registry, stop)
        except (Cancelled, ModelError, NetworkUnavailable) as error:  # noqa: PERF203
            report(f"{name}: each machine chooses its own model, because this one cannot: {error}")
            models[name] = {}

    choices: set[tuple[str, str]] = set()
    for class_models in models.values():
        choices.update(class_models.items())
    for requirement, name in sorted(choices):
        warning = fallback_warning(registry, requirement, name)
        report(warning or f'the fleet uses {name} for "{requirement}"')
    return [replace(stream, models=tuple(models[stream.class_name].items())) for stream in streams]


def _choose(
    stream: ManagedStream, registry: ModelRegistry, stop: threading.Event
) -> dict[str, str]:
    """Returns the model names by requirement of the application of *stream*."""
    application = load_entry(None, ApplicationConfig(app=stream.app, params=stream.params))
    references = set()
    with registry.choosing(download_progress(no_progress, stop)) as choose:

        def resolve(reference: str) -> ModelCard:
            references.add(reference.partition("@")[0])
            return choose(reference)

        compile_applications([(application, "camera")], resolve)
        return {key: choose(key).name for key in sorted(references) if registry.is_requirement(key)}
