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
from edgesdk.graph.node import ANALYSED_BY_CAMERA, Build, DeclaredSink, GraphNode
from edgesdk.graph.place import Place, format_user_error, graph_error
from edgesdk.graph.streams import Camera, Frames, Stream
from edgesdk.graph.streams.base import UnknownOperator
from edgesdk.support.toml.places import LocatedTable

Returned = TypeVar("Returned", covariant=True)

_DEFAULT_DEADLINE_NS = 1_000_000_000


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
        stack: list[GraphNode] = []
        for end in ends:
            stack += [end.node, *end.selectors]
        stack.reverse()

        ordered: dict[GraphNode, None] = {}  # an ordered set
        while stack:
            dependencies = (*stack[-1].inputs, *stack[-1].selectors)
            unvisited = [node for node in dependencies if node not in ordered]
            if unvisited:
                stack += unvisited
            else:
                ordered.setdefault(stack.pop())
        return list(ordered)


class Application(Generic[Returned]):
    """Combines a graph-building function with a deadline, a weight and a camera selection.

    Attributes:
        name: The application's name in results.
        deadline_ns: The time allowed from capture to result.
        weight: Its share of an overloaded node, relative to other applications.
        cameras: Camera names or patterns (``"door-*"``). None matches every camera.
        rate: The frames per second that :meth:`at_rate` has set; otherwise None.
        keyframes: Whether :meth:`at_rate` has made every ``sample()`` prefer keyframes.
        exact: In a cluster, accept only results that are byte-identical to local ones.
        accuracy: The minimum fraction of the best configuration's detections that must still be
            found when the application degrades under load.
        params: The values that were set for the function's keyword parameters.
        model_pins: In a deployment, the models that its references stand for; otherwise None.
        address: The address from which it was loaded; empty if it was not loaded by address.
    """

    def __init__(
        self,
        function: Callable[..., Returned],
        *,
        name: str,
        place: Place,
        deadline_ns: int = _DEFAULT_DEADLINE_NS,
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
        self.address = ""
        self._has_sinks = True
        self._detector = ""
        self.__name__ = name
        self.__doc__ = function.__doc__

    def __repr__(self) -> str:
        return f"<application {self.name} at {self.place}>"

    def wants(self, camera: str) -> bool:
        """Returns whether the application runs on the camera with this name."""
        if self.cameras is None:
            return True
        return any(fnmatch.fnmatchcase(camera, pattern) for pattern in self.cameras)

    def at_rate(self, fps: float, *, keyframes: bool = False) -> Application[Returned]:
        """Returns a copy of the application that processes *fps* frames per second.

        Its fastest ``sample()`` gets this rate and the others keep their ratio to it. If it has no
        ``sample()``, the camera is sampled before the application receives it. With *keyframes*,
        every ``sample()`` has ``keyframes=True``.
        """
        rate = check.number("at_rate", "fps", fps, low=0, high=1000, above=True)
        application = copy(self)
        application.rate = rate
        application.keyframes = keyframes
        return application

    def with_params(self, /, **params: object) -> Application[Returned]:
        """Returns a copy of the application with values for its function's keyword parameters.

        Raises:
            GraphError: A name is unknown, or a value does not fit its parameter's annotation.

        Examples:
            >>> watch = edge.load_application("edgesdk.programs:watch")
            >>> cars = watch.with_params(classes=["car"], lines={"gate": [(0.5, 0), (0.5, 1)]})
        """
        application = self._configured(self.name, params)
        application.params = {**self.params, **params}
        return application

    def _configured(self, name: str, params: Mapping[str, object] | None) -> Application[Returned]:
        """Returns a copy called *name* that has *params*. Other parameters keep their values.

        If *params* come from a configuration file, errors in them name the file and line.
        """
        application = self.renamed(name)
        if params:
            application.params = params
            application._arguments = self._arguments | convert_params(name, self.function, params)
        return application

    def renamed(self, name: str) -> Application[Returned]:
        """Returns a copy of the application that is called *name* in results."""
        application = copy(self)
        application.name = name
        application.__name__ = name
        return application

    def without_sinks(self) -> Application[Returned]:
        """Returns a copy of the application whose streams send nothing to their own sinks."""
        application = copy(self)
        application._has_sinks = False
        return application

    def _with_detector(self, reference: str) -> Application[Returned]:
        """Returns a copy whose detectors all run the model *reference*, unless that is empty."""
        application = copy(self)
        application._detector = reference
        return application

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
        call_stack = camera._node.build.call_stack
        if self.name in call_stack:
            cycle = " -> ".join([*call_stack[call_stack.index(self.name) :], self.name])
            raise graph_error(self.name, f"the graph has a cycle: {cycle}")

        arguments = self._arguments | params
        if missing := missing_params(self.function, arguments):
            remedy = f"set it in params of [apps.NAME], or with --param {missing[0]}=VALUE"
            raise graph_error(self.name, f"needs {', '.join(missing)}; {remedy}", self.place)

        call_stack.append(self.name)
        try:
            return self.function(camera, **arguments)
        finally:
            call_stack.pop()

    def build(self, camera: str = "camera") -> BuiltApplication:
        """Builds the graph by calling the function once with a symbolic camera.

        Raises:
            GraphError: The graph is invalid. The message names the operator, the parameter, the
                value and the line in the user's code.
        """
        built = self._build(camera)
        first_build = next(iter(built.outputs.values())).node.build
        # Another detector may have replaced the camera's, as in a recount.
        has_detections = first_build.asks_for_camera_detections and not self._detector
        # A signal in every frame would have all of them decoded, and give each a result.
        samples = first_build.samples
        has_one_rate = bool(samples) and all(one == samples[0] for one in samples)
        signal_sample = samples[0] if first_build.asks_for_signals and has_one_rate else None
        if self.rate is None and not has_detections and signal_sample is None:
            return built

        # The first build has shown the rates and models in the code. A second one applies them.
        pace, camera_fps = 1.0, self.rate
        if self.rate is not None and first_build.rates:
            pace, camera_fps = self.rate / max(first_build.rates), None
        return self._build(
            camera,
            pace=pace,
            camera_fps=camera_fps,
            has_detections=has_detections,
            signal_sample=signal_sample,
        )

    def _build(
        self,
        camera: str,
        *,
        pace: float = 1.0,
        camera_fps: float | None = None,
        has_detections: bool = False,
        signal_sample: dict[str, Any] | None = None,
    ) -> BuiltApplication:
        """Calls the function once. *pace* scales the rate of each ``sample()``. With *camera_fps*,
        the camera is sampled before the function receives it. With *has_detections*, it has only
        the frames that the camera has analysed itself. :class:`Build` has *signal_sample*."""
        build = Build(self.name, camera, self.place, pace=pace, keyframes=self.keyframes)
        build.has_camera_detections = has_detections
        build.signal_sample = signal_sample
        source = GraphNode("camera", "source", build, self.place, "frames")
        frames = Camera(source)
        if has_detections:
            analysed = GraphNode(
                ANALYSED_BY_CAMERA, "selector", build, self.place, "selection", (source,)
            )
            frames = Camera(source, (analysed,))
        if camera_fps is not None:
            frames = Camera(source, frames.sample(fps=camera_fps)._selectors)

        try:
            returned = self(frames)
        except UnknownOperator as error:
            raise GraphError(str(error)) from None
        except EdgeError:
            raise
        except (Exception, SystemExit) as error:
            suggests_cycle = isinstance(error, UnboundLocalError | RecursionError)
            place = Place.of_traceback(error.__traceback__, self.place.file) or self.place
            hint = "; a stream cannot feed itself: a graph has no cycles" if suggests_cycle else ""
            raise graph_error(self.name, format_user_error(error) + hint, place) from error

        outputs = {
            name: self._output(name, stream, build)
            for name, stream in self._named_outputs(returned).items()
        }
        return BuiltApplication(
            self, camera, outputs, tuple(build.sinks) if self._has_sinks else ()
        )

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
            problem = f"expected a stream, got {stream!r:.60}"
        elif stream._node.build is not build:
            problem = (
                f"a stream of {stream._node.build}, created at {stream._node.place}, cannot be "
                f"used in {build}; build it from this camera"
            )
        elif isinstance(stream, Frames):
            problem = (
                "is a stream of frames, which cannot be a result; add an operator such as "
                ".detect(MODEL)"
            )
        else:
            return DeclaredOutput(stream._output_node(), stream._selectors)
        raise graph_error(f"{self.name}: output {name!r}", problem, self.place)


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
        return _create_application(args[0])

    check.check_call("app", inspect.signature(_checked_options), args, kwargs)
    options = _checked_options(**kwargs)

    def decorate(function: Callable[[Camera], Any]) -> Application[Any]:
        return _create_application(function, **options)

    return decorate


def _checked_options(
    *,
    deadline: object = None,
    weight: object = 1.0,
    cameras: object = None,
    name: object = None,
    exact: object = False,
    accuracy: object = 1.0,
) -> dict[str, Any]:
    """Checks the arguments of :func:`app`, and returns them as those of :class:`Application`."""
    deadline_ns = _DEFAULT_DEADLINE_NS
    if deadline is not None:
        deadline_ns = check.seconds("app", "deadline", deadline)
    patterns = None if cameras is None else _camera_patterns(cameras)
    if not isinstance(exact, bool):
        raise check.wrong("app", "exact", exact, "True or False")

    return {
        "deadline_ns": deadline_ns,
        "weight": check.number("app", "weight", weight, low=0, high=1e6, above=True),
        "cameras": patterns,
        "name": None if name is None else check.text("app", "name", name),
        "exact": exact,
        "accuracy": check.number("app", "accuracy", accuracy, low=0, high=1, above=True),
    }


def _camera_patterns(cameras: object) -> tuple[str, ...]:
    """Checks the option ``cameras``, and returns its patterns, sorted and unique."""
    names = [cameras] if isinstance(cameras, str) else cameras
    if not isinstance(names, (list, tuple, set, frozenset)) or not names:
        raise check.wrong("app", "cameras", cameras, 'camera names, such as ["door", "yard-*"]')
    patterns = {check.text("app", "cameras", name, "camera names") for name in names}
    return tuple(sorted(patterns))


def _create_application(
    function: Callable[[Camera], Any], *, name: str | None = None, **options: Any
) -> Application[Any]:
    if not isinstance(function, FunctionType):
        raise graph_error("app", f"expected a function that takes a camera, not {function!r:.60}")
    code = function.__code__
    place = Place(code.co_filename, code.co_firstlineno)

    name = name or function.__name__
    if not re.fullmatch(r"\w[\w.-]{0,63}", name):
        expected = "up to 64 letters, digits, and . _ -"
        raise check.wrong("app", "name", name, expected, place)
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise graph_error(name, "must be a plain function that returns its streams", place)

    _check_takes_one_camera(function, place)
    return Application(function, name=name, place=place, **options)


def _check_takes_one_camera(function: FunctionType, place: Place) -> None:
    """Raises GraphError unless *function* has exactly one required positional parameter."""
    required_count = 0
    for parameter in inspect.signature(function).parameters.values():
        is_positional = parameter.kind in (
            parameter.POSITIONAL_ONLY,
            parameter.POSITIONAL_OR_KEYWORD,
        )
        if is_positional and parameter.default is parameter.empty:
            required_count += 1

    if required_count != 1:
        text = f"takes {required_count} parameters; expected one, the camera"
        remedy = "; give the others defaults, or put them after a *" if required_count else ""
        raise graph_error(function.__name__, text + remedy, place)
