"""Decides what crosses between a node and a restricted one, invited with ``--no-cameras``. Pure.

Whatever is not listed here is refused. Before you list something, check that it reveals nothing
about the other nodes' cameras, and changes nothing that they report unless their owner has said so.
"""

from __future__ import annotations

from edgesdk.balance.messages import BALANCER_KINDS, LIVE_TRAFFIC_KIND, PROFILE_KIND

REFUSAL = "this node was invited with --no-cameras, so other nodes show it nothing of their cameras"
"""The reason, for the user of the restricted node."""

_MEMBERSHIP = {"who", "revoke", "revocations", "history.members"}
_MODELS = {"box", "model", "models", "models.loaded", "models.wanted", "live_traffic"}
_SEARCH_MODEL = {"search.model", "search.text", "search.upload", "search.crop"}
_DOORS_THAT_NAME_IT = {"places.wanted", "places.update"}  # these have a restricted_answer
_RECOUNTS = {"history.segment"}
_ITS_OWN_CAMERAS = {
    "activity",
    "camera.diagnosis",
    "camera.own_watch",
    "camera.paths",
    "cameras.images",
    "cameras.list",
    "cameras.live",
    "clients.frames",
    "history.tracks",
    "history.view",
    "not_ready",
    "places.status",
    "pool",
    "search.rank",
}

# A delta wraps another request, which is checked too.
_BOTH_WAYS = frozenset({"delta", *_MEMBERSHIP, *_MODELS, *_SEARCH_MODEL})

VERBS_FROM_RESTRICTED = _BOTH_WAYS | _DOORS_THAT_NAME_IT
"""The requests that a node answers for a restricted one."""

VERBS_TO_RESTRICTED = _BOTH_WAYS | _RECOUNTS | _ITS_OWN_CAMERAS
"""The requests that a node sends to a restricted one, which reads their bodies."""

RECORD_VERB = "deploy.publish"
"""An administrator sends it to every node, but to a restricted one only if it takes programs."""

KINDS_WITH_RESTRICTED = frozenset({*BALANCER_KINDS, LIVE_TRAFFIC_KIND, PROFILE_KIND})
"""The kinds of message that pass in both directions. Profiles are cut down by their service."""


def refusal_to_send(verb: str, node: str) -> str:
    """Returns why *verb* is not sent to the restricted *node*; empty if it may be."""
    if verb in VERBS_TO_RESTRICTED:
        return ""
    return f"{node} was invited with --no-cameras, so it is not sent {verb}"
