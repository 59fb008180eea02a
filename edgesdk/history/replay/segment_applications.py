"""Describes a run's applications for its peers, and rebuilds them on a peer.

No code is transferred. A peer runs only built-in programs and the files of its own applications.
Models are named by their content, so a parameter cannot make it open a model's path or address.
"""

from __future__ import annotations

import json
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.config import ApplicationConfig
from edgesdk.errors import EdgeError, ModelNotFound, UnknownModel, UsageError
from edgesdk.graph import Application, compile_applications
from edgesdk.graph.model_lookup import pin_keys
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.replay.segment_messages import FillRequest, SharedApplication
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.card import with_size
from edgesdk.models.registry import pin_of
from edgesdk.runtime import Node
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.loader import load_entry
from edgesdk.support.model_references import PINNED, split_size
from edgesdk.support.redaction import redact

_BUILT_IN_MODULE = "edgesdk.programs"
_NO_PARAMS = "{}"


def describe(app: Application[Any], camera: str, registry: ModelRegistry) -> SharedApplication:
    """Returns what a peer needs in order to run *app* on *camera*.

    Raises EdgeError with the reason if it must stay on this node.
    """
    params = json.dumps(dict(app.params), default=str)
    if not app.address:
        raise UsageError(f"{app.name} was not loaded from an application's file or module")
    if app.exact:
        raise UsageError(f"{app.name} requires exact results")
    if redact(params) != params:
        raise UsageError(f"the parameters of {app.name} contain credentials")

    model_pins: dict[str, str] = {}
    for graph_node in app.build(camera).nodes():
        # Recordings never get a list's better models, so a peer need not look for their files.
        for reference in graph_node.better_models:
            for key in pin_keys(split_size(reference)[0], app.place.file):
                model_pins.setdefault(key, PINNED)
        if graph_node.model is not None:
            model, _ = split_size(graph_node.model)
            pinned = _pinned_reference(app._locate_model(model), registry)
            model_pins |= dict.fromkeys(pin_keys(model, app.place.file), pinned)

    detector = app._detector and _pinned_reference(app._detector, registry)
    address = Path(app.address).name
    return SharedApplication(address, params, app.rate, app.keyframes, model_pins, detector)


def _pinned_reference(reference: str, registry: ModelRegistry) -> str:
    model, size = split_size(reference)
    cards = [registry.resolve(model)]
    while backbone := cards[-1].backbone:
        cards.append(backbone)
    return PINNED + "+".join(map(pin_of, cards)) + size


def prepared_plan(node: Node, request: FillRequest, workers: ApplicationWorkers) -> ExecutionPlan:
    """Compiles the applications of the untrusted *request*, and obtains and loads their models.

    Raises EdgeError and MsgspecError.
    """
    pairs = []
    for number, shared in enumerate(request.apps):
        app = load_entry(f"shared-{number}", _entry(node, shared), workers).without_sinks()
        pairs.append((app, request.camera))

    try:
        pinned_pairs = []
        for (app, camera), shared in zip(pairs, request.apps, strict=True):
            pinned_app = app._with_detector(shared.detector)
            pinned_app.model_pins = shared.model_pins
            pinned_pairs.append((pinned_app, camera))
        plan = compile_applications(pinned_pairs, partial(_pinned_model, node))
    except UnknownModel as error:
        if any(shared.params != _NO_PARAMS or shared.detector for shared in request.apps):
            raise UsageError(str(error.__cause__)) from None
        plan = compile_applications(pairs, node.registry.resolve)  # its own code names the models

    if not {planned.id for planned in plan.operators}.issuperset(request.operators):
        addresses = ", ".join(shared.address for shared in request.apps)
        raise UsageError(f"it has another version of {addresses}, or of a model for it")
    _load_models(node, plan)
    return plan


def _entry(node: Node, shared: SharedApplication) -> ApplicationConfig:
    """Returns the entry for *shared*, with the path and the isolation that it has on *node*."""
    file, colon, name = shared.address.partition(":")
    for entry in (*node.config.apps.values(), ApplicationConfig(app=_BUILT_IN_MODULE)):
        location = entry.app.rpartition(":")[0] or entry.app
        if Path(location).name == file and (name.isidentifier() or not name):
            return msgspec.structs.replace(
                entry,
                app=location + colon + name,
                params=msgspec.json.decode(shared.params, type=dict[str, Any]),
                fps=shared.fps,
                keyframes=shared.keyframes,
                cameras=None,
                exact=None if shared.model_pins is None else False,
            )
    raise UsageError(f"{file} is not among its applications; add it to its [apps], or deploy it")


def _pinned_model(node: Node, reference: str) -> ModelCard:
    model, size = split_size(reference)
    if not model.startswith(PINNED):
        raise ModelNotFound("the request does not identify one of its models")

    pin, _, backbone_pins = model.removeprefix(PINNED).partition("+")
    card = _obtain(node, pin)
    if backbone_pins:
        card = replace(card, backbone=_pinned_model(node, PINNED + backbone_pins))
    return with_size(card, size)


def _obtain(node: Node, pin: str) -> ModelCard:
    """Returns the model with *pin*, which is fetched from a peer unless *node* has it."""
    loaded_cards = [model.card for model in node.model_manager.models.values()]
    for card in chain(loaded_cards, node.model_cards(), node.registry.cards()):
        if card.has_files and pin_of(card) == pin:
            return card

    member: Any = node.inference.member
    if not node.model_manager.has_runtime():
        raise UsageError("it has no inference runtime")
    try:
        fetched: ModelCard = member.model_sync.fetch(pin, member.peers())
    except ModelNotFound as error:
        raise ModelNotFound(f"{error}; register the model with edgesdk models add") from None
    return fetched


def _load_models(node: Node, plan: ExecutionPlan) -> None:
    for planned in plan.operators:
        if not isinstance(planned.model, ModelCard):
            continue
        loading: Future[object] = Future()
        node.model_manager.load_soon(planned.model, loading.set_result)
        if isinstance(error := loading.result(), EdgeError):
            raise error
        if planned.params.get("regions") == "auto" or planned.implies_regions:
            node.model_manager.smaller_inputs(planned.model.digest).result()
