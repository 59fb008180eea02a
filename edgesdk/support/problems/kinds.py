"""Says which kinds of problems reach which outlets. The manual's table is generated from it."""

from __future__ import annotations

from enum import Flag, auto
from typing import Literal, NamedTuple

Kind = Literal[
    "not_ready",
    "pool",
    "camera",
    "wrong_camera",
    "application",
    "no_owner",
    "unanalysed",
    "unrecorded",
    "slow",
    "event_flood",
    "signal",
    "stream",
    "listed_node",
    "disk",
    "certificate",
    "device",
    "accuracy",
    "network",
    "task",
    "place",
    "retention",
    "search",
    "cluster",
    "sharing",
    "configuration",
    "fallback",
]


class Outlet(Flag):
    """Names where problems are shown. The metrics count those of every kind.

    ``doctor`` shows those of ``TOP``. ``cluster status`` begins with those of ``CLUSTER_PAGE``, and
    has those of ``CLUSTER_STATUS`` among each node's details.
    """

    LOG = auto()
    READYZ = auto()
    ALARM = auto()
    HOME_ASSISTANT = auto()
    LIVE_PAGE = auto()
    CLUSTER_PAGE = auto()
    TOP = auto()
    CLUSTER_STATUS = auto()


class KindRule(NamedTuple):
    """Describes a kind of problem.

    Alarms, Home Assistant and the page Cluster attribute it to its *scope*, and show only the
    gravest problem of a camera.
    """

    meaning: str
    outlets: Outlet
    scope: Literal["node", "camera", "peer", "pool"] = "node"


_ADVICE = Outlet.LOG | Outlet.LIVE_PAGE | Outlet.TOP
_CLUSTER_ADVICE = _ADVICE | Outlet.CLUSTER_STATUS
# An alarm wakes someone, so it is only for a loss that the owner can mend.
_ALARM = Outlet.LOG | Outlet.ALARM | Outlet.HOME_ASSISTANT | Outlet.CLUSTER_PAGE
_LOSS = _ALARM | _CLUSTER_ADVICE | Outlet.READYZ

KINDS: dict[Kind, KindRule] = {
    "not_ready": KindRule(
        "Neither the node nor a peer runs a model",
        Outlet.LOG | Outlet.LIVE_PAGE | Outlet.CLUSTER_PAGE | Outlet.CLUSTER_STATUS,
    ),
    "pool": KindRule("The detector pool cannot detect", _ALARM, "pool"),
    "camera": KindRule("A camera delivers no frames", _ALARM | Outlet.TOP, "camera"),
    "wrong_camera": KindRule("Another camera has a camera's address", _LOSS, "camera"),
    "application": KindRule(
        "An application's own code fails or is slow", _ALARM | _ADVICE | Outlet.READYZ, "camera"
    ),
    "no_owner": KindRule("No node runs a shared camera", _LOSS, "camera"),
    "unanalysed": KindRule("A camera delivers frames that are not analysed", _LOSS, "camera"),
    "unrecorded": KindRule(
        "A camera's video, model outputs or counts do not reach the history", _LOSS, "camera"
    ),
    "slow": KindRule(
        "A camera is analysed at well under its rate", _ALARM | Outlet.READYZ | Outlet.TOP, "camera"
    ),
    "event_flood": KindRule("An application reports too many events", _LOSS, "camera"),
    "signal": KindRule("A camera's signal is unknown", _ALARM | _CLUSTER_ADVICE, "camera"),
    "stream": KindRule(
        "Either a firmware's small frames or its encoded video have stopped",
        _CLUSTER_ADVICE | Outlet.READYZ,
        "camera",
    ),
    "listed_node": KindRule("A node could not take over a shared camera", _LOSS, "peer"),
    "disk": KindRule("The history or the state cannot be written", _LOSS),
    "certificate": KindRule("The node's certificate has expired, or is not being renewed", _LOSS),
    "device": KindRule("An accelerator is lost", _LOSS),
    "accuracy": KindRule(
        "An accelerator misses many or all of the objects that the CPU finds",
        _CLUSTER_ADVICE | Outlet.READYZ | Outlet.CLUSTER_PAGE,
    ),
    "network": KindRule("The network keeps offloaded frames from reaching a peer", _LOSS),
    "task": KindRule("A background task keeps failing", _LOSS),
    "place": KindRule("A place cannot count with one of its doors or zones", _LOSS),
    "retention": KindRule(
        "Less video is kept than `keep` asks for, or a shorter period is about to delete data",
        _CLUSTER_ADVICE | Outlet.READYZ,
    ),
    "search": KindRule("Events are not being indexed for search", _ADVICE | Outlet.READYZ),
    "cluster": KindRule(
        "Clocks differ, an identity is used twice or was removed, or a peer's certificate expires",
        _CLUSTER_ADVICE | Outlet.CLUSTER_PAGE,
    ),
    "sharing": KindRule(
        "A shared camera's entry is not applied, or nobody runs a camera of other nodes",
        _CLUSTER_ADVICE,
    ),
    "configuration": KindRule(
        "A setting is doubtful or has no effect, or an accelerator is idle or builds a model",
        _ADVICE,
    ),
    "fallback": KindRule("A fallback model is in use", _CLUSTER_ADVICE),
}
"""The gravest first."""
