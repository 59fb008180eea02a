"""The entities that a node has in Home Assistant, and their values. No I/O."""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from edgesdk.graph.events import MAX_TEXT_LENGTH
from edgesdk.integrations.home_assistant.outputs import Quantity, output_name
from edgesdk.integrations.object_events import EVENT_TYPES
from edgesdk.integrations.problems import StreamName, camera_problems, stream_problem
from edgesdk.support.problems import Outlet

if TYPE_CHECKING:
    from edgesdk.history.places.report import PlaceStatus
    from edgesdk.support.snapshot import NodeSnapshot, PoolView


@dataclass(frozen=True)
class NodeDetails:
    """What the entities need to know beyond a node's snapshot.

    Attributes:
        numbers: The outputs that are known before their first result, by name.
        custom: The names of the outputs that may have further numbers; None for all.
        occupied: The occupied ones of *zones*.
        failures: Why a stream's frames yield no results.
        recorded: The cameras that are recorded, with or without an application.
        with_images: The cameras whose frames may be published.
        load: The utilisation of the node's devices, from 0 to 1.
        counting_since: The Unix time at which each stored total began, by its name in *numbers*.
        today: The values of those *numbers* that count since midnight.
        measures: The values of those that are speeds and stays; None before the first.
        without_owner: Why nobody runs a shared camera, by its name.
        of_nodes: The problems of the nodes that a shared camera lists, by its name.
        places: The node's places by name, with None for one that is not computed yet.
    """

    numbers: Mapping[str, tuple[StreamName, Quantity]] = field(default_factory=dict)
    custom: Collection[str] | None = None
    zones: Mapping[str, StreamName] = field(default_factory=dict)
    occupied: Collection[str] = ()
    failures: Mapping[StreamName, str] = field(default_factory=dict)
    recorded: Collection[str] = ()
    with_images: Collection[str] = ()
    load: float | None = None
    counting_since: Mapping[str, float] = field(default_factory=dict)
    today: Mapping[str, int] = field(default_factory=dict)
    measures: Mapping[str, float | None] = field(default_factory=dict)
    without_owner: Mapping[str, str] = field(default_factory=dict)
    of_nodes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    places: Mapping[str, PlaceStatus | None] = field(default_factory=dict)

    def of_camera(self, camera: str) -> NodeDetails:
        """Returns what concerns the device of a shared *camera*."""
        details = self._where(lambda name: name == camera)
        of_nodes = {camera: self.of_nodes.get(camera, ())}
        return replace(details, load=None, without_owner={}, of_nodes=of_nodes, places={})

    def without(self, cameras: Collection[str]) -> NodeDetails:
        """Returns what concerns the node's device, if *cameras* have devices of their own."""
        return self._where(lambda name: name not in cameras)

    def _where(self, includes: Callable[[str], bool]) -> NodeDetails:
        numbers = {}
        for name, (stream, kind) in self.numbers.items():
            if includes(stream[1]):
                numbers[name] = stream, kind
        return replace(
            self,
            numbers=numbers,
            today={name: count for name, count in self.today.items() if name in numbers},
            measures={name: value for name, value in self.measures.items() if name in numbers},
            zones={zone: stream for zone, stream in self.zones.items() if includes(stream[1])},
            recorded=set(filter(includes, self.recorded)),
            with_images=set(filter(includes, self.with_images)),
        )

    def is_custom(self, number: str) -> bool:
        return self.custom is None or any(number.startswith(f"{name} ") for name in self.custom)


_MEASURED = {"p": "sensor", "stat_cla": "measurement"}
_SENSORS: dict[Quantity, dict[str, Any]] = {
    "number": _MEASURED,
    "total": {"p": "sensor", "stat_cla": "total"},
    "duration": {**_MEASURED, "dev_cla": "duration", "unit_of_meas": "s"},
    "speed": {**_MEASURED, "dev_cla": "speed", "unit_of_meas": "m/s"},
    "km/h": {**_MEASURED, "dev_cla": "speed", "unit_of_meas": "km/h"},
    "mph": {**_MEASURED, "dev_cla": "speed", "unit_of_meas": "mph"},
}
# These end the names of states, so that the name alone gives the type of an inherited entity.
_BOOLEAN = "(boolean)"
_TEXT = "(text)"
_ALARMS = {"blind": "Detection unavailable", "problem": "Problem"}
_ENTITIES: dict[str, dict[str, Any]] = {
    "boxes": {**_MEASURED, "name": "Nodes online", "ic": "mdi:server-network"},
    "load": {**_MEASURED, "name": "Load", "unit_of_meas": "%", "ic": "mdi:gauge"},
    "detections": {
        **_MEASURED,
        "name": "Detections",
        "unit_of_meas": "1/s",
        "ic": "mdi:motion-sensor",
    },
    "in_time": {
        **_MEASURED,
        "name": "Responses in time",
        "unit_of_meas": "%",
        "ic": "mdi:timer-check-outline",
    },
    "skipped": {
        "p": "sensor",
        "name": "Empty responses",
        "stat_cla": "total_increasing",
        "ic": "mdi:image-off-outline",
    },
}


def camera_device(cluster: str, camera: str) -> str:
    """Returns the device id of a shared *camera*, given the fingerprint of its *cluster*."""
    return f"edgesdk_{cluster[:8]}_{_key(camera)}"


def state_topic(device: str) -> str:
    return f"edgesdk/{device}/state"


def availability_topic(device: str, stream: StreamName | None = None) -> str:
    """Returns the topic that is ``online`` while the device, or one of its streams, works."""
    level = "" if stream is None else f"/{_key(f'{stream[1]} {stream[0]}')}"
    return f"edgesdk/{device}{level}/available"


def event_topic(device: str, camera: str) -> str:
    return f"edgesdk/{device}/{_key(camera)}/event"


def image_topic(device: str, camera: str) -> str:
    return f"edgesdk/{device}/{_key(camera)}/image"


def title_of(now: NodeSnapshot, camera: str) -> str:
    view = now.cameras.get(camera)
    return (view is not None and view.title.strip()) or camera


def components(
    device: str,
    now: NodeSnapshot,
    details: NodeDetails,
    state: Mapping[str, Any],
    outputs: Mapping[str, StreamName],
    streams: Collection[StreamName],
) -> dict[str, dict[str, Any]]:
    """Returns the discovery components for *state*, the named *outputs* and the cameras.

    Each has its own availability: Home Assistant would add a device-wide ``avty_t`` to those with
    an ``avty`` list too, and then reject them for having both.
    """
    by_key = {}
    for key, name in _ALARMS.items():
        if key in state:
            by_key[key] = _alarm(device, name, f"value_json.{key} | default(none)")
    for key, entity in _ENTITIES.items():
        if key in state:
            by_key[key] = {**entity, "val_tpl": f"{{{{ value_json.{key} }}}}"}

    for camera in state.get("cameras", ()):
        name = f"{title_of(now, camera)} problem"
        by_key[f"{_key(camera)}_problem"] = _alarm(device, name, _lookup("cameras", camera))
    for camera in sorted({camera for _, camera in streams}):
        by_key[f"{_key(camera)}_event"] = {
            "p": "event",
            "name": f"{title_of(now, camera)} event",
            "stat_t": event_topic(device, camera),
            "evt_typ": EVENT_TYPES,
            "ic": "mdi:cctv",
        }
        if camera in details.with_images:
            by_key[f"{_key(camera)}_image"] = {
                "p": "image",
                "name": f"{title_of(now, camera)} image",
                "img_t": image_topic(device, camera),
            }

    for place in details.places:
        by_key[f"{_key(place)}_place"] = {
            **_MEASURED,
            "name": f"{place} occupancy",
            "ic": "mdi:account-group",
            "val_tpl": f"{{{{ {_lookup('occupancy', place)} }}}}",
            "json_attr_t": state_topic(device),
            "json_attr_tpl": f"{{{{ ({_lookup('places', place)} or {{}}) | tojson }}}}",
        }

    for component in by_key.values():
        component["avty_t"] = availability_topic(device)

    for name, stream in outputs.items():
        if name.endswith((_BOOLEAN, _TEXT)):
            by_key[_key(name)] = _state_sensor(device, now, stream, name)
            continue
        quantity = details.numbers[name][1] if name in details.numbers else "number"
        sensor = {
            **_SENSORS[quantity],
            **_of_stream(device, now, stream, name),
            "val_tpl": f"{{{{ {_lookup('outputs', name)} }}}}",
        }
        if quantity == "total":
            sensor["lrst_val_tpl"] = f"{{{{ {_lookup('resets', name)} or '' }}}}"
        by_key[_key(name)] = sensor

    for zone, stream in details.zones.items():
        by_key[f"{_key(zone)}_occupancy"] = {
            "p": "binary_sensor",
            "dev_cla": "occupancy",
            **_of_stream(device, now, stream, f"{zone} occupancy"),
            "val_tpl": f"{{{{ 'ON' if {_lookup('occupied', zone)} else 'OFF' }}}}",
        }
    return {key: {**component, "uniq_id": f"{device}_{key}"} for key, component in by_key.items()}


def _state_sensor(device: str, now: NodeSnapshot, stream: StreamName, name: str) -> dict[str, Any]:
    """Returns the entity of a boolean or a text. Home Assistant takes ``None`` for unknown."""
    output, _, value_type = name.rpartition(" ")
    value = _lookup("outputs", name)
    if value_type == _BOOLEAN:
        value = f"none if {value} is none else 'ON' if {value} else 'OFF'"
    return {
        "p": "binary_sensor" if value_type == _BOOLEAN else "sensor",
        **_of_stream(device, now, stream, output),
        "val_tpl": f"{{{{ {value} }}}}",
    }


def _alarm(device: str, name: str, reason: str) -> dict[str, Any]:
    """Returns a sensor that is on while the template expression *reason* is not empty."""
    return {
        "p": "binary_sensor",
        "name": name,
        "dev_cla": "problem",
        "val_tpl": f"{{{{ 'ON' if {reason} else 'OFF' }}}}",
        "json_attr_t": state_topic(device),
        "json_attr_tpl": f"{{{{ {{'reason': {reason}}} | tojson }}}}",
    }


def _of_stream(device: str, now: NodeSnapshot, stream: StreamName, name: str) -> dict[str, Any]:
    """Returns the display name and availability of the output *name*."""
    app, camera = stream
    rest = name.removeprefix(f"{camera} {app}" if app == camera else camera)
    return {
        "name": title_of(now, camera) + rest,
        "avty": [{"t": availability_topic(device, scope)} for scope in (None, stream)],
        "avty_mode": "all",
    }


def _lookup(table: str, name: str) -> str:
    """Returns a template expression that also accepts a retained state without *name*."""
    # Jinja would read an escaped surrogate pair as two characters.
    return f"(value_json.{table} | default({{}})).get({json.dumps(name, ensure_ascii=False)})"


def _key(name: str) -> str:
    # The checksum separates names that differ only in characters that an id cannot have.
    return f"{re.sub(r'[^a-zA-Z0-9]+', '_', name)}_{zlib.crc32(name.encode()):08x}"


def stream_of(name: str, streams: Collection[StreamName]) -> StreamName | None:
    """Returns the stream whose output has the entity name *name*."""
    matching = (stream for stream in streams if name.startswith(f"{stream[1]} {stream[0]} "))
    return max(matching, key=lambda stream: len(stream[0] + stream[1]), default=None)


def stream_outputs(now: NodeSnapshot) -> dict[StreamName, dict[str, float | str]]:
    """Returns the numbers and states in each stream's last outputs, by names such as ``door people
    now``."""
    by_stream: dict[StreamName, dict[str, float | str]] = {}
    for app, summary in now.applications.items():
        for camera, frames in summary.cameras.items():
            numbers: dict[str, float | str] = {}
            by_stream[app, camera] = numbers
            for output, value in frames.outputs.items():
                prefix = output_name((app, camera), output)
                numbers.update({f"{prefix} {name}": n for name, n in _values(value)})
    return by_stream


def home_assistant_state(
    now: NodeSnapshot,
    streams: Collection[StreamName] | None = None,
    details: NodeDetails | None = None,
) -> dict[str, Any]:
    """Returns the values of all entities: the node's, and those of *streams* (default: all) under
    ``outputs``. The values of a stream that has a problem are None."""
    details = details or NodeDetails()
    numbers = stream_outputs(now)
    problems = {
        stream: stream_problem(now, details.failures, stream)
        for stream in sorted(numbers if streams is None else streams)
    }
    outputs = {}
    for stream, problem in problems.items():
        for name, number in numbers.get(stream, {}).items():
            outputs[name] = None if problem else number
    for name, value in (*details.today.items(), *details.measures.items()):
        stream, _ = details.numbers[name]
        if stream in problems:
            outputs[name] = None if problems[stream] else value

    state: dict[str, Any] = {}
    if now.pool is not None:
        state |= _pool_state(now.pool)
    elif details.load is not None:
        peers = () if now.membership is None else now.membership.peers
        state |= {"boxes": 1 + len(peers), "load": round(100 * details.load)}
    state |= _alarms(now, details, problems)
    if details.zones:
        state["occupied"] = {zone: zone in details.occupied for zone in details.zones}
    if details.places:
        state |= _place_state(details.places)
    return state | {"outputs": outputs}


def _place_state(places: Mapping[str, PlaceStatus | None]) -> dict[str, Any]:
    occupancy: dict[str, int | None] = dict.fromkeys(places)
    attributes = {}
    for status in filter(None, places.values()):
        occupancy[status.name] = status.occupancy
        attributes[status.name] = {
            "estimate": True,
            "incomplete": bool(status.marks),
            "reason": "; ".join(status.problems),
            "visitors_today": status.visitors_today,
            "peak_today": status.peak_today,
            "removed_by_last_reset": status.removed,
        }
    return {"occupancy": occupancy, "places": attributes}


def _alarms(
    now: NodeSnapshot, details: NodeDetails, problems: Mapping[StreamName, str]
) -> dict[str, Any]:
    """Returns the reason for each alarm. The pool and the cameras fail independently, so neither
    may hide the other's outage."""
    cameras = camera_problems(now, problems, details.recorded, details.failures)
    of_pool = [now.pool.blind] if now.pool is not None and now.pool.blind else []
    of_cameras = [f"{title_of(now, name)}: {reason}" for name, reason in cameras.items() if reason]
    of_shared = [f"{title_of(now, name)}: {why}" for name, why in details.without_owner.items()]
    for name, node_problems in details.of_nodes.items():
        of_shared += [problem for problem in node_problems if problem not in of_shared]
        if name in cameras:
            cameras[name] = cameras[name] or "; ".join(node_problems)
    shown = now.problems(Outlet.HOME_ASSISTANT)
    of_node = [problem.text for problem in shown if problem.scope == "node"]
    all_streams_fail = bool(problems) and all(problems.values())
    return {
        "blind": "; ".join(of_pool + of_cameras if all_streams_fail else of_pool),
        "problem": "; ".join([*of_pool, *of_cameras, *of_shared, *of_node]),
        "cameras": cameras,
    }


def _pool_state(pool: PoolView) -> dict[str, Any]:
    present = [box for box in pool.boxes if not box.away]
    return {
        "boxes": len(present),
        "load": round(100 * sum(box.load for box in present) / max(1, len(present))),
        "detections": pool.per_second,
        "in_time": None if pool.in_time is None else round(100 * pool.in_time, 1),
        "skipped": sum(pool.nothing.values()),
    }


def _values(output: Any) -> list[tuple[str, float | str]]:
    """Returns an output's state, or what is countable in it (``to_json()`` of a value)."""
    if isinstance(output, bool):
        return [(_BOOLEAN, output)]
    if isinstance(output, str) and len(output) <= MAX_TEXT_LENGTH:
        return [(_TEXT, output)]
    if not isinstance(output, dict):
        return []
    if output.get("type") == "detections":
        return [("objects", len(output["items"]))]
    return [
        (name, value)
        for name, value in output.items()
        if isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
    ]
