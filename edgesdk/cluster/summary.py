"""Defines and words the summary of a site. A node without the cluster extra imports it too."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated

import msgspec

from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.snapshot import AbsentNode

_MAX_DESCRIBED = 3


class SiteNode(msgspec.Struct, frozen=True):
    """One node of a site. None and an empty string mean unknown.

    Attributes:
        state: ``online``, ``problem``, ``not answering``, ``offline``, or ``stopped`` if its
            absence does no harm.
        load: Its devices' utilisation, from 0 to 1.
        free_bytes: On the disk of its history, or else on that of its state.
        offloaded: The frame groups per second that it sent to peers in the last minute.
        last_seen: A Unix time, if it does not answer.
    """

    node: str
    state: str
    version: str = ""
    device: str = ""
    load: float | None = None
    cameras: int = 0
    free_bytes: int | None = None
    offloaded: float = 0.0
    last_seen: Annotated[int, msgspec.Meta(ge=0, lt=1 << 36)] | None = None


class SiteCamera(msgspec.Struct, frozen=True):
    """One camera of a site, on the *node* that runs it. *problem* is empty while it works."""

    name: str
    node: str
    state: str
    title: str = ""
    place: str = ""
    problem: str = ""
    fps: float = 0.0


class SiteSummary(msgspec.Struct, frozen=True):
    """Says how much of a site works, and what needs its owner. Rows with a problem come first."""

    headline: str
    problems: list[str]
    nodes: list[SiteNode]
    cameras: list[SiteCamera]


SITE_SUMMARY = NodeRequest[None, SiteSummary]("site.summary", SiteSummary, timeout_s=12.0)


def describe_losses(lost: Sequence[AbsentNode]) -> list[str]:
    """Returns a sentence for each of a few nodes, or one for many, with cameras and remedy."""
    if len(lost) <= _MAX_DESCRIBED:
        return [_describe_loss(absent) for absent in lost]

    items = []
    for absent in lost:
        cameras = ", ".join([*map(str, absent.cameras), *absent.shared])
        items.append(f"{absent.node} ({cameras})" if cameras else absent.node)
    remedy = "check their power and network"
    return [f"{len(items)} nodes are off or cannot be reached: {', '.join(items)}; {remedy}"]


def _describe_loss(absent: AbsentNode) -> str:
    tasks = []
    if absent.cameras:
        tasks.append(f"run {', '.join(map(str, absent.cameras))}")
    if absent.shared:
        tasks.append(f"take over {', '.join(absent.shared)}")
    effect = f", so it cannot {', or '.join(tasks)}" if tasks else ""
    return (
        f"node {absent.node} is off or cannot be reached{effect}"
        f"{last_seen_text(absent.last_seen)}; start it, or remove it from the cluster"
    )


def last_seen_text(unix_s: int | None) -> str:
    """Returns the local time as a clause to append; nothing for None."""
    return "" if unix_s is None else f"; last seen {datetime.fromtimestamp(unix_s):%Y-%m-%d %H:%M}"
