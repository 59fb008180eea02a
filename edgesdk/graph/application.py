"""Defines ``@edge.app`` and loads applications from files and modules."""

from __future__ import annotations

import ast
import fnmatch
import hashlib
import importlib
import importlib.util
import inspect
import linecache
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Concatenate, Generic, TypeVar, overload

from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph import parameters as check
from edgesdk.graph.application_params import convert_params, missing_params
from edgesdk.graph.model_lookup import locate_model
from edgesdk.graph.node import Build, DeclaredSink, GraphNode
from edgesdk.graph.place import Place, did_you_mean, format_user_error, graph_error
from edgesdk.graph.source_analysis import module_location
from edgesdk.graph.streams import Camera, Frames, Stream
from edgesdk.graph.streams.base import UnknownOperator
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
        self._model_pins: Mapping[str, str] | None = None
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
        return self._configured({**self.params, **params})

    def _configured(self, params: Mapping[str, object] | None) -> Application[Returned]:
        """Returns a copy with *params*, whose errors have a line if they are from a file."""
        if not params:
            return self
        other = copy(self)
        other.params, other._arguments = params, convert_params(self.name, self.function, params)
        return other

    def renamed(self, name: str) -> Application[Returned]:
        """Returns a copy of the application that is called *name* in results."""
        other = copy(self)
        other.name = other.__name__ = name
        return other

    def _deployed(self, model_pins: Mapping[str, str]) -> Application[Returned]:
        """Returns a copy of the application that uses the models of a deployment."""
        other = copy(self)
        other._model_pins = model_pins
        return other

    def _locate_model(self, reference: str) -> str:
        """See :func:`~edgesdk.graph.model_lookup.locate_model`."""
        file = self.place.file
        if isinstance(self.params, LocatedTable) and reference in self.params.values():
            file = self.params.file  # a relative path is relative to the file that has it
        return locate_model(reference, file, self._model_pins)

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


# The module attribute that holds its source text, because an agent reloads changed files.
_TEXT = "__edgesdk_text__"


def load_application(address: str) -> Application[Any]:
    """Loads the application at *address*: ``FILE.py:NAME`` or ``package.module:NAME``.

    NAME is optional if the file has only one application. The file runs as a separate module with
    its directory on the import path, like a Python script, and runs again if its text has changed.
    ``FILE.py:script`` is an OpenCV script, which is not imported: it runs in a sandbox for each
    camera.

    Raises:
        GraphError: The file or name does not exist, or running the file failed. The message is one
            line and includes the location.

    Examples:
        >>> edge.load_application("people.py:people").name
        'people'
    """
    where, _, name = address.rpartition(":") if ":" in address else (address, "", "")
    if not where:
        raise GraphError(f"{address!r}: expected FILE.py:NAME, such as people.py:people")
    is_file = where.endswith(".py") or os.sep in where
    if is_file and (name == "script" or (not name and _is_script(where))):
        # Imported by name: the graph layer is pure and must not depend on code that runs processes.
        script_application = importlib.import_module(
            "edgesdk.runtime.scripts.application"
        ).application(where)
        assert isinstance(script_application, Application)
        return script_application
    module = _run_file(where) if is_file else _import(where)
    applications = {
        key: value for key, value in vars(module).items() if isinstance(value, Application)
    }
    if not name:
        if len(applications) == 1:
            return next(iter(applications.values()))
        raise GraphError(f"{address}: {_list_choices(where, applications)}")
    application = applications.get(name)
    if application is not None:
        return application
    other = vars(module).get(name)
    if callable(other) and not isinstance(other, type):
        raise GraphError(f"{where}: {name} is a plain function; write @edge.app above it")
    if other is not None:
        raise GraphError(f"{where}: {name} is {other!r:.40}, not an application")
    suggestion = did_you_mean(name, applications)
    joint = " " if suggestion.endswith("?") else "; "
    raise GraphError(
        f"{where}: has no {name!r}{suggestion}{joint}{_list_choices(where, applications)}"
    )


def program_folder(file: Path) -> Path | None:
    """Returns the folder of *file* if the whole folder is one program, otherwise None.

    That is the case if the file is ``__main__.py``, or if the folder is named by a SHA-256, as
    unpacked programs are.
    """
    own = file.name == "__main__.py" or re.fullmatch("[0-9a-f]{64}", file.parent.name)
    return file.parent if own else None


def _is_script(file: str) -> bool:
    """Returns whether the file imports :mod:`edgesdk.camera`, or OpenCV and nothing of edgesdk,
    without running it."""
    try:
        with open(file, "rb") as text:
            tree = ast.parse(text.read())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return False  # the error is reported when the file is run
    imported = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            imported |= {f"{node.module}.{alias.name}" for alias in node.names} | {str(node.module)}
    packages = {name.partition(".")[0] for name in imported}
    return "edgesdk.camera" in imported or ("cv2" in packages and "edgesdk" not in packages)


def _list_choices(where: str, applications: dict[str, Application[Any]]) -> str:
    if not applications:
        return "it has no applications; write @edge.app above a function that takes a camera"
    return "name one of its applications: " + ", ".join(f"{where}:{name}" for name in applications)


def _run_file(file: str) -> ModuleType:
    path = os.path.abspath(file)
    if os.path.isdir(path):
        raise GraphError(f"{file}: is a directory; expected FILE.py:NAME")
    if not os.path.exists(path):
        raise GraphError(f"{file}: no such file (searched in {os.getcwd()})")
    name = "edgesdk_app_" + hashlib.sha256(path.encode()).hexdigest()[:12]
    loaded = sys.modules.get(name)
    text = _digest(file, path)
    if loaded is not None and vars(loaded).get(_TEXT) == text:
        return loaded
    spec = importlib.util.spec_from_file_location(name, path, loader=_AsItIs(name, path))
    if spec is None or spec.loader is None:
        raise GraphError(f"{file}: is not a Python file")
    module = importlib.util.module_from_spec(spec)
    _prepend_import_path(os.path.dirname(path))
    vars(module)[_TEXT] = text
    sys.modules[name] = module
    linecache.checkcache(path)  # ids hash the source, so a cached earlier version must not be used
    try:
        spec.loader.exec_module(module)
    except BaseException as error:
        del sys.modules[name]
        if loaded is not None:
            sys.modules[name] = loaded
        if isinstance(error, (KeyboardInterrupt, EdgeError)):
            raise
        raise _graph_error(file, path, error) from error
    return module


_folders: set[str] = set()


def _prepend_import_path(directory: str) -> None:
    """Puts *directory* first on the import path and unloads other applications' modules with
    conflicting names: two programs may both have a ``tools.py``.
    """
    _folders.add(directory)
    # Located before the path changes, because namespace packages follow it.
    files = {name: module_location(module) for name, module in list(sys.modules.items())}
    if directory in sys.path:
        sys.path.remove(directory)
    sys.path.insert(0, directory)
    for name, file in files.items():
        # The innermost folder: a node's state, with uploaded programs, may be beside its own.
        home = max(
            (folder for folder in _folders if file.startswith(folder + os.sep)), key=len, default=""
        )
        if home not in ("", directory):
            own = os.path.join(directory, name.partition(".")[0])
            if not file.startswith(own) and (os.path.exists(f"{own}.py") or os.path.isdir(own)):
                sys.modules.pop(name, None)


class _AsItIs(SourceFileLoader):
    """Bypasses the bytecode cache, which is stale if a file is rewritten within one second."""

    def get_code(self, fullname: str) -> CodeType:
        code: CodeType = self.source_to_code(self.get_data(self.path), self.path)
        return code


def _digest(file: str, path: str) -> str:
    try:
        with open(path, "rb") as text:
            return hashlib.sha256(text.read()).hexdigest()
    except OSError as error:
        raise GraphError(f"{file}: {error.strerror}") from None


def _import(where: str) -> ModuleType:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(where)
    except (KeyboardInterrupt, EdgeError):
        raise
    except ModuleNotFoundError as error:
        if error.name and (where == error.name or where.startswith(f"{error.name}.")):
            raise GraphError(
                f"{where}: no such module; expected FILE.py:NAME or package.module:NAME"
            ) from error
        raise _graph_error(where, "", error) from error
    except BaseException as error:
        raise _graph_error(where, "", error) from error


def _graph_error(display_name: str, path: str, error: BaseException) -> GraphError:
    if isinstance(error, SyntaxError):
        place = Place(error.filename or display_name, error.lineno or 1)
        return GraphError(f"{place}: {type(error).__name__}: {error.msg}")
    user_place = Place.of_traceback(error.__traceback__, path) if path else None
    return GraphError(f"{user_place or display_name}: {format_user_error(error)}")
