"""Applies the ``[notifications]`` of a running node to its results and its status."""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.config import state_directory
from edgesdk.errors import ConfigError
from edgesdk.integrations.event_images import as_jpeg, marked_copy, when_detailed
from edgesdk.integrations.notifications.backlog_file import BacklogFile
from edgesdk.integrations.notifications.delivery import BACKLOG, NotificationWriter, Unsent
from edgesdk.integrations.notifications.long_stays import LongStays
from edgesdk.integrations.notifications.message import Notification, event_message, local_time
from edgesdk.integrations.notifications.own_alarms import OWN_PREFIX, OwnAlarm, name_of, own_alarms
from edgesdk.integrations.notifications.place_alarms import PlaceAlarms
from edgesdk.integrations.notifications.place_cooldowns import Alarm
from edgesdk.integrations.notifications.relay import AskPeer, Relay
from edgesdk.integrations.notifications.rules import (
    Cooldowns,
    EventDelay,
    ProblemChange,
    ProblemWatch,
    Rules,
    is_within_hours,
    problem_delay_ns,
)
from edgesdk.integrations.notifications.site_alarms import SiteAlarm, SiteAlarms, alarm_key
from edgesdk.integrations.object_events import (
    NodeObjectEvents,
    ObjectEvent,
    ended_stays,
    tracks_in,
)
from edgesdk.integrations.problems import StreamName, camera_problems
from edgesdk.runtime.accounting.problem_log import NODE_PREFIX, ProblemLog
from edgesdk.sinks import Sink
from edgesdk.sinks.base import OutcomeUnknown, WriterUnavailable
from edgesdk.sinks.outbox import Outbox
from edgesdk.support.background import BackgroundLoop, loop_time_ns
from edgesdk.support.log import ThrottledLogger
from edgesdk.support.problems import Outlet
from edgesdk.support.redaction import redact
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.graph.frames import FrameView
    from edgesdk.runtime import Node
    from edgesdk.runtime.delivery.results import FrameResult, ResultOrigin
    from edgesdk.support.snapshot import NodeSnapshot

log = logging.getLogger(__name__)
_seldom = ThrottledLogger(log)

_CHECK_S = 2.0
_CLOSE_S = 0.2
_MAX_UNENCODED = 64  # images of one rule
_OWN_KEYS = "output", "tracks", "fields"
_SETTLING_S = 120.0  # after a start, a problem of a place or a device takes this long to show again
# In place of a camera's name, which has no colon.
_POOL = ""


class _Destination(NamedTuple):
    url: str
    writer: NotificationWriter
    sink: Sink


class Notifier:
    """Sends the notifications of *node*, with one sink per rule. *notified* has its problems.

    Create it before the node starts, so that it sees the first results. The dispatcher only copies
    an image; this class's thread encodes it, and each sink's thread sends. Not thread-safe.
    With *ask_peer*, other nodes send what this one cannot. The peers of *member* share the
    cooldowns of places, and *written_name* returns a rule's name in the file that defines it.
    """

    def __init__(
        self,
        node: Node,
        notified: ProblemLog,
        ask_peer: AskPeer | None = None,
        member: Member | None = None,
        written_name: Callable[[str], str] = lambda name: name,
    ) -> None:
        self._node = node
        self._notified = notified
        self._ask_peer = ask_peer
        self._backlog = BacklogFile(state_directory(node.config.node))
        self._backlog_lock = threading.RLock()
        self._unusable_rules: frozenset[str] = frozenset()
        self._destinations: Mapping[str, _Destination] = {}  # by rule
        self._events = NodeObjectEvents(lambda camera: node.feeds.get(camera))
        self._delays: defaultdict[StreamName, EventDelay] = defaultdict(EventDelay)
        self._long_stays: dict[str, LongStays] = {}  # by camera
        self._cooldowns = Cooldowns()
        self._written_name = written_name
        self.place_alarms = PlaceAlarms(member)
        self._cluster = "" if member is None else member.credentials.fingerprint
        self.site_alarms = SiteAlarms(node.name if member is None else member.credentials.node_id)
        self._owed_ends: list[tuple[str, str]] = []  # by rule and subject
        self._problems = ProblemWatch(notified)
        self._unencoded: deque[tuple[Notification, NDArray[np.uint8] | None]] = deque()
        self._loop = BackgroundLoop(
            "notifications",
            self._send_due,
            lambda: _CHECK_S if self._has_periodic_work else None,
        )
        node.result_store.listeners.append(self._on_result)

    def update(self) -> None:
        """Applies the configured rules. A rule keeps its backlog, also with a new URL."""
        with self._backlog_lock:
            self._save_backlog()
            self._update_destinations()
            self._write_backlog()
        self._loop.wake()
        self._loop.start()

    def _update_destinations(self) -> None:
        rules = self._node.config.notifications
        sink_set = self._node.result_store.sinks
        destinations = {}
        for name, destination in self._destinations.items():
            if name in rules and rules[name].url == destination.url:
                destinations[name] = destination
            else:
                sink_set.close_some([destination.sink], _CLOSE_S)

        for name in rules.keys() - destinations.keys():
            try:
                destinations[name] = self._open(name, rules[name].url)
            except ConfigError as error:  # it came with a shared camera
                log.error("nothing is sent from this node: %s", error)
                continue
            sink_set.add(destinations[name].sink)
        self._destinations = destinations
        self._unusable_rules = frozenset(rules.keys() - destinations.keys())
        self._node.result_store.service_sinks = [one.sink for one in destinations.values()]

    def _open(self, name: str, url: str) -> _Destination:
        restored = [one for one in self._backlog.unsent if one.notification.rule == name]
        relay = None if self._ask_peer is None else Relay(self._node, self._ask_peer).send
        writer = NotificationWriter(
            name,
            url,
            restored=restored,
            outages=self._backlog.outages,
            relay=relay,
            save=self._save_backlog,
            on_outcome=self.place_alarms.note_outcome,
        )
        outbox = Outbox(BACKLOG)
        for notification, *_ in restored:
            outbox.put(notification.id, "", msgspec.json.encode(notification))
        return _Destination(url, writer, Sink(f"notifications.{name}", writer, outbox))

    def _write_backlog(self) -> None:
        unsent: list[Unsent] = []
        outages = {}
        for _, writer, sink in self._destinations.values():
            unsent += writer.unsent(sink.outbox.peek(BACKLOG.records, BACKLOG.bytes))
            outages.update(writer.outages())
        self._backlog.save(unsent, outages)

    def _save_backlog(self) -> None:
        with self._backlog_lock:
            if self._destinations:  # before that, the file's entries are in no outbox
                self._write_backlog()

    @property
    def _has_backlog(self) -> bool:
        outboxes = [one.sink.outbox for one in self._destinations.values()]
        return bool(self._backlog.unsent) or any(outbox.counts().pending for outbox in outboxes)

    @property
    def _has_periodic_work(self) -> bool:
        return self._watches_problems or self._watches_stays or self._has_backlog

    def close(self) -> None:
        """Stops. The node closes the sinks."""
        self._loop.stop()
        self.place_alarms.close()
        if self._watches_stays:
            self._notified.save()
        self._save_backlog()

    def warnings(self) -> list[str]:
        """Returns a warning for each rule whose last image was dropped. Any thread."""
        warnings = [destination.writer.warning for destination in self._destinations.values()]
        return [warning for warning in warnings if warning]

    def unsent_rules(self) -> dict[str, frozenset[str] | None]:
        """Returns the rules whose messages reach nobody from this node. Any thread.

        Each has the peers that can send them, or None if the cause is in this node's settings.
        """
        rules: dict[str, frozenset[str] | None] = dict.fromkeys(self._unusable_rules)
        for name, destination in self._destinations.items():
            if destination.writer.is_down:
                rules[name] = frozenset(destination.writer.working_peers)
        return rules

    def _on_result(self, result: FrameResult) -> None:
        try:
            if result.origin is not None:
                self._notify_of_events(result, result.origin)
        except Exception as error:  # a custom operator's tracks must not stop the dispatcher
            message = f"cannot notify of the events of camera {result.record.camera}"
            _seldom.warn(message, error, time.monotonic_ns())

    def _notify_of_events(self, result: FrameResult, origin: ResultOrigin) -> None:
        record = result.record
        camera = record.camera
        rules = {n: r for n, r in self._node.config.notifications.items() if r.covers(camera)}
        stay_rules = {name: rule for name, rule in rules.items() if rule.longer_than}
        inside: list[ObjectEvent] = []
        on_stay = inside.append if stay_rules else None
        events = self._events.update(record.app, camera, origin, result.values or {}, on_stay)
        delay = self._delays[record.app, camera]

        boxes, traits = tracks_in(origin, record.app)
        due = delay.update(rules, events, boxes, record.captured.mono_ns, traits)
        if stay_rules:
            stays = self._long_stays.setdefault(camera, LongStays(camera, self._notified))
            now_ns = record.captured.mono_ns
            ended = ended_stays(result.values or {})
            due += stays.update(stay_rules, record.app, inside, now_ns, record.incarnation, ended)
        for name, event in due:
            rule = rules[name]
            unix_s = record.captured.utc_ns / SECOND
            if not is_within_hours(rule, local_time(unix_s)):
                continue

            has_image = rule.image and self._node.privacy.allows(camera, None)
            view = origin.view if has_image else None
            notification = self._of_event(name, camera, event, unix_s, is_stay=name in stay_rules)
            config = self._node.spec.cameras.get(camera)
            if rule.cooldown_per == "place" and config is not None and config.place:
                written_name = self._written_name(name)
                alarm = self.place_alarms.alarm_for(notification, written_name, rule, config.place)
                if alarm is not None:
                    when_detailed(view, partial(self._hold, alarm, notification, view, event.boxes))
            elif self._cooldowns.admit(name, rule, camera, time.monotonic_ns()):
                when_detailed(view, partial(self._queue, notification, view, event.boxes))

    def _hold(
        self,
        alarm: Alarm,
        notification: Notification,
        view: FrameView | None,
        boxes: Sequence[list[float] | None],
    ) -> None:
        image = None if view is None else marked_copy(view, boxes)
        self.place_alarms.submit(alarm, partial(self._send_held, notification, image))

    def _send_held(self, notification: Notification, image: NDArray[np.uint8] | None) -> None:
        destination = self._destinations.get(notification.rule)
        # The next attempt of a destination that is down may be a minute off.
        if destination is None or destination.writer.is_down:
            self.place_alarms.note_outcome(notification.id, False)
        self.send(notification, image)

    def _of_event(
        self, rule: str, camera: str, event: ObjectEvent, unix_s: float, *, is_stay: bool
    ) -> Notification:
        attributes = event.attributes_in(self._node.config.node.speed_unit)
        if not is_stay:
            attributes["seconds"] = None
        message = event_message(attributes, local_time(unix_s))
        if sum(name == camera for _, name in self._node.spec.pairs) > 1:
            message += f", reported by {attributes['application']}"
        return Notification(
            rule=rule,
            node=self._node.name,
            time=local_time(unix_s),
            event=attributes["event_type"],
            camera=camera,
            title=self._title(camera),
            message=message,
            application=attributes["application"],
            label=attributes["class"],
            zone=attributes["zone"],
            line=attributes["line"],
            direction=attributes["direction"],
            track_id=attributes["track_id"],
            origin=attributes["origin"],
            speed=attributes["speed"],
            speed_unit=attributes["speed_unit"],
            seconds=attributes["seconds"],
            attributes=attributes["attributes"] or msgspec.UNSET,
            **{key: attributes[key] for key in _OWN_KEYS if attributes["output"] is not None},
        )

    def _title(self, camera: str) -> str:
        if camera.startswith(NODE_PREFIX):
            return f"Node {camera.removeprefix(NODE_PREFIX)}"
        config = self._node.spec.cameras.get(camera)
        return (config is not None and config.title.strip()) or camera or self._node.name

    def _queue(
        self,
        notification: Notification,
        view: FrameView | None,
        boxes: Sequence[list[float] | None],
    ) -> None:
        # In a burst, a message rather loses its image than displace another rule's.
        waiting = sum(one.rule == notification.rule for one, _ in self._unencoded.copy())
        image = None if view is None or waiting >= _MAX_UNENCODED else marked_copy(view, boxes)
        self._unencoded.append((notification, image))
        self._loop.wake()

    @property
    def _watches_problems(self) -> bool:
        return any(rule.problems for rule in self._node.config.notifications.values())

    @property
    def _watches_stays(self) -> bool:
        return any(rule.longer_than for rule in self._node.config.notifications.values())

    def _send_due(self) -> None:
        while self._unencoded:
            self.send(*self._unencoded.popleft())
        if self._watches_problems and not self._loop.is_stopped:
            self._check_problems(self._node.config.notifications)
        elif not self._watches_problems:
            self.site_alarms.announce(())
        if self._watches_stays:
            self._notified.save()
        self._save_backlog()

    def send_or_discard(self, notification: Notification) -> bool:
        """Makes the first attempt on the caller's thread. Returns False, and queues nothing, if
        that has certainly reached nobody."""
        destination = self._destinations.get(notification.rule)
        if destination is None:
            return False

        receipts: set[str] = set()
        with closing(NotificationWriter(notification.rule, destination.url)) as writer:
            try:
                if not writer.send(notification, receipts):
                    return True
            except WriterUnavailable as error:
                is_unanswered = isinstance(error, OutcomeUnknown)
                if not receipts and not is_unanswered:
                    message = f"notifications.{notification.rule} cannot be sent"
                    log.warning("%s: %s", message, redact(str(error), writer.secrets))
                    return False
                destination.writer.resume(notification.id, receipts, is_unanswered=is_unanswered)
        self.send(notification)
        return True

    def send(self, notification: Notification, image: NDArray[np.uint8] | None = None) -> None:
        """Queues *notification* for its rule. Any thread."""
        if image is not None:
            notification = msgspec.structs.replace(notification, jpeg=as_jpeg(image))
        destination = self._destinations.get(notification.rule)
        if destination is not None:
            destination.sink.outbox.put(notification.id, "", msgspec.json.encode(notification))
            if not destination.writer.is_down:  # it may be pausing for one recipient
                destination.sink.retry_now()

    def _check_problems(self, rules: Rules) -> None:
        now = local_time(time.time())
        unverified = self._unverified_cameras()
        snapshot = self._node.snapshot()
        unverified |= self._unverified_cameras()  # a check may begin or end during the snapshot

        notified = [entry.subject for entry in self._notified.entries()]
        problems = snapshot.problems(Outlet.ALARM)
        own = own_alarms(problems, notified)
        reasons = self._reasons(snapshot) | self._node_reasons()
        reasons |= {subject: alarm.reason for subject, alarm in own.items()}

        feeds = self._node.pipeline_manager.feeds
        doubtful = [name for name, feed in feeds.items() if feed.status.is_repeating]
        doubtful += self._node.host.doubtful_cameras()
        if snapshot.seconds < _SETTLING_S:
            doubtful += filter(name_of, own)

        wrong_cameras = [problem.subject for problem in problems if problem.kind == "wrong_camera"]

        shared = self._shared_alarms(rules, own)
        self._inherit_ends(shared, own)
        left_to_peers = [key for key in shared if self.site_alarms.is_left_to_a_peer(shared[key])]
        changes = self._problems.update(
            rules,
            reasons,
            loop_time_ns(),
            now,
            self._cameras_of,
            doubtful,
            left_to_peers,
            unverified=unverified,
            new_causes=wrong_cameras,
        )
        for change in changes:
            alarm = shared.get((change.rule, change.subject))
            peers = () if alarm is None else self.site_alarms.peers_with(alarm.key)
            self.send(self._of_change(change, peers, now))

        announced = []
        for (name, _), alarm in self._shared_alarms(rules, own).items():
            if alarm.is_sent or is_within_hours(rules[name], now):
                announced.append(alarm)
        self.site_alarms.announce(announced)
        self._notified.save()

    def _inherit_ends(
        self, shared: Mapping[tuple[str, str], SiteAlarm], own: Mapping[str, OwnAlarm]
    ) -> None:
        """Takes over each alarm that has ended while its sender is off, so that its end is sent."""
        for name, subject in self._owed_ends:
            has_ended = subject not in own or not own[subject].reason
            if has_ended and not self._notified.is_open(name, subject):
                self._notified.note_notification(name, subject)

        site = self.site_alarms
        site.note_senders(shared.values())
        self._owed_ends = [key for key, alarm in shared.items() if site.owes_end(alarm)]

    def _unverified_cameras(self) -> set[str]:
        status_of = self._node.pipeline_manager.status
        return {name for name in self._node.spec.cameras if status_of(name).is_unverified}

    def _shared_alarms(
        self, rules: Rules, own: Mapping[str, OwnAlarm]
    ) -> dict[tuple[str, str], SiteAlarm]:
        """Returns the alarms that this node can send for its peers too, by rule and subject."""
        alarms = {}
        unsent = self.unsent_rules()
        for name, rule in rules.items():
            if not rule.problems or name in unsent:
                continue
            for subject, alarm in own.items():
                if alarm.site_cause and any(map(rule.covers, self._cameras_of(subject))):
                    key = alarm_key(self._cluster, rule.url, alarm.site_cause)
                    is_sent = self._notified.is_open(name, subject)
                    alarms[name, subject] = SiteAlarm(key, problem_delay_ns(rule) / SECOND, is_sent)
        return alarms

    def _of_change(
        self, change: ProblemChange, peers: Collection[str], now: datetime
    ) -> Notification:
        """Returns the notification of a *change*. *peers* have the same problem."""
        is_own = change.subject.startswith(OWN_PREFIX)
        message = f"Working again at {now:%H:%M}"
        if change.reason:
            message = f"Problem at {now:%H:%M}: {change.reason}"
            if peers:
                message += f"\nThe same holds for {', '.join(peers)}."
        elif is_own and name_of(change.subject):
            message += f": {name_of(change.subject)}"

        subject = NODE_PREFIX + self._node.name if is_own else change.subject
        return Notification(
            rule=change.rule,
            node=self._node.name,
            time=now,
            event="problem" if change.reason else "resolved",
            camera=None if subject.startswith(NODE_PREFIX) else subject or None,
            title=self._title(subject),
            message=message,
        )

    def _cameras_of(self, subject: str) -> Sequence[str]:
        if subject.startswith(OWN_PREFIX):
            return [_POOL, *self._node.spec.cameras]
        if not subject.startswith(NODE_PREFIX):
            return [subject]
        view = self._node.host.listed_nodes().get(subject.removeprefix(NODE_PREFIX))
        return () if view is None else view.cameras

    def _node_reasons(self) -> dict[str, str]:
        """Returns the problems of the listed nodes that this node reports on."""
        host = self._node.host
        reasons = {}
        nodes = host.listed_nodes()
        for name, view in nodes.items():
            # One that is off is reported with the other lost nodes.
            if view.is_reporter and not view.is_off and (view.problems or view.is_fit):
                reasons[NODE_PREFIX + name] = ". ".join(view.problems)

        # A node's problem also ends when no camera lists it any more.
        cameras = host.shared_cameras()
        if cameras and cameras[min(cameras)].is_reporter:
            for entry in self._notified.entries():
                name = entry.subject.removeprefix(NODE_PREFIX)
                if name != entry.subject and name not in nodes:
                    reasons[entry.subject] = ""
        return reasons

    def _reasons(self, now: NodeSnapshot) -> dict[str, str]:
        """Returns the problem of each camera that this node reports on, and that of its pool."""
        node = self._node
        spec = node.spec
        has_history = spec.config.history is not None
        recorded = [name for name, camera in spec.cameras.items() if has_history and camera.keep]
        failures = node.result_store.failing_streams.failures()
        problems = camera_problems(now, spec.pairs, recorded, failures)
        for camera in recorded:
            problems[camera] = (
                problems[camera] or node.pipeline_manager.status(camera).disk_error or ""
            )

        for camera, view in node.host.shared_cameras().items():
            # A node that has just taken the camera over may still show it as a standby.
            if not view.is_reporter or problems.get(camera) == "standby":
                problems.pop(camera, None)
        pool = node.host.served_pool()
        if pool is not None:
            problems[_POOL] = pool.blind or ""
        return problems
