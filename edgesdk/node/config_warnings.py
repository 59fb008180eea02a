"""Warns of the parts of a valid configuration that have no effect."""

from __future__ import annotations

import logging
import threading
from collections.abc import Container, Mapping, Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING

from edgesdk.config.validation import misread_settings
from edgesdk.integrations.notifications.coverage import rule_warnings
from edgesdk.runtime.node_spec import refused_rotations
from edgesdk.runtime.service import NodeService
from edgesdk.support.problems import NodeProblem, OpenProblems

if TYPE_CHECKING:
    from edgesdk.config import CameraConfig, Config
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)


def config_warnings(
    config: Config,
    cameras: Mapping[str, CameraConfig],
    own_rules: Container[str],
    plans: Sequence[ExecutionPlan],
) -> list[str]:
    """Returns a warning for each of *cameras* that nothing uses, and each rule that cannot fire.

    Only the *own_rules* of the node's file count. One that came with a shared camera may be meant
    for cameras that this node does not have.
    """
    analysed = {camera for plan in plans for camera in plan.cameras}
    warnings = []
    for name, camera in cameras.items():
        is_recorded = camera.keep and config.history is not None
        if name not in analysed and not is_recorded:
            warnings.append(
                f"camera {name} is neither analysed nor recorded; list it in an application's "
                "cameras, or give it keep and the node a [history] table"
            )
        elif is_recorded and (problem := _recording_problem(camera)):
            warnings.append(f"camera {name} has keep, but its video cannot be recorded: {problem}")
    if cameras:  # or else they may be assigned or shared later
        rules = {name: rule for name, rule in config.notifications.items() if name in own_rules}
        warnings += rule_warnings(rules, plans)
        for name, rule in rules.items():
            places = [cameras[camera].place for camera in filter(rule.covers, cameras)]
            if rule.cooldown_per == "place" and not any(places):
                warnings.append(
                    f"notifications.{name}.cooldown_per has no effect, because none of its cameras "
                    'has a place; add a line such as place = "yard" to their tables'
                )
    return warnings


def _recording_problem(camera: CameraConfig) -> str:
    if camera.uri.startswith("synthetic:"):
        return "a synthetic scene has only its model outputs stored; use a video file instead"
    if find_spec("av") is None:
        return "PyAV is missing; install it with pip install av"
    return ""


class ConfigWarnings(NodeService):
    """Keeps the warnings of the running *node*, and logs each when it first applies."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lock = threading.Lock()
        self._is_started = False
        self._checked: tuple[object, object] = None, None  # a plan and its specification
        self._problems = OpenProblems(log)
        self._misread: tuple[NodeProblem, ...] = ()

    def start(self) -> None:
        self._is_started = True
        self.problems()

    def reload(self) -> None:
        self.problems()

    def close(self) -> None:
        """Does nothing: it holds no resources."""

    def problems(self) -> Sequence[NodeProblem]:
        """Returns the warnings, also after a deployment or an assignment. Any thread."""
        node = self._node
        with self._lock:
            plan = node.plan
            spec = node.spec
            is_checked = plan is self._checked[0] and spec is self._checked[1]
            if self._is_started and plan is not None and not is_checked:
                own_rules = node.reconfigurer.applied.file.config.notifications
                warnings = config_warnings(spec.config, spec.cameras, own_rules, [plan])
                self._problems.update(NodeProblem("configuration", "", text) for text in warnings)
                # Reading the file has logged these.
                misread = [*misread_settings(spec.config), *refused_rotations(spec.cameras)]
                self._misread = tuple(NodeProblem("configuration", "", text) for text in misread)
                self._checked = plan, spec
            return self._problems.current + self._misread
