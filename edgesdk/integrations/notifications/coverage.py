"""Finds the notification rules that name something which no application reports. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.graph.place import did_you_mean
from edgesdk.integrations.notifications.rules import Rules, wanted_values

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig
    from edgesdk.graph.plan import ExecutionPlan, PlannedOperator

_MAX_LISTED = 8
_NO_CLASSIFIER = "; give watch the parameter attributes, or call classify with settle=True"
_KEYS = {"line": "lines", "events": "events"}
_NOUNS = {"zones": "zone", "lines": "line", "events": "output of events"}


class _Output(NamedTuple):
    """Describes an output that follows a tracker, or has events.

    *key* is that under which a rule names it, ``zones``, ``lines`` or ``events``, or empty.
    *classes* are those of its objects, in lower case; None if a custom operator decides them. It
    *may_pause* if a motion gate lets no frame through for as long as nothing moves. *attributes*
    has the values of each by its name, all in lower case; None if they are unknown.
    """

    camera: str
    app: str
    name: str
    key: str
    classes: frozenset[str] | None
    has_ground: bool
    may_pause: bool
    attributes: Mapping[str, frozenset[str]] | None


def rule_warnings(rules: Rules, plans: Iterable[ExecutionPlan]) -> list[str]:
    """Returns a warning, with the nearest choice, for each name in *rules* that never matches."""
    all_outputs = [output for plan in plans for output in _tracked_outputs(plan)]
    warnings = []
    for name, rule in rules.items():
        if not rule.problems and rule.place is None:
            outputs = [output for output in all_outputs if rule.covers(output.camera)]
            warnings += [f"notifications.{name}{fault}" for fault in _faults(rule, outputs)]
    return warnings


def output_classes(
    plans: Iterable[ExecutionPlan | None], camera: str, name: str
) -> frozenset[str] | None:
    """Returns the classes of a camera's output *name*, in lower case; None if they are unknown."""
    classes = []
    for plan in filter(None, plans):
        for (_, planned_camera), indices in plan.outputs.items():
            if planned_camera == camera and name in indices:
                classes.append(_classes_of(_chain_of(plan, indices[name])))
    return classes[0] if len(classes) == 1 else None


def _faults(rule: NotificationConfig, outputs: Sequence[_Output]) -> Iterator[str]:
    if not outputs:
        yield (
            ": it never fires, because no application tracks objects on its cameras; add one, such "
            "as edgesdk.programs:watch"
        )
        return

    apps = {output.app for output in outputs}
    if rule.app and rule.app not in apps:
        remedy = _nearest_name(rule.app, apps)
        yield f".app: {rule.app!r} never fires: none of its cameras has that application{remedy}"
        return
    outputs = [output for output in outputs if rule.app in (None, output.app)]

    for key, noun in _NOUNS.items():
        known = {output.name for output in outputs if output.key == key}
        for name in getattr(rule, key):
            if name in known:
                continue
            other_key = next((one.key for one in outputs if one.name == name and one.key), "")
            if other_key:
                article = "an" if other_key == "events" else "a"
                remedy = f"; it is {article} {_NOUNS[other_key]}, so list it under {other_key}"
            elif key == "events" and not known:
                remedy = "; output a stream whose operator is annotated -> list[edge.Event]"
            else:
                remedy = _nearest_name(name, known)
            yield f".{key}: {name!r} never fires: none of its cameras has that {noun}{remedy}"

    for key in ("directions", "faster_than"):
        if getattr(rule, key) and not rule.lines and not any(one.key == "lines" for one in outputs):
            yield f".{key}: it never fires: none of its cameras has a line; draw one"

    selected = [output for output in outputs if _selects(rule, output)]
    yield from _threshold_faults(rule, selected)

    selected = selected or list(outputs)
    yield from _attribute_faults(rule, outputs)
    if all(output.classes is not None for output in selected):
        watched = {label for output in selected for label in output.classes or ()}
        for name in rule.classes:
            if name.casefold() not in watched:
                remedy = _nearest_class(name, watched)
                yield f".classes: {name!r} never fires: its cameras do not watch for it{remedy}"


def _attribute_faults(rule: NotificationConfig, outputs: Sequence[_Output]) -> Iterator[str]:
    if any(output.attributes is None for output in outputs):
        return
    known: dict[str, set[str]] = {}
    for output in outputs:
        for name, values in (output.attributes or {}).items():
            known.setdefault(name, set()).update(values)

    for name, wanted in wanted_values(rule).items():
        labels = known.get(name.casefold())
        if labels is None:
            remedy = _nearest_name(name, known) if known else _NO_CLASSIFIER
            yield f".attributes: {name!r} never fires: no classifier settles it{remedy}"
        for value in wanted if labels else ():
            if labels and value.casefold() not in labels:
                remedy = did_you_mean(value, labels) or f"; it has {_listed(labels)}"
                yield f".attributes.{name}: {value!r} never fires: the model lacks it{remedy}"


def _threshold_faults(rule: NotificationConfig, selected: Sequence[_Output]) -> Iterator[str]:
    measured = {output.name for output in selected if output.has_ground}
    unmeasured = {output.name for output in selected} - measured
    if rule.faster_than and unmeasured and (rule.lines or not measured):
        yield (
            f".faster_than: it never fires at {_listed(unmeasured)}: a speed needs a ground; mark "
            "one in the camera's editor, or give line_count the parameter ground"
        )
    if rule.longer_than and (paused := {output.name for output in selected if output.may_pause}):
        yield (
            f".longer_than: it does not fire in {_listed(paused)} while nothing moves; give the "
            'application\'s gate a period, such as every="10s"'
        )


def _selects(rule: NotificationConfig, output: _Output) -> bool:
    if output.key == "lines" and (rule.directions or rule.faster_than) and not rule.lines:
        return True
    return bool(output.key) and output.name in getattr(rule, output.key)


def _nearest_name(name: str, known: Collection[str]) -> str:
    for candidate in known:
        if candidate.casefold() == name.casefold():
            return f"; did you mean {candidate!r}?"
    return did_you_mean(name, known) or (f"; they have {_listed(known)}" if known else "; draw it")


def _nearest_class(name: str, watched: Collection[str]) -> str:
    from edgesdk.models.labels import similar_class  # slow to import

    if nearest := similar_class(name, watched):
        return f"; did you mean {nearest!r}?"
    return f"; add it to the application's classes, or choose from {_listed(watched)}"


def _listed(names: Collection[str]) -> str:
    listed = ", ".join(map(repr, sorted(names)[:_MAX_LISTED]))
    return f"{listed} and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else listed


def _tracked_outputs(plan: ExecutionPlan) -> Iterator[_Output]:
    for (app, camera), indices in plan.outputs.items():
        for name, index in indices.items():
            chain = _chain_of(plan, index)
            # A custom operator may give track ids to detections.
            if any(one.gives in ("tracks", "events") or one.custom is not None for one in chain):
                last = chain[0]
                key = "zones" if last.is_zone else _KEYS.get(last.counts or "", "")
                has_ground = key == "lines" and "ground" in last.params
                may_pause = _may_pause(plan, plan.selectors[app, camera][name])
                traits = _classes_of(chain), has_ground, may_pause, _attributes_of(plan, chain)
                yield _Output(camera, app, name, key, *traits)


def _attributes_of(
    plan: ExecutionPlan, chain: Sequence[PlannedOperator]
) -> dict[str, frozenset[str]] | None:
    """Returns the attributes that reach the end of *chain*, or None if it may have any."""
    attributes = {}
    for operator in chain:
        if operator.custom is not None and operator.gives in ("tracks", "detections", "events"):
            return None
        if operator.kind == "settle":
            card = plan.operators[operator.inputs[-1]].model
            if card is None or card.heads:
                return None
            labels = frozenset(label.casefold() for label in card.labels.values())
            attributes[operator.params["name"].casefold()] = labels
    return attributes


def _may_pause(plan: ExecutionPlan, selectors: Iterable[int]) -> bool:
    for index in selectors:
        selector = plan.operators[index]
        has_no_period = selector.kind == "gate" and selector.params["every_ns"] is None
        if has_no_period or _may_pause(plan, selector.selectors):
            return True
    return False


def _chain_of(plan: ExecutionPlan, index: int) -> list[PlannedOperator]:
    """Returns the operator *index*, and those from which its objects come, back to the frames."""
    chain = [plan.operators[index]]
    while True:
        inputs = [plan.operators[source] for source in chain[-1].inputs]
        sources = [source for source in inputs if source.gives != "frames"]
        if not sources:
            return chain
        chain.append(sources[0])


def _classes_of(chain: Sequence[PlannedOperator]) -> frozenset[str] | None:
    """Returns the classes that reach the end of *chain*, or None if any may."""
    allowed: list[frozenset[str]] = []
    for operator in chain:
        if operator.custom is not None or operator.gives == "events":
            break
        names = operator.params.get("classes") if operator.kind == "filter" else None
        if operator.kind == "detect" and operator.model is not None:
            names = operator.model.labels.values()
        if names:
            allowed.append(frozenset(name.casefold() for name in names))
    return frozenset.intersection(*allowed) if allowed else None
