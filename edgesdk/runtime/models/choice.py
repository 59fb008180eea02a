"""Compiles a node's applications with the models chosen for their requirements."""

from __future__ import annotations

import logging
import os
import shlex
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TypeVar

from edgesdk.errors import ConfigError, ModelError, NetworkUnavailable
from edgesdk.graph.model_lists import filtered_classes
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.choices import ClusterChoice, ModelChoices, read_choices, write_choices
from edgesdk.models.remote import FALLBACK_TIMEOUT_S, in_daemon_thread
from edgesdk.models.remote import Progress as DownloadProgress
from edgesdk.models.requirements import DEFAULT_DETECTOR
from edgesdk.runtime.models.manager import Progress, download_progress, no_progress
from edgesdk.runtime.node_spec import NodeSpec, Pairs

log = logging.getLogger(__name__)

# In the history's folder, so that the choices move with the values that depend on them.
_CHOICES_FILE = "model-choices.json"
_DISK_S = 2.0
_Result = TypeVar("_Result")


def compile_with_choices(
    spec: NodeSpec,
    since: Pairs,
    registry: ModelRegistry,
    progress: Progress = no_progress,
    cancel: threading.Event | None = None,
    *,
    archive: Path | None = None,
    warn: Callable[[str], object] = lambda warning: None,
    cluster: ClusterChoice | None = None,
) -> ExecutionPlan:
    """Compiles *spec*, and records which model each of its requirements uses.

    Choosing a model may download it; see :meth:`ModelRegistry.choosing`.

    archive: a history that is only read, in place of the one that *spec* records to.
    warn: receives a warning for each requirement that uses a fallback model.
    Raises as :meth:`NodeSpec.compile`; also NetworkUnavailable and Cancelled.
    """
    history_config = spec.config.history
    history = archive or (Path(history_config.path) if history_config else None)
    pinned = _pinned_models(spec)
    used_models: dict[str, str] = {}  # model names by reference

    @cache
    def stored() -> Mapping[str, str] | None:
        return {} if history is None else _unless_hung(partial(_read_copy, history))

    on_download = download_progress(progress, cancel or threading.Event())
    with registry.choosing(on_download, stored=stored, pinned=pinned, cluster=cluster) as choose:

        def resolve(reference: str) -> ModelCard:
            card = choose(reference)
            used_models[reference.partition("@")[0]] = card.name.partition("@")[0]
            return card

        # Applications without cameras here run operators for peers, whose ids depend on the model.
        with suppress(ModelError, NetworkUnavailable):
            spec.idle(resolve)
        plan = spec.compile(resolve, since)

        is_named = DEFAULT_DETECTOR in used_models
        if is_named and (substitute := _list_substitute(plan, registry, on_download, cluster)):
            warning = (
                f"{DEFAULT_DETECTOR} could not be downloaded, so {substitute.name} takes its place "
                "in the lists of models; reload or restart to try again"
            )
            log.warning("%s", warning)
            warn(warning)
            plan = spec.compile(
                lambda name: substitute if name == DEFAULT_DETECTOR else resolve(name), since
            )

    for reference, name in used_models.items():
        warning = fallback_warning(registry, reference, name, is_pinned=reference in pinned)
        if pinned.get(reference, name) != name:
            warning = (
                f'"{reference}" uses {name}, because this node has no model {pinned[reference]} '
                "that meets it; add that one with edgesdk models add"
            )
            log.warning("%s", warning)
        if warning:
            warn(warning)

    if history is not None and archive is None:
        try:
            chosen = {key: name for key, name in registry.choices().items() if key in used_models}
            if chosen:
                _unless_hung(partial(_update_copy, history, chosen))
        except ModelError as error:
            log.warning("the model choices could not be copied to the history: %s", error)
    return plan


def _list_substitute(
    plan: ExecutionPlan,
    registry: ModelRegistry,
    progress: DownloadProgress,
    cluster: ClusterChoice | None,
) -> ModelCard | None:
    """Returns another detector if the default one only ends lists, and cannot be downloaded.

    ``init`` of release 0.8 wrote such lists, whose owners never asked for that model.
    """
    card = registry.resolve(DEFAULT_DETECTOR)
    detectors = [operator for operator in plan.operators if operator.card_digest == card.digest]
    must_download = not card.has_files if cluster is None else cluster.must_download(card)
    if not (must_download and detectors and all(one.better_models for one in detectors)):
        return None

    try:
        registry.pull([card], progress, timeout_s=FALLBACK_TIMEOUT_S)
    except (ModelError, NetworkUnavailable):
        classes = {name for detector in detectors for name in filtered_classes(plan, detector)}
        requirement = ", ".join(["detect", *(f"has class {name}" for name in sorted(classes))])
        substitute = registry.obtain(requirement, progress).card
        return None if substitute.digest == card.digest else substitute
    return None


def fallback_warning(
    registry: ModelRegistry, requirement: str, model: str, *, is_pinned: bool = False
) -> str:
    """Returns a warning with its remedy if *requirement* uses *model* as a fallback, or else "".

    *is_pinned* is whether the application's ``models`` key names the model.
    """
    preferred = registry.preferred_to_fallback(requirement, model)
    if not preferred:
        return ""
    warning = f'"{requirement}" uses the fallback model {model} instead of {preferred}. '
    command = ["edgesdk", "models", "choose", requirement]
    if is_pinned:
        return warning + f"To switch, run this on its manager and restart it: {shlex.join(command)}"
    if registry.cache != Path(os.path.expanduser("~/.cache/edgesdk")):
        command += ["--cache", str(registry.cache)]
    return warning + (
        f"To switch, run this, then reload or restart (add {model} to keep it without this "
        f"warning): {shlex.join(command)}"
    )


def _pinned_models(spec: NodeSpec) -> dict[str, str]:
    """Merges the applications' ``models`` keys. Raises ConfigError if they conflict."""
    pinned: dict[str, str] = {}
    for name, app in spec.config.apps.items():
        for requirement, model in (app.models or {}).items():
            if pinned.setdefault(requirement, model) != model:
                raise ConfigError(
                    f"application {name}: models names {model} for {requirement!r}, but another "
                    f"application names {pinned[requirement]}; a node uses one model for it"
                )
    return pinned


def begin_choices(history: Path) -> None:
    """Marks a *history* that has recordings before it has chosen a model, so that it is not taken
    for one of release 0.2. Raises ModelError."""
    if not (history / _CHOICES_FILE).exists():
        write_choices(history / _CHOICES_FILE, ModelChoices())


def _read_copy(history: Path) -> Mapping[str, str] | None:
    """See :data:`~edgesdk.models.choices.StoredChoices`."""
    try:
        if (copy := read_choices(history / _CHOICES_FILE)) is not None:
            return copy.chosen
        has_recordings = any(history.glob("*/????-??-??"))
        return None if has_recordings else {}
    except (ModelError, OSError) as error:
        log.warning("the history's copy of the model choices is not used: %s", error)
        return None


def _update_copy(history: Path, chosen: dict[str, str]) -> None:
    recorded = (read_choices(history / _CHOICES_FILE) or ModelChoices()).chosen
    if not chosen.items() <= recorded.items():
        write_choices(history / _CHOICES_FILE, ModelChoices(chosen=recorded | chosen))


def _unless_hung(work: Callable[[], _Result]) -> _Result | None:
    """Returns the result of *work*, or None if the disk does not respond.

    Analysis then goes on without the history.
    """
    future = in_daemon_thread(work, "model-choices")
    return future.result() if wait([future], _DISK_S).done else None
