"""Sends the notifications about lost nodes, after checking that this one is not the lost one."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.cluster.summary import describe_losses
from edgesdk.cluster.verbs import CONNECTED_PEERS
from edgesdk.integrations.notifications.message import Notification, local_time
from edgesdk.integrations.notifications.relay import nodes_of_rule
from edgesdk.integrations.notifications.rules import Cooldowns, is_within_hours, problem_delay_ns
from edgesdk.runtime.accounting.problem_log import LOSS_PREFIX, ProblemLog
from edgesdk.site.presence.policy import (
    SiteState,
    due_losses,
    due_returns,
    has_deputy,
    have_returned,
    reports_past_loss,
    turn_after_failure,
)
from edgesdk.site.presence.profile import LossRule
from edgesdk.support.background import loop_time, loop_time_ns
from edgesdk.support.node_requests import NodeRequest, gossip_partners
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.integrations.notifications.notifier import Notifier
    from edgesdk.runtime import Node


_PEERS_AT_ONCE = NodeRequest[None, list[tuple[str, str, int]]](
    CONNECTED_PEERS.verb, CONNECTED_PEERS.reply_type, timeout_s=1.0
)
_WITNESS_LAG_S = 30.0  # a peer may notice the same loss this much later
_RETRY_S = 60.0
_MAX_RETRY_S = 900.0


class _LastAddress(NamedTuple):
    node_id: str
    address: tuple[str, int]


class _Undelivered(NamedTuple):
    """Holds the lost *nodes* that could not be reported since *time*, and the number of reports
    that their destination had got until then."""

    nodes: set[str]
    time: datetime
    report_count: int


class LossReporter:
    """Applies the rules of *node* with ``problems = true`` to its peers. For one thread.

    *note_alive* is called for a node that is not connected, but has turned out to be running.
    """

    def __init__(
        self,
        node: Node,
        member: Member,
        notifier: Notifier,
        notified: ProblemLog,
        note_alive: Callable[[str], None],
    ) -> None:
        self._node = node
        self._member = member
        self._notifier = notifier
        self._notified = notified
        self._note_alive = note_alive
        self._cooldowns = Cooldowns()
        self._retry_s: dict[tuple[str, str], float] = {}  # by rule and lost node
        self._undelivered: dict[str, _Undelivered] = {}  # by rule
        self._turns: dict[str, int] = {}  # by rule

    def rules(self) -> dict[str, LossRule]:
        """Returns the rules that this node can apply now, by name."""
        rules = {}
        unsent = self._notifier.unsent_rules()
        for name, rule in self._node.config.notifications.items():
            is_usable = rule.problems and unsent.get(name, ()) is not None
            if is_usable and is_within_hours(rule, local_time(time.time())):
                salted_url = f"{self._member.credentials.fingerprint} {rule.url}"
                destination = hashlib.sha256(salted_url.encode()).hexdigest()[:12]
                nodes = None if rule.cameras is None else tuple(nodes_of_rule(self._node, name))
                after_s = problem_delay_ns(rule) / SECOND
                rules[name] = LossRule(destination, after_s, nodes, self._turns.get(name, 0))
        return rules

    def report(self, site: SiteState) -> bool:
        """Sends the notifications that are due, and returns whether there were any."""
        self._retry_s = {key: due_s for key, due_s in self._retry_s.items() if key[1] in site.lost}
        has_reported = False
        for name, rule in self.rules().items():
            reported = self._notified.open_subjects(rule.destination, LOSS_PREFIX)
            if not reported and not site.lost:
                self._turns.pop(name, None)

            lost = due_losses(site, rule, reported)
            changed = self._report_return(name, due_returns(site, rule, reported))
            changed += self._report_past_loss(site, name, rule)
            changed += self._report_loss(site, name, rule, lost)
            for node in changed:
                self._notified.note_notification(rule.destination, LOSS_PREFIX + node)
                has_reported = True
        return has_reported

    def _report_count(self, destination: str) -> int:
        return sum(one.notifications for one in self._notified.entries() if one.rule == destination)

    def _report_return(self, name: str, nodes: list[str]) -> list[str]:
        if nodes:
            self._notifier.send(self._notification(name, nodes, ", ".join(nodes), is_loss=False))
        return nodes

    def _report_past_loss(self, site: SiteState, name: str, rule: LossRule) -> list[str]:
        """Reports nodes that have taken the service with them, once they are back. Returns them."""
        undelivered = self._undelivered.pop(name, None)
        if undelivered is None or undelivered.report_count != self._report_count(rule.destination):
            return []
        members = undelivered.nodes & {*site.lost, *site.present}
        if not have_returned(site, members):
            self._undelivered[name] = undelivered
            return []

        # A board that was only cut off has kept its own cameras running.
        nodes = sorted(members & {*site.restarted, *self._node.host.listed_nodes()})
        if not nodes or not reports_past_loss(site, rule, nodes):
            return []
        since = f"{undelivered.time:%Y-%m-%d %H:%M}"
        text = f"{site.own} could not reach {', '.join(nodes)} from {since} until now"
        self._notifier.send(self._notification(name, nodes, text, is_loss=True))
        return nodes

    def _report_loss(
        self, site: SiteState, name: str, loss_rule: LossRule, nodes: list[str]
    ) -> list[str]:
        """Returns those of the lost *nodes* that the rule *name* has now reported."""
        rule = self._node.config.notifications.get(name)
        if rule is None or all(site.now_s < self._retry_s.get((name, n), -math.inf) for n in nodes):
            return []
        if all(self._cooldowns.is_active(name, rule, node, loop_time_ns()) for node in nodes):
            return []
        if not self._confirm(site, nodes):
            return []

        # The queued message of a node that is cut off would arrive when all is well again.
        may_be_cut_off = len(nodes) > 1 or len(site.present) == 1
        text = "\n".join(describe_losses(self._node.host.absent_nodes(nodes)))
        notification = self._notification(name, nodes, text, is_loss=True)
        if not may_be_cut_off and not has_deputy(site, loss_rule, nodes[0]):
            self._notifier.send(notification)
        elif not self._notifier.send_or_discard(notification):
            self._note_failure(site, name, loss_rule, nodes)
            return []

        for node in nodes:
            self._cooldowns.admit(name, rule, node, loop_time_ns())
        return nodes

    def _note_failure(self, site: SiteState, name: str, rule: LossRule, nodes: list[str]) -> None:
        # Each attempt may coincide with the network's return, and all lone nodes make their own.
        is_alone = len(site.present) == 1
        pause_s = min(_RETRY_S * len(nodes), _MAX_RETRY_S) if is_alone else _RETRY_S
        self._retry_s |= {(name, node): loop_time() + pause_s for node in nodes}
        self._turns[name] = turn_after_failure(site, rule, nodes[0])

        lost_for_s = loop_time() - min(site.lost[node] for node in nodes)
        since = local_time(time.time() - lost_for_s)
        first = _Undelivered(set(), since, self._report_count(rule.destination))
        self._undelivered.setdefault(name, first).nodes.update(nodes)

    def _confirm(self, site: SiteState, nodes: list[str]) -> bool:
        """Returns whether none of *nodes* answers a request, or is connected to a peer."""
        witnesses = gossip_partners(site.rules.keys() - {site.own})
        targets = []
        for node in (*witnesses, *nodes):
            if address := self._member.last_address(node):
                targets.append(_LastAddress(node, address))

        alive = set()
        answers = _PEERS_AT_ONCE.ask_all(self._member.request, targets, None).answers
        for target, peers in answers.items():
            alive |= {target.node_id, *(name for name, _, _ in peers)}
        for node in alive.intersection(nodes):
            if site.now_s - site.lost[node] > _WITNESS_LAG_S:
                self._note_alive(node)
        return alive.isdisjoint(nodes)

    def _notification(
        self, rule: str, nodes: Sequence[str], text: str, *, is_loss: bool
    ) -> Notification:
        now = local_time(time.time())
        return Notification(
            rule=rule,
            node=self._node.name,
            time=now,
            event="problem" if is_loss else "resolved",
            title=f"Node {nodes[0]}" if len(nodes) == 1 else f"{len(nodes)} nodes",
            message=f"{'Problem' if is_loss else 'Working again'} at {now:%H:%M}: {text}",
        )
