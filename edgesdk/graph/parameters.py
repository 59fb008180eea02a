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
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ParamSpec, TypeGuard, TypeVar

from edgesdk.errors import GraphError
from edgesdk.graph.place import Place, did_you_mean
from edgesdk.support.durations import DURATION_FORM, parse_duration

P = ParamSpec("P")
R = TypeVar("R")


def _shown(value: object) -> str:
    shown = repr(value)
    return shown if len(shown) <= 60 else shown[:57] + "..."


def is_number(value: object) -> TypeGuard[float]:
    """Returns whether it is a real number, numpy's included, and not a bool."""
    return isinstance(value, numbers.Real) and not isinstance(value, bool)


def wrong(
    operator: str, parameter: str, value: object, expected: str, place: Place | None = None
) -> GraphError:
    """Makes the error ``people.py:9: gate(threshold=3): expected a number from 0 to 1``."""
    said = f"{operator}({parameter}={_shown(value)})"
    return GraphError(f"{place or Place.of_caller()}: {said}: expected {expected}")


def number(
    operator: str,
    parameter: str,
    value: object,
    *,
    low: float,
    high: float = math.inf,
    above: bool = False,
    whole: bool = False,
) -> float:
    """Checks a finite number in [low, high], or (low, high] if *above*."""
    found = float(value) if is_number(value) else math.nan
    is_right = low <= found <= high and math.isfinite(found) and not (above and found == low)
    if not is_right or (whole and found != int(found)):
        bounds = f"above {low:g} up to {high:g}" if above else f"from {low:g} to {high:g}"
        noun = "a whole number" if whole else "a number"
        raise wrong(operator, parameter, value, f"{noun} {bounds.removesuffix(' up to inf')}")
    return found + 0.0  # -0.0 and 0.0 are one parameter


def count(operator: str, parameter: str, value: object) -> int:
    """Checks a number of frames: a whole number from 1 to 100."""
    return int(number(operator, parameter, value, low=1, high=100, whole=True))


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
    found = duration(value)
    if found is None or found < 0 or (found == 0 and not zero) or found > high * 1e9:
        bound = "" if zero else ", above zero"
        raise wrong(operator, parameter, value, f"{DURATION_FORM}, or a number of seconds{bound}")
    return found


def text(operator: str, parameter: str, value: object, expected: str = "a non-empty string") -> str:
    if not isinstance(value, str) or not value.strip():
        raise wrong(operator, parameter, value, expected)
    return value.strip()


def choice(operator: str, parameter: str, value: object, known: Sequence[str]) -> str:
    if not isinstance(value, str) or value not in known:
        hint = did_you_mean(value, known) if isinstance(value, str) else ""
        raise wrong(operator, parameter, value, f"one of {', '.join(known)}{hint}")
    return value


def names(operator: str, parameter: str, value: object) -> tuple[str, ...] | None:
    """Returns class names, sorted and unique. A string is one name; None (all classes)
    stays None.
    """
    if value is None:
        return None
    given: list[object] = (
        [value] if isinstance(value, str) else list(value) if isinstance(value, Iterable) else []
    )
    if not given or not all(isinstance(name, str) and name for name in given):
        raise wrong(operator, parameter, value, 'a list of class names, such as ["person"]')
    return tuple(sorted({str(name) for name in given}))


def _unit_coordinates(value: object, length: int) -> tuple[float, ...] | None:
    given = [] if isinstance(value, str) or not isinstance(value, Iterable) else list(value)
    if len(given) != length or not all(is_number(item) and 0 <= item <= 1 for item in given):
        return None
    return tuple(float(item) + 0.0 for item in given)


def box(operator: str, parameter: str, value: object) -> tuple[float, ...]:
    """Checks ``(x1, y1, x2, y2)`` in [0, 1] of the frame, with an area."""
    found = _unit_coordinates(value, 4)
    if found is None or found[2] <= found[0] or found[3] <= found[1]:
        expected = "(x1, y1, x2, y2) in [0, 1] of the frame, x1 < x2 and y1 < y2"
        raise wrong(operator, parameter, value, expected)
    return found


def points(
    operator: str, parameter: str, value: object, *, least: int, exactly: bool = False
) -> tuple[tuple[float, ...], ...]:
    """Checks points ``(x, y)`` in [0, 1] of the frame: a line has two, a polygon three at least."""
    count = f"{least}" if exactly else f"{least} or more"
    expected = f"{count} points (x, y) in [0, 1] of the frame, all different"
    given = [] if isinstance(value, str) or not isinstance(value, Iterable) else list(value)
    found = tuple(point for one in given if (point := _unit_coordinates(one, 2)) is not None)
    few_enough = len(given) == least if exactly else len(given) <= 1000
    if len(found) != len(given) or len(set(found)) < least or not few_enough:
        raise wrong(operator, parameter, value, expected)
    return found


def size(operator: str, parameter: str, value: object) -> tuple[float, float] | None:
    """Checks ``(width, height)`` as fractions of the frame's; a single number is a height."""
    if value is None:
        return None
    expected = "(width, height), or a height, in [0, 1] of the frame"
    if is_number(value):
        value = (0.0, value)
    found = _unit_coordinates(value, 2)
    if found is None:
        raise wrong(operator, parameter, value, expected)
    return found[0], found[1]


def canonical(operator: str, parameter: str, value: object) -> Any:
    """Converts a custom operator's parameter to plain data, which has the same hash everywhere."""
    if value is None or isinstance(value, (bool, int, float, str, bytes)):
        if isinstance(value, float) and not math.isfinite(value):
            raise wrong(operator, parameter, value, "a finite number")
        if isinstance(value, int) and not -(2**63) <= value < 2**64:
            raise wrong(operator, parameter, value, "a number of at most 64 bits")
        return value
    if isinstance(value, (list, tuple)):
        return tuple(canonical(operator, parameter, item) for item in value)
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: canonical(operator, parameter, item) for key, item in sorted(value.items())}
    if isinstance(value, numbers.Integral):
        return int(value)
    if is_number(value):
        return canonical(operator, parameter, float(value))
    expected = "plain data (numbers, strings, lists, dicts), which becomes part of the operator id"
    raise wrong(operator, parameter, value, expected)


def check_call(
    operator: str, signature: inspect.Signature, args: Sequence[object], kwargs: dict[str, Any]
) -> inspect.BoundArguments:
    """Binds *args* and *kwargs* to *signature*; a call that does not fit is a GraphError."""
    known = [
        p.name
        for p in signature.parameters.values()
        if p.name != "self" and p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)
    ]
    place = Place.of_caller()
    takes = f"it takes {', '.join(known)}" if known else "it takes none"
    open_ended = any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values())
    for name, value in kwargs.items():
        if name not in known and not open_ended:
            raise GraphError(
                f"{place}: {operator}({name}={_shown(value)}): unknown parameter {name!r}"
                f"{did_you_mean(name, known) or ';'} {takes}"
            )
    positional = [p for p in signature.parameters.values() if p.kind is p.POSITIONAL_OR_KEYWORD]
    unnamed = args[len(positional) :]
    if unnamed and not any(p.kind is p.VAR_POSITIONAL for p in signature.parameters.values()):
        raise GraphError(
            f"{place}: {operator}({_shown(unnamed[0])}): pass parameters by name; {takes}"
        )
    try:
        return signature.bind(*args, **kwargs)
    except TypeError as error:
        missing = str(error).partition("missing a required ")[2].partition(": ")[2]
        said = f"needs {missing.strip(chr(39))}=" if missing else str(error)
        raise GraphError(f"{place}: {operator}: {said}; {takes}") from None


def call_checked(method: Callable[P, R]) -> Callable[P, R]:
    """Makes a wrong call of *method* a GraphError that names it, in place of a TypeError."""
    signature = inspect.signature(method)
    operator = method.__name__

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        check_call(operator, signature, args, kwargs)
        return method(*args, **kwargs)

    return call
