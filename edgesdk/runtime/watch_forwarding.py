"""Finds out which parameters a custom application passes on to ``watch``.

The evidence is its graph, which an isolated application has too, and which shows what would run.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from edgesdk.config import ApplicationConfig
from edgesdk.config.watch_settings import EDITABLE_KEYS
from edgesdk.errors import EdgeError, UsageError
from edgesdk.graph.application import Application, BuiltApplication
from edgesdk.graph.application_params import keyword_parameters
from edgesdk.runtime.isolation.applications import ApplicationWorkers, IsolatedApplication
from edgesdk.runtime.loader import load_application, load_entry, with_params

_WATCH = "edgesdk.programs:watch"
_AREA_KEYS = {"ignore": "ignore", "ignore_motion": "ignore_until_entered"}  # in watch, in its gate
_TRIAL_LINES = {"line": [[0.5, 0.0], [0.5, 1.0]]}


def forwarded_params(application: Application[Any], camera: str) -> dict[str, Any] | None:
    """Returns the editable parameters with which *application* runs ``watch``, including its own
    defaults. None if it does not run ``watch``, or takes none of them."""
    names = set(keyword_parameters(application.function))
    if isinstance(application, IsolatedApplication):
        names = set(application.supervisor.described.parameter_names)
    if names.isdisjoint({"**", *EDITABLE_KEYS}):
        return None

    try:
        params = _params_in(application.build(camera))
        if not params:
            return None
        # A graph lacks the names of areas, and has a ground only with a line.
        for key in ("ground", *_AREA_KEYS):
            if application.params.get(key):
                params[key] = application.params[key]
        # An output may have been replaced, and a save must not delete its shape.
        for key in ("zones", "lines"):
            if isinstance(shapes := application.params.get(key), Mapping):
                found = params.get(key, {})
                own = {name: found[name] for name in found if found[name] not in shapes.values()}
                params[key] = {**own, **shapes}
        # The application may give these keys another meaning.
        load_application(_WATCH).with_params(**params)
    except EdgeError:
        return None
    return params


def check_forwarded(
    name: str,
    entry: ApplicationConfig,
    camera: str,
    wanted: Mapping[str, Any],
    keys: Collection[str],
    kept_outputs: Collection[str] = (),
) -> None:
    """Raises UsageError unless the application of *entry* runs ``watch`` with the *wanted* values
    of the parameters *keys*, and has the *kept_outputs*."""
    if "ground" in keys and not wanted.get("lines"):
        wanted = {**wanted, "lines": _TRIAL_LINES}
        entry = with_params(entry, {"lines": _TRIAL_LINES})
    expected = _params_in(load_application(_WATCH).with_params(**wanted).build(camera))

    remedy = f"change {entry.app}, or the values in its code"
    try:
        with ApplicationWorkers() as workers:
            built = load_entry(name, entry, workers).build(camera)
    except UsageError as error:
        raise UsageError(f"{name} does not take {', '.join(keys)} ({error}); {remedy}") from None
    if missing := sorted(set(kept_outputs).difference(built.outputs)):
        raise UsageError(f"{name} would lose its output {', '.join(missing)}; {remedy}")

    actual = _params_in(built)
    if lost := [key for key in keys if actual.get(key) != expected.get(key)]:
        raise UsageError(f"{name} does not pass {', '.join(lost)} on to watch unchanged; {remedy}")


def _params_in(built: BuiltApplication) -> dict[str, Any]:
    """Reads the editable parameters from the operators that ``watch`` has added to a graph."""
    watch_file = load_application(_WATCH).place.file
    own_nodes = [node for node in built.nodes() if node.place.file == watch_file]
    params: dict[str, Any] = {}
    for node in own_nodes:
        if node.kind == "filter" and node.params["classes"]:
            params["classes"] = node.params["classes"]
        elif node.kind == "track" and "high" not in node.overrides:
            params["score"] = node.params["high"]
        elif node.kind == "gate":
            for key, gate_key in _AREA_KEYS.items():
                for number, polygon in enumerate(node.params.get(gate_key, ()), 1):
                    params.setdefault(key, {})[f"area{number}"] = polygon

    for name, output in built.outputs.items():
        node = output.node
        if node not in own_nodes:
            continue
        own_nodes.remove(node)  # a second name for it is no further shape
        if "polygon" in node.params:
            params.setdefault("zones", {})[name] = node.params["polygon"]
        elif "line" in node.params:
            params.setdefault("lines", {})[name] = node.params["line"]
            if "ground" in node.params:
                params["ground"] = node.params["ground"]
    return dict(msgspec.json.decode(msgspec.json.encode(params)))  # with lists, as in a file
