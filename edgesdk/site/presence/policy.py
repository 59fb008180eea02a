"""Decides which node reports the loss and the return of others, and when. Pure.

All times are seconds on one monotonic clock.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from edgesdk.site.presence.profile import LossRule

# Nodes that fail together miss their pings up to 10 s apart.
_TOGETHER_S = 12.0
_RECONNECT_S = 4.0
_SETTLE_S = 5.0  # until a node that has returned knows what was reported meanwhile
_STRAGGLER_S = 15.0


class SiteState(NamedTuple):
    """Holds what the node *own* knows.

    Attributes:
        lost: Since when each node has been gone whose absence is a problem.
        overdue: Since when each connected peer has left a ping unanswered.
        present: Since when each node has been connected, including this one.
        rules: Those of the connected nodes, in the order in which they were enrolled.
        restarted: The peers that were absent because their process had ended.
    """

    own: str
    now_s: float
    lost: Mapping[str, float]
    overdue: Mapping[str, float]
    present: Mapping[str, float]
    rules: Mapping[str, Sequence[LossRule]]
    restarted: Collection[str] = ()


def due_losses(site: SiteState, rule: LossRule, reported: Collection[str]) -> list[str]:
    """Returns the lost nodes that this node must now report with its *rule*, in one message.

    *reported* names those that the rule's destination knows to be lost.
    """
    since_s = {}
    for node, lost_s in site.lost.items():
        if node not in reported and _is_reporter(site, rule, node, reported):
            since_s[node] = lost_s
    if not since_s:
        return []

    group_end_s = min(since_s.values()) + _TOGETHER_S
    may_grow = site.now_s < group_end_s or any(s <= group_end_s for s in site.overdue.values())
    group = {node for node in since_s if since_s[node] <= group_end_s}
    lasting = {
        node for node in since_s if site.now_s >= since_s[node] + rule.after_s + _RECONNECT_S
    }
    return sorted(lasting) if group <= lasting and not may_grow else []


def due_returns(site: SiteState, rule: LossRule, reported: Collection[str]) -> list[str]:
    """Returns the *reported* nodes whose return this node must now report, in one message."""
    since_s = {}
    for node in reported:
        if node in site.present and _is_reporter(site, rule, node, reported):
            # A node that has just started may not have met the reporter yet.
            since_s[node] = max(site.present[node], site.present[site.own])
    if not since_s:
        return []

    due_s = min(since_s.values()) + _STRAGGLER_S + min(rule.after_s, _STRAGGLER_S)
    if not site.lost:
        due_s = min(due_s, max(since_s.values()) + _SETTLE_S)
    return sorted(since_s) if site.now_s >= due_s else []


def has_deputy(site: SiteState, rule: LossRule, subject: str) -> bool:
    """Returns whether another node could try to report *subject* if this one fails."""
    return any(node != site.own for node, _ in _candidates(site, rule, subject))


def turn_after_failure(site: SiteState, rule: LossRule, subject: str) -> int:
    """Returns the turn of a *rule* that could not report *subject*."""
    if len(site.present) <= len(site.lost):  # this part may be cut off, so its others fail too
        return rule.turn
    return 1 + max(other.turn for _, other in _candidates(site, rule, subject))


def have_returned(site: SiteState, nodes: Collection[str]) -> bool:
    """Returns whether all *nodes* are back, and have said what they reported meanwhile."""
    return all(site.now_s >= site.present.get(node, site.now_s) + _SETTLE_S for node in nodes)


def reports_past_loss(site: SiteState, rule: LossRule, nodes: Sequence[str]) -> bool:
    """Returns whether this node reports an outage of *nodes* that no node could report in time.

    Every node that kept running has such a message about the other side.
    """
    restarted = set(nodes).intersection(site.restarted)
    witnesses = [node for node, _ in _candidates(site, rule, nodes[0]) if node not in restarted]
    return witnesses[:1] == [site.own]


def _is_reporter(site: SiteState, rule: LossRule, subject: str, reported: Collection[str]) -> bool:
    """Returns whether *rule* is the one of all with its destination that reports on *subject*."""

    def rank(candidate: tuple[str, LossRule]) -> tuple[bool, int, float, bool]:
        node, node_rule = candidate
        return node in reported, node_rule.turn, node_rule.after_s, node_rule.nodes is not None

    return min(_candidates(site, rule, subject), key=rank, default=None) == (site.own, rule)


def _candidates(site: SiteState, rule: LossRule, subject: str) -> list[tuple[str, LossRule]]:
    candidates = []
    for node, rules in site.rules.items():
        for other in rules:
            if other.destination == rule.destination and other.covers(subject):
                candidates.append((node, other))
    return candidates
