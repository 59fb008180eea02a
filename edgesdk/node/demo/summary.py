"""Defines the JSON document that ``edgesdk demo --json`` prints."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from edgesdk.support.records import (
    ApplicationSummary,
    CameraSummary,
    Count,
    OperatorTiming,
    SchemaVersion,
    SinkStats,
)


class DemoHalf(msgspec.Struct, frozen=True, kw_only=True):
    """Counts the passed frames of all cameras in one half of a demo, with or without the cluster.

    *elsewhere* counts the ok and late frames that a peer processed. *goodput* is ok / passed.
    *by_camera* is the goodput of each camera, and *passed_by_camera* its number of frames, which
    is the same in both halves unless the demo is interrupted.
    """

    passed: Count = 0
    ok: Count = 0
    late: Count = 0
    dropped: Count = 0
    failed: Count = 0
    elsewhere: Count = 0
    goodput: float | None = None
    by_camera: dict[str, float | None] = {}
    passed_by_camera: dict[str, Count] = {}


class DemoNode(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a demo node: its own groups, run locally or offloaded, and the groups received from
    peers. *deaths* lists how its process exited during the demo.
    """

    kept: Count = 0
    offloaded: Count = 0
    received: Count = 0
    dropped: Count = 0
    duplicates: Count = 0
    deaths: list[str] = []


class DemoSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the output of ``demo --json``: the counters of all nodes and the location of its
    files.

    Attributes:
        people: The people in the image.
        accelerators: Whether the accelerators were emulated.
        accounted: True if every passed frame had exactly one outcome and no result arrived twice.
        overshoot_ms: How late this machine completed emulated batches (p99 of the worst node).
    """

    schema: SchemaVersion = 1
    command: Literal["demo"] = "demo"
    seconds: Annotated[float, msgspec.Meta(ge=0)]
    applications: dict[str, ApplicationSummary]
    cameras: dict[str, CameraSummary]
    inferences: dict[str, Count]
    operators: dict[str, OperatorTiming]
    sinks: dict[str, SinkStats] = {}
    results: str | None = None
    picture: str | None = None
    people: Count | None = None
    accelerators: Literal["emulated", "real"] = "real"
    overshoot_ms: Annotated[float, msgspec.Meta(ge=0)] | None = None
    nodes: dict[str, DemoNode] = {}
    with_cluster: DemoHalf = DemoHalf()
    without_cluster: DemoHalf = DemoHalf()
    accounted: bool = True
