"""Defines the base stream and its methods: custom operators, time windows and sinks."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from dataclasses import field as dataclass_field
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NoReturn, TypeVar, overload

from edgesdk.errors import GraphError
from edgesdk.graph import parameters as check
from edgesdk.graph.custom import Operator
from edgesdk.graph.node import Build, DeclaredSink, GraphNode, Role
from edgesdk.graph.operators import EVENT_COUNT, numbers_of
from edgesdk.graph.operators.clock_windows import fits_clock, zone_of
from edgesdk.graph.place import Place, did_you_mean, graph_error
from edgesdk.support.redaction import split_url
from edgesdk.values import Classification, Detections, Embedding, Measurement, RawOutputs

if TYPE_CHECKING:
    from typing_extensions import Self

    from edgesdk.graph.custom import Applicable
    from edgesdk.graph.events import Event
    from edgesdk.graph.streams.detections import DetectionStream
    from edgesdk.sinks.base import RecordWriter

V = TypeVar("V")
W = TypeVar("W")

_WRITER_METHODS = ("deliver", "open", "route", "encode", "abort", "close")
# How to get from one kind of stream to another, for error messages.
_CONVERSION_HINTS = {
    ("frames", "detections"): "call .detect(MODEL) first",
    ("frames", "tracks"): "call .detect(MODEL).track() first",
    ("detections", "tracks"): "call .track() first",
}


class UnknownOperator(GraphError, AttributeError):
    """Reports a method that a stream does not have. It is also an AttributeError, so that
    ``hasattr`` and ``copy`` work on streams."""


@dataclass(frozen=True)
class CustomWriter:
    """Holds the writer of ``to_sink``. It compares by destination, because an application's
    function creates a new writer for each camera and at each reload."""

    kind: str
    target: str
    writer: RecordWriter = dataclass_field(compare=False, repr=False)


class Stream(Generic[V]):
    """Carries one value of type *V* for each frame that passes the stream's selectors."""

    _noun: ClassVar[str] = "values"  # how messages name its values
    _class_of_kind: ClassVar[dict[str, type[Stream[Any]]]] = {}

    __slots__ = ("_node", "_selectors")

    def __init_subclass__(cls, output_kind: str = "", noun: str = "") -> None:
        cls._noun = noun or cls._noun
        if output_kind:
            Stream._class_of_kind[output_kind] = cls

    def __init__(self, node: GraphNode, selectors: tuple[GraphNode, ...] = ()) -> None:
        object.__setattr__(self, "_node", node)
        object.__setattr__(self, "_selectors", selectors)

    if TYPE_CHECKING:
        _node: GraphNode
        _selectors: tuple[GraphNode, ...]
    else:

        def __getattr__(self, name: str) -> NoReturn:
            if name.startswith("_"):
                raise AttributeError(name)
            raise _no_such_operator(self, name)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise graph_error(
            f"{name} = ...", "a stream is immutable: every operator returns a new stream"
        )

    def __repr__(self) -> str:
        return f"<stream of {self._noun} from {self._node.kind} at {self._node.place}>"

    def __bool__(self) -> NoReturn:
        raise graph_error(
            "if", "a stream has no values while the graph is built; decide inside an operator"
        )

    def __iter__(self) -> NoReturn:
        raise graph_error(
            "for", "a stream has no values while the graph is built; loop inside an operator"
        )

    def _add(
        self,
        kind: str,
        role: Role,
        output_kind: str,
        params: Mapping[str, Any] | None = None,
        *,
        inputs: tuple[GraphNode, ...] | None = None,
        selectors: tuple[GraphNode, ...] | None = None,
        model: str | None = None,
        custom: Operator[Any, Any] | None = None,
        written: str = "",
    ) -> GraphNode:
        """Returns a new node at the user's line. By default, it has this stream as its input, and
        this stream's selectors. The arguments are described in :class:`GraphNode`."""
        if selectors is None:
            selectors = self._selectors
        return GraphNode(
            kind=kind,
            role=role,
            build=self._node.build,
            place=Place.of_caller(),
            output_kind=output_kind,
            inputs=(self._node,) if inputs is None else inputs,
            selectors=selectors if role in ("selector", "stateful") else (),
            params=params or {},
            model=model,
            custom=custom,
            written=written,
        )

    @overload
    def apply(
        self, function: Applicable[V, Detections], /, *others: Stream[Any], **params: Any
    ) -> DetectionStream: ...
    @overload
    def apply(
        self, function: Applicable[V, Measurement], /, *others: Stream[Any], **params: Any
    ) -> MeasurementStream: ...
    @overload
    def apply(
        self, function: Applicable[V, Classification], /, *others: Stream[Any], **params: Any
    ) -> ClassificationStream: ...
    @overload
    def apply(
        self, function: Applicable[V, Embedding], /, *others: Stream[Any], **params: Any
    ) -> EmbeddingStream: ...
    @overload
    def apply(
        self, function: Applicable[V, W], /, *others: Stream[Any], **params: Any
    ) -> Stream[W]: ...

    def apply(self, function: Any, /, *others: Stream[Any], **params: Any) -> Any:
        """Applies a custom operator to each frame for which all of its streams have a value.

        Args:
            function: A function or class decorated with ``@edge.operator(version=1)``.
            *others: Further streams. The operator receives their values after this stream's value.
            **params: The operator's keyword arguments, which become part of its id.

        Examples:
            >>> @edge.operator(version=1)
            ... def best(detections: edge.Detections, limit: int) -> edge.Detections:
            ...     return detections.select(np.argsort(-detections.scores)[:limit])
            >>> best_three = detections.apply(best, limit=3)
        """
        _check_is_operator(function)
        _check_apply_arguments(function.name, self._node.build, others, params)

        streams = (self, *others)
        call = function._bind_call([stream._node.output_kind for stream in streams], params)
        selectors = _combined_selectors(streams)
        node = self._add(
            "custom",
            "stateful" if function.stateful else "value",
            function.gives(self._node.output_kind),
            call.params,
            inputs=tuple(stream._node for stream in streams),
            selectors=selectors,
            custom=function,
        )
        return stream_of(replace(node, arguments=call.arguments), selectors)

    @check.call_checked
    def window(
        self,
        *,
        seconds: float | str,
        aggregate: str = "mean",
        field: str | None = None,
        timezone: str | None = None,
    ) -> MeasurementStream:
        """Aggregates values over consecutive, non-overlapping windows of capture time.

        The measurement has ``value``, the aggregate of the last complete window (null until there
        is one); ``frames``, the number of frames in that window; and ``running``, the aggregate of
        the current window.

        On a camera and its recordings, windows of whole minutes that divide an hour, or of whole
        hours that divide a day, follow the local clock: ``"1d"`` lasts from midnight to midnight,
        also if that is 23 or 25 hours. In a file, windows count from the first frame.

        Args:
            seconds: The window length.
            aggregate: ``mean``, ``max``, ``min``, ``sum`` or ``last``.
            field: The number to aggregate. For a measurement, a field name, which is required if it
                has several. For detections, ``count`` (the default), ``score`` or an attribute.
            timezone: The clock to follow on any source: ``local``, or a name such as
                ``Europe/Paris``.

        Examples:
            >>> peak = tracks.count().window(seconds=60, aggregate="max", field="now")
        """
        if self._node.output_kind == "frames":
            raise _no_such_operator(self, "window")

        length_ns = check.seconds("window", "seconds", seconds)
        aggregates = ("mean", "max", "min", "sum", "last")
        params = {
            "nanoseconds": length_ns,
            "aggregate": check.choice("window", "aggregate", aggregate, aggregates),
            "field": _window_field(self._node, field),
        }
        # Absent by default: the parameters are hashed into ids that key stored values.
        if timezone is not None:
            params["timezone"] = _window_timezone(timezone, seconds, length_ns)

        node = self._add("window", "stateful", "measurement", params)
        return MeasurementStream(node, self._selectors)

    @check.call_checked
    def equals(self, text: Sequence[str] | str) -> Stream[bool | None]:
        """Returns whether each value is exactly *text*, or one of a list. It is None where the
        value is None, so an unknown signal gives an unknown condition.

        Examples:
            >>> must_stop = camera.signal("phase").equals(["red", "red and amber"])
        """
        self._check_has_states("equals")
        texts = [text] if isinstance(text, str) else text
        is_list = isinstance(texts, list | tuple) and bool(texts)
        if not is_list or not all(isinstance(one, str) for one in texts):
            raise check.wrong("equals", "text", text, 'a text such as "1", or a list of texts')
        return Stream(
            self._add("equals", "value", "value", {"texts": list(texts)}), self._selectors
        )

    @check.call_checked
    def changes(
        self, *, after: float | str = 0, initial: bool | str | None = None, label: str | None = None
    ) -> Stream[list[Event]]:
        """Turns the changes of a boolean or a short text into events. None is no state.

        An event has the new text as its label, and the last one as its field ``previous``.

        Args:
            after: The capture time for which a new state must last.
            initial: The state before the first frame. By default, that is False for booleans, and
                the first lasting text, which is then no change.
            label: The label of True, whose opposite is ``not LABEL``. The default is ``on`` and
                ``off``.

        Examples:
            >>> alarms = camera.signal("door").changes(after="30s", initial="closed")
        """
        self._check_has_states("changes")
        if initial is not None and not isinstance(initial, bool | str):
            raise check.wrong("changes", "initial", initial, "a boolean or a text")
        params = {
            "after_ns": check.seconds("changes", "after", after, zero=True),
            "initial": initial,
            "label": None if label is None else check.text("changes", "label", label),
        }
        return Stream(self._add("changes", "stateful", "events", params), self._selectors)

    def _check_has_states(self, operator: str) -> None:
        if self._node.output_kind != "value":
            raise graph_error(
                operator,
                f"needs booleans or texts, and this is a stream of {self._node.output_kind}; apply "
                "an operator that returns one",
            )

    @check.call_checked
    def to_jsonl(self, path: str, *, name: str | None = None) -> Self:
        """Appends result records with this stream's values to *path*, one JSON line per record.

        Examples:
            >>> counts = tracks.count().to_jsonl("counts.jsonl")
        """
        path = os.fspath(path) if isinstance(path, os.PathLike) else path
        return self._sink("jsonl", {"path": check.text("to_jsonl", "path", path, "a path")}, name)

    @check.call_checked
    def to_callback(
        self, function: Callable[[dict[str, Any]], object], *, name: str | None = None
    ) -> Self:
        """Calls *function* with each result record (a dict), on a dedicated thread.

        Examples:
            >>> counts = tracks.count().to_callback(print)
        """
        if not callable(function):
            raise check.wrong(
                "to_callback", "function", function, "a function that takes one record"
            )
        return self._sink("callback", {"function": function}, name)

    @check.call_checked
    def to_mqtt(
        self,
        url: str,
        *,
        topic: str,
        name: str | None = None,
        authorities: str | os.PathLike[str] | None = None,
    ) -> Self:
        """Publishes result records as JSON to the broker at *url* (``mqtt://`` or ``mqtts://``).

        *authorities* is the PEM file of a private CA that signed the broker's certificate.

        Examples:
            >>> counts = tracks.count().to_mqtt("mqtt://localhost", topic="door/people")
        """
        _check_url("to_mqtt", url, "mqtt://HOST:PORT or mqtts://HOST:PORT")
        topic = check.text("to_mqtt", "topic", topic, "a topic")
        if "#" in topic or "+" in topic:
            raise check.wrong("to_mqtt", "topic", topic, "a topic to publish to, without + and #")
        params = {"url": url, "topic": topic}
        if authorities is not None:
            file = os.fspath(authorities) if isinstance(authorities, os.PathLike) else authorities
            params["authorities"] = check.text("to_mqtt", "authorities", file, "a PEM file's path")
        return self._sink("mqtt", params, name)

    @check.call_checked
    def to_webhook(self, url: str, *, name: str | None = None) -> Self:
        """Posts result records as JSON to *url* (``http://`` or ``https://``).

        Examples:
            >>> counts = tracks.count().to_webhook("http://localhost:8000/people")
        """
        _check_url("to_webhook", url, "http://HOST/PATH or https://HOST/PATH")
        return self._sink("webhook", {"url": url}, name)

    @check.call_checked
    def to_sink(self, writer: RecordWriter, *, name: str | None = None) -> Self:
        """Delivers result records through a custom *writer*, with an outbox on disk.

        Records are retried until the writer accepts them, also after a restart. Writers with the
        same ``kind`` and ``target`` are one sink with one outbox, and only the first is used.

        Args:
            writer: An instance of a subclass of :class:`edgesdk.sinks.RecordWriter`.
            name: The output's name in the records.

        Examples:
            >>> from edgesdk.sinks import RecordWriter
            >>> class Console(RecordWriter):
            ...     kind, target = "console", "stdout"
            ...
            ...     def deliver(self, entries):
            ...         print([entry.record for entry in entries])
            >>> counts = tracks.count().to_sink(Console())
        """
        has_methods = all(callable(getattr(writer, method, None)) for method in _WRITER_METHODS)
        if isinstance(writer, type) or not has_methods or not hasattr(writer, "writes_file"):
            raise check.wrong(
                "to_sink",
                "writer",
                writer,
                "an instance of a subclass of edgesdk.sinks.RecordWriter",
            )

        kind = getattr(writer, "kind", None)
        target = getattr(writer, "target", None)
        if not (kind and target and isinstance(kind, str) and isinstance(target, str)):
            raise graph_error(
                "to_sink",
                f"{type(writer).__name__} needs the strings kind and target, which identify its "
                'outbox, such as kind = "sqlite" and target = "people.db"',
            )
        return self._sink("sink", {"custom": CustomWriter(kind, target, writer)}, name)

    def _output_node(self) -> GraphNode:
        """Returns the node whose values an output or a sink of this stream has. For events, that
        is their counter, which also gets the nearest tracks behind each of their operator's inputs.
        The first input's come last, and so prevail where two trackers have used one id."""
        if self._node.output_kind != "events":
            return self._node
        sources = dict.fromkeys(filter(None, map(_nearest_objects, self._node.inputs)))
        inputs = self._node, *reversed(sources)
        counter = self._add(EVENT_COUNT, "stateful", "measurement", inputs=inputs)
        return replace(counter, place=self._node.place)

    def _sink(self, kind: str, params: dict[str, Any], name: str | None) -> Self:
        if self._node.output_kind == "frames":
            raise _no_such_operator(self, f"to_{kind}")
        if name is not None:
            name = check.text(f"to_{kind}", "name", name)

        sink = DeclaredSink(
            kind, params, self._output_node(), self._selectors, name, Place.of_caller()
        )
        self._node.build.sinks.append(sink)
        return self


class ClassificationStream(
    Stream[Classification], output_kind="classification", noun="classifications"
):
    """Carries one classification per frame."""

    __slots__ = ()


class EmbeddingStream(Stream[Embedding], output_kind="embedding", noun="embeddings"):
    """Carries one embedding per frame."""

    __slots__ = ()


class MeasurementStream(Stream[Measurement], output_kind="measurement", noun="measurements"):
    """Carries one measurement per frame."""

    __slots__ = ()


class RawStream(Stream[RawOutputs], output_kind="raw", noun="raw outputs"):
    """Carries a model's undecoded outputs."""

    __slots__ = ()


def stream_of(node: GraphNode, selectors: tuple[GraphNode, ...]) -> Stream[Any]:
    """Wraps *node* in the stream class for its value type."""
    return Stream._class_of_kind.get(node.output_kind, Stream)(node, selectors)


def _nearest_objects(node: GraphNode) -> GraphNode | None:
    """Returns the nearest tracks from *node* back, or else detections, to which a custom operator
    may have given ids; None if it has neither."""
    sources = [node]
    for source in sources:
        sources += [earlier for earlier in source.inputs if earlier not in sources]
    tracks = [source for source in sources if source.output_kind == "tracks"]
    detections = [source for source in sources if source.output_kind == "detections"]
    return next(iter(tracks or detections), None)


def _combined_selectors(streams: Sequence[Stream[Any]]) -> tuple[GraphNode, ...]:
    """Returns the selectors that must pass for every one of *streams* to have a value."""
    selectors: list[GraphNode] = []
    for stream in streams:
        selectors.extend(stream._selectors)
    return tuple(dict.fromkeys(selectors))


def _check_is_operator(function: object) -> None:
    if isinstance(function, Operator):
        return
    if callable(function):
        name = getattr(function, "__name__", type(function).__name__)
        text = f"{name} is not an operator; write @edge.operator(version=1) above it"
    else:
        text = f"expected a function decorated with @edge.operator, not {function!r:.60}"
    raise graph_error("apply", text)


def _check_apply_arguments(
    operator: str, build: Build, positional: Sequence[object], keywords: Mapping[str, object]
) -> None:
    """Raises GraphError unless the *positional* arguments are streams of *build*, and none of the
    *keywords* is a stream."""
    for argument in positional:
        if not isinstance(argument, Stream):
            text = f"expected a stream, not {argument!r:.60}; pass parameters by name"
            raise graph_error(operator, text)
        _check_same_build(operator, build, argument._node.build)

    for name, value in keywords.items():
        if isinstance(value, Stream):
            text = f"{name}= received a stream; pass streams as positional arguments"
            raise graph_error(operator, text)


def _no_such_operator(stream: Stream[Any], name: str) -> GraphError:
    """Returns the error for calling the method *name* on a *stream* that does not support it."""
    for required_kind in ("frames", "detections", "tracks"):
        stream_class = Stream._class_of_kind[required_kind]
        if hasattr(stream_class, name) and not isinstance(stream, stream_class):
            text = _wrong_kind_message(stream, required_kind)
            return UnknownOperator(f"{Place.of_caller()}: {name}: {text}")

    methods = [method for method in dir(type(stream)) if not method.startswith("_")]
    if stream._node.output_kind == "frames":
        methods = [
            method for method in methods if method != "window" and not method.startswith("to_")
        ]
    hint = did_you_mean(name, methods) or f"; it has {', '.join(methods)}"
    return UnknownOperator(
        f"{Place.of_caller()}: {name}: a stream of {stream._noun} has no such operator{hint}"
    )


def _wrong_kind_message(stream: Stream[Any], required_kind: str) -> str:
    """Explains that an operator needs another kind of stream than *stream*, and how to get one."""
    node = stream._node
    noun = stream._noun
    if node.custom is not None and node.output_kind == "value":
        noun = f"values of {node.custom.name}"
        remedy = "annotate its return type, such as -> edge.Detections"
    elif (node.output_kind, required_kind) in _CONVERSION_HINTS:
        remedy = _CONVERSION_HINTS[node.output_kind, required_kind]
    elif required_kind == "frames":
        remedy = "call it on the camera"
    else:
        remedy = f"call it on a stream of {required_kind}"
    return f"needs {required_kind}, and this is a stream of {noun}; {remedy}"


def _window_field(node: GraphNode, field: str | None) -> str | None:
    """Checks the *field* of a window over the values of *node*."""
    if node.output_kind == "events":
        raise graph_error("window", "needs numbers; Counts has an output's events by period")
    if node.output_kind in ("embedding", "raw"):
        raise graph_error("window", f"needs numbers, and this is a stream of {node.output_kind}s")
    if node.output_kind == "classification" and field is not None:
        raise check.wrong(
            "window", "field", field, "no field: a classification has one number, its best score"
        )

    valid_fields = numbers_of(node.kind) if node.output_kind == "measurement" else _columns(node)
    if valid_fields is None:  # a custom operator
        return None if field is None else check.text("window", "field", field)
    if field is None and node.output_kind == "measurement":
        text = f"{node.kind} produces several numbers: field= one of {', '.join(valid_fields)}"
        raise graph_error("window", text)
    return None if field is None else check.choice("window", "field", field, valid_fields)


def _window_timezone(timezone: str, seconds: float | str, length_ns: int) -> str:
    expected = '"local", or the name of a time zone such as "Europe/Paris"'
    try:
        zone_of(check.text("window", "timezone", timezone, expected))
    except ValueError:
        raise check.wrong("window", "timezone", timezone, expected) from None
    if not fits_clock(length_ns):
        lengths = "with timezone=, whole minutes that divide an hour, or hours that divide a day"
        raise check.wrong("window", "seconds", seconds, lengths)
    return timezone


def _columns(node: GraphNode) -> tuple[str, ...] | None:
    """Returns the detection fields that a window can read; None if a custom operator may add
    more."""
    fields = ["count", "score"]
    while node.output_kind in ("detections", "tracks") and node.role != "inference":
        if node.custom is not None:
            return None
        if "name" in node.params:
            fields.append(node.params["name"])
        node = node.inputs[0]
    return tuple(fields) if node.role == "inference" else None


def _check_same_build(operator: str, build: Build, other_build: Build) -> None:
    if build is not other_build:
        raise graph_error(
            operator,
            f"a stream of {other_build} cannot be used in {build}; build it from this camera",
        )


def _check_url(operator: str, url: object, expected: str) -> None:
    """Raises GraphError unless *url* has an *expected* scheme. The message omits the URL, which may
    contain credentials.
    """
    schemes = tuple(f"{form.partition('//')[0]}//" for form in expected.split(" or "))
    if not isinstance(url, str) or not url.startswith(schemes):
        raise graph_error(operator, f"url: expected {expected}")
    try:
        split_url(url)
    except ValueError as error:
        raise graph_error(operator, f"url: {error}; expected {expected}") from None
