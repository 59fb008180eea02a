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

P = ParamSpec("P")
R = TypeVar("R")
Points = Sequence[Sequence[float] | NDArray[Any]] | NDArray[Any]
"""A line or polygon: (x, y) pairs as lists, tuples or an array."""
Model = str | os.PathLike[str]
"""A model reference: a name, a path, an address, ``sha256:...``, or requirements."""

_MAX_POLYGONS = 100


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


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
    is_right = low <= parsed <= high and math.isfinite(parsed) and not (above and parsed == low)
    if not is_right or (integer and parsed != int(parsed)):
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
    """Converts a duration to integer nanoseconds, above zero unless *zero*."""
    parsed = duration(value)
    if parsed is None or parsed < 0 or (parsed == 0 and not zero) or parsed > high * 1e9:
        bound = "" if zero else ", above zero"
        raise wrong(operator, parameter, value, f"{DURATION_FORM}, or a number of seconds{bound}")
    return parsed


def text(operator: str, parameter: str, value: object, expected: str = "a non-empty string") -> str:
    if not isinstance(value, str) or not value.strip():
        raise wrong(operator, parameter, value, expected)
    return value.strip()


def model(operator: str, parameter: str, value: object, expected: str = "") -> str:
    """Returns a model reference as text. A path object stays a path, whatever its name."""
    if isinstance(value, os.PathLike):
        return os.path.join(os.curdir, os.fsdecode(value))
    forms = "a model's name, path or address, sha256:..., or requirements"
    return text(operator, parameter, value, expected or forms)


def choice(operator: str, parameter: str, value: object, choices: Sequence[str]) -> str:
    if not isinstance(value, str) or value not in choices:
        hint = did_you_mean(value, choices) if isinstance(value, str) else ""
        raise wrong(operator, parameter, value, f"one of {', '.join(choices)}{hint}")
    return value


def names(operator: str, parameter: str, value: object) -> tuple[str, ...] | None:
    """Returns class names, sorted and unique. A string is one name; None (all classes)
    stays None.
    """
    if value is None:
        return None
    items: list[object] = (
        [value] if isinstance(value, str) else list(value) if isinstance(value, Iterable) else []
    )
    if not items or not all(isinstance(name, str) and name for name in items):
        raise wrong(operator, parameter, value, 'a list of class names, such as ["person"]')
    return tuple(sorted({str(name) for name in items}))


def _unit_coordinates(value: object, length: int) -> tuple[float, ...] | None:
    items = [] if isinstance(value, str) or not isinstance(value, Iterable) else list(value)
    if len(items) != length or not all(is_number(item) and 0 <= item <= 1 for item in items):
        return None
    return tuple(float(item) + 0.0 for item in items)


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
    """Checks points ``(x, y)`` in [0, 1] of the frame: a line has two, a polygon three at least."""
    count = f"{minimum}" if exactly else f"{minimum} or more"
    expected = f"{count} points (x, y) in [0, 1] of the frame, all different"
    items = [] if isinstance(value, str) or not isinstance(value, Iterable) else list(value)
    parsed = tuple(point for item in items if (point := _unit_coordinates(item, 2)) is not None)
    few_enough = len(items) == minimum if exactly else len(items) <= 1000
    if len(parsed) != len(items) or len(set(parsed)) < minimum or not few_enough:
        raise wrong(operator, parameter, value, expected)
    return parsed


def polygon_params(operator: str, **values: object) -> dict[str, Any]:
    """Checks lists of polygons, by parameter. Empty ones are left out, which keeps operator ids."""
    params = {}
    for parameter, value in values.items():
        expected = f"a list of up to {_MAX_POLYGONS} polygons, each a list of points (x, y)"
        if not isinstance(value, Iterable) or isinstance(value, str | Mapping):
            raise wrong(operator, parameter, value, expected)
        polygons = list(value)
        if len(polygons) > _MAX_POLYGONS or any(_unit_coordinates(item, 2) for item in polygons):
            raise wrong(operator, parameter, value, expected)
        if polygons:
            params[parameter] = tuple(points(operator, parameter, p, minimum=3) for p in polygons)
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
    parameter_names = [
        p.name
        for p in signature.parameters.values()
        if p.name != "self" and p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)
    ]
    place = Place.of_caller()
    accepted_text = f"it takes {', '.join(parameter_names)}" if parameter_names else "it takes none"
    open_ended = any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values())
    for name, value in kwargs.items():
        if name not in parameter_names and not open_ended:
            raise GraphError(
                f"{place}: {operator}({name}={_short_repr(value)}): unknown parameter {name!r}"
                f"{did_you_mean(name, parameter_names) or ';'} {accepted_text}"
            )
    positional = [p for p in signature.parameters.values() if p.kind is p.POSITIONAL_OR_KEYWORD]
    unnamed = args[len(positional) :]
    if unnamed and not any(p.kind is p.VAR_POSITIONAL for p in signature.parameters.values()):
        raise GraphError(
            f"{place}: {operator}({_short_repr(unnamed[0])}): pass parameters by name; "
            f"{accepted_text}"
        )
    try:
        return signature.bind(*args, **kwargs)
    except TypeError as error:
        missing = str(error).partition("missing a required ")[2].partition(": ")[2]
        problem = f"needs {missing.strip(chr(39))}=" if missing else str(error)
        raise GraphError(f"{place}: {operator}: {problem}; {accepted_text}") from None


def call_checked(method: Callable[P, R]) -> Callable[P, R]:
    """Makes a wrong call of *method* a GraphError that names it, in place of a TypeError."""
    signature = inspect.signature(method)
    operator = method.__name__

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        check_call(operator, signature, args, kwargs)
        return method(*args, **kwargs)

    return call
