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

_TYPE_DESCRIPTIONS: dict[Any, str] = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "a string",
    np.ndarray: "a list of numbers",
}
# The annotations that accept a TOML table, and those that accept a list, with the type to create.
_TABLES = (dict, abc.Mapping, abc.MutableMapping)
_LISTS: dict[Any, Callable[[list[Any]], Any]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
_MAX_QUOTED_NUMBERS = 6  # of one value, that are searched for in an error message


class _Mismatch(Exception):
    """Reports that the *value* at *path* is not what its annotation describes as *expected*."""

    def __init__(self, path: KeyPath, value: object, expected: str) -> None:
        self.path = path
        self.value = value
        self.expected = expected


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

    Raises ConfigError if *params* are from a file, and otherwise GraphError. The message has one
    line for each invalid key.
    """
    parameters = keyword_parameters(function)
    folder = Path(params.file).parent if isinstance(params, LocatedTable) else Path()
    arguments = {}
    errors = []
    for key, value in params.items():
        parameter = parameters.get(key) or parameters.get("**")
        if parameter is None:
            remedy = nearest(key, parameters) if parameters else f"{application} takes none"
            errors.append(f"{_label(application, params, (key,))}: unknown parameter; {remedy}")
            continue
        try:
            arguments[key] = _convert(value, _annotation(function, parameter), (key,), folder)
        except _Mismatch as mismatch:
            label = _label(application, params, mismatch.path)
            value_text = format_value(mismatch.value)
            errors.append(f"{label} = {value_text}: expected {mismatch.expected}")

    if errors:
        error_type = ConfigError if isinstance(params, LocatedTable) else GraphError
        raise error_type("\n".join(errors))
    return arguments


def missing_params(function: Callable[..., Any], arguments: Mapping[str, object]) -> list[str]:
    """Returns the parameters that have neither a default nor one of the *arguments*."""
    missing = []
    for name, parameter in keyword_parameters(function).items():
        is_required = name != "**" and parameter.default is parameter.empty
        if is_required and name not in arguments:
            missing.append(name)
    return missing


def keys_named_in(message: str, params: Mapping[str, object]) -> list[str]:
    """Returns file, line and key of each configured parameter whose value an error quotes.

    An operator rejects what an annotation cannot, such as a class that the model lacks. Its error
    has a line of the application's code, but the remedy is in the configuration.
    """
    if not isinstance(params, LocatedTable):
        return []
    labels = []
    for key, value in params.items():
        if any(re.search(pattern, message) for pattern in _value_patterns(value)):
            labels.append(_label("", params, (key,)))
    return labels


def _value_patterns(value: object) -> Iterator[str]:
    """Yields regular expressions for the forms in which errors show *value* or a part of it."""
    if isinstance(value, str):
        yield re.escape(repr(value))
        yield rf": {re.escape(value)}:"
    elif isinstance(value, dict):
        for part in (*value, *value.values()):
            yield from _value_patterns(part)
    elif isinstance(value, list) and value and all(isinstance(item, str) for item in value):
        for item in value:
            yield from _value_patterns(item)
    elif numbers := re.findall(r"-?[\d.]+", repr(value))[:_MAX_QUOTED_NUMBERS]:
        # Conversion may have turned lists into tuples, and integers into floats.
        digits = r"(\.0)?[^\w.-]+".join(map(re.escape, numbers))
        yield rf"=[(\[]*{digits}(\.0)?[^\w.]"


def _label(application: str, params: Mapping[str, object], path: KeyPath) -> str:
    """Names the parameter at *path* for an error message, with its file and line if it has any."""
    if isinstance(params, LocatedTable):
        path = (*params.path, *path)
        return f"{params.file}:{line_of(params.lines, path)}: {dotted(path)}"
    return f"{application}: parameter {dotted(path)}"


def _annotation(function: Callable[..., Any], parameter: inspect.Parameter) -> Any:
    """Returns the evaluated annotation of *parameter*; Any if it has none or that fails."""
    if parameter.annotation is parameter.empty:
        return Any

    # One at a time: the others, and the camera's, may name types that only a type checker imports.
    holder = SimpleNamespace(__annotations__={"value": parameter.annotation})
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    try:
        return get_type_hints(holder, namespace, include_extras=True)["value"]
    except Exception:  # evaluating an annotation runs the user's code
        return Any


def _convert(value: object, hint: Any, path: KeyPath, folder: Path) -> Any:
    """Converts *value*, which is at the key *path*, to the type *hint*. Relative file paths are
    joined to *folder*. Raises _Mismatch."""
    hint = getattr(hint, "__value__", hint)  # an alias made by the `type` statement
    origin = get_origin(hint) or hint
    if hint is Any or hint is object:
        return value
    if origin is Annotated:
        return _convert_constrained(value, hint, path, folder)
    if origin in (Union, UnionType):
        return _convert_union(value, get_args(hint), path, folder)
    if origin in _TABLES:
        return _convert_table(value, hint, path, folder)
    if origin in _LISTS:
        return _convert_list(value, hint, path, folder)
    return _convert_single(value, hint, path, folder)


def _convert_table(value: object, hint: Any, path: KeyPath, folder: Path) -> dict[Any, Any]:
    if not isinstance(value, Mapping):
        raise _Mismatch(path, value, _describe(hint))

    key_hint, item_hint = get_args(hint) or (Any, Any)
    table = {}
    for key, item in value.items():
        item_path = (*path, str(key))
        converted_item = _convert(item, item_hint, item_path, folder)
        table[_convert(key, key_hint, item_path, folder)] = converted_item
    return table


def _convert_list(value: object, hint: Any, path: KeyPath, folder: Path) -> Any:
    if not isinstance(value, (list, tuple, set, frozenset, np.ndarray)):
        raise _Mismatch(path, value, _describe(hint))

    items = value.tolist() if isinstance(value, np.ndarray) else list(value)
    item_hints = get_args(hint) or (Any,)
    if not _is_fixed_tuple(hint):
        item_hints = (item_hints[0],) * len(items)
    if len(item_hints) != len(items):
        raise _Mismatch(path, value, _describe(hint))

    converted = [
        _convert(item, item_hints[index], (*path, index), folder)
        for index, item in enumerate(items)
    ]
    container_type = _LISTS[get_origin(hint) or hint]
    try:
        return container_type(converted)
    except TypeError:  # a set of lists
        raise _Mismatch(path, value, _describe(hint)) from None


def _convert_constrained(value: object, hint: Any, path: KeyPath, folder: Path) -> Any:
    """Converts *value* to an ``Annotated`` type, and checks its ``msgspec.Meta`` constraints."""
    base_hint, *metadata = get_args(hint)
    try:
        converted = _convert(value, base_hint, path, folder)
    except _Mismatch as mismatch:
        if mismatch.path == path:
            mismatch.expected = _meta_description(hint) or mismatch.expected
        raise

    for meta in metadata:
        if isinstance(meta, msgspec.Meta):
            try:
                msgspec.convert(converted, Annotated[type(converted), meta])
            except msgspec.ValidationError as error:
                raise _Mismatch(path, value, meta.description or _expected_by(error)) from None
            except TypeError:  # the constraint is for another member of a union
                continue
    return converted


def _convert_union(value: object, members: tuple[Any, ...], path: KeyPath, folder: Path) -> Any:
    """Converts *value* to the first of a union's *members* that accepts it."""
    if value is None and NoneType in members:
        return None
    if type(value) in members and type(value) in (int, str):  # `float | int` keeps an integer
        return value

    mismatches = []
    for member in members:
        if member is NoneType:
            continue
        try:
            return _convert(value, member, path, folder)
        except _Mismatch as mismatch:
            mismatches.append(mismatch)

    # A member that fails inside the value has the right structure, so its error is more precise.
    deepest = max(mismatches, key=lambda failure: len(failure.path))
    if deepest.path != path:
        raise deepest
    alternatives = dict.fromkeys(failure.expected for failure in mismatches)
    raise _Mismatch(path, value, ", or ".join(alternatives))


def _convert_single(value: object, hint: Any, path: KeyPath, folder: Path) -> Any:
    """Converts *value* to a type that is not a union, a table or a list."""
    origin = get_origin(hint) or hint
    is_class = isinstance(origin, type)
    if is_class and issubclass(origin, PurePath) and isinstance(value, str):
        return folder / Path(value).expanduser()

    field_names: list[str] = []
    if is_class and isinstance(value, dict):
        field_names = _field_names(origin)
        unknown_keys = value.keys() - set(field_names)
        if field_names and unknown_keys:
            key = next(iter(unknown_keys))
            raise _Mismatch((*path, key), value[key], f"one of the keys {', '.join(field_names)}")

    try:
        if origin is np.ndarray:
            return _numeric_array(value)
        converted = msgspec.convert(value, hint)
    except TypeError:  # msgspec cannot check this type, such as a callable or a protocol
        return value
    except (msgspec.ValidationError, ValueError) as error:
        detail = f" ({_expected_by(error)})" if field_names else ""
        raise _Mismatch(path, value, _describe(hint) + detail) from None

    if isinstance(converted, float) and math.isnan(converted):
        raise _Mismatch(path, value, "a number")
    return converted


def _numeric_array(value: object) -> Any:
    """Returns *value* as an array. Raises ValueError unless it is a (nested) list of numbers."""
    array = np.array(value)
    if not array.ndim or array.dtype.kind not in "iuf":
        raise ValueError
    return array


def _field_names(cls: type) -> list[str]:
    """Returns the fields of a dataclass, a TypedDict or a struct; none for any other class."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if issubclass(cls, dict):  # a TypedDict
        return list(getattr(cls, "__annotations__", ()))
    return list(getattr(cls, "__struct_encode_fields__", ()))


def _is_fixed_tuple(hint: Any) -> bool:
    return get_origin(hint) is tuple and bool(get_args(hint)) and Ellipsis not in get_args(hint)


def _meta_description(hint: Any) -> str | None:
    """Returns the description in the first ``msgspec.Meta`` of an ``Annotated`` type."""
    metadata = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
    return next((meta.description for meta in metadata if isinstance(meta, msgspec.Meta)), None)


def _describe(hint: Any) -> str:
    """Describes the values that the type *hint* accepts, in TOML's terms."""
    origin = get_origin(hint) or hint
    arguments = get_args(hint)
    if origin is Literal:
        return f"one of {', '.join(map(format_value, arguments))}"
    if isinstance(hint, type) and issubclass(hint, Enum):
        return f"one of {', '.join(format_value(member.value) for member in hint)}"
    if origin in _TABLES or (isinstance(origin, type) and _field_names(origin)):
        return "a table"
    if _is_fixed_tuple(hint):
        return f"a list of {len(arguments)} values"
    if origin in _LISTS:
        return 'a list of strings, such as ["a", "b"]' if arguments[:1] == (str,) else "a list"
    if isinstance(origin, type) and issubclass(origin, PurePath):
        return "a path"

    type_name = getattr(origin, "__name__", origin)
    return _TYPE_DESCRIPTIONS.get(origin) or f"a value of the type {type_name}"


def _expected_by(error: Exception) -> str:
    """Returns the expectation that a message of msgspec states."""
    return str(error).removeprefix("Expected ").replace("`", "")
