"""Describes the arguments of a custom operator as parameters for its id. Pure.

An operator receives its arguments as they were given. Its id hashes their *plain form*, which
ignores the order of a dict and the type of a sequence, so different arguments can have one plain
form. Ids are a stored format, so one of these arguments, the *usual form*, keeps the id of the
plain form alone: a dict with sorted keys, a list, or a list of tuples. For the others, a digest of
their exact content is added to the id.
"""

from __future__ import annotations

import copy
import inspect
import math
import numbers
from collections.abc import Mapping
from typing import Any, NamedTuple

from edgesdk.graph import parameters as check
from edgesdk.graph.source_digest import NotHashable, argument_digest, is_plain

EXACT_CONTENT = "(exact content)"
"""The parameter that has the digest of the arguments that their plain forms do not determine."""

_FACTORY_DEFAULT = "<factory>"  # how a signature shows the default_factory of a dataclass
_EXPECTED = "data that can become part of the operator id, such as numbers, text, lists or dicts"


class BoundCall(NamedTuple):
    """Holds the *params* for an operator's id, and the keyword *arguments* that it receives."""

    params: dict[str, Any]
    arguments: dict[str, Any]


def bind_call(
    operator: str, subject: Any, signature: inspect.Signature, keywords: Mapping[str, Any]
) -> BoundCall:
    """Binds the arguments *keywords* to the *signature* of *subject*, the function or class of
    the operator named *operator*.

    Raises GraphError if they do not fit, or if an argument or a default cannot be hashed.
    """
    bound = check.check_call(operator, signature, (), dict(keywords))
    bound.apply_defaults()

    params = {}
    digests = {}
    for name, value in sorted(bound.arguments.items()):
        parameter = signature.parameters[name]
        if value is parameter.default and repr(value) == _FACTORY_DEFAULT:
            continue  # the digest of the source covers the factory
        try:
            params[name] = _plain_form(value)
            if not _has_usual_form(value, parameter):
                digests[name] = argument_digest(subject, value)
        except (NotHashable, RecursionError):
            raise check.wrong(operator, name, value, _EXPECTED) from None
    if digests:
        params[EXACT_CONTENT] = digests

    # Mutable defaults are passed as copies too: streams must not share one that a step may change.
    arguments = dict(keywords)
    for name, parameter in signature.parameters.items():
        if isinstance(parameter.default, (list, dict)):
            arguments.setdefault(name, parameter.default)
    return BoundCall(params, copy_arguments(arguments))


def copy_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a deep copy, so that a later change of either does not affect the other."""
    copies = {}
    for name, value in arguments.items():
        try:
            is_sentinel = type(value) is object
            copies[name] = value if is_sentinel else copy.deepcopy(value)
        except TypeError:  # noqa: PERF203  # such as a read-only mapping
            copies[name] = value
    return copies


def _with_tuples(value: Any) -> Any:
    """Returns *value* with a tuple in place of each list in it."""
    if type(value) in (list, tuple):
        return tuple(_with_tuples(item) for item in value)
    if type(value) is dict:
        return {key: _with_tuples(item) for key, item in value.items()}
    return value


def _plain_form(value: object) -> Any:
    """Returns *value* as JSON can hold it; for any other type, its name."""
    if isinstance(value, (list, tuple)):
        return tuple(_plain_form(item) for item in value)
    if _is_string_keyed_dict(value):
        assert isinstance(value, dict)
        return {key: _plain_form(item) for key, item in value.items()}
    if _is_scalar(value):
        return value
    return str(value) if isinstance(value, numbers.Real) else f"<{type(value).__name__}>"


def _is_scalar(value: object) -> bool:
    if type(value) is float:
        return math.isfinite(value)
    return type(value) is not tuple and is_plain(value)


def _is_string_keyed_dict(value: object) -> bool:
    return isinstance(value, dict) and all(type(key) is str and is_plain(key) for key in value)


def _has_usual_form(value: Any, parameter: inspect.Parameter) -> bool:
    """Returns whether the plain form of *value* identifies it, as an argument for *parameter*."""
    if parameter.kind is parameter.VAR_KEYWORD:
        return not value  # values stored under the plain form came from a call without them

    # The default is the usual form of its own plain form, whichever sequence types it has.
    default = parameter.default
    is_container = type(value) in (list, tuple, dict)
    if is_container and repr(_with_tuples(value)) == repr(_with_tuples(default)):
        is_default = repr(value) == repr(default)
        return is_default and _is_usual(value, outer=(list, tuple), inner=(list, tuple))
    return _is_usual(value, outer=(list,), inner=(tuple,))


def _is_usual(value: Any, outer: tuple[type, ...], inner: tuple[type, ...]) -> bool:
    """Returns whether *value* consists of scalars, dicts with sorted keys, and sequences. An
    outermost sequence must have one of the types *outer*, and a nested one of *inner*."""
    if type(value) in outer:
        return all(_is_usual(item, inner, inner) for item in value)
    if type(value) is dict and _is_string_keyed_dict(value):
        is_sorted = list(value) == sorted(value)
        return is_sorted and all(_is_usual(item, outer, inner) for item in value.values())
    return _is_scalar(value)
