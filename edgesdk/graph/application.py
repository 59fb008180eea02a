"""Defines ``@edge.app`` and the application that it creates."""

from __future__ import annotations

import fnmatch
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from types import FunctionType
from typing import Any, Concatenate, Generic, TypeVar, overload

from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph import parameters as check
from edgesdk.graph.application_params import convert_params, missing_params
from edgesdk.graph.model_lookup import has_reference, locate_model
from edgesdk.graph.node import Build, DeclaredSink, GraphNode
from edgesdk.graph.place import Place, format_user_error, graph_error
from edgesdk.graph.streams import Camera, Frames, Stream
from edgesdk.graph.streams.base import UnknownOperator
from edgesdk.support import aliases
from edgesdk.support.toml.places import LocatedTable

Returned = TypeVar("Returned", covariant=True)

_DEADLINE_NS = 1_000_000_000


@dataclass(frozen=True, eq=False)
class DeclaredOutput:
    """Describes a named output: its node, and the selectors that must pass for it."""

    node: GraphNode
    selectors: tuple[GraphNode, ...]


@dataclass(frozen=True, eq=False)
class BuiltApplication:
    """Holds the graph that an application's function built for one camera."""

    application: Application[Any]
    camera: str
    outputs: Mapping[str, DeclaredOutput]
    sinks: tuple[DeclaredSink, ...]

    def nodes(self) -> list[GraphNode]:
        """Returns its nodes, each after those that it refers to."""
        ends: list[DeclaredOutput | DeclaredSink] = [*self.outputs.values(), *self.sinks]
        waiting = [node for end in ends for node in (end.node, *end.selectors)][::-1]
        ordered: dict[GraphNode, None] = {}
        while waiting:
            needed = [n for n in (*waiting[-1].inputs, *waiting[-1].selectors) if n not in ordered]
            if needed:
                waiting += needed
            else:
                ordered.setdefault(waiting.pop())
        return list(ordered)


class Application(Generic[Returned]):
    """Combines a graph-building function with a deadline, a weight and a camera selection.

    Attributes:
        name: The application's name in results.
        deadline_ns: The time allowed from capture to result.
        weight: Its share of an overloaded node, relative to other applications.
        cameras: Camera names or patterns (``"door-*"``). None matches every camera.
        exact: In a cluster, accept only results that are byte-identical to local ones.
        accuracy: The minimum fraction of the best configuration's detections that must still be
            found when the application degrades under load.
        params: The values that were set for the function's keyword parameters.
        model_pins: In a deployment, the models that its references stand for; otherwise None.
    """

    def __init__(
        self,
        function: Callable[..., Returned],
        *,
        name: str,
        place: Place,
        deadline_ns: int = _DEADLINE_NS,
        weight: float = 1.0,
        cameras: tuple[str, ...] | None = None,
        rate: float | None = None,
        keyframes: bool = False,
        exact: bool = False,
        accuracy: float = 1.0,
    ) -> None:
        self.function = function
        self.rate = rate
        self.keyframes = keyframes
        self.exact = exact
        self.accuracy = accuracy
        self.name = name
        self.deadline_ns = deadline_ns
        self.weight = weight
        self.cameras = cameras
        self.place = place
        self.params: Mapping[str, object] = {}
        self._arguments: dict[str, Any] = {}  # the params, as their annotated types
        self.model_pins: Mapping[str, str] | None = None
        self.__name__ = name
        self.__doc__ = function.__doc__

    def __repr__(self) -> str:
        return f"<application {self.name} at {self.place}>"

    def wants(self, camera: str) -> bool:
        """Returns whether the application runs on the camera with this name."""
        return self.cameras is None or any(fnmatch.fnmatchcase(camera, c) for c in self.cameras)

    def at_rate(self, fps: float, *, keyframes: bool = False) -> Application[Returned]:
        """Returns a copy of the application that processes *fps* frames per second.

        Its fastest ``sample()`` gets this rate and the others keep their ratio to it. If it has no
        ``sample()``, the camera is sampled before the application receives it. With *keyframes*,
        every ``sample()`` has ``keyframes=True``.
        """
        rate = check.number("at_rate", "fps", fps, low=0, high=1000, above=True)
        other = copy(self)
        other.rate, other.keyframes = rate, keyframes
        return other

    def with_params(self, /, **params: object) -> Application[Returned]:
        """Returns a copy of the application with values for its function's keyword parameters.

        Raises:
            GraphError: A name is unknown, or a value does not fit its parameter's annotation.

        Examples:
            >>> watch = edge.load_application("edgesdk.programs:watch")
            >>> cars = watch.with_params(classes=["car"], lines={"gate": [(0.5, 0), (0.5, 1)]})
        """
        other = self._configured(self.name, params)
        other.params = {**self.params, **params}
        return other

    def _configured(self, name: str, params: Mapping[str, object] | None) -> Application[Returned]:
        """Returns a copy under *name* with *params*, whose errors have a line if they are from a
        file. Other parameters keep the values that the code has set."""
        other = self.renamed(name)
        if params:
            other.params = params
            other._arguments = self._arguments | convert_params(name, self.function, params)
        return other

    def renamed(self, name: str) -> Application[Returned]:
        """Returns a copy of the application that is called *name* in results."""
        other = copy(self)
        other.name = other.__name__ = name
        return other

    def _locate_model(self, reference: str) -> str:
        """See :func:`~edgesdk.graph.model_lookup.locate_model`."""
        file = self.place.file
        if isinstance(self.params, LocatedTable) and has_reference(self.params, reference):
            file = self.params.file  # a relative path is relative to the file that has it
        return locate_model(reference, file, self.model_pins)

    def __call__(self, camera: Camera, **params: Any) -> Returned:
        """Returns the application's streams for *camera*, for use inside another application.

        *params* are passed to its function.
        """
        if not isinstance(camera, Frames):
            raise graph_error(self.name, f"was called with {camera!r:.60}; expected a camera")
        build = camera._node.build
        if self.name in build.entered:
            chain = " -> ".join([*build.entered[build.entered.index(self.name) :], self.name])
            raise graph_error(self.name, f"the graph has a cycle: {chain}")
        arguments = self._arguments | params
        if missing := missing_params(self.function, arguments):
            remedy = f"set it in params of [apps.NAME], or with --param {missing[0]}=VALUE"
            raise graph_error(self.name, f"needs {', '.join(missing)}; {remedy}", self.place)
        build.entered.append(self.name)
        try:
            return self.function(camera, **arguments)
        finally:
            build.entered.pop()

    def build(self, camera: str = "camera") -> BuiltApplication:
        """Builds the graph by calling the function once with a symbolic camera.

        Raises:
            GraphError: The graph is invalid. The message names the operator, the parameter, the
                value and the line in the user's code.
        """
        built = self._build(camera)
        if self.rate is None:
            return built
        written = next(iter(built.outputs.values())).node.build.rates
        if not written:
            return self._build(camera, presampled=self.rate)
        return self._build(camera, pace=self.rate / max(written))

    def _build(
        self, camera: str, *, pace: float = 1.0, presampled: float | None = None
    ) -> BuiltApplication:
        build = Build(self.name, camera, self.place, pace=pace, keyframes=self.keyframes)
        source = GraphNode("camera", "source", build, self.place, "frames")
        frames = Camera(source)
        if presampled is not None:
            frames = Camera(source, frames.sample(fps=presampled)._selectors)
        try:
            returned = self(frames)
        except UnknownOperator as error:
            raise GraphError(str(error)) from None
        except EdgeError:
            raise
        except (Exception, SystemExit) as error:
            cyclic = isinstance(error, UnboundLocalError | RecursionError)
            place = Place.of_traceback(error.__traceback__, self.place.file) or self.place
            hint = "; a stream cannot feed itself: a graph has no cycles" if cyclic else ""
            raise graph_error(self.name, format_user_error(error) + hint, place) from error
        outputs = {
            name: self._output(name, stream, build)
            for name, stream in self._named_outputs(returned).items()
        }
        return BuiltApplication(self, camera, outputs, tuple(build.sinks))

    def _named_outputs(self, returned: object) -> dict[str, object]:
        if isinstance(returned, Stream):
            return {"output": returned}
        expected = "expected a stream, or a dict of named streams"
        if not isinstance(returned, Mapping) or not returned:
            raise graph_error(self.name, f"returns {returned!r:.60}; {expected}", self.place)
        for name in returned:
            if not isinstance(name, str) or not name:
                text = f"output name {name!r}: expected a non-empty string"
                raise graph_error(self.name, text, self.place)
        return dict(returned)

    def _output(self, name: str, stream: object, build: Build) -> DeclaredOutput:
        if not isinstance(stream, Stream):
            wrong = f"expected a stream, got {stream!r:.60}"
        elif stream._node.build is not build:
            wrong = (
                f"a stream of {stream._node.build}, created at {stream._node.place}, cannot be "
                f"used in {build}; build it from this camera"
            )
        elif isinstance(stream, Frames):
            wrong = (
                "is a stream of frames, which cannot be a result; add an operator such as "
                ".detect(MODEL)"
            )
        else:
            return DeclaredOutput(stream._node, stream._selectors)
        raise graph_error(f"{self.name}: output {name!r}", wrong, self.place)


@overload
def app(function: Callable[Concatenate[Camera, ...], Returned], /) -> Application[Returned]: ...
@overload
def app(
    *,
    deadline: str | float = ...,
    weight: float = ...,
    cameras: Sequence[str] | str | None = ...,
    name: str | None = ...,
    exact: bool = ...,
    accuracy: float = ...,
) -> Callable[[Callable[Concatenate[Camera, ...], Returned]], Application[Returned]]: ...


def app(*args: Any, **kwargs: Any) -> Any:
    """Turns a function that takes a camera and returns streams into an application.

    Use it as ``@edge.app`` or with these keyword arguments:

    - ``deadline``: the time allowed from capture to result, as ``"500ms"``, ``"1s"`` or a number of
      seconds. Default: 1 s.
    - ``weight``: the application's share of an overloaded node. Default: 1.0.
    - ``cameras``: names or patterns of the cameras to run on. Default: all cameras.
    - ``name``: the name in results. Default: the function's name.
    - ``exact``: send offloaded frames uncompressed, and only to peers that run the same model
      variant on the same runtime. Default: False, which sends compressed frames to any peer that
      has the model.
    - ``accuracy``: allow graceful degradation under load, as long as the application finds this
      fraction of the best configuration's detections. Default: 1, no degradation.

    The function's other parameters are set by ``params`` in a configuration file, by ``--param``
    or by :meth:`Application.with_params`, and checked against their annotations.

    Examples:
        >>> @edge.app(deadline="500ms")
        ... def cars(camera: edge.Camera):
        ...     return {"cars": camera.detect("yolox-nano", classes="car").track().count()}
    """
    if len(args) == 1 and not kwargs and isinstance(args[0], FunctionType):
        return _make(args[0])
    check.check_call("app", inspect.signature(_options), args, kwargs)
    options = _options(**kwargs)

    def decorate(function: Callable[[Camera], Any]) -> Application[Any]:
        return _make(function, **options)

    return decorate


def _options(
    *,
    deadline: object = None,
    weight: object = 1.0,
    cameras: object = None,
    name: object = None,
    exact: object = False,
    accuracy: object = 1.0,
) -> dict[str, Any]:
    nanoseconds = _DEADLINE_NS if deadline is None else check.seconds("app", "deadline", deadline)
    patterns = None
    if cameras is not None:
        names = [cameras] if isinstance(cameras, str) else cameras
        if not isinstance(names, (list, tuple, set, frozenset)) or not names:
            raise check.wrong("app", "cameras", cameras, 'camera names, such as ["door", "yard-*"]')
        patterns = tuple(
            sorted({check.text("app", "cameras", pattern, "camera names") for pattern in names})
        )
    if not isinstance(exact, bool):
        raise check.wrong("app", "exact", exact, "True or False")
    return {
        "deadline_ns": nanoseconds,
        "weight": check.number("app", "weight", weight, low=0, high=1e6, above=True),
        "cameras": patterns,
        "name": None if name is None else check.text("app", "name", name),
        "exact": exact,
        "accuracy": check.number("app", "accuracy", accuracy, low=0, high=1, above=True),
    }


def _make(
    function: Callable[[Camera], Any], *, name: str | None = None, **options: Any
) -> Application[Any]:
    if not isinstance(function, FunctionType):
        raise graph_error("app", f"expected a function that takes a camera, not {function!r:.60}")
    code = function.__code__
    place = Place(code.co_filename, code.co_firstlineno)
    called = name or function.__name__
    if not re.fullmatch(r"\w[\w.-]{0,63}", called):
        expected = "up to 64 letters, digits, and . _ -"
        raise check.wrong("app", "name", called, expected, place)
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise graph_error(called, "must be a plain function that returns its streams", place)
    needed = [
        p
        for p in inspect.signature(function).parameters.values()
        if p.default is p.empty and p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)
    ]
    if len(needed) != 1:
        text = f"takes {len(needed)} parameters; expected one, the camera"
        remedy = "; give the others defaults, or put them after a *" if needed else ""
        raise graph_error(function.__name__, text + remedy, place)
    return Application(function, name=called, place=place, **options)


aliases.forward_moved_names(__name__)
