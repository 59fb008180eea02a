"""The entities that a node has in Home Assistant, and their values. No I/O."""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from edgesdk.support.snapshot import NodeSnapshot, PoolView

StreamName = tuple[str, str]
"""An application, and a camera that it runs on."""

_MEASURED = {"p": "sensor", "stat_cla": "measurement"}
_ENTITIES: dict[str, dict[str, Any]] = {
    "blind": {
        "p": "binary_sensor",
        "name": "Detection unavailable",
        "dev_cla": "problem",
        "val_tpl": "{{ 'ON' if value_json.blind else 'OFF' }}",
        "json_attr_tpl": "{{ {'reason': value_json.blind} | tojson }}",
    },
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


def state_topic(device: str) -> str:
    return f"edgesdk/{device}/state"


def availability_topic(device: str, stream: StreamName | None = None) -> str:
    """Returns the topic that is ``online`` while the device, or one of its streams, works."""
    level = "" if stream is None else f"/{_key(f'{stream[1]} {stream[0]}')}"
    return f"edgesdk/{device}{level}/available"


def components(
    device: str, state: Collection[str], outputs: Mapping[str, StreamName]
) -> dict[str, dict[str, Any]]:
    """Returns the discovery components for the keys of *state* and the named *outputs*.

    Each has its own availability: Home Assistant would add a device-wide ``avty_t`` to those with
    an ``avty`` list too, and then reject them for having both.
    """
    by_key = {
        key: {
            "uniq_id": f"{device}_{key}",
            "val_tpl": f"{{{{ value_json.{key} }}}}",
            "avty_t": availability_topic(device),
            **entity,
        }
        for key, entity in _ENTITIES.items()
        if key in state
    }
    if "blind" in by_key:
        by_key["blind"]["json_attr_t"] = state_topic(device)
    for name, stream in outputs.items():
        by_key[_key(name)] = {
            **_MEASURED,
            "name": name,
            "uniq_id": f"{device}_{_key(name)}",
            "val_tpl": f"{{{{ value_json.outputs[{json.dumps(name)}] }}}}",
            "avty": [{"t": availability_topic(device, scope)} for scope in (None, stream)],
            "avty_mode": "all",
        }
    return by_key


def _key(name: str) -> str:
    # The checksum separates names that differ only in characters that an id cannot have.
    return f"{re.sub(r'[^a-zA-Z0-9]+', '_', name)}_{zlib.crc32(name.encode()):08x}"


def stream_of(name: str, streams: Collection[StreamName]) -> StreamName | None:
    """Returns the stream whose output has the entity name *name*."""
    matching = (stream for stream in streams if name.startswith(f"{stream[1]} {stream[0]} "))
    return max(matching, key=lambda stream: len(stream[0] + stream[1]), default=None)


def is_live(now: NodeSnapshot, stream: StreamName) -> bool:
    """Returns whether the stream's outputs are current: its camera and application work."""
    health, camera = now.health.get(stream[0]), now.cameras.get(stream[1])
    is_faulty = health is not None and health.is_faulty
    return not is_faulty and (camera is None or camera.state == "streaming")


def stream_outputs(now: NodeSnapshot) -> dict[StreamName, dict[str, float]]:
    """Returns the numbers in each stream's last outputs, by names such as ``door people now``."""
    by_stream: dict[StreamName, dict[str, float]] = {}
    for app, summary in now.applications.items():
        for camera, frames in summary.cameras.items():
            numbers = by_stream[app, camera] = {}
            for output, value in frames.outputs.items():
                place = f"{camera} {app}" if output == app else f"{camera} {app} {output}"
                numbers.update({f"{place} {field}": n for field, n in _numbers(value)})
    return by_stream


def home_assistant_state(
    now: NodeSnapshot, streams: Collection[StreamName] | None = None
) -> dict[str, Any]:
    """Returns the values of all entities: the pool's, and those of *streams* (default: all) under
    ``outputs``. The values of a stream that is not live are None."""
    outputs = {
        name: number if is_live(now, stream) else None
        for stream, numbers in stream_outputs(now).items()
        if streams is None or stream in streams
        for name, number in numbers.items()
    }
    return {**({} if now.pool is None else _pool_state(now.pool)), "outputs": outputs}


def _pool_state(pool: PoolView) -> dict[str, Any]:
    present = [box for box in pool.boxes if not box.away]
    return {
        "blind": pool.blind,
        "boxes": len(present),
        "load": round(100 * sum(box.load for box in present) / max(1, len(present))),
        "detections": pool.per_second,
        "in_time": None if pool.in_time is None else round(100 * pool.in_time, 1),
        "skipped": sum(pool.nothing.values()),
    }


def _numbers(output: Any) -> list[tuple[str, float]]:
    """Returns what is countable in an output (``to_json()`` of :mod:`edgesdk.values`)."""
    if not isinstance(output, dict):
        return []
    if output.get("type") == "detections":
        return [("objects", len(output["items"]))]
    return [
        (field, value)
        for field, value in output.items()
        if isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
    ]
