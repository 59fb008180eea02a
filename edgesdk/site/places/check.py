"""Finds the doors and zones of a configuration's places that name something which is not there."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from edgesdk.errors import EdgeError
from edgesdk.history.counts.line_versions import is_reversed
from edgesdk.history.counts.node_counts import planned_counters
from edgesdk.history.operation_body import converted
from edgesdk.history.places.logs import OWN_NODE, PlaceCounter, counters_of
from edgesdk.history.places.problems import (
    SiteCameras,
    class_problems,
    is_named,
    local_problem,
    unknown_camera,
)
from edgesdk.history.places.report import PlaceStatus
from edgesdk.integrations.notifications.coverage import output_classes
from edgesdk.runtime.node_spec import node_name
from edgesdk.site.places.offline import applied_places
from edgesdk.site.places.service import STATUS_VERB
from edgesdk.support.records import Check

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.config.watch_settings import WatchSettings
    from edgesdk.graph.plan import ExecutionPlan

_TIMEOUT_S = 10.0


def local_warnings(config: Config, plans: Sequence[ExecutionPlan]) -> list[str]:
    """Returns the faults that show without asking any node."""
    site = SiteCameras(dict.fromkeys(config.cameras, (OWN_NODE,)))
    warnings = []
    for name, place in config.places.items():
        counters = counters_of(place, config, node_name(config.node))
        counted = [output_classes(plans, counter.camera, counter.name) for counter in counters]
        warnings += [
            f"places.{name}: {fault.text}" for fault in class_problems(place.classes, counted)
        ]
        for counter in counters:
            problem = ""
            if counter.camera in config.cameras and counter.node in ("", OWN_NODE):
                planned = {}
                for plan in plans:
                    planned.update(planned_counters(plan).get(counter.camera, {}))
                problem = local_problem(counter, planned, has_history=config.history is not None)
            elif config.cluster is None:
                problem = unknown_camera(counter, site)
            if problem:
                warnings.append(f"places.{name}: {problem}")
    return warnings


def edit_warnings(
    config: Config,
    own_name: str,
    edited: str,
    before: Mapping[str, Any],
    saved: WatchSettings,
    wanted: Mapping[str, Sequence[PlaceCounter]],
) -> list[str]:
    """Returns a warning for each line or zone that a place uses, and that an edit has removed
    or reversed.

    *edited* is a camera of the node *own_name*, or ``NAME@NODE``. *before* has the parameters of
    its ``watch`` before they were *saved*. *wanted* has the counters that peers' places use.
    """
    camera, _, node = edited.partition("@")
    owners = {node or OWN_NODE}
    if not node or camera not in config.cameras:  # otherwise "any node" means a shared namesake
        owners.add("")

    users = {f"A place on node {peer}": counters for peer, counters in wanted.items()}
    for name, place in config.places.items():
        counters = counters_of(place, config, own_name)
        users[f"[places.{name}]"] = [counter for counter in counters if counter.node in owners]

    warnings = []
    for user, its_counters in users.items():
        for counter in its_counters:
            key = "lines" if counter.kind == "line" else "zones"
            shapes = saved.params.get(key, {})
            for name, points in before.get(key, {}).items():
                if counter.camera != camera or not is_named(counter, saved.app, name):
                    continue
                if name not in shapes:
                    warnings.append(f"{user} still names {name!r}.")
                elif key == "lines" and is_reversed(points, shapes[name]):
                    warnings.append(
                        f"{user} has the door {name!r}, whose entries and exits are now swapped. "
                        "Check that this is right, and set the place's occupancy on Counts."
                    )
    return list(dict.fromkeys(warnings))


def check_places(config: Config, warnings: Sequence[str]) -> list[Check]:
    """Returns ``doctor``'s findings. *warnings* include the :func:`local_warnings`."""
    all_warnings = dict.fromkeys([*warnings, *_site_warnings(config)])
    checks = []
    for name in config.places:
        prefix = f"places.{name}: "
        problems = [text.removeprefix(prefix) for text in all_warnings if text.startswith(prefix)]
        for problem in problems:
            detail, _, remedy = problem.partition("; ")
            checks.append(Check(name, "limited", detail, remedy, area="places"))
        if not problems:
            checks.append(Check(name, "ok", "all of its lines or zones exist", area="places"))
    return checks


def _site_warnings(config: Config) -> list[str]:
    """Returns the problems that this machine's running node has with its peers' cameras."""
    try:
        applied = applied_places(config)
    except EdgeError as error:
        return [f"places.{name}: {error}" for name in config.places]
    if config.cluster is None or not config.places:
        return []
    from edgesdk.cluster.administration import ask_own_node

    try:
        cluster = config.cluster
        reply = ask_own_node(cluster.bundle, cluster.listen, STATUS_VERB, None, _TIMEOUT_S)
        statuses = {status.name: status for status in converted(reply, list[PlaceStatus])}
    except EdgeError:
        statuses = {}

    warnings = []
    for name, place in config.places.items():
        if name in statuses and applied.get(name) == place:
            warnings += [f"places.{name}: {problem}" for problem in statuses[name].problems]
            continue
        for counter in counters_of(place, config, node_name(config.node)):
            if counter.camera not in config.cameras or counter.node not in ("", OWN_NODE):
                warnings.append(
                    f"places.{name}: camera {counter.camera!r} is not this node's, so its "
                    f"{counter.kind} {counter.name!r} was not checked; start or reload the node"
                )
    return warnings
