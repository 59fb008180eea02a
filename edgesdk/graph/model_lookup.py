"""Finds the model that a reference means in one application: its pin, or the path of its file.

A deployment *pins* the references of its applications to fixed models, so that all nodes run the
same ones. A reference may end in an input size, which is kept.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import os
from collections.abc import Mapping

from edgesdk.errors import CardError, ModelNotFound
from edgesdk.graph.place import deployed_version
from edgesdk.support.model_references import (
    CARD_SUFFIXES,
    PYTORCH_SUFFIXES,
    is_path,
    split_size,
    states_requirements,
)
from edgesdk.support.redaction import redact

log = logging.getLogger(__name__)


def locate_model(reference: str, file: str, pins: Mapping[str, str] | None) -> str:
    """Returns the registry's reference for *reference* in the application defined in *file*.

    *pins* holds a deployment's references by :func:`pin_keys`, and is None unless the application
    is deployed. Raises ModelError if a relative path leads to no file that it may use.
    """
    model, size = split_size(reference)
    if pins is not None:
        pinned_reference = next((pins[key] for key in pin_keys(model, file) if key in pins), "")
        if pinned_reference:
            return pinned_reference + size
        is_relative_path = is_path(model) and not os.path.isabs(model)
        if not states_requirements(model) and not is_relative_path:
            _warn_unpinned(model, file)

    is_deployed = pins is not None or bool(deployed_version(file))
    return locate_file(reference, file, is_deployed=is_deployed)


def locate_file(reference: str, file: str, *, is_deployed: bool) -> str:
    """Resolves a *reference* that is a path, and returns any other unchanged.

    A relative path is searched for in the working directory, unless the application *is_deployed*,
    and then beside the application's *file*. Raises as :func:`locate_model`.
    """
    path, size = split_size(reference)
    if not is_path(path) or path.lower().endswith(PYTORCH_SUFFIXES):
        return reference  # the registry explains how to export a PyTorch file, even a missing one
    expanded_path = os.path.expanduser(path)
    if os.path.isabs(expanded_path):
        return expanded_path + size

    error_type = CardError if path.endswith(CARD_SUFFIXES) else ModelNotFound
    leaves_folder = os.path.normpath(path).partition(os.sep)[0] == os.pardir
    if is_deployed and leaves_folder:
        raise error_type(
            f"{path} is outside the application's folder, where a deployed application finds its "
            "models; copy or link it into that folder, or register it with edgesdk models add"
        )

    if not is_deployed and os.path.exists(path):
        return reference
    folder = _folder_of(file)
    path_in_folder = os.path.normpath(os.path.join(folder, path))
    if folder and os.path.exists(path_in_folder):
        return path_in_folder + size

    if is_deployed:
        raise error_type(
            f"{path}: no such file beside {os.path.basename(file)}; a deployed application does "
            "not search the working directory"
        )
    if folder in ("", os.getcwd()) or "/" not in path:
        return reference  # it may be a name; the registry reports it otherwise
    raise error_type(f"{path}: no such file in {os.getcwd()} or in {folder}")


def has_reference(value: object, reference: str) -> bool:
    """Returns whether *value*, or a part of it, is the model *reference*, at any size."""
    if isinstance(value, str | os.PathLike):
        value_model, _ = split_size(str(value))
        model, _ = split_size(reference)
        return os.path.normpath(value_model) == os.path.normpath(model)
    if isinstance(value, Mapping):
        value = list(value.values())
    return isinstance(value, list | tuple) and any(has_reference(item, reference) for item in value)


def pin_keys(model: str, file: str) -> list[str]:
    """Returns the keys under which a deployment pins the reference *model*, which has no size.

    They are hashes, because an address may hold credentials. An absolute path also gets the key of
    its relative form, because one that is built from ``__file__`` differs on every machine.
    """
    forms = [model]
    if os.path.isabs(model) and (folder := _folder_of(file)):
        parent, name = os.path.split(model)
        real_path = os.path.join(os.path.realpath(parent), name)
        forms.append(f"./{os.path.relpath(real_path, folder)}")
    return [hashlib.sha256(os.fsencode(form)).hexdigest()[:32] for form in forms]


def _folder_of(file: str) -> str:
    """Returns the real folder of *file*; empty for code without a file, as in a notebook."""
    return os.path.dirname(os.path.realpath(file)) if os.path.isfile(file) else ""


@functools.lru_cache(maxsize=1024)  # warns once, although each camera and reload compiles again
def _warn_unpinned(model: str, file: str) -> None:
    text = "%s: its deployment does not pin the model %r, so this node uses its own"
    log.warning(text, os.path.basename(file), redact(model))
