"""Lets one node raise the alarm for a cause that several nodes see. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

_KEY_LENGTH = 12
_MAX_ALARMS = 32  # a profile must fit into one message


class SiteAlarm(NamedTuple):
    """Says that a node has a problem for which a rule *is_sent*, or will be after *after_s*.

    *key* is a hash of the cause and of the rule's URL.
    """

    key: str
    after_s: float
    is_sent: bool


def alarm_key(salt: str, url: str, cause: str) -> str:
    return hashlib.sha256(f"{salt} {url} {cause}".encode()).hexdigest()[:_KEY_LENGTH]


class SiteAlarms:
    """Holds the alarms of the node *name* and of its connected peers.

    Attributes:
        own: Those that the peers must learn of. *on_change* is called when they change.
        of_peers: By peer. Both are replaced, never mutated, so any thread may read them.
    """

    def __init__(self, name: str) -> None:
        self.own: tuple[SiteAlarm, ...] = ()
        self.of_peers: Mapping[str, Sequence[SiteAlarm]] = {}
        self.on_change: Callable[[], object] = lambda: None
        self._name = name
        self._senders: dict[str, str] = {}  # the peer that has sent each of this node's, by key

    def announce(self, alarms: Iterable[SiteAlarm]) -> None:
        alarms = tuple(alarms)[:_MAX_ALARMS]
        if alarms != self.own:
            self.own = alarms
            self.on_change()

    def peers_with(self, key: str) -> dict[str, SiteAlarm]:
        """Returns the alarm of each peer that has one with *key*."""
        peers = {}
        for name, alarms in sorted(self.of_peers.items()):
            for alarm in alarms:
                if alarm.key == key:
                    peers[name] = alarm
        return peers

    def note_senders(self, alarms: Iterable[SiteAlarm]) -> None:
        """Remembers who has sent each of this node's present *alarms*, also while it is off."""
        senders = {}
        for alarm in alarms:
            if self._is_sender_off(alarm):
                senders[alarm.key] = self._senders[alarm.key]
            for name, other in self.peers_with(alarm.key).items():
                if other.is_sent:
                    senders[alarm.key] = name
        self._senders = senders

    def is_left_to_a_peer(self, alarm: SiteAlarm) -> bool:
        """Returns whether a peer has sent the same *alarm*, or will do so before this node."""
        return self._is_sender_off(alarm) or self._is_preceded(alarm)

    def owes_end(self, alarm: SiteAlarm) -> bool:
        """Returns whether this node reports the end of *alarm*, in place of its sender."""
        return self._is_sender_off(alarm) and not self._is_preceded(alarm)

    def _is_sender_off(self, alarm: SiteAlarm) -> bool:
        return alarm.key in self._senders and self._senders[alarm.key] not in self.of_peers

    def _is_preceded(self, alarm: SiteAlarm) -> bool:
        for name, other in self.peers_with(alarm.key).items():
            if other.is_sent or (other.after_s, name) < (alarm.after_s, self._name):
                return True
        return False
