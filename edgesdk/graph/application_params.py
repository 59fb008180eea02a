"""Checks values for an application's keyword parameters against their annotations. Pure.

Containers and unions are walked here, because msgspec names no key of a table in its errors, and
rejects unions such as ``list[str] | tuple[str, ...]``. It converts all other types.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
import re
from collections import abc
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from pathlib import Path, PurePath
from types import NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
import numpy as np

from edgesdk.errors import ConfigError, GraphError
from edgesdk.support.toml.places import KeyPath, LocatedTable, line_of
from edgesdk.support.toml.structs import dotted, format_value, nearest

_NOUNS: dict[Any, str] = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "a string",
    np.ndarray: "a list of numbers",
}
_TABLES = (dict, abc.Mapping, abc.MutableMapping)
_LISTS: dict[Any, Callable[[list[Any]], Any]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}


class _Mismatch(Exception):
    def __init__(self, path: KeyPath, value: object, expected: str) -> None:
        self.path, self.value, self.expected = path, value, expected


def keyword_parameters(function: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    """Returns the parameters after the camera that can be set. ``**kwargs`` has the key ``**``."""
    settable = {}
    for parameter in list(inspect.signature(function).parameters.values())[1:]:
        if parameter.kind is parameter.VAR_KEYWORD:
            settable["**"] = parameter
        elif parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            settable[parameter.name] = parameter
    return settable


def convert_params(
    application: str, function: Callable[..., Any], params: Mapping[str, object]
) -> dict[str, Any]:
    """Returns *params* as the types that *function* declares.

    Raises one line per wrong key: ConfigError if *params* are from a file, otherwise GraphError.
    """
    parameters = keyword_parameters(function)
    folder = Path(params.file).parent if isinstance(params, LocatedTable) else Path()
    arguments, errors = {}, []
    for key, value in params.items():
        parameter = parameters.get(key) or parameters.get("**")
        if parameter is None:
            remedy = nearest(key, parameters) if parameters else f"{application} takes none"
            errors.append(f"{_label(application, params, (key,))}: unknown parameter; {remedy}")
            continue
        try:
            arguments[key] = _convert(value, _annotation(function, parameter), (key,), folder)
        except _Mismatch as wrong:
            label = _label(application, params, wrong.path)
            errors.append(f"{label} = {format_value(wrong.value)}: expected {wrong.expected}")
    if errors:
        raise (ConfigError if isinstance(params, LocatedTable) else GraphError)("\n".join(errors))
    return arguments


def missing_params(function: Callable[..., Any], arguments: Mapping[str, object]) -> list[str]:
    """Returns the parameters that have neither a default nor one of the *arguments*."""
    return [
        name
        for name, parameter in keyword_parameters(function).items()
        if name != "**" and parameter.default is parameter.empty and name not in arguments
    ]


def keys_named_in(message: str, params: Mapping[str, object]) -> list[str]:
    """Returns file, line and key of each configured parameter whose value an error quotes.

    An operator rejects what an annotation cannot, such as a class that the model lacks. Its error
    has a line of the application's code, but the remedy is in the configuration.
    """
    if not isinstance(params, LocatedTable):
        return []
    labels = []
    for key, value in params.items():
        if any(re.search(pattern, message) for pattern in _quotations(value)):
            labels.append(_label("", params, (key,)))
    return labels


def _quotations(value: object) -> Iterator[str]:
    """Yields patterns for the forms in which errors show *value* or a part of it."""
    if isinstance(value, str):
        yield re.escape(repr(value))
        yield rf": {re.escape(value)}:"
    elif isinstance(value, dict):
        for part in (*value, *value.values()):
            yield from _quotations(part)
    elif isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        for item in value:
            yield from _quotations(item)
    elif numbers := re.findall(r"-?[\d.]+", repr(value))[:6]:
        # Conversion may have turned lists into tuples, and integers into floats.
        digits = r"(\.0)?[^\w.-]+".join(map(re.escape, numbers))
        yield rf"=[(\[]*{digits}(\.0)?[^\w.]"


def _label(application: str, params: Mapping[str, object], path: KeyPath) -> str:
    if isinstance(params, LocatedTable):
        path = (*params.path, *path)
        return f"{params.file}:{line_of(params.lines, path)}: {dotted(path)}"
    return f"{application}: parameter {dotted(path)}"


def _annotation(function: Callable[..., Any], parameter: inspect.Parameter) -> Any:
    if parameter.annotation is parameter.empty:
        return Any
    # One at a time: the others, and the camera's, may name types that only a type checker imports.
    single = SimpleNamespace(__annotations__={"value": parameter.annotation})
    names = getattr(inspect.unwrap(function), "__globals__", {})
    try:
        return get_type_hints(single, names, include_extras=True)["value"]
    except Exception:  # evaluating an annotation runs the user's code
        return Any


def _convert(value: object, kind: Any, path: KeyPath, folder: Path) -> Any:
    """Returns *value* as *kind*, with relative paths joined to *folder*. Raises _Mismatch."""
    kind = getattr(kind, "__value__", kind)  # an alias made by the `type` statement
    origin, parts = get_origin(kind) or kind, get_args(kind)
    if kind is Any or kind is object:
        return value
    if origin is Annotated:
        return _convert_constrained(value, kind, path, folder)
    if origin in (Union, UnionType):
        return _convert_to_any_of(value, parts, path, folder)
    if origin in _TABLES and isinstance(value, Mapping):
        key_kind, item_kind = parts or (Any, Any)
        table = {}
        for key, item in value.items():
            inner = (*path, str(key))
            table[_convert(key, key_kind, inner, folder)] = _convert(item, item_kind, inner, folder)
        return table
    if origin in _LISTS and isinstance(value, (list, tuple, set, frozenset, np.ndarray)):
        items = value.tolist() if isinstance(value, np.ndarray) else list(value)
        kinds = parts if _is_fixed_tuple(kind) else (parts or (Any,))[:1] * len(items)
        if len(kinds) == len(items):
            converted = [_convert(x, kinds[i], (*path, i), folder) for i, x in enumerate(items)]
            try:
                return _LISTS[origin](converted)
            except TypeError:  # a set of lists
                pass
    if origin in _TABLES or origin in _LISTS:
        raise _Mismatch(path, value, _describe(kind))
    return _convert_single(value, kind, path, folder)


def _convert_constrained(value: object, kind: Any, path: KeyPath, folder: Path) -> Any:
    inner, *notes = get_args(kind)
    try:
        converted = _convert(value, inner, path, folder)
    except _Mismatch as wrong:
        if wrong.path == path:
            wrong.expected = _description(kind) or wrong.expected
        raise
    for note in notes:
        if isinstance(note, msgspec.Meta):
            try:
                msgspec.convert(converted, Annotated[type(converted), note])
            except msgspec.ValidationError as error:
                raise _Mismatch(path, value, note.description or _expected_by(error)) from None
            except TypeError:  # the constraint is for another member of a union
                continue
    return converted


def _convert_to_any_of(value: object, kinds: tuple[Any, ...], path: KeyPath, folder: Path) -> Any:
    if value is None and NoneType in kinds:
        return None
    if type(value) in kinds and type(value) in (int, str):  # `float | int` keeps an integer
        return value
    mismatches = []
    for kind in kinds:
        try:
            if kind is not NoneType:
                return _convert(value, kind, path, folder)
        except _Mismatch as wrong:  # noqa: PERF203
            mismatches.append(wrong)
    deepest = max(mismatches, key=lambda wrong: len(wrong.path))
    if deepest.path != path:
        raise deepest
    raise _Mismatch(path, value, ", or ".join(dict.fromkeys(m.expected for m in mismatches)))


def _convert_single(value: object, kind: Any, path: KeyPath, folder: Path) -> Any:
    origin = get_origin(kind) or kind
    is_class = isinstance(origin, type)
    if is_class and issubclass(origin, PurePath) and isinstance(value, str):
        return folder / Path(value).expanduser()
    if is_class and isinstance(value, dict) and (fields := _field_names(origin)):
        for key in value.keys() - set(fields):
            raise _Mismatch((*path, key), value[key], f"one of the keys {', '.join(fields)}")
    try:
        if origin is np.ndarray:
            array = np.array(value)
            if array.ndim and array.dtype.kind in "iuf":
                return array
            raise ValueError
        converted = msgspec.convert(value, kind)
    except TypeError:  # msgspec cannot check this type, such as a callable or a protocol
        return value
    except (msgspec.ValidationError, ValueError) as error:
        has_fields = is_class and isinstance(value, dict) and _field_names(origin)
        detail = f" ({_expected_by(error)})" if has_fields else ""
        raise _Mismatch(path, value, _describe(kind) + detail) from None
    if isinstance(converted, float) and math.isnan(converted):
        raise _Mismatch(path, value, "a number")
    return converted


def _field_names(kind: type) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if issubclass(kind, dict):  # a TypedDict
        return list(getattr(kind, "__annotations__", ()))
    return list(getattr(kind, "__struct_encode_fields__", ()))


def _is_fixed_tuple(kind: Any) -> bool:
    return get_origin(kind) is tuple and bool(get_args(kind)) and Ellipsis not in get_args(kind)


def _description(kind: Any) -> str | None:
    notes = get_args(kind)[1:] if get_origin(kind) is Annotated else ()
    return next((n.description for n in notes if isinstance(n, msgspec.Meta)), None)


def _describe(kind: Any) -> str:
    """Returns what *kind* accepts, in TOML's terms."""
    origin, parts = get_origin(kind) or kind, get_args(kind)
    if origin is Literal:
        return f"one of {', '.join(map(format_value, parts))}"
    if isinstance(kind, type) and issubclass(kind, Enum):
        return f"one of {', '.join(format_value(member.value) for member in kind)}"
    if origin in _TABLES or (isinstance(origin, type) and _field_names(origin)):
        return "a table"
    if _is_fixed_tuple(kind):
        return f"a list of {len(parts)} values"
    if origin in _LISTS:
        return 'a list of strings, such as ["a", "b"]' if parts[:1] == (str,) else "a list"
    if isinstance(origin, type) and issubclass(origin, PurePath):
        return "a path"
    return _NOUNS.get(origin) or f"a value of the type {getattr(origin, '__name__', origin)}"


def _expected_by(error: Exception) -> str:
    return str(error).removeprefix("Expected ").replace("`", "")
