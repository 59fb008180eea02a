"""Defines the parameters of ``watch`` that the web UI may change, and writes them into TOML."""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

import msgspec
import tomlkit
from msgspec import UNSET, Meta, UnsetType
from tomlkit.exceptions import NonExistentKey
from tomlkit.items import InlineTable

from edgesdk.errors import ConfigError, UsageError
from edgesdk.support.model_references import is_path
from edgesdk.support.toml import loads

_MAX_SHAPES = 64  # of each kind
_MAX_POINTS = 200
_MAX_CLASSES = 100
_MIN_WIDTH = 0.005  # of the frame, as in the web UI
_SHAPE_KEYS = ("zones", "lines", "ignore", "ignore_motion")
EDITABLE_KEYS = ("classes", "score", *_SHAPE_KEYS, "ground")
# Classes become part of a model's reference, so none may make that look like a path or an address.
_CLASS_NAME = re.compile(r"\w[\w '&().+-]*")

_Name = Annotated[str, Meta(pattern=r"^[^\x00-\x1f\x7f]{1,64}\Z")]
_Fraction = Annotated[float, Meta(ge=0, le=1)]
_Points = Annotated[list[tuple[_Fraction, _Fraction]], Meta(min_length=2, max_length=_MAX_POINTS)]
_Shapes = Annotated[dict[_Name, _Points], Meta(max_length=_MAX_SHAPES)]
_Ground = Annotated[list[tuple[_Fraction, _Fraction, float, float]], Meta(max_length=_MAX_POINTS)]


class WatchParams(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Holds new values of parameters. One that is left out stays as it is. A *score* of null
    selects the model's, and an empty *ground* removes it."""

    classes: Annotated[list[_Name], Meta(min_length=1, max_length=_MAX_CLASSES)] | UnsetType = UNSET
    score: Annotated[float, Meta(gt=0, le=1)] | UnsetType | None = UNSET
    zones: _Shapes | UnsetType = UNSET
    lines: _Shapes | UnsetType = UNSET
    ignore: _Shapes | UnsetType = UNSET
    ignore_motion: _Shapes | UnsetType = UNSET
    ground: _Ground | UnsetType = UNSET


class WatchEdit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Requests new *params*, unless the camera's have changed since their *revision* was read."""

    revision: Annotated[str, Meta(max_length=64)]
    params: WatchParams


class WatchSave(WatchEdit, frozen=True, forbid_unknown_fields=True):
    """Also names the *new_counters*: lines and zones whose totals start at 0, even if they replace
    one of the same name. A *dry_run* saves nothing: it checks the values, without regard to the
    camera, and returns them with their ``ground_fit`` for frames whose width is *aspect* times
    their height."""

    new_counters: Annotated[list[_Name], Meta(max_length=2 * _MAX_SHAPES)] = []
    dry_run: bool = False
    aspect: Annotated[float, Meta(ge=0.01, le=100)] = 16 / 9


class GroundProjection(msgspec.Struct, frozen=True):
    """Holds the homography *to_image* from metres to fractions of the frame, and the largest
    *misfit* of a point, in metres.

    The frame shows that point at the offset (u, v) from its centre which, divided by
    1 + lens[0] u² + lens[1] v², gives the homography's. People get no speed in the rectangles
    *no_walking_speed*, and neither do vehicles at 50 km/h in *no_driving_speed*. Each is x1, y1,
    x2, y2 in fractions of the frame.
    """

    to_image: list[list[float]]
    misfit: float
    lens: tuple[float, float] = (0.0, 0.0)
    no_walking_speed: list[list[float]] = []
    no_driving_speed: list[list[float]] = []


class WatchSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the editable *params* of a camera's application *app*, which is empty if it has none.

    *refusal* explains why they cannot be saved. *warnings* are about the last edit. *node*
    has them in its file, as part of *all_params*, which a node of release 0.10 does not send.
    If *is_custom*, *app* passes them on to ``watch``, and *all_params* omits its other parameters.
    """

    app: str = ""
    params: dict[str, Any] = {}
    revision: str = ""
    refusal: str = ""
    warnings: list[str] = []
    node: str = ""
    all_params: dict[str, Any] | None = None
    is_custom: bool = False
    ground_fit: GroundProjection | None = None


def settings_of(app: str, params: Mapping[str, Any]) -> WatchSettings:
    editable = {key: params[key] for key in EDITABLE_KEYS if key in params}
    revision = hashlib.sha256(repr((app, editable)).encode()).hexdigest()[:16]
    return WatchSettings(app=app, params=editable, revision=revision, all_params=dict(params))


def edited_params(
    params: Mapping[str, Any], edit: WatchParams, *, keeps_empty: bool = False
) -> dict[str, Any]:
    """Returns *params* with the values of *edit*. An empty value removes its key, unless it
    *keeps_empty* ones, which override a custom application's defaults. Raises UsageError."""
    for name in () if edit.classes is UNSET else edit.classes:
        is_plain = _CLASS_NAME.fullmatch(name) is not None and not is_path(name.partition("@")[0])
        if not is_plain and name not in params.get("classes", ()):
            raise UsageError(f"{name!r} is not a class; expected a name such as person or car")

    edited = dict(params)
    for key, value in msgspec.json.decode(msgspec.json.encode(edit)).items():
        if key in _SHAPE_KEYS and key != "lines":
            _check_areas(value, params.get(key, {}))
        if value or (keeps_empty and value is not None):
            edited[key] = value
        elif edited.get(key):
            del edited[key]
    return edited


def added_counters(params: Mapping[str, Any], edit: WatchParams) -> list[str]:
    """Returns the names of the lines and zones that *edit* adds to *params*."""
    names = [name for name in edit.lines or {} if name not in params.get("lines", {})]
    return names + [name for name in edit.zones or {} if name not in params.get("zones", {})]


def _check_areas(polygons: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
    for name, points in polygons.items():
        if points not in saved.values() and _is_flat(points):
            raise UsageError(f"{name!r} has no area: its corners are in a row; move one")


def _is_flat(points: Sequence[Sequence[float]]) -> bool:
    """Returns whether all *points* are close to one straight line."""
    x1, y1 = max(points, key=lambda point: math.dist(point, points[0]))
    x2, y2 = max(points, key=lambda point: math.dist(point, (x1, y1)))
    limit = _MIN_WIDTH * math.hypot(x2 - x1, y2 - y1)
    return all(abs((x2 - x1) * (y - y1) - (y2 - y1) * (x - x1)) <= limit for x, y in points)


def write_params(document: Any, app: str, params: Mapping[str, Any]) -> None:
    """Makes *params* those of ``[apps.APP]`` in the tomlkit *document*. Values that stay the same
    keep their form and their comments."""
    _update(document, ("apps", app), "params", params)


def _update(document: Any, path: tuple[str, ...], key: str, value: Any) -> None:
    """Sets *key* in the table at *path*."""
    old = _table(document, path).get(key)
    if old is not None and _plain(old) == value:
        return
    if not isinstance(value, Mapping):
        _table(document, path)[key] = value
    elif isinstance(old, MutableMapping) and not isinstance(old, InlineTable):
        obsolete_keys = [inner_key for inner_key in old if inner_key not in value]
        # Additions come first, because a table that is only implied ends with its last key.
        for inner_key, inner_value in value.items():
            _update(document, (*path, key), inner_key, inner_value)
        for inner_key in obsolete_keys:
            _delete(document, (*path, key), inner_key)
    else:
        _table(document, path)[key] = tomlkit.value(_inline(value))


def _delete(document: Any, path: tuple[str, ...], key: str) -> None:
    """Deletes a table key by key, because tomlkit can fail on one of several dotted keys."""
    old = _table(document, path)[key]
    if isinstance(old, MutableMapping) and not isinstance(old, InlineTable):
        for inner_key in list(old):
            _delete(document, (*path, key), inner_key)
    with suppress(NonExistentKey):  # a table that is only implied has ended with its last key
        del _table(document, path)[key]


def _table(document: Any, path: tuple[str, ...]) -> Any:
    """Looks a table up anew. For dotted keys, tomlkit's view of it is outdated by any change."""
    table = document
    for key in path:
        table = table[key]
    return table


def _plain(item: Any) -> Any:
    return item.unwrap() if hasattr(item, "unwrap") else item


def _inline(value: Any) -> str:
    """Returns *value* as TOML on one line."""
    if not isinstance(value, Mapping):
        return str(tomlkit.item(value).as_string())
    entries = [f"{tomlkit.key(key).as_string()} = {_inline(item)}" for key, item in value.items()]
    return f"{{ {', '.join(entries)} }}" if entries else "{}"


def check_only_params_differ(before: str, after: str, app: str, params: Mapping[str, Any]) -> None:
    """Raises ConfigError unless the TOML *after* is *before* with these *params* for *app*."""
    expected = loads(before)
    expected["apps"][app]["params"] = params
    actual = loads(after)
    actual["apps"][app].setdefault("params", {})
    if actual != expected:
        raise ConfigError(f"the layout of [apps.{app}] prevents an automatic edit")
