"""Explains why a door or zone is missing from a place's present occupancy. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from edgesdk.graph.place import did_you_mean
from edgesdk.history.counts.logs import CountMark
from edgesdk.history.events.summary import CounterKind
from edgesdk.history.places.logs import OWN_NODE, CounterState, PlaceCounter

_MAX_LISTED = 8


class SiteCameras(NamedTuple):
    """Holds the nodes of each known camera, the *connected* ones, including ``OWN_NODE``, those
    that were *removed* from the cluster, and the *restricted* peers. *is_restricted* is about this
    node."""

    nodes: Mapping[str, Collection[str]] = {}
    connected: Collection[str] = (OWN_NODE,)
    removed: Collection[str] = ()
    restricted: Collection[str] = ()
    is_restricted: bool = False


class CounterProblem(NamedTuple):
    """Holds the *mark* for the figure, and a *text*. Only the owner can end one that *is_fault*."""

    mark: CountMark
    text: str
    is_fault: bool = False


def is_named(counter: PlaceCounter, app: str, output: str) -> bool:
    """Accepts both names that the page Counts may show."""
    return counter.name in (output, f"{app}.{output}")


def local_problem(
    counter: PlaceCounter, planned: Mapping[tuple[str, str], CounterKind], *, has_history: bool
) -> str:
    """Returns why the node of a camera with the *planned* outputs cannot count; empty if it can."""
    kinds = {kind for name, kind in planned.items() if is_named(counter, *name)}
    if counter.kind not in kinds:
        names = [output for (_, output), kind in planned.items() if kind == counter.kind]
        remedy = did_you_mean(counter.name, names) or "; draw it on the page Live"
        if kinds:
            remedy = f"; it is a {kinds.pop()}"
        return f"camera {counter.camera} has no {counter.kind} {counter.name!r}{remedy}"
    if not has_history:
        return f"the node of camera {counter.camera} stores no results; give it a [history] table"
    return ""


def class_problems(
    classes: Iterable[str], counted: Collection[frozenset[str] | None]
) -> Iterator[CounterProblem]:
    """Yields a fault for each of a place's *classes* that none of its doors has *counted*."""
    if not counted or None in counted:
        return
    counted_classes = sorted({label for labels in counted for label in labels or ()})
    for name in classes:
        if name.casefold() not in counted_classes:
            choices = ", ".join(counted_classes[:_MAX_LISTED])
            text = f"no door counts the class {name!r}; use one of {choices}"
            yield CounterProblem("not analysed", text, is_fault=True)


def unknown_camera(counter: PlaceCounter, site: SiteCameras) -> str:
    subject = "no node is known to have a"
    if counter.node:
        subject = "this node" if counter.node == OWN_NODE else f"node {counter.node}"
        subject += " is not known to have a"

    remedy = did_you_mean(counter.camera, site.nodes.keys() - {counter.camera})
    if counter.camera in site.nodes:
        remedy = f"; it is on {_listed(site.nodes[counter.camera])}"
    remedy = remedy or "; check its name"
    return f"{subject} camera {counter.camera!r}{remedy}"


def counter_problem(
    counter: PlaceCounter, states: Mapping[str, CounterState | None], site: SiteCameras
) -> CounterProblem | None:
    """*states* has the nodes that have ever sent it, with None for those that do not now."""
    camera = counter.camera
    current = {node: state for node, state in states.items() if state is not None}
    owners = [node for node, state in current.items() if state.is_own]
    if len(owners) > 1:
        text = f'{_listed(owners)} each have a camera {camera}; choose one with node = "NAME"'
        return CounterProblem("unreliable", text, is_fault=True)
    if any(state.is_behind for state in current.values()):
        return CounterProblem("pending", f"the results of camera {camera} are being read")
    if any(state.is_analysed for state in current.values()):
        return None

    for state in current.values():
        if state.problem:
            return CounterProblem("not analysed", state.problem, is_fault=True)

    nodes = {*states, *(node for node in site.nodes.get(camera, ()) if counter.node in ("", node))}
    removed = {counter.node, *nodes}.intersection(site.removed)
    nodes -= removed
    if removed and not nodes:
        remedy = "name its replacement in the place, or take the camera out"
        text = f"camera {camera}: {_listed(removed)} was removed from the cluster; {remedy}"
        return CounterProblem("not analysed", text, is_fault=True)
    if site.is_restricted and OWN_NODE not in nodes:
        text = f"camera {camera} is on {_listed(nodes)}" if nodes else unknown_camera(counter, site)
        remedy = "so a place with a peer's camera must be defined on another node"
        text += f" (this node was invited with --no-cameras, {remedy})"
        return CounterProblem("not analysed", text, is_fault=True)
    if not nodes:
        return CounterProblem("not analysed", unknown_camera(counter, site), is_fault=True)
    if not owners and (absent := nodes.difference(site.connected)):
        return CounterProblem("node off", f"camera {camera}: no answer from {_listed(absent)}")
    if not counter.node and nodes <= set(site.restricted):
        remedy = f'add node = "{min(nodes)}" to the place\'s entry'
        text = f"camera {camera}: {_listed(nodes)} was invited with --no-cameras; {remedy}"
        return CounterProblem("not analysed", text, is_fault=True)
    if not owners and (silent := nodes - current.keys()):
        text = f"camera {camera}: no counts from {_listed(silent)} yet; see its log if this lasts"
        return CounterProblem("pending", text)
    text = f"{counter.kind} {counter.name!r} of camera {camera} is not being analysed"
    return CounterProblem("not analysed", text)


def _listed(nodes: Collection[str]) -> str:
    return ", ".join("this node" if node == OWN_NODE else f"node {node}" for node in sorted(nodes))
