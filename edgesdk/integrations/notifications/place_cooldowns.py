"""Decides which of a place's cameras sends an alarm. Pure: times are arguments.

A node *claims* the place's cooldown for an alarm, and sends it after a short contest, in which the
node with the first name wins. Other alarms wait. They are dropped once the claimed one is
delivered, and make their own claims if it is not. So a lost message can only repeat an alarm.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

import msgspec

from edgesdk.support.time_units import MILLISECOND, MINUTE, SECOND

if TYPE_CHECKING:
    from edgesdk.config import NotificationConfig

CONTEST_NS = 500 * MILLISECOND  # longer than a round trip between busy nodes
_CONFIRMATION_NS = 10 * SECOND  # the time that a web server has for its answer
_PEERS_FIRST_NS = SECOND  # after a failure here, another node has the better chance
_REMEMBER_NS = MINUTE  # beyond a cooldown, for alarms whose images are late
_MAX_CLAIMS = 4096

_State = Literal["claimed", "released", "delivered"]
_Token = Annotated[str, msgspec.Meta(max_length=64)]
_Duration = Annotated[int, msgspec.Meta(ge=0)]


def cooldown_key(name: str, rule: NotificationConfig, place: str, salt: str) -> str:
    """Returns a key that is equal on all nodes for one rule and place, and hides the rule's URL.

    The names of cameras, zones and lines are left out, because each board has its own.
    """
    classes = sorted({label.casefold() for label in rule.classes})
    events = bool(rule.zones), bool(rule.lines or rule.directions), sorted(set(rule.directions))
    # Other rules have the same key as on a node of release 0.10.
    thresholds = [(bool(rule.faster_than), bool(rule.longer_than))] if rule.has_threshold else []
    parts: list[object] = [salt, name, rule.url, place, classes, events, *thresholds]
    if rule.events or rule.attributes:
        parts.append((bool(rule.events), sorted(rule.attributes.items())))
    description = msgspec.json.encode(parts)
    return hashlib.blake2b(description, digest_size=16).hexdigest()


class Alarm(NamedTuple):
    """Stands for the notification *id*. A peer's alarm has no *camera*."""

    id: str
    key: str
    raised_ns: int
    cooldown_ns: int
    camera: str = ""

    def shares_cooldown(self, other: Alarm) -> bool:
        apart_ns = abs(self.raised_ns - other.raised_ns)
        return self.key == other.key and apart_ns < min(self.cooldown_ns, other.cooldown_ns)


class AlarmClaimMessage(msgspec.Struct, frozen=True, array_like=True):
    """Gives the peers the state of a claim. It has the alarm's age, since nodes share no clock."""

    state: _State
    id: _Token
    key: _Token
    age_ns: _Duration
    cooldown_ns: _Duration


@dataclass
class _Claim:
    node: str
    alarm: Alarm
    state: _State
    changed_ns: int


class PlaceCooldowns:
    """Holds the alarms of *node*, and the claims of all nodes. Not thread-safe.

    Attributes:
        waiting: The alarms that are neither sent nor dropped, by id.
        announcements: The messages for all peers. The caller sends and removes them.
    """

    def __init__(self, node: str) -> None:
        self.waiting: dict[str, Alarm] = {}
        self.announcements: list[AlarmClaimMessage] = []
        self._node = node
        self._claims: dict[tuple[str, str], _Claim] = {}  # by node and alarm

    def is_redundant(self, alarm: Alarm) -> bool:
        """Returns whether a new *alarm* is needless, however the open claims end."""
        rivals = self._rivals(alarm)
        for earlier in self.waiting.values():
            is_repetition = earlier.camera == alarm.camera and earlier.shares_cooldown(alarm)
            if is_repetition and all(claim in rivals for claim in self._rivals(earlier)):
                return True
        return any(self._replaces(claim, alarm) for claim in rivals)

    def take_due(self, now_ns: int, contest_ns: int = CONTEST_NS) -> list[Alarm]:
        """Drops, holds or claims each waiting alarm, and returns those to send now."""
        due = []
        for alarm in list(self.waiting.values()):
            rivals = self._rivals(alarm)
            claim = self._claims.get((self._node, alarm.id))
            holders = [rival.node for rival in rivals if self._holds_others(rival, now_ns)]
            if any(self._replaces(rival, alarm) for rival in rivals):
                del self.waiting[alarm.id]
                self._withdraw(alarm, now_ns)
            elif holders and (claim is None or min(holders) < self._node):
                self._withdraw(alarm, now_ns)
            else:
                claim = claim or self._set_state(alarm, "claimed", now_ns)
                if now_ns - claim.changed_ns >= contest_ns:
                    due.append(self.waiting.pop(alarm.id))
        return due

    def note_outcome(self, alarm_id: str, is_delivered: bool, now_ns: int) -> None:
        """Takes the outcome of an attempt to deliver any notification of this node."""
        claim = self._claims.get((self._node, alarm_id))
        if claim is not None and (is_delivered or claim.state == "claimed"):
            self._set_state(claim.alarm, "delivered" if is_delivered else "released", now_ns)

    def receive(self, node: str, message: AlarmClaimMessage, now_ns: int) -> None:
        alarm = Alarm(message.id, message.key, now_ns - message.age_ns, message.cooldown_ns)
        self._store(_Claim(node, alarm, message.state, now_ns))
        if message.state != "claimed":
            return

        # The peer may have started or reconnected since this node's delivery.
        for rival in self._rivals(alarm):
            if rival.node == self._node and rival.state == "delivered":
                self._set_state(rival.alarm, "delivered", now_ns)

    def peer_left(self, node: str) -> None:
        for claim in self._claims.values():
            if claim.node == node and claim.state == "claimed":
                claim.state = "released"

    def _rivals(self, alarm: Alarm) -> list[_Claim]:
        claims = [claim for claim in self._claims.values() if claim.alarm.shares_cooldown(alarm)]
        return [claim for claim in claims if claim.alarm.id != alarm.id]

    def _replaces(self, rival: _Claim, alarm: Alarm) -> bool:
        """While deliveries fail, each camera still keeps a cooldown of its own."""
        is_queued = rival.alarm.id not in self.waiting
        return rival.state == "delivered" or (is_queued and rival.alarm.camera == alarm.camera)

    def _holds_others(self, claim: _Claim, now_ns: int) -> bool:
        hold_ns = _CONFIRMATION_NS if claim.state == "claimed" else 0
        if claim.node == self._node:
            hold_ns += _PEERS_FIRST_NS
        return now_ns < claim.changed_ns + hold_ns

    def _withdraw(self, alarm: Alarm, now_ns: int) -> None:
        if self._claims.pop((self._node, alarm.id), None):
            self._announce(alarm, "released", now_ns)

    def _set_state(self, alarm: Alarm, state: _State, now_ns: int) -> _Claim:
        claim = _Claim(self._node, alarm, state, now_ns)
        self._store(claim)
        self._announce(alarm, state, now_ns)
        return claim

    def _announce(self, alarm: Alarm, state: _State, now_ns: int) -> None:
        age_ns = max(0, now_ns - alarm.raised_ns)
        message = AlarmClaimMessage(state, alarm.id, alarm.key, age_ns, alarm.cooldown_ns)
        self.announcements.append(message)

    def _store(self, claim: _Claim) -> None:
        for key, older in list(self._claims.items()):
            has_ended = claim.changed_ns - older.changed_ns > older.alarm.cooldown_ns + _REMEMBER_NS
            if has_ended or len(self._claims) >= _MAX_CLAIMS:
                del self._claims[key]
        self._claims[claim.node, claim.alarm.id] = claim
