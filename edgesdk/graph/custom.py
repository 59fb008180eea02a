"""Defines custom operators: ``@edge.operator(version=1)``."""

from __future__ import annotations

import contextlib
import inspect
import re
import threading
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from types import FunctionType, SimpleNamespace
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    NoReturn,
    Protocol,
    TypeAlias,
    TypeVar,
    overload,
)

import numpy as np

from edgesdk.errors import Cancelled, EdgeError, GraphError
from edgesdk.graph import parameters as check
from edgesdk.graph.arguments import BoundCall, bind_call, copy_arguments
from edgesdk.graph.events import Event, events_in
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.place import Place, deployed_version, format_user_error, graph_error
from edgesdk.graph.source_digest import NotHashable, SourceIdentity, identify_source
from edgesdk.support.durations import format_count
from edgesdk.values import Classification, Detections, Embedding, Measurement, Picture, RawOutputs

V = TypeVar("V")
W = TypeVar("W")

_STREAM_KIND_OF_TYPE: dict[object, str] = {
    Detections: "detections",
    Classification: "classification",
    Embedding: "embedding",
    Measurement: "measurement",
    RawOutputs: "raw",
    Picture: "value",
}
# The kinds of stream that a parameter accepts, by its annotation.
_ACCEPTED_KINDS: dict[object, tuple[str, ...]] = {
    **{value_type: (stream_kind,) for value_type, stream_kind in _STREAM_KIND_OF_TYPE.items()},
    Detections: ("detections", "tracks"),
    FrameView: ("frames",),
    np.ndarray: ("frames",),
}
_POSITIONAL_KINDS = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
# How NumPy, OpenCV and Cython refuse to write into a read-only array.
_READ_ONLY = re.compile(r"(?:destination|array|operand|output)\b.* (?:is|marked as) read-?only")
_COPY_FIRST = (
    "its input is read-only, because other operators and applications share the same memory; "
    "change or draw on a copy: frame = frame.copy()"
)


class Operator(Generic[V, W]):
    """Wraps a custom function, or a class with a ``step`` method, for ``stream.apply``.

    It is called once per frame with the values of its streams, in order. If it has a parameter
    named ``info``, that receives a :class:`~edgesdk.graph.FrameInfo`. The parameters given to
    ``apply`` are passed by name; a class receives them in its constructor, once per stream.

    Attributes:
        state: Creates the initial state of a stateful function; otherwise None.
    """

    def __init__(
        self,
        function: FunctionType | type[Any],
        *,
        version: int,
        stateful: bool,
        state: Callable[[], Any] | None,
    ) -> None:
        self.function = function
        self.__wrapped__ = function
        self.name: str = function.__name__
        self.__name__ = self.name
        self.__doc__ = function.__doc__
        self.version = version
        self.stateful = stateful
        self.state = state
        code = function.__code__ if isinstance(function, FunctionType) else None
        self.place = Place(code.co_filename, code.co_firstlineno) if code else Place.of_caller()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the function itself, for tests and for use within other operators."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<operator {self.name} version {self.version} at {self.place}>"

    @cached_property
    def identity(self) -> SourceIdentity:
        """Identifies its source and what it reads, as they are when this is first called."""
        try:
            identity = identify_source(self.function, self.state)
        except NotHashable as error:
            raise graph_error(
                self.name,
                f"its code captures {error} from the enclosing function, so its operator id would "
                "be ambiguous; pass it to apply as a parameter",
                self.place,
            ) from None
        return identity._replace(digest=identity.digest + deployed_version(self.place.file))

    @property
    def source(self) -> str:
        """Returns the digest of the operator's source and of the data that it reads."""
        return self.identity.digest

    @cached_property
    def _step(self) -> Any:
        """Returns the function that is called for each frame."""
        return self.function if isinstance(self.function, FunctionType) else self.function.step

    @cached_property
    def _hints(self) -> dict[str, Any]:
        """Returns those annotations of the step that can be evaluated, by parameter name."""
        hints: dict[str, Any] = {}
        for name, annotation in self._step.__annotations__.items():
            holder = SimpleNamespace(__annotations__={name: annotation})
            # Resolve one by one: a name that exists only for the type checker must not hide the
            # others.
            with contextlib.suppress(Exception):
                hints |= typing.get_type_hints(holder, self._step.__globals__)
        return hints

    @cached_property
    def _step_parameters(self) -> list[inspect.Parameter]:
        """Returns the parameters of a step, excluding self and the state."""
        parameters = list(inspect.signature(self._step).parameters.values())
        return parameters[1:] if self.stateful else parameters

    @property
    def takes_info(self) -> bool:
        """Returns whether its step has the parameter ``info``."""
        return any(parameter.name == "info" for parameter in self._step_parameters)

    @property
    def declares_close(self) -> bool:
        """Returns whether its class, or the class of its state, has a ``close`` method. Such an
        operator has side effects, so it is not run only to inspect a recorded frame."""
        return callable(getattr(self.state or self.function, "close", None))

    def bind(self, streams: Sequence[str], params: Mapping[str, Any]) -> dict[str, Any]:
        """Checks *params* and the kinds of *streams*; returns the parameters for its id."""
        return self._bind_call(streams, params).params

    def _bind_call(self, streams: Sequence[str], params: Mapping[str, Any]) -> BoundCall:
        """Like :meth:`bind`, but also returns the arguments for the operator's calls."""
        positional = [
            parameter
            for parameter in self._step_parameters
            if parameter.kind in _POSITIONAL_KINDS and parameter.name != "info"
        ]
        stream_parameters = positional[: len(streams)]
        self._check_streams(stream_parameters, streams)

        if isinstance(self.function, FunctionType):
            settable = [
                parameter
                for parameter in self._step_parameters
                if parameter not in stream_parameters and parameter.name != "info"
            ]
        else:  # the parameters go to the constructor, so step() gets nothing but the streams
            for parameter in positional[len(streams) :]:
                if parameter.default is parameter.empty:
                    raise graph_error(
                        self.name,
                        f"its step() also takes {parameter.name!r}: pass one more stream to apply",
                    )
            settable = list(inspect.signature(self.function).parameters.values())
        return bind_call(self.name, self.function, _keyword_only_signature(settable), params)

    def _check_streams(
        self, stream_parameters: Sequence[inspect.Parameter], stream_kinds: Sequence[str]
    ) -> None:
        """Raises GraphError unless the step's first parameters accept streams of these kinds."""
        count = len(stream_parameters)
        if any(parameter.name == "info" for parameter in self._step_parameters[:count]):
            raise graph_error(
                self.name, "declare the parameter 'info' after the stream parameters", self.place
            )

        is_variadic = any(
            parameter.kind is parameter.VAR_POSITIONAL for parameter in self._step_parameters
        )
        if count < len(stream_kinds) and not is_variadic:
            raise graph_error(
                self.name,
                f"was given {format_count(len(stream_kinds), 'stream')}, but takes {count} "
                f"({self.place})",
            )

        for parameter, stream_kind in zip(stream_parameters, stream_kinds, strict=False):
            self._check_kind(parameter.name, stream_kind)

    def _check_kind(self, parameter: str, stream_kind: str) -> None:
        hint = self._hints.get(parameter)
        accepted_kinds = _ACCEPTED_KINDS.get(typing.get_origin(hint) or hint)
        if accepted_kinds is None or stream_kind == "value":  # one of the two types is unknown
            return
        if stream_kind not in accepted_kinds:
            raise graph_error(
                self.name,
                f"{parameter!r} takes {' or '.join(accepted_kinds)}, and this is a stream of "
                f"{stream_kind} ({self.place})",
            )

    def gives(self, first: str) -> str:
        """Returns the kind of the output stream, given the kind of the *first* input stream."""
        if self.reports_events:
            return "events"
        output_kind = _STREAM_KIND_OF_TYPE.get(self._hints.get("return"), "value")
        return "tracks" if output_kind == "detections" and first == "tracks" else output_kind

    @cached_property
    def reports_events(self) -> bool:
        """Returns whether it is annotated to return a list of events."""
        hint = self._hints.get("return")
        return typing.get_origin(hint) in (list, tuple, Sequence) and Event in typing.get_args(hint)

    @property
    def announced(self) -> type[Any] | None:
        """Returns the value class in the return annotation, if it is one of edgesdk's."""
        hint = self._hints.get("return")
        return hint if isinstance(hint, type) and hint in _STREAM_KIND_OF_TYPE else None

    def takes_view(self, index: int) -> bool:
        """Returns whether the value at *index* is passed as a FrameView, not as its pixels."""
        parameter = self._step_parameters[index] if index < len(self._step_parameters) else None
        return parameter is not None and self._hints.get(parameter.name) is FrameView

    def start(
        self, params: Mapping[str, Any]
    ) -> tuple[Callable[[Sequence[Any], FrameInfo], Any], Any]:
        """Starts the operator for one stream, with the keyword arguments *params*.

        Returns a function that takes a frame's values and its FrameInfo, and the object that holds
        the state: the instance of a class, the state of a stateful function, or None.
        """
        step: Any
        if isinstance(self.function, FunctionType):
            state = self.state() if self.stateful and self.state else None
            step = partial(self.function, state) if self.stateful else partial(self.function)
            keywords = params
        else:
            state = self.function(**params)
            step = state.step
            keywords = {}

        if self.takes_info:
            return lambda values, info: step(*values, info=info, **keywords), state
        return lambda values, info: step(*values, **keywords), state


def _keyword_only_signature(parameters: Sequence[inspect.Parameter]) -> inspect.Signature:
    """Returns a signature in which *parameters* can be passed only by name, without ``*args``."""
    keywords = []
    for parameter in parameters:
        if parameter.kind is parameter.VAR_KEYWORD:
            keywords.append(parameter)
        elif parameter.kind is not parameter.VAR_POSITIONAL:
            keywords.append(parameter.replace(kind=parameter.KEYWORD_ONLY))
    return inspect.Signature(keywords)


class CustomStep:
    """Calls a custom operator's function or ``step`` method, and at the end its ``close``.

    Raises GraphError, with the operator and its source line, if the operator raises an exception or
    returns a type that differs from its annotation.

    Attributes:
        keeper: The object that holds the operator's state; see :meth:`Operator.start`.
        closes: Whether the instance, or the state of a function, has ``close()``. If so, a lock
            serialises the calls, and those after :meth:`close` raise Cancelled.
    """

    def __init__(self, operator: Operator[Any, Any], arguments: Mapping[str, Any]) -> None:
        self._operator = operator
        self.keeper: Any = None
        try:
            self._run, self.keeper = operator.start(copy_arguments(arguments))
            self.closes = _has_close(self.keeper)
        except EdgeError:
            raise
        except (Exception, SystemExit) as error:
            raise self._graph_error(error) from error
        self._lock = threading.Lock() if self.closes else contextlib.nullcontext()
        self._is_closed = False

    def step(self, *arguments: Any) -> Any:
        """Takes the values of the operator's inputs, then the frame's FrameInfo."""
        *values, info = arguments
        step_inputs = [self._step_input(index, value) for index, value in enumerate(values)]
        try:
            with self._lock:
                self._require_open()
                output = self._run(step_inputs, info)
        except EdgeError:
            raise
        except (Exception, SystemExit) as error:
            raise self._graph_error(error) from error

        return_type = self._operator.announced
        if return_type is not None and not isinstance(output, return_type):
            raise GraphError(
                f"{self._operator.place}: {self._operator.name}: returned a "
                f"{type(output).__name__}, but is annotated to return {return_type.__name__}"
            )
        try:
            return _checked_events(output, is_annotated=self._operator.reports_events)
        except ValueError as error:
            raise GraphError(f"{self._operator.place}: {self._operator.name}: {error}") from None

    def _step_input(self, index: int, value: Any) -> Any:
        """Returns *value* as the operator takes it: a frame as BGR pixels, unless the parameter at
        *index* is annotated as a FrameView."""
        if isinstance(value, FrameView) and not self._operator.takes_view(index):
            return _bgr(value)
        return value

    def retire(self) -> bool:
        """Returns whether :meth:`close` must be called, now that its stream has ended."""
        return self.closes and not self._is_closed

    def close(self) -> None:
        """Calls the operator's ``close()``, if any, after a running step. Idempotent."""
        with self._lock:
            if self.closes and not self._is_closed:
                self._is_closed = True
                try:
                    self.keeper.close()
                except (Exception, SystemExit) as error:
                    raise self._graph_error(error) from error

    def export_state(self) -> Any:
        """Returns the state with which the operator can continue on another node. Raises TypeError
        if it cannot be exported."""
        if callable(getattr(self.keeper, "export_state", None)):
            with self._lock:
                self._require_open()
                return self.keeper.export_state()
        if isinstance(self.keeper, (dict, list)):
            return self.keeper.copy()
        raise TypeError("it has no export_state(), and its state is not a dict")

    def import_state(self, state: Any, ahead_ns: int = 0) -> None:
        """Restores the state that :meth:`export_state` returned on another node. Times in it are
        not converted.
        """
        if callable(getattr(self.keeper, "import_state", None)):
            self.keeper.import_state(state)
        elif isinstance(self.keeper, dict) and isinstance(state, dict):
            self.keeper.clear()
            self.keeper.update(state)
        elif isinstance(self.keeper, list) and isinstance(state, list):
            self.keeper[:] = state
        else:
            raise TypeError("it has no import_state(), and its state is not a dict")

    def _require_open(self) -> None:
        if self._is_closed:
            raise Cancelled(f"{self._operator.name} is closed, because its stream has ended")

    def _graph_error(self, error: BaseException) -> GraphError:
        operator = self._operator
        place = Place.of_traceback(error.__traceback__, operator.place.file) or operator.place
        reason = format_user_error(error)
        if _READ_ONLY.search(str(error)) and not isinstance(error, OSError):
            # The first line of OpenCV's message says only "Bad argument".
            reason = f"{_COPY_FIRST} ({reason})"
        return GraphError(f"{place}: {operator.name}: {reason}")


def _checked_events(output: Any, *, is_annotated: bool) -> Any:
    """Returns an operator's *output*. Raises ValueError if it has events that nobody would get."""
    if is_annotated:
        return events_in(output)
    first = output[0] if isinstance(output, list | tuple) and output else output
    if isinstance(first, Event):
        raise ValueError("returned an event; return a list, and annotate it: -> list[edge.Event]")
    return output


def _has_close(state: object) -> bool:
    """Returns whether *state* has a ``close`` that needs no arguments. One that does, such as
    ``close(self, track)``, is an ordinary method."""
    close = getattr(state, "close", None)
    try:
        inspect.signature(close).bind()  # type: ignore[arg-type]
    except TypeError:
        return False
    except ValueError:  # a method written in C may have no signature
        pass
    return True


def _bgr(view: FrameView) -> Any:
    pixels = view.pixels()
    return pixels[..., ::-1] if view.colour == "RGB" else pixels


@overload
def operator(*, version: int, stateful: bool = False) -> _Stateless: ...
@overload
def operator(*, version: int, stateful: bool = True, state: Callable[[], Any]) -> _Stateful: ...


def operator(
    function: object = None,
    *,
    version: object = None,
    stateful: bool = False,
    state: Callable[[], Any] | None = None,
) -> Any:
    """Turns a function or a class into an operator for ``stream.apply``.

    A stateless operator must depend on its arguments only: applications share it, and in a cluster
    it may run on any node that has the same operator.

    A stateful operator is either a class, which is instantiated once per stream with the
    parameters, or a function whose first parameter is the state that *state* creates.

    If the class (or the state object) has a ``close()`` method, it is called once, after the last
    ``step``: when the stream ends, a reload removes or replaces the operator, or the node stops.

    When a stream migrates to another node, its state moves with it if the state is a
    JSON-compatible dict, or if the class (or the state object) implements ``export_state()`` and
    ``import_state(state)``.

    Args:
        function: Do not pass it. It detects ``@edge.operator`` written without parentheses.
        version: Increase it when behaviour changes without a change to the source, for example
            after a library upgrade.
        stateful: Whether the operator keeps state between frames.
        state: Creates the initial state of a stateful function.

    Examples:
        >>> @edge.operator(version=1)
        ... def left_half(detections: edge.Detections, info: edge.FrameInfo) -> edge.Detections:
        ...     return detections.select(detections.boxes[:, 2] < info.width / 2)
        >>> @edge.operator(version=1, stateful=True)
        ... class Busiest:
        ...     def __init__(self) -> None:
        ...         self.most = 0
        ...
        ...     def step(self, detections: edge.Detections) -> edge.Measurement:
        ...         self.most = max(self.most, len(detections))
        ...         return edge.Measurement("busiest", {"most": self.most})
        >>> busiest = detections.apply(left_half).apply(Busiest)
    """
    if function is not None:
        name = getattr(function, "__name__", repr(function))
        raise graph_error(
            "operator", f"write @edge.operator(version=1) above {name}, with parentheses"
        )
    version_number = int(
        check.number("operator", "version", version, low=1, high=2**31, integer=True)
    )
    if state is not None and not callable(state):
        raise check.wrong(
            "operator", "state", state, "a function that creates the initial state, such as dict"
        )

    def decorate(subject: Any) -> Operator[Any, Any]:
        if isinstance(subject, type):
            if not isinstance(getattr(subject, "step", None), FunctionType):
                raise graph_error(subject.__name__, "a class needs a method step(self, value)")
            return Operator(subject, version=version_number, stateful=True, state=None)

        if not isinstance(subject, FunctionType):
            raise graph_error("operator", f"expected a function or a class, not {subject!r:.60}")
        if inspect.iscoroutinefunction(subject) or inspect.isgeneratorfunction(subject):
            raise graph_error(subject.__name__, "must be a plain function that returns its value")
        if stateful and state is None:
            raise graph_error(
                subject.__name__,
                "a stateful function needs state=, a function that creates its initial state, "
                "such as state=dict",
            )
        return Operator(subject, version=version_number, stateful=state is not None, state=state)

    return decorate


if TYPE_CHECKING:
    V_contra = TypeVar("V_contra", contravariant=True)
    W_co = TypeVar("W_co", covariant=True)

    class Steps(Protocol[V_contra, W_co]):
        """Describes a class with a ``step`` to type checkers, decorated or not."""

        def step(self, value: V_contra, /, *args: Any, **kwargs: Any) -> W_co: ...

    Applicable: TypeAlias = Operator[V, W] | type[Steps[V, W]]

    class _Stateless:
        """Types the decorator that :func:`operator` returns without ``state``."""

        @overload
        def __call__(self, function: type[Any], /) -> Operator[Any, Any]: ...
        @overload
        def __call__(self, function: Callable[Concatenate[V, ...], W], /) -> Operator[V, W]: ...
        def __call__(self, function: Any, /) -> NoReturn: ...

    class _Stateful:
        """Types the decorator that :func:`operator` returns with ``state``."""

        def __call__(
            self, function: Callable[Concatenate[Any, V, ...], W], /
        ) -> Operator[V, W]: ...
