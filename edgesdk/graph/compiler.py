"""Compiles applications to an execution plan: resolves models, checks classes and merges equal
operators.

Equal operators have equal ids. An id contains no camera, file or source location, so it is the same
in every process and on every machine. A result's key is (camera, source incarnation, sequence, id).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

import msgspec

from edgesdk.errors import EdgeError, ModelError, ModelNotFound, UnknownModel, UsageError
from edgesdk.graph.application import Application
from edgesdk.graph.application_params import keys_named_in
from edgesdk.graph.node import GraphNode
from edgesdk.graph.operators import version_of
from edgesdk.graph.place import graph_error
from edgesdk.graph.plan import Card, ExecutionPlan, OperatorProxy, PlannedOperator, PlannedSink


def _digest(parts: list[Any]) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(parts, order="deterministic")).hexdigest()


def operator_id(
    *,
    name: str,
    version: int | str,
    parameters: Mapping[str, Any],
    model: str | None = None,
    preprocessing: Mapping[str, Any] | None = None,
    inputs: Sequence[str] = (),
    selectors: Sequence[str] = (),
) -> str:
    """Returns the content address of an operator's computation, as 64 hex digits.

    *version* is the implementation's version; for a custom operator it includes the source digest.
    *model* is the card's digest. *inputs* are the ids of the value inputs, in order.

    *selectors* are the ids of the selectors that decide which frames the operator receives, in any
    order. Pass them only for stateful operators and selectors: a stateless operator's output does
    not depend on which other frames it processed.
    """
    parts = ["edgesdk.operator/1", name, version, parameters, model, preprocessing]
    return _digest([*parts, list(inputs), sorted(selectors)])


def execution_id(
    operator: str,
    *,
    variant_sha256: str | None = None,
    backend: str | None = None,
    backend_version: str | None = None,
    device: str | None = None,
    precision: str | None = None,
    decoder: str | None = None,
    codec: str | None = None,
) -> str:
    """Returns the id of the execution that produced a result's bytes, as 64 hex digits.

    Caches and provenance use it as their key. *operator* is the :func:`operator_id`. *decoder* is
    the frame's video decoder (``"h264 libavcodec 61.3"``). *codec* is the wire codec between nodes,
    or None if the frame came from the local ring.
    """
    execution = [variant_sha256, backend, backend_version, device, precision, decoder, codec]
    return _digest(["edgesdk.execution/1", operator, *execution])


_TASKS = {"infer": "raw", "appearance": "embed", "track_sample": "embed", "identify": "embed"}


def compile_applications(
    applications: Iterable[tuple[Application[Any], str]],
    resolve: Callable[[str], Card],
    since: Mapping[tuple[str, str], int] = MappingProxyType({}),
) -> ExecutionPlan:
    """Compiles (application, camera name) pairs to one plan in which equal operators are merged.

    *resolve* maps a model reference to its card and raises ModelError if there is none. *since*
    maps (application name, camera name) to the time that pair was started, by default 0. Stateful
    operators are merged only if they were started together.

    Raises:
        GraphError: An application is invalid. The message names the operator, the parameter and
            ``file:line``.
        UnknownModel: A model does not exist. This is both a GraphError and a ModelNotFound.

    Examples:
        >>> from edgesdk.models import ModelRegistry
        >>> plan = edge.compile_applications([(people, "door")], ModelRegistry().resolve)
        >>> plan.applications_on("door")
        ('people',)
    """
    compiler = _Compiler(resolve, since)
    for application, camera in applications:
        try:
            compiler.add(application, camera)
        except EdgeError as error:  # noqa: PERF203
            if keys := keys_named_in(str(error), application.params):
                error.args = (f"{', '.join(keys)}: {error}", *error.args[1:])
            raise
    return compiler.finish()


@dataclass
class _Compiler:
    resolve: Callable[[str], Card]
    since: Mapping[tuple[str, str], int]
    operators: list[PlannedOperator] = field(default_factory=list)
    by_id: dict[tuple[str, str, int, bool, str], int] = field(default_factory=dict)
    cards: dict[str, Card] = field(default_factory=dict)
    applications: dict[str, Application[Any]] = field(default_factory=dict)
    outputs: dict[tuple[str, str], Mapping[str, int]] = field(default_factory=dict)
    selectors: dict[tuple[str, str], Mapping[str, frozenset[int]]] = field(default_factory=dict)
    sinks: list[PlannedSink] = field(default_factory=list)

    def add(self, application: Application[Any], camera: str) -> None:
        existing = self.applications.setdefault(application.name, application)
        if existing is not application:
            raise graph_error(
                application.name,
                f"another application has this name, at {existing.place}; "
                "give one of them @edge.app(name=...)",
                application.place,
            )
        if (application.name, camera) in self.outputs:
            return
        built = application.build(camera)
        adding = _Adding(self, application.name, camera)
        outputs, selectors = {}, {}
        for name, output in built.outputs.items():
            outputs[name] = adding.index_of(output.node)
            selectors[name] = adding.selection_of(output.selectors)
        self.outputs[application.name, camera] = MappingProxyType(outputs)
        self.selectors[application.name, camera] = MappingProxyType(selectors)
        for sink in built.sinks:
            self.sinks.append(
                PlannedSink(
                    application.name,
                    camera,
                    sink.kind,
                    MappingProxyType(dict(sink.params)),
                    adding.index_of(sink.node),
                    sink.name or _name_of(sink.node, built.outputs) or sink.node.output_kind,
                    adding.selection_of(sink.selectors),
                    sink.place,
                )
            )

    def finish(self) -> ExecutionPlan:
        return ExecutionPlan(
            tuple(self.operators),
            MappingProxyType(self.applications),
            MappingProxyType(self.outputs),
            MappingProxyType(self.selectors),
            tuple(self.sinks),
        )

    def card_of(self, node: GraphNode, application: str) -> Card:
        assert node.model is not None
        try:
            # One path may mean different files in two applications.
            reference = self.applications[application]._locate_model(node.model)
            card = self.cards.get(reference) or self.resolve(reference)
        except ModelNotFound as error:
            raise UnknownModel(f"{node.place}: {node.kind}: {error}") from error
        except (ModelError, UsageError) as error:
            error.args = (f"{node.place}: {node.kind}: {error}", *error.args[1:])
            raise
        self.cards[reference] = card
        task = _TASKS.get(node.kind, node.kind)
        if card.task != task:
            raise graph_error(
                node.kind,
                f"model {card.name!r} has the task {card.task}, but this operator needs the task "
                f"{task}",
                node.place,
            )
        return card


def _with_threshold(node: GraphNode, embedder: Card) -> GraphNode:
    """Applies the match threshold of the *embedder*, unless the application sets one."""
    if node.params["similarity"] is not None:
        return node
    threshold = getattr(embedder, "similarity", None)  # optional for other implementations of Card
    return replace(node, params={**node.params, "similarity": threshold})


def _name_of(node: GraphNode, outputs: Mapping[str, Any]) -> str | None:
    return next((name for name, output in outputs.items() if output.node is node), None)


@dataclass
class _Adding:
    """Adds one application on one camera to the plan, merging equal nodes into one operator."""

    compiler: _Compiler
    application: str
    camera: str
    index_by_node: dict[int, int] = field(default_factory=dict)

    def index_of(self, target: GraphNode) -> int:
        waiting = [target]
        while waiting:
            node = waiting[-1]
            needed = (n for n in (*node.inputs, *node.selectors) if id(n) not in self.index_by_node)
            if (first := next(needed, None)) is not None:
                if first in waiting:
                    kinds = [n.kind for n in reversed(waiting[waiting.index(first) :])]
                    chain = " -> ".join([*kinds, kinds[0]])
                    raise graph_error(first.kind, f"the graph has a cycle: {chain}", first.place)
                waiting.append(first)
                continue
            waiting.pop()
            if id(node) not in self.index_by_node:
                self.index_by_node[id(node)] = self._merge(node)
        return self.index_by_node[id(target)]

    def selection_of(self, nodes: Sequence[GraphNode]) -> frozenset[int]:
        """Returns the selectors that must all pass, omitting those implied by another.

        Equal samples are already merged at this point, so their consumers get one id.
        """
        indices = {self.index_of(node) for node in nodes}
        implied: set[int] = set()
        waiting = [i for index in indices for i in self.compiler.operators[index].selectors]
        while waiting:
            index = waiting.pop()
            if index not in implied:
                implied.add(index)
                waiting.extend(self.compiler.operators[index].selectors)
        return frozenset(indices - implied)

    def _merge(self, node: GraphNode) -> int:
        """Returns the operator equal to *node*, creating it if the plan has none yet."""
        card = self.compiler.card_of(node, self.application) if node.model is not None else None
        if node.kind == "filter":
            self._check_classes(node)
        if card is not None and node.role == "stateful":  # a part of identify
            node, card = _with_threshold(node, card), None
        inputs = tuple(self.index_by_node[id(n)] for n in node.inputs)
        if card is not None and card.backbone is not None:
            if "regions" in node.params:
                text = f"model {card.name!r} runs on a backbone's outputs; remove regions="
                raise graph_error(node.kind, text, node.place)
            inputs = (self._add_backbone(node, card.backbone, inputs),)
        return self._add(node, card, inputs, self.selection_of(node.selectors))

    def _add_backbone(self, head: GraphNode, card: Card, inputs: tuple[int, ...]) -> int:
        """Returns the backbone operator of *head*, which is the one that ``infer`` would create."""
        if card.backbone is not None:
            inputs = (self._add_backbone(head, card.backbone, inputs),)
        params = {name: head.params[name] for name in ("pad",) if name in head.params}
        node = replace(head, kind="infer", output_kind="raw", params=params, selectors=())
        return self._add(node, card, inputs, frozenset())

    def _add(
        self, node: GraphNode, card: Card | None, inputs: tuple[int, ...], selectors: frozenset[int]
    ) -> int:
        operators = self.compiler.operators
        custom = node.custom
        version: int | str = version_of(node.kind, node.params)
        if custom is not None:
            version = f"{custom.version} {custom.source}{custom.identity.instance}"
        identity = operator_id(
            name=node.kind if custom is None else f"custom {custom.name}",
            version=version,
            parameters=node.params,
            model=None if card is None else card.digest,
            preprocessing=None,
            inputs=[operators[i].id for i in inputs],
            selectors=[operators[i].id for i in selectors],
        )
        since = max((operators[i].since for i in inputs), default=0)
        if node.role == "stateful":
            since = self.compiler.since.get((self.application, self.camera), 0)
        # Score heads and ladders change detections, but not those of an exact application. So its
        # detector, and all that follows, is not merged with that of other applications.
        exact = any(operators[i].exact for i in inputs) or (
            node.kind == "detect" and self.compiler.applications[self.application].exact
        )
        # An application must not depend on the worker of another, which may crash.
        is_private = isinstance(custom, OperatorProxy) or any(
            operators[i].owner for i in (*inputs, *selectors)
        )
        owner = self.application if is_private else ""
        overrides = self._overrides(node)
        variant = "".join(operators[i].variant for i in inputs)
        variant = f" {_digest([variant, overrides])[:16]}" if variant or overrides else ""
        key = self.camera, identity + variant, since, exact, owner
        index = self.compiler.by_id.get(key)
        if index is not None:
            existing = operators[index]
            places = (
                existing.places if node.place in existing.places else (*existing.places, node.place)
            )
            operators[index] = replace(
                existing, applications=existing.applications | {self.application}, places=places
            )
            return index
        index = len(operators)
        self.compiler.by_id[key] = index
        operators.append(
            PlannedOperator(
                index=index,
                id=identity,
                kind=node.kind,
                role=node.role,
                gives=node.output_kind,
                camera=self.camera,
                inputs=inputs,
                selectors=selectors,
                params=MappingProxyType({**node.params, **overrides}),
                model=card,
                applications=frozenset({self.application}),
                places=(node.place,),
                custom=custom,
                since=since,
                exact=exact,
                owner=owner,
                arguments=node.arguments,
                variant=variant,
            )
        )
        return index

    def _overrides(self, node: GraphNode) -> dict[str, float]:
        """Returns the values of *node*'s overrides that differ from its parameters."""
        card = self._detector_of(node) if None in node.overrides.values() else None
        thresholds = getattr(card, "thresholds", None)  # optional for other implementations of Card
        overrides = {}
        for name, value in node.overrides.items():
            if value is None and thresholds is not None:
                value = max(getattr(thresholds, name), node.params["low"])
            if value is not None and value != node.params[name]:
                overrides[name] = value
        return overrides

    def _detector_of(self, node: GraphNode) -> Card | None:
        """Returns the model whose detections *node* takes. None after a custom operator, which may
        have changed their classes and scores."""
        source = node.inputs[0]
        while source.custom is None and source.inputs[0].output_kind in ("detections", "tracks"):
            source = source.inputs[0]
        return self.compiler.card_of(source, self.application) if source.kind == "detect" else None

    def _check_classes(self, node: GraphNode) -> None:
        requested = node.params["classes"]
        card = None if requested is None else self._detector_of(node)
        if card is None:
            return
        labels = list(dict.fromkeys(card.labels.values()))
        for name in requested:
            if labels and name.casefold() not in map(str.casefold, labels):
                label_list = ", ".join(labels[:20])
                label_list += f" and {len(labels) - 20} more" if labels[20:] else ""
                from edgesdk.models.labels import similar_class  # slow to import

                similar = similar_class(name, labels)
                hint = "" if similar is None else f" did you mean {similar!r}?"
                raise graph_error(
                    f"{node.written or node.kind}(classes={list(requested)!r})",
                    f"model {card.name!r} has no class {name!r};{hint} it has {label_list}",
                    node.place,
                )
