"""Describes an application and its graph as data, so that the agent need not import its code."""

from __future__ import annotations

import hashlib
import linecache
from collections.abc import Callable, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from edgesdk.graph.application import Application, BuiltApplication, DeclaredOutput
from edgesdk.graph.application_params import keyword_parameters
from edgesdk.graph.custom import Operator
from edgesdk.graph.node import Build, DeclaredSink, GraphNode, Role
from edgesdk.graph.place import Place
from edgesdk.graph.source_digest import SourceIdentity
from edgesdk.graph.source_files import SourceVersions
from edgesdk.runtime.isolation.values import pack_data, unpack_data
from edgesdk.sinks import RecordWriter

_Index = Annotated[int, msgspec.Meta(ge=0)]
_MAX_PARTS = 10_000


class BuildRequest(NamedTuple):
    """Holds everything besides the application's code that its graph depends on."""

    camera: str
    rate: float | None
    keyframes: bool


class CodeAddress(NamedTuple):
    """Locates a custom operator or sink in any worker.

    *position* is that of its node or sink in the graph of *build*.
    """

    build: BuildRequest
    position: _Index


class DescribedApplication(msgspec.Struct, frozen=True):
    """Holds the settings of ``@edge.app``, and the versions of the application's *sources*."""

    place: Place
    deadline_ns: Annotated[int, msgspec.Meta(gt=0)]
    weight: Annotated[float, msgspec.Meta(gt=0, le=1e6)]
    cameras: tuple[str, ...] | None
    exact: bool
    accuracy: Annotated[float, msgspec.Meta(gt=0, le=1)]
    rate: Annotated[float, msgspec.Meta(gt=0, le=1000)] | None
    keyframes: bool
    sources: Annotated[dict[str, str], msgspec.Meta(max_length=_MAX_PARTS)]
    parameter_names: tuple[str, ...] = ()


class DescribedOperator(msgspec.Struct, frozen=True):
    """Holds what the agent must know of a custom operator.

    *views* tells for each input whether it is passed as a FrameView. *announced* names the value
    class of its return annotation.
    """

    name: str
    version: int
    identity: SourceIdentity
    file_digest: str
    stateful: bool
    place: Place
    announced: str
    views: tuple[bool, ...]
    declares_close: bool = False


class DescribedWriter(msgspec.Struct, frozen=True):
    """Holds the attributes of a ``to_sink`` writer; a ``to_callback`` function has only a *target*.

    *encodes*: it has its own ``route`` or ``encode``.
    """

    address: CodeAddress
    target: str
    kind: str = ""
    encodes: bool = False
    writes_file: bool = False
    secrets: frozenset[str] = frozenset()
    batch_records: int = RecordWriter.batch_records
    batch_bytes: int = RecordWriter.batch_bytes
    longest_pause_s: float = RecordWriter.longest_pause_s


class _Node(msgspec.Struct, frozen=True):
    kind: str
    role: Role
    place: Place
    gives: str
    inputs: list[_Index]
    selectors: list[_Index]
    params: Any
    model: str | None
    custom: DescribedOperator | None
    written: str
    overrides: dict[str, float | None]
    better_models: tuple[str, ...] = ()


class _Sink(msgspec.Struct, frozen=True):
    kind: str
    params: Any
    code: DescribedWriter | None
    node: _Index
    selectors: list[_Index]
    name: str | None
    place: Place


class DescribedGraph(msgspec.Struct, frozen=True):
    """Holds a graph; each node follows those that it refers to."""

    nodes: Annotated[list[_Node], msgspec.Meta(max_length=_MAX_PARTS)]
    outputs: Annotated[dict[str, tuple[_Index, list[_Index]]], msgspec.Meta(min_length=1)]
    sinks: Annotated[list[_Sink], msgspec.Meta(max_length=_MAX_PARTS)]

    @property
    def frame_readers(self) -> int:
        """Returns how many custom operators read frames."""
        count = 0
        for node in self.nodes:
            input_kinds = (self.nodes[index].gives for index in node.inputs)
            if node.custom is not None and "frames" in input_kinds:
                count += 1
        return count

    @property
    def has_code(self) -> bool:
        """Returns whether running the graph needs a worker."""
        return any(node.custom for node in self.nodes) or any(sink.code for sink in self.sinks)


def describe_application(
    application: Application[Any], sources: SourceVersions
) -> DescribedApplication:
    return DescribedApplication(
        application.place,
        application.deadline_ns,
        application.weight,
        application.cameras,
        application.exact,
        application.accuracy,
        application.rate,
        application.keyframes,
        dict(sources),
        tuple(keyword_parameters(application.function)),
    )


def describe_graph(built: BuiltApplication, addresses: list[CodeAddress]) -> DescribedGraph:
    """Describes *built*, whose sinks have these *addresses*."""
    index = {node: number for number, node in enumerate(built.nodes())}

    def indices(nodes: tuple[GraphNode, ...]) -> list[int]:
        return [index[node] for node in nodes]

    nodes = [
        _Node(
            kind=node.kind,
            role=node.role,
            place=node.place,
            gives=node.output_kind,
            inputs=indices(node.inputs),
            selectors=indices(node.selectors),
            params=pack_data(dict(node.params)),
            model=node.model,
            custom=None if node.custom is None else _operator(node, node.custom),
            written=node.written,
            overrides=dict(node.overrides),
            better_models=node.better_models,
        )
        for node in index
    ]

    sinks = []
    for sink, address in zip(built.sinks, addresses, strict=True):
        code = _writer(sink, address)
        params = None if code else pack_data(dict(sink.params))
        source = index[sink.node], indices(sink.selectors)
        sinks.append(_Sink(sink.kind, params, code, *source, sink.name, sink.place))

    outputs = {
        name: (index[output.node], indices(output.selectors))
        for name, output in built.outputs.items()
    }
    return DescribedGraph(nodes, outputs, sinks)


def _operator(node: GraphNode, custom: Operator[Any, Any]) -> DescribedOperator:
    announced = "" if custom.announced is None else custom.announced.__name__
    views = tuple(map(custom.takes_view, range(len(node.inputs))))
    return DescribedOperator(
        custom.name,
        custom.version,
        custom.identity,
        file_digest(node),
        custom.stateful,
        custom.place,
        announced,
        views,
        custom.declares_close,
    )


def file_digest(node: GraphNode) -> str:
    """Returns the SHA-256 of the files that define and apply the custom operator of *node*."""
    assert node.custom is not None
    lines = linecache.getlines(node.custom.place.file) + linecache.getlines(node.place.file)
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def _writer(sink: DeclaredSink, address: CodeAddress) -> DescribedWriter | None:
    if sink.kind == "callback":
        function = sink.params["function"]
        return DescribedWriter(address, getattr(function, "__qualname__", type(function).__name__))
    if sink.kind != "sink":
        return None
    writer = sink.params["custom"].writer
    encodes = any(
        getattr(type(writer), name, default) is not default
        for name, default in (("route", RecordWriter.route), ("encode", RecordWriter.encode))
    )
    names = "writes_file", "secrets", "batch_records", "batch_bytes", "longest_pause_s"
    attributes = {name: getattr(writer, name) for name in names if hasattr(writer, name)}
    return DescribedWriter(address, writer.target, writer.kind, encodes, **attributes)


def rebuild_graph(
    graph: DescribedGraph,
    application: Application[Any],
    camera: str,
    operator: Callable[[DescribedOperator, int], Operator[Any, Any]],
    sink_params: Callable[[DescribedWriter], Mapping[str, Any]],
) -> BuiltApplication:
    """Returns the graph that *graph* describes.

    *operator*, which is given the node's position, and *sink_params* create the proxies. Raises
    ValueError and LookupError if the description is malformed.
    """
    build = Build(application.name, camera, application.place)
    nodes: list[GraphNode] = []

    def nodes_at(indices: list[int]) -> tuple[GraphNode, ...]:
        return tuple(nodes[index] for index in indices)

    for position, described in enumerate(graph.nodes):
        nodes.append(
            GraphNode(
                described.kind,
                described.role,
                build,
                described.place,
                described.gives,
                nodes_at(described.inputs),
                nodes_at(described.selectors),
                params=unpack_data(described.params),
                model=described.model,
                custom=None if described.custom is None else operator(described.custom, position),
                written=described.written,
                overrides=described.overrides,
                better_models=described.better_models,
            )
        )

    for sink in graph.sinks:
        params = unpack_data(sink.params) if sink.code is None else sink_params(sink.code)
        source = nodes[sink.node], nodes_at(sink.selectors)
        build.sinks.append(DeclaredSink(sink.kind, params, *source, sink.name, sink.place))

    outputs = {
        name: DeclaredOutput(nodes[position], nodes_at(selectors))
        for name, (position, selectors) in graph.outputs.items()
    }
    return BuiltApplication(application, camera, outputs, tuple(build.sinks))
