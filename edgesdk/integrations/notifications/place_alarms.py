"""Runs the cooldowns of places on a node, and exchanges their claims with its peers."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from edgesdk.balance.messages import ALARM_KIND, VERSION
from edgesdk.errors import MessageError
from edgesdk.integrations.notifications.place_cooldowns import (
    CONTEST_NS,
    Alarm,
    AlarmClaimMessage,
    PlaceCooldowns,
    cooldown_key,
)
from edgesdk.support.background import BackgroundLoop, loop_time_ns

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.config import NotificationConfig
    from edgesdk.integrations.notifications.message import Notification

_PREFIX = bytes((ALARM_KIND, VERSION))
_STEP_S = 0.05  # only while an alarm waits
_CLOSE_S = 1.0


class PlaceAlarms:
    """Sends one alarm per place and cooldown, together with the peers of *member*. Thread-safe."""

    def __init__(self, member: Member | None) -> None:
        self._member = member
        self._lock = threading.Lock()
        self._cooldowns = PlaceCooldowns("" if member is None else member.credentials.node_id)
        self._senders: dict[str, Callable[[], None]] = {}  # of the waiting alarms, by id
        self._loop = BackgroundLoop(
            "place alarms", self._step, lambda: _STEP_S if self._senders else None
        )
        if member is not None:
            member.message_handlers[ALARM_KIND] = self._receive

    def alarm_for(
        self, notification: Notification, name: str, rule: NotificationConfig, place: str
    ) -> Alarm | None:
        """Returns the alarm to submit; None if it is redundant, which saves making its image."""
        salt = "" if self._member is None else self._member.credentials.fingerprint
        key = cooldown_key(name, rule, place, salt)
        camera = notification.camera or ""
        cooldown_ns = int(rule.cooldown or 0)  # a Delay cannot be encoded
        alarm = Alarm(notification.id, key, loop_time_ns(), cooldown_ns, camera)
        with self._lock:
            return None if self._cooldowns.is_redundant(alarm) else alarm

    def submit(self, alarm: Alarm, send: Callable[[], None]) -> None:
        """Calls *send* on another thread, unless another alarm is delivered instead of *alarm*."""
        with self._lock:
            self._cooldowns.waiting[alarm.id] = alarm
            self._senders[alarm.id] = send
        self._loop.wake()
        self._loop.start()

    def note_outcome(self, notification_id: str, is_delivered: bool) -> None:
        with self._lock:
            self._cooldowns.note_outcome(notification_id, is_delivered, loop_time_ns())
        self._loop.wake()

    def peer_left(self, peer: Peer) -> None:
        with self._lock:
            self._cooldowns.peer_left(peer.node_id)

    def close(self) -> None:
        """Sends the waiting alarms, since nobody would if the claimed ones failed."""
        self._loop.stop(_CLOSE_S)
        self._step()

    def _receive(self, peer: Peer, data: bytes) -> None:
        try:
            message = msgspec.msgpack.decode(data[len(_PREFIX) :], type=AlarmClaimMessage)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise MessageError(f"malformed claim of an alarm: {error}") from None

        with self._lock:
            self._cooldowns.receive(peer.node_id, message, loop_time_ns())
        self._loop.wake()

    def _step(self) -> None:
        cooldowns = self._cooldowns
        has_peers = self._member is not None and bool(self._member.peers())
        with self._lock:
            due = cooldowns.take_due(loop_time_ns(), CONTEST_NS if has_peers else 0)
            if self._loop.is_stopped:
                due += cooldowns.waiting.values()
                cooldowns.waiting.clear()
            senders = [self._senders[alarm.id] for alarm in due]
            self._senders = {alarm_id: self._senders[alarm_id] for alarm_id in cooldowns.waiting}
            announcements = cooldowns.announcements
            cooldowns.announcements = []

        for announcement in announcements:
            self._broadcast(_PREFIX + msgspec.msgpack.encode(announcement))
        for send in senders:
            send()

    def _broadcast(self, data: bytes) -> None:
        if self._member is not None:
            for peer in self._member.peers():
                self._member.transport.send(peer.number, data)
