"""Decides which part of a node's announcement each peer gets, and when. Pure.

Failover rests on the claims that a camera's own nodes repeat to each other every second. All else
is sent when it changes. Each second, one peer in turn gets it again, which repairs a lost message.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable

from msgspec.structs import replace

from edgesdk.runtime.accounting.problem_log import NODE_PREFIX
from edgesdk.site.sharing.claims import Announcement
from edgesdk.site.sharing.coordinator import ANNOUNCE_NS, EXPIRY_NS, STEP_NS, Coordinator
from edgesdk.support.time_units import MILLISECOND

_VALID_TURNS = 3  # one message may be lost, and a busy node's turns take longer


class Announcer:
    """Remembers what the peers of *coordinator* have been told. Not thread-safe."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._sent: dict[str, dict[Hashable, object]] = {}  # by peer, in the order of their turns
        self._repeated_ns = 0
        self._summary: object = None

    def start_over(self, peer: str) -> None:
        """Makes *peer* get everything again, at once."""
        self._sent.pop(peer, None)

    def parts(
        self, whole: Announcement, peers: Collection[str], now_ns: int, *, takes_part: bool
    ) -> dict[str, Announcement]:
        """Returns what to send now of the *whole* announcement, by connected peer.

        Unless the node *takes_part* in sharing, it only answers, and repeats nothing.
        """
        if not takes_part:
            peers = [peer for peer in peers if self._coordinator.last_announcement(peer)]
        for peer in self._sent.keys() - peers:
            del self._sent[peer]

        is_due = takes_part and now_ns - self._repeated_ns >= ANNOUNCE_NS - STEP_NS // 2
        if is_due:
            self._repeated_ns = now_ns
            self.start_over(next(iter(self._sent), ""))
        states = [(claim.camera, claim.state, claim.successor) for claim in whole.claims]
        summary = whole.revision, whole.is_loading, whole.is_leaving, states
        has_changed = summary != self._summary
        self._summary = summary

        valid_ns = EXPIRY_NS + _VALID_TURNS * len(peers) * ANNOUNCE_NS
        whole = replace(whole, valid_ms=valid_ns // MILLISECOND)
        parts = {}
        for peer in peers:
            may_need_part = is_due or has_changed or peer not in self._sent
            if may_need_part and (part := self._part(whole, peer, now_ns, is_due)):
                parts[peer] = part
        return parts

    def _part(
        self, whole: Announcement, peer: str, now_ns: int, is_due: bool
    ) -> Announcement | None:
        coordinator = self._coordinator
        sent = self._sent.setdefault(peer, {})
        latest = coordinator.last_announcement(peer)
        # A peer that has not answered may not listen yet.
        if is_due and latest is None:
            sent.clear()
        is_first = not sent

        def is_news(key: Hashable, value: object) -> bool:
            previous = sent.get(key)
            sent[key] = value
            return value != previous

        claims = []
        for claim in whole.claims:
            state = claim.state, claim.successor, claim.faults, claim.past_faults, whole.is_leaving
            is_repeated = is_due and coordinator.could_run(claim.camera, peer, now_ns)
            if is_news(claim.camera, (*state, claim.is_refused)) or is_repeated:
                claims.append(claim)

        is_editor = latest is not None and latest.clock is not None and latest.clock.is_editor
        totals = []
        for total in whole.totals:
            camera = total.name.camera
            keeps_copy = is_first and (is_editor or coordinator.lists(camera, peer))
            needs_it = keeps_copy or coordinator.could_run(camera, peer, now_ns)
            if needs_it and is_news(total.name, total):
                totals.append(total)

        problems = []
        for entry in whole.problems:
            is_of_node = entry.subject.startswith(NODE_PREFIX)
            needs_it = is_of_node or coordinator.lists(entry.subject, peer)
            if needs_it and is_news((entry.rule, entry.subject), entry):
                problems.append(entry)

        # The editor tells all of an edit. Another node's status travels with its claims, if any.
        has_new_status = is_news(None, (whole.revision, whole.is_loading))
        broadcasts_status = not coordinator.cameras or (
            whole.clock is not None and whole.clock.is_editor
        )
        if is_first or claims or totals or problems or (has_new_status and broadcasts_status):
            return replace(whole, claims=claims, totals=totals, problems=problems)
        return None
