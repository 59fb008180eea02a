"""Warns of an accelerator that is still building a node's models, or runs none of them."""

from __future__ import annotations

import logging
import shlex
import threading
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.inference.attached import AttachedAccelerator, attached_accelerators
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.requirements import Requirements, has_variant_for, parse_requirements
from edgesdk.runtime.service import NodeService
from edgesdk.support.problems import NodeProblem

if TYPE_CHECKING:
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)


def accelerator_warnings(
    accelerators: Sequence[AttachedAccelerator],
    cards: Collection[ModelCard],
    registry: ModelRegistry,
    *,
    are_idle: bool = False,
) -> list[str]:
    """Returns a warning with its remedy for each of *accelerators* that can run none of *cards*.

    If they *are_idle* on a running node, those that could run one get a warning too.
    """
    warnings = []
    for accelerator in accelerators if cards else ():
        if accelerator.problem:
            advice = accelerator.problem
        elif not any(has_variant_for(card, accelerator.runs) for card in cards):
            advice = f"none has a variant for it; {_model_advice(accelerator, cards, registry)}"
        elif are_idle:
            advice = "none has loaded on it; see the reason in the log, or run edgesdk doctor"
        else:
            continue
        warnings.append(f"the {accelerator.name} runs none of this node's models: {advice}")
    return warnings


def _model_advice(
    accelerator: AttachedAccelerator, cards: Collection[ModelCard], registry: ModelRegistry
) -> str:
    """Returns how to replace one of *cards* with a model that *accelerator* runs."""
    names = {card.name for card in cards}
    tasks = {card.task for card in cards}
    with suppress(EdgeError):  # the loading of models reports a damaged cache
        cards = [entry.card for entry in registry.list() if entry.card and entry.card.task in tasks]
        suitable = [card for card in cards if has_variant_for(card, accelerator.runs)]
        commands = []
        for text, name in registry.choices().items():
            requirements = parse_requirements(text) or Requirements()
            if name in names and (card := next(filter(requirements.met_by, suitable), None)):
                arguments = shlex.join([text, card.name, "--cache", str(registry.cache)])
                commands.append(f"edgesdk models choose {arguments}")
        if commands:
            return f"to switch, run this, then reload or restart: {' && '.join(commands)}"
        if suitable:
            return f"give the application a model that has one, such as {suitable[0].name}"
    return (
        f"add a model for the backend {accelerator.backend} with edgesdk models add; see "
        "docs/operation/accelerators.md"
    )


class IdleAccelerators(NodeService):
    """Keeps the warnings of the running *node*. It looks for accelerators at start and reload."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._attached: list[AttachedAccelerator] = []
        self._checked: object = None  # the idle accelerators and the models' names
        self._warnings: list[str] = []

    def start(self) -> None:
        self.reload()

    def reload(self) -> None:
        self._attached = attached_accelerators(self._node.spec.config.node.backends)
        for warning in self._idle_warnings():
            log.warning("%s", warning)

    def close(self) -> None:
        """Does nothing: it holds no resources."""

    def problems(self) -> list[NodeProblem]:
        """Returns the warnings for the models that the node has now. Any thread."""
        builds = self._node.model_manager.builds.in_progress()
        build_warnings = [f"this node is {build}" for build in builds if build.is_announced]
        warnings = build_warnings + self._idle_warnings()
        return [NodeProblem("configuration", "", warning) for warning in warnings]

    def _idle_warnings(self) -> list[str]:
        manager = self._node.model_manager
        if not self._attached or manager.builds.in_progress():
            return []
        cards = [model.card for model in manager.remote.values()]
        in_use = set()  # backends and physical devices
        for model in manager.models.values():
            cards.append(model.card)
            for instance in model.instances:
                is_gpu = instance.runs_on.startswith(("GPU", "onnxruntime:"))
                in_use.add("tensorrt" if is_gpu else instance.runs_on.partition(":")[0])
                in_use.add(instance.runs_on)

        idle = []
        for accelerator in self._attached:
            if (accelerator.device or accelerator.backend) not in in_use:
                failure = "; ".join(manager.failures_on(accelerator.device)[-1:])
                idle.append(accelerator._replace(problem=accelerator.problem or failure))
        state = idle, [card.name for card in cards]
        with self._lock:
            if state != self._checked:
                registry = self._node.registry
                self._warnings = accelerator_warnings(idle, cards, registry, are_idle=True)
                self._checked = state
            return self._warnings
