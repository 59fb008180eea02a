"""Checks and packs an application for deployment, in a separate process.

A fresh process sees the files as they are now, knows exactly which neighbouring modules they
import, and may crash without harm.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from edgesdk.deployment.pinning import ModelUse, weight_files
from edgesdk.deployment.records import decode_params, encode_params
from edgesdk.errors import EdgeError, GraphError, ProgramError
from edgesdk.graph import Application
from edgesdk.graph.model_lookup import has_reference
from edgesdk.runtime.loader import load_application
from edgesdk.runtime.programs import PackedProgram, pack_program
from edgesdk.support.child import Child, ChildFailure, ChildTimeout
from edgesdk.support.model_references import split_size

_TIMEOUT_S = 300.0
# Two names reveal which models depend on the camera's name, also in a dry run.
_PROBE_CAMERAS = "camera", "another-camera"


class PackedApplication(msgspec.Struct, frozen=True):
    """An application as it is deployed.

    Attributes:
        patterns: The camera patterns in its code.
        program: Its packed files. It has no data if the application is an installed module.
        file: The file that defines it.
        models: The models that it uses with *params*.
        params: Its encoded parameters.
    """

    name: str
    patterns: tuple[str, ...]
    program: PackedProgram
    file: str
    models: list[ModelUse]
    params: str = ""


class ParamsChoice(msgspec.Struct, frozen=True):
    """The sources of an application's parameters. All parameters are encoded.

    Attributes:
        given: The parameters of this command.
        kept: The parameters of the existing deployments, by application name.
        name: The deployment to update. Default: the name in the application's code.
        file: Where *given* was written; empty for a command line.
    """

    given: str = ""
    kept: dict[str, str] = {}
    name: str | None = None
    file: str = ""


def pack_application(
    address: str,
    cameras: Sequence[str] = (),
    params: ParamsChoice | None = None,
    *,
    is_self_contained: bool = True,
) -> PackedApplication:
    """Loads the application at *address*, builds its graph for the *cameras* of these names, and
    packs it; see :func:`~edgesdk.deployment.manifest.manifest_of`. Raises ProgramError."""
    choice = params or ParamsChoice()
    request = msgspec.msgpack.encode((os.fsencode(address), cameras, choice, is_self_contained))
    try:
        child = Child(f"{__name__}:_reply", {"PYTHONDONTWRITEBYTECODE": "1"})
        reply = child.call(request, _TIMEOUT_S)
    except ChildTimeout:
        raise ProgramError(f"{address}: importing it took over {_TIMEOUT_S:g} s") from None
    except ChildFailure as failure:
        exit_text = f"code {failure.exit_code} {failure.last_error}".strip()
        raise ProgramError(f"{address}: importing it ended the process with {exit_text}") from None
    packed: PackedApplication | str = msgspec.msgpack.decode(reply, type=PackedApplication | str)
    if isinstance(packed, str):
        raise ProgramError(packed)
    return packed


def _pack(
    address: str, cameras: Sequence[str], choice: ParamsChoice, is_self_contained: bool
) -> PackedApplication:
    app = load_application(address)
    given = decode_params(choice.given)
    app.with_params(**given)  # so that the error below can only be about a kept one
    kept = choice.kept.get(choice.name or app.name, "")
    params = decode_params(kept) | given
    try:
        configured = app.with_params(**params)
    except GraphError as error:
        raise ProgramError(
            f"{error}; the deployed version has this value: set another, or add --reset-params"
        ) from None

    models = []
    for use in _models_of(configured, cameras):
        base = "" if is_self_contained else app.place.file
        if has_reference(params, use.reference):
            base = choice.file or app.place.file
        models.append(msgspec.structs.replace(use, base=base))

    if ":" not in address:
        address = f"{address}:{_attribute(app)}"
    installed = PackedProgram(hashlib.sha256(address.encode()).hexdigest(), b"", address)
    program = pack_program(address, weight_files(models, app.place.file)) or installed
    patterns = app.cameras or ("*",)
    return PackedApplication(
        app.name, patterns, program, app.place.file, models, encode_params(params)
    )


def _models_of(app: Application[Any], cameras: Sequence[str]) -> list[ModelUse]:
    """Returns the models that *app* uses on *cameras*, or on any. Raises GraphError."""
    graphs = [app.build(_PROBE_CAMERAS[0])]
    for camera in (_PROBE_CAMERAS[1], *cameras):
        with suppress(EdgeError):  # it may not be meant for this camera; a node reports it if so
            graphs.append(app.build(camera))

    places: dict[str, str] = {}
    required_models = set()
    cameras_by_model: dict[str, set[str]] = {}
    for graph in graphs:
        for node in graph.nodes():
            required_models.add(split_size(node.model or "")[0])
            for reference in filter(None, (*node.better_models, node.model)):
                model = split_size(reference)[0]
                places.setdefault(model, str(node.place))
                cameras_by_model.setdefault(model, set()).add(graph.camera)

    built_cameras = {graph.camera for graph in graphs}
    uses = []
    for model in sorted(places):
        on_all_cameras = cameras_by_model[model] == built_cameras
        if not cameras or on_all_cameras or not cameras_by_model[model].isdisjoint(cameras):
            is_optional = model not in required_models
            uses.append(ModelUse(model, places[model], on_all_cameras, is_optional=is_optional))
    return uses


def _attribute(app: Application[Any]) -> str:
    """Returns the name of *app* in its module, or ``script`` for an OpenCV script."""
    names = app.function.__globals__.items()
    return next((name for name, value in names if value is app), app.function.__name__)


def _reply(request: bytes) -> bytes:
    """Returns the packed application, or the whole message of its error."""
    kind = tuple[bytes, list[str], ParamsChoice, bool]
    address, cameras, choice, is_self_contained = msgspec.msgpack.decode(request, type=kind)
    try:
        packed = _pack(os.fsdecode(address), cameras, choice, is_self_contained)
        return msgspec.msgpack.encode(packed)
    except EdgeError as error:
        return msgspec.msgpack.encode(str(error))
