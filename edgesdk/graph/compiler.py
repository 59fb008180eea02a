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
from typing import Any, NamedTuple

import msgspec

from edgesdk.errors import EdgeError, ModelError, ModelNotFound, UnknownModel, UsageError
from edgesdk.graph.application import Application
from edgesdk.graph.application_params import keys_named_in
from edgesdk.graph.node import GraphNode
from edgesdk.graph.operators import EVENT_COUNT, version_of
from edgesdk.graph.place import graph_error
from edgesdk.graph.plan import Card, ExecutionPlan, OperatorProxy, PlannedOperator, PlannedSink
from edgesdk.support.model_references import states_requirements

# The task that an operator's model must have, for the kinds that are not named after their task.
_TASK_BY_KIND = {
    "infer": "raw",
    "appearance": "embed",
    "track_sample": "embed",
    "identify": "embed",
}
_VARIANT_DIGITS = 16
_MAX_LISTED_LABELS = 20  # in an error message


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


class _MergeKey(NamedTuple):
    """Holds what must be equal for two nodes to become one :class:`PlannedOperator`."""

    camera: str
    id: str
    variant: str
    since: int
    exact: bool
    owner: str


@dataclass
class _Compiler:
    """Accumulates the parts of an :class:`ExecutionPlan`, over all applications and cameras."""

    resolve: Callable[[str], Card]
    since: Mapping[tuple[str, str], int]
    operators: list[PlannedOperator] = field(default_factory=list)
    index_by_key: dict[_MergeKey, int] = field(default_factory=dict)
    cards: dict[str, Card] = field(default_factory=dict)
    applications: dict[str, Application[Any]] = field(default_factory=dict)
    outputs: dict[tuple[str, str], Mapping[str, int]] = field(default_factory=dict)
    selectors: dict[tuple[str, str], Mapping[str, frozenset[int]]] = field(default_factory=dict)
    sinks: list[PlannedSink] = field(default_factory=list)
    whole_frame_detectors: set[int] = field(default_factory=set)

    def add(self, application: Application[Any], camera: str) -> None:
        """Builds *application* for *camera*, and adds its operators, outputs and sinks."""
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
        pipeline = _PipelineCompiler(self, application.name, camera)
        outputs = {}
        selectors = {}
        for name, output in built.outputs.items():
            outputs[name] = pipeline.index_of(output.node)
            selectors[name] = pipeline.selector_indices(output.selectors)
        self.outputs[application.name, camera] = MappingProxyType(outputs)
        self.selectors[application.name, camera] = MappingProxyType(selectors)

        for sink in built.sinks:
            output_name = sink.name or _output_name(sink.node, built.outputs)
            self.sinks.append(
                PlannedSink(
                    application=application.name,
                    camera=camera,
                    kind=sink.kind,
                    params=MappingProxyType(dict(sink.params)),
                    operator=pipeline.index_of(sink.node),
                    output=output_name or sink.node.output_kind,
                    selectors=pipeline.selector_indices(sink.selectors),
                    place=sink.place,
                )
            )

    def finish(self) -> ExecutionPlan:
        for index in _detectors_with_implied_regions(self.operators) - self.whole_frame_detectors:
            self.operators[index] = replace(
                self.operators[index],
                implies_regions=True,
                implied_selectors=self._common_selectors(index),
            )
        return ExecutionPlan(
            tuple(self.operators),
            MappingProxyType(self.applications),
            MappingProxyType(self.outputs),
            MappingProxyType(self.selectors),
            tuple(self.sinks),
        )

    def _common_selectors(self, index: int) -> frozenset[int]:
        """Returns the selectors that every use of a tracked detector is behind."""
        dependants = {index}
        uses = []
        for operator in self.operators[index:]:
            if dependants.intersection(operator.inputs):
                dependants.add(operator.index)
                if operator.role in ("stateful", "selector"):
                    uses.append(operator.selectors)
        uses += [sink.selectors for sink in self.sinks if sink.operator in dependants]
        for key, outputs in self.outputs.items():
            uses += [self.selectors[key][name] for name in outputs if outputs[name] in dependants]
        return frozenset.intersection(*uses)

    def card_of(self, node: GraphNode, application: str) -> Card:
        """Resolves the model of *node*, and checks that it has the task that the node needs."""
        assert node.model is not None
        owner = self.applications[application]
        try:
            reference = owner._detector if node.kind == "detect" else ""
            # One path may mean different files in two applications.
            reference = reference or owner._locate_model(node.model)
            card = self.cards.get(reference) or self.resolve(reference)
        except ModelNotFound as error:
            raise UnknownModel(f"{node.place}: {node.kind}: {error}") from error
        except (ModelError, UsageError) as error:
            error.args = (f"{node.place}: {node.kind}: {error}", *error.args[1:])
            raise
        self.cards[reference] = card

        task = _TASK_BY_KIND.get(node.kind, node.kind)
        if card.task != task:
            raise graph_error(
                node.kind,
                f"model {card.name!r} has the task {card.task}, but this operator needs the task "
                f"{task}",
                node.place,
            )
        return card


def _detectors_with_implied_regions(operators: Sequence[PlannedOperator]) -> set[int]:
    """Returns the indices of the detectors without ``regions`` that a fixed camera's trackers
    follow, and that can use regions."""
    suitable: set[int] = set()
    unsuitable: set[int] = set()
    for tracker in operators:
        if tracker.kind != "track":
            continue
        stack = list(tracker.inputs)
        while stack:
            source = operators[stack.pop()]
            if source.kind != "detect":
                stack.extend(source.inputs)
                continue
            is_on_backbone = operators[source.inputs[0]].role == "inference"
            is_settled = "regions" in source.params or source.exact or is_on_backbone
            has_size = hasattr(source.model, "input_size")  # the Card protocol has none
            if is_settled or not has_size or "moving_camera" in tracker.params:
                unsuitable.add(source.index)
            else:
                suitable.add(source.index)
    return suitable - unsuitable


def _with_threshold(node: GraphNode, embedder: Card) -> GraphNode:
    """Applies the match threshold of the *embedder*, unless the application sets one."""
    if node.params["similarity"] is not None:
        return node
    threshold = getattr(embedder, "similarity", None)  # optional for other implementations of Card
    return replace(node, params={**node.params, "similarity": threshold})


def _output_name(node: GraphNode, outputs: Mapping[str, Any]) -> str | None:
    def written(node: GraphNode) -> GraphNode:  # each output and sink of events adds a counter
        return node.inputs[0] if node.kind == EVENT_COUNT else node

    names = (name for name, output in outputs.items() if written(output.node) is written(node))
    return next(names, None)


@dataclass
class _PipelineCompiler:
    """Adds one application on one camera to the plan, merging equal nodes into one operator."""

    compiler: _Compiler
    application: str
    camera: str
    index_by_node: dict[int, int] = field(default_factory=dict)  # by the id() of the node

    def index_of(self, target: GraphNode) -> int:
        """Returns the index of the operator for *target*, after adding it and its dependencies."""
        path = [target]  # of a depth-first search: each node depends on the next
        while path:
            node = path[-1]
            dependency = self._first_missing_dependency(node)
            if dependency is None:
                path.pop()
                if id(node) not in self.index_by_node:
                    self.index_by_node[id(node)] = self._add_node(node)
            elif dependency in path:
                kinds = [member.kind for member in reversed(path[path.index(dependency) :])]
                text = "the graph has a cycle: " + " -> ".join([*kinds, kinds[0]])
                raise graph_error(dependency.kind, text, dependency.place)
            else:
                path.append(dependency)
        return self.index_by_node[id(target)]

    def _first_missing_dependency(self, node: GraphNode) -> GraphNode | None:
        for dependency in (*node.inputs, *node.selectors):
            if id(dependency) not in self.index_by_node:
                return dependency
        return None

    def selector_indices(self, nodes: Sequence[GraphNode]) -> frozenset[int]:
        """Returns the selectors that must all pass, omitting those implied by another.

        Equal samples are already merged at this point, so their consumers get one id.
        """
        indices = {self.index_of(node) for node in nodes}
        stack: list[int] = []
        for index in indices:
            stack.extend(self.compiler.operators[index].selectors)

        implied: set[int] = set()
        while stack:
            index = stack.pop()
            if index not in implied:
                implied.add(index)
                stack.extend(self.compiler.operators[index].selectors)
        return frozenset(indices - implied)

    def _add_node(self, node: GraphNode) -> int:
        """Checks *node*, whose dependencies are in the plan, and returns its operator's index."""
        card = self.compiler.card_of(node, self.application) if node.model is not None else None
        if node.kind == "filter":
            self._check_classes(node)
        if self.compiler.applications[self.application]._detector:
            node = replace(node, better_models=())
        if card is not None and node.role == "stateful":
            # The stateful parts of identify run no model. They need only its match threshold.
            node = _with_threshold(node, card)
            card = None

        inputs = tuple(self.index_by_node[id(source)] for source in node.inputs)
        if card is not None and card.backbone is not None:
            if "regions" in node.params:
                text = f"model {card.name!r} runs on a backbone's outputs; remove regions="
                raise graph_error(node.kind, text, node.place)
            inputs = (self._add_backbone(node, card.backbone, inputs),)
        index = self._add_operator(node, card, inputs, self.selector_indices(node.selectors))
        if node.needs_whole_frame:
            self.compiler.whole_frame_detectors.add(index)
        return index

    def _add_backbone(self, head: GraphNode, card: Card, inputs: tuple[int, ...]) -> int:
        """Returns the backbone operator of *head*, which is the one that ``infer`` would create."""
        if card.backbone is not None:
            inputs = (self._add_backbone(head, card.backbone, inputs),)
        params = {"pad": head.params["pad"]} if "pad" in head.params else {}
        node = replace(
            head, kind="infer", output_kind="raw", params=params, selectors=(), better_models=()
        )
        return self._add_operator(node, card, inputs, frozenset())

    def _add_operator(
        self, node: GraphNode, card: Card | None, inputs: tuple[int, ...], selectors: frozenset[int]
    ) -> int:
        """Returns the index of the operator equal to *node*, creating it if the plan has none."""
        operators = self.compiler.operators
        content_id = self._operator_id(node, card, inputs, selectors)
        overrides = self._overrides(node)
        key = _MergeKey(
            camera=self.camera,
            id=content_id,
            variant=self._variant(inputs, overrides),
            since=self._start_time(node, inputs),
            exact=self._is_exact(node, inputs),
            owner=self._owner(node, (*inputs, *selectors)),
        )
        index = self.compiler.index_by_key.get(key)
        if index is not None:
            operators[index] = self._shared(operators[index], node)
            return index

        index = len(operators)
        self.compiler.index_by_key[key] = index
        has_other_detector = bool(self.compiler.applications[self.application]._detector)
        operators.append(
            PlannedOperator(
                index=index,
                id=key.id,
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
                custom=node.custom,
                since=key.since,
                exact=key.exact,
                owner=key.owner,
                arguments=node.arguments,
                variant=key.variant,
                better_models=self._better_models(node),
                shares_false_objects=bool(node.better_models) or has_other_detector,
                has_requirements=states_requirements(node.model or ""),
            )
        )
        return index

    def _better_models(self, node: GraphNode) -> tuple[str, ...]:
        """Returns the registry's references for the better models of *node*."""
        application = self.compiler.applications[self.application]
        if node.better_models and application.exact:
            text = "results from a list of models depend on the load; name one, or remove exact"
            raise graph_error(node.kind, text, node.place)
        return tuple(map(application._locate_model, node.better_models))

    def _shared(self, operator: PlannedOperator, node: GraphNode) -> PlannedOperator:
        """Returns *operator* with this application among its users, and with *node*'s location."""
        places = operator.places
        if node.place not in places:
            places = (*places, node.place)
        applications = operator.applications | {self.application}
        return replace(operator, applications=applications, places=places)

    def _operator_id(
        self, node: GraphNode, card: Card | None, inputs: tuple[int, ...], selectors: frozenset[int]
    ) -> str:
        operators = self.compiler.operators
        custom = node.custom
        version: int | str = version_of(node.kind, node.params)
        if custom is not None:
            version = f"{custom.version} {custom.source}{custom.identity.instance}"

        parameters = node.params
        if node.better_models:
            # By reference, because their cards may be known only while a peer is connected.
            parameters = {**parameters, "better_models": node.better_models}
        return operator_id(
            name=node.kind if custom is None else f"custom {custom.name}",
            version=version,
            parameters=parameters,
            model=None if card is None else card.digest,
            preprocessing=None,
            inputs=[operators[index].id for index in inputs],
            selectors=[operators[index].id for index in selectors],
        )

    def _variant(self, inputs: tuple[int, ...], overrides: dict[str, float]) -> str:
        """Returns a hash of *overrides* and of the inputs' overrides; empty if there are none."""
        input_variants = "".join(self.compiler.operators[index].variant for index in inputs)
        if not input_variants and not overrides:
            return ""
        return " " + _digest([input_variants, overrides])[:_VARIANT_DIGITS]

    def _start_time(self, node: GraphNode, inputs: tuple[int, ...]) -> int:
        """Returns when the state that *node*'s value depends on was started."""
        if node.role == "stateful":
            return self.compiler.since.get((self.application, self.camera), 0)
        return max((self.compiler.operators[index].since for index in inputs), default=0)

    def _is_exact(self, node: GraphNode, inputs: tuple[int, ...]) -> bool:
        """Returns whether *node* is, or follows, the detector of an exact application.

        Score heads and ladders change detections, but not those of an exact application. So such an
        operator is not merged with those of applications that are not exact.
        """
        if any(self.compiler.operators[index].exact for index in inputs):
            return True
        return node.kind == "detect" and self.compiler.applications[self.application].exact

    def _owner(self, node: GraphNode, dependencies: tuple[int, ...]) -> str:
        """Returns this application if *node* runs in its worker process, or follows an operator
        that does; otherwise an empty text.

        An application must not depend on the worker of another, which may crash.
        """
        runs_in_worker = isinstance(node.custom, OperatorProxy)
        follows_worker = any(self.compiler.operators[index].owner for index in dependencies)
        return self.application if runs_in_worker or follows_worker else ""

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
        """Raises GraphError if the filter *node* names a class that its detector does not have."""
        class_names = node.params["classes"]
        card = None if class_names is None else self._detector_of(node)
        if card is None:
            return

        labels = list(dict.fromkeys(card.labels.values()))
        for name in class_names:
            if labels and name.casefold() not in map(str.casefold, labels):
                raise graph_error(
                    f"{node.written or node.kind}(classes={list(class_names)!r})",
                    _unknown_class_message(card.name, name, labels),
                    node.place,
                )


def _unknown_class_message(model: str, name: str, labels: list[str]) -> str:
    from edgesdk.models.labels import similar_class  # slow to import

    label_list = ", ".join(labels[:_MAX_LISTED_LABELS])
    if len(labels) > _MAX_LISTED_LABELS:
        label_list += f" and {len(labels) - _MAX_LISTED_LABELS} more"

    suggestion = similar_class(name, labels)
    hint = "" if suggestion is None else f" did you mean {suggestion!r}?"
    return f"model {model!r} has no class {name!r};{hint} it has {label_list}"
