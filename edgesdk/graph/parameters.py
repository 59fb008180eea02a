"""Validates operator parameters and converts them to canonical form.

Each check returns the form that is hashed into operator ids, so that ``1`` and ``1.0``, or ``"1s"``
and ``1``, are the same parameter. Otherwise it raises GraphError with the operator, parameter,
value, expected value and source location.
"""

from __future__ import annotations

import functools
import inspect
import math
import numbers
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ParamSpec, TypeGuard, TypeVar

from numpy.typing import NDArray

from edgesdk.errors import GraphError
from edgesdk.graph.place import Place, did_you_mean
from edgesdk.support.durations import DURATION_FORM, parse_duration
from edgesdk.support.redaction import redact

P = ParamSpec("P")
R = TypeVar("R")
Points = Sequence[Sequence[float] | NDArray[Any]] | NDArray[Any]
"""A line or polygon: (x, y) pairs as lists, tuples or an array."""
Model = str | os.PathLike[str]
"""A model reference: a name, a path, an address, ``sha256:...``, or requirements."""

MAX_LISTED_MODELS = 8
_MAX_POLYGONS = 100
_MAX_POINTS = 1000
_MAX_REPR_LENGTH = 60


def _short_repr(value: object) -> str:
    text = repr(value)
    if len(text) <= _MAX_REPR_LENGTH:
        return text
    return text[: _MAX_REPR_LENGTH - len("...")] + "..."


def is_number(value: object) -> TypeGuard[float]:
    """Returns whether it is a real number, numpy's included, and not a bool."""
    return isinstance(value, numbers.Real) and not isinstance(value, bool)


def wrong(
    operator: str, parameter: str, value: object, expected: str, place: Place | None = None
) -> GraphError:
    """Makes the error ``people.py:9: gate(threshold=3): expected a number from 0 to 1``."""
    call_text = f"{operator}({parameter}={_short_repr(value)})"
    return GraphError(f"{place or Place.of_caller()}: {call_text}: expected {expected}")


def number(
    operator: str,
    parameter: str,
    value: object,
    *,
    low: float,
    high: float = math.inf,
    above: bool = False,
    integer: bool = False,
) -> float:
    """Checks a finite number in [low, high], or (low, high] if *above*."""
    parsed = float(value) if is_number(value) else math.nan
    meets_low = parsed > low if above else parsed >= low
    is_in_range = meets_low and parsed <= high and math.isfinite(parsed)
    if not is_in_range or (integer and parsed != int(parsed)):
        bounds = f"above {low:g} up to {high:g}" if above else f"from {low:g} to {high:g}"
        noun = "a whole number" if integer else "a number"
        raise wrong(operator, parameter, value, f"{noun} {bounds.removesuffix(' up to inf')}")
    return parsed + 0.0  # -0.0 and 0.0 are one parameter


def count(operator: str, parameter: str, value: object) -> int:
    """Checks a number of frames: a whole number from 1 to 100."""
    return int(number(operator, parameter, value, low=1, high=100, integer=True))


def duration(value: object) -> int | None:
    """Converts ``"500ms"``, ``"1s"``, ``"2m"`` or a number of seconds to nanoseconds; None if it is
    neither."""
    if isinstance(value, str):
        try:
            return parse_duration(value)
        except ValueError:
            return None
    if not is_number(value):
        return None
    return round(float(value) * 10**9) if math.isfinite(float(value)) else None


def seconds(
    operator: str, parameter: str, value: object, *, zero: bool = False, high: float = 86400 * 31
) -> int:
    """Checks a duration of at most *high* seconds, and returns it in nanoseconds. It may be zero
    only with *zero*."""
    duration_ns = duration(value)
    min_ns = 0 if zero else 1
    if duration_ns is None or not min_ns <= duration_ns <= high * 1e9:
        bound = "" if zero else ", above zero"
        raise wrong(operator, parameter, value, f"{DURATION_FORM}, or a number of seconds{bound}")
    return duration_ns


def text(operator: str, parameter: str, value: object, expected: str = "a non-empty string") -> str:
    """Checks a string that is not blank, and strips it."""
    if not isinstance(value, str) or not value.strip():
        raise wrong(operator, parameter, value, expected)
    return value.strip()


def model(operator: str, parameter: str, value: object, expected: str = "") -> str:
    """Returns a model reference as text. A path object stays a path, whatever its name."""
    if isinstance(value, os.PathLike):
        return os.path.join(os.curdir, os.fsdecode(value))
    forms = "a model's name, path or address, sha256:..., or requirements"
    return text(operator, parameter, value, expected or forms)


def models(operator: str, parameter: str, value: object) -> list[str]:
    """Returns the references of one model, or of a list of different ones."""
    if not isinstance(value, list | tuple):
        return [model(operator, parameter, value)]

    references = [model(operator, parameter, item) for item in value]
    if not 1 <= len(references) <= MAX_LISTED_MODELS or len(set(references)) < len(references):
        expected = f"1 to {MAX_LISTED_MODELS} different models, from the best to the cheapest"
        raise wrong(operator, parameter, [redact(item) for item in references], expected)
    return references


def choice(operator: str, parameter: str, value: object, choices: Sequence[str]) -> str:
    """Checks a string that is one of *choices*."""
    if not isinstance(value, str) or value not in choices:
        hint = did_you_mean(value, choices) if isinstance(value, str) else ""
        raise wrong(operator, parameter, value, f"one of {', '.join(choices)}{hint}")
    return value


def names(operator: str, parameter: str, value: object) -> tuple[str, ...] | None:
    """Returns class names, sorted and unique. A string is one name. None means all classes."""
    if value is None:
        return None
    items = [value] if isinstance(value, str) else _items(value)
    if not items or not all(isinstance(name, str) and name for name in items):
        raise wrong(operator, parameter, value, 'a list of class names, such as ["person"]')
    return tuple(sorted({str(name) for name in items}))


def _items(value: object) -> list[Any]:
    """Returns the items of an iterable; none for a string or any other value."""
    if isinstance(value, str) or not isinstance(value, Iterable):
        return []
    return list(value)


def _unit_coordinates(value: object, length: int) -> tuple[float, ...] | None:
    """Returns *value* as *length* floats in [0, 1]; None if it is anything else."""
    items = _items(value)
    if len(items) != length or not all(is_number(item) and 0 <= item <= 1 for item in items):
        return None
    return tuple(float(item) + 0.0 for item in items)  # -0.0 becomes 0.0


def box(operator: str, parameter: str, value: object) -> tuple[float, ...]:
    """Checks ``(x1, y1, x2, y2)`` in [0, 1] of the frame, with an area."""
    parsed = _unit_coordinates(value, 4)
    if parsed is None or parsed[2] <= parsed[0] or parsed[3] <= parsed[1]:
        expected = "(x1, y1, x2, y2) in [0, 1] of the frame, x1 < x2 and y1 < y2"
        raise wrong(operator, parameter, value, expected)
    return parsed


def points(
    operator: str, parameter: str, value: object, *, minimum: int, exactly: bool = False
) -> tuple[tuple[float, ...], ...]:
    """Checks points ``(x, y)`` in [0, 1] of the frame: at least *minimum* different ones, and with
    *exactly* no more."""
    items = _items(value)
    valid_points = []
    for item in items:
        point = _unit_coordinates(item, 2)
        if point is not None:
            valid_points.append(point)

    are_all_valid = len(valid_points) == len(items)
    maximum = minimum if exactly else _MAX_POINTS
    if not are_all_valid or len(set(valid_points)) < minimum or len(items) > maximum:
        amount = f"{minimum}" if exactly else f"{minimum} or more"
        expected = f"{amount} points (x, y) in [0, 1] of the frame, all different"
        raise wrong(operator, parameter, value, expected)
    return tuple(valid_points)


def polygon_params(operator: str, **values: object) -> dict[str, Any]:
    """Checks lists of polygons, by parameter. Empty ones are left out, which keeps operator ids."""
    params = {}
    for parameter, value in values.items():
        expected = f"a list of up to {_MAX_POLYGONS} polygons, each a list of points (x, y)"
        if not isinstance(value, Iterable) or isinstance(value, str | Mapping):
            raise wrong(operator, parameter, value, expected)

        polygons = list(value)
        # A point among the items means that one polygon was given instead of a list of them.
        if len(polygons) > _MAX_POLYGONS or any(_unit_coordinates(item, 2) for item in polygons):
            raise wrong(operator, parameter, value, expected)
        if polygons:
            params[parameter] = tuple(
                points(operator, parameter, polygon, minimum=3) for polygon in polygons
            )
    return params


def size(operator: str, parameter: str, value: object) -> tuple[float, float] | None:
    """Checks ``(width, height)`` as fractions of the frame's; a single number is a height."""
    if value is None:
        return None
    expected = "(width, height), or a height, in [0, 1] of the frame"
    if is_number(value):
        value = (0.0, value)
    parsed = _unit_coordinates(value, 2)
    if parsed is None:
        raise wrong(operator, parameter, value, expected)
    return parsed[0], parsed[1]


def check_call(
    operator: str, signature: inspect.Signature, args: Sequence[object], kwargs: dict[str, Any]
) -> inspect.BoundArguments:
    """Binds *args* and *kwargs* to *signature*; a call that does not fit is a GraphError."""
    place = Place.of_caller()
    kinds = [parameter.kind for parameter in signature.parameters.values()]
    keyword_names = _keyword_names(signature)
    accepted_text = f"it takes {', '.join(keyword_names)}" if keyword_names else "it takes none"

    for name, value in kwargs.items():
        if name not in keyword_names and inspect.Parameter.VAR_KEYWORD not in kinds:
            raise GraphError(
                f"{place}: {operator}({name}={_short_repr(value)}): unknown parameter {name!r}"
                f"{did_you_mean(name, keyword_names) or ';'} {accepted_text}"
            )

    surplus_args = args[kinds.count(inspect.Parameter.POSITIONAL_OR_KEYWORD) :]
    if surplus_args and inspect.Parameter.VAR_POSITIONAL not in kinds:
        raise GraphError(
            f"{place}: {operator}({_short_repr(surplus_args[0])}): pass parameters by name; "
            f"{accepted_text}"
        )

    try:
        return signature.bind(*args, **kwargs)
    except TypeError as error:
        raise GraphError(f"{place}: {operator}: {_bind_problem(error)}; {accepted_text}") from None


def _keyword_names(signature: inspect.Signature) -> list[str]:
    """Returns the parameters that can be passed by name, without ``self``."""
    keyword_kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [
        name
        for name, parameter in signature.parameters.items()
        if name != "self" and parameter.kind in keyword_kinds
    ]


def _bind_problem(error: TypeError) -> str:
    """Rewords Python's ``missing a required argument: 'fps'`` as ``needs fps=``."""
    _, _, missing_argument = str(error).partition("missing a required ")
    _, _, quoted_name = missing_argument.partition(": ")
    if not quoted_name:
        return str(error)
    name = quoted_name.strip("'")
    return f"needs {name}="


def call_checked(method: Callable[P, R]) -> Callable[P, R]:
    """Makes a wrong call of *method* a GraphError that names it, in place of a TypeError."""
    signature = inspect.signature(method)
    operator = method.__name__

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        check_call(operator, signature, args, kwargs)
        return method(*args, **kwargs)

    return call
