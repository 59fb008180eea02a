"""Saves and loads a simulated workload, so that real processes can replay it.

The format is JSON lines. The first line describes the nodes. Each following line is a group or a
crash, ordered by ``at_ns``. Times are nanoseconds since the start; benchmarks/README.md
lists the fields.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from edgesdk.errors import UsageError
from edgesdk.sim.hardware import BATCH, CLASSES, MODELS, PooledCapacity
from edgesdk.sim.workload import (
    Crash,
    GroupArrival,
    SimulatedNode,
    SimulationParameters,
    Workload,
    mix_of,
    service_times,
)

__all__ = ["read_trace", "write_trace"]

_MAX_LINE_BYTES = 16 << 20

_NonNegativeInt = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Model = Annotated[int, msgspec.Meta(ge=0, lt=len(MODELS))]


class _Node(msgspec.Struct):
    device: str
    region: Annotated[int, msgspec.Meta(ge=0, lt=1 << 16)]
    models: Annotated[tuple[_Model, ...], msgspec.Meta(min_length=1)]
    shifted: tuple[_Model, ...]
    residents: tuple[_Model, ...]


class _Header(msgspec.Struct):
    parameters: SimulationParameters
    scale: Annotated[float, msgspec.Meta(gt=1e-6, lt=1e6)]
    nodes: list[_Node]
    schema: Literal[1] = 1


class _Row(msgspec.Struct):
    """Holds a frame group, or a crash of the node *crash*."""

    at_ns: _NonNegativeInt
    node: _NonNegativeInt = 0
    app: _NonNegativeInt = 0
    model: _Model = 0
    captures: Annotated[tuple[_NonNegativeInt, ...], msgspec.Meta(max_length=BATCH)] = ()
    crash: _NonNegativeInt | None = None
    back_ns: _NonNegativeInt = 0


def write_trace(path: Path, workload: Workload) -> None:
    """Writes *workload*. ``services_ms`` has batches of 1 to 8 frames, by class and model.

    Raises UsageError if *path* cannot be written.
    """
    header = {
        "schema": 1,
        "trace": "edgesdk",
        "parameters": msgspec.structs.asdict(workload.parameters),
        "scale": workload.service.scale,
        "models": [f"{model.number:016x}" for model in MODELS],
        "services_ms": {
            kind.name: [[round(ns / 1e6, 6) for ns in batch] for batch in costs]
            for kind, costs in zip(CLASSES, workload.service.costs, strict=True)
        },
        "nodes": [
            {
                "device": CLASSES[node.kind].name,
                "region": node.region,
                "models": node.models,
                "shifted": node.shifted,
                "residents": node.residents,
            }
            for node in workload.nodes
        ],
    }

    rows = [
        {"at_ns": a.at_ns, "node": a.node, "app": a.app, "model": a.model, "captures": a.captures}
        for a in workload.arrivals
    ]
    rows += [{"at_ns": c.at_ns, "crash": c.node, "back_ns": c.back_ns} for c in workload.crashes]
    rows.sort(key=lambda row: (row["at_ns"], "crash" not in row))

    try:
        with path.open("w") as file:
            file.writelines(json.dumps(row) + "\n" for row in (header, *rows))
    except OSError as error:
        raise UsageError(f"cannot write the trace {path}: {error.strerror}") from None


def read_trace(path: Path) -> Workload:
    """Returns the workload in *path*. Raises UsageError, which names the faulty line."""
    line_number = 1
    try:
        with path.open("rb") as file:
            workload = _without_events(
                msgspec.json.decode(file.readline(_MAX_LINE_BYTES), type=_Header)
            )
            while line := file.readline(_MAX_LINE_BYTES):
                line_number += 1
                if line.strip():
                    _add(workload, msgspec.json.decode(line, type=_Row))
    except OSError as error:
        raise UsageError(f"cannot read the trace {path}: {error.strerror}") from None
    except (msgspec.DecodeError, ValueError, UsageError) as error:
        raise UsageError(f"{path}, line {line_number}: not a valid trace: {error}") from None
    workload.arrivals.sort()
    workload.crashes.sort()
    return workload


def _without_events(header: _Header) -> Workload:
    if len(header.nodes) != header.parameters.nodes:
        raise ValueError(f"the number of nodes, {len(header.nodes)}, does not match the parameters")
    devices = [kind.name for kind in CLASSES]
    nodes = []
    for node in header.nodes:
        if node.device not in devices:
            raise ValueError(f"device {node.device!r} is not one of {', '.join(devices)}")
        if len(node.shifted) != len(node.models):
            raise ValueError("the lists models and shifted of a node differ in length")
        kind = devices.index(node.device)
        nodes.append(SimulatedNode(kind, node.region, node.models, node.shifted, node.residents))

    counts = [sum(node.kind == kind for node in nodes) for kind in range(len(CLASSES))]
    pool = PooledCapacity(counts, mix_of([node.models for node in nodes]))
    service = service_times(header.parameters, header.scale)
    return Workload(header.parameters, service, pool, nodes, [], [])


def _add(workload: Workload, row: _Row) -> None:
    node = row.node if row.crash is None else row.crash
    captures = row.captures
    if node >= len(workload.nodes):
        raise ValueError(f"there is no node {node}")
    if row.crash is not None:
        workload.crashes.append(Crash(row.at_ns, node, row.back_ns))
        return

    if row.app >= len(workload.nodes[node].models):
        raise ValueError(f"node {node} has no application {row.app}")
    if not captures or [*captures, row.at_ns] != sorted([*captures, row.at_ns]):
        raise ValueError("expected captures in ascending order, none after at_ns")
    workload.arrivals.append(
        GroupArrival(row.at_ns, node, row.app, row.model, len(captures), captures[0], captures)
    )
