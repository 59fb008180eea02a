"""Copies the counts of shared cameras between their nodes, so that they outlive a machine.

A node sends its latest hours while it runs a camera, and when it stops. When two nodes meet, each
compares all days with the other, and fetches those that differ. Times are UTC microseconds.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.errors import EdgeError, HistoryError
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.counts.camera_counts import CameraCopy, CameraCounts, Time, day_checksum
from edgesdk.history.counts.copies import CounterId, mark_as_shared
from edgesdk.history.counts.logs import HOUR_US, TimeSpan
from edgesdk.history.counts.node_counts import CountReader, planned_counters
from edgesdk.history.events.index import EventIndex
from edgesdk.history.operation_body import converted
from edgesdk.history.store.archive import Archive
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.node_requests import NodeRequest, NodeTooOld, fan_out
from edgesdk.support.time_units import DAY, MICROSECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

_STEP_S = 1.0
_SEND_S = 40.0
_FORGOTTEN_S = 5.0  # between checks for what `edgesdk forget` has deleted
_LAST_SEND_S = 2.0
_LATE_US = 120_000_000  # results of an hour are still written after its end
_COMPARE_S = 6 * 3600.0  # repairs what a full disk or a power cut has lost
_RETRY_S = 10.0
_QUIET_FAILURES = 3  # a peer that restarts causes fewer
_LISTING_S = 10.0
_DAY_US = DAY // MICROSECOND


class _Request(msgspec.Struct, frozen=True):
    """Delivers *copies*, or asks for the *day* of a *camera*, or else for a list of its days."""

    copies: list[CameraCopy] = []
    camera: str = ""
    day: Time | None = None


class _Reply(msgspec.Struct, frozen=True):
    """Holds what was asked for. *days* has checksums, and lacks some unless it *is_complete*."""

    copy: CameraCopy
    days: list[tuple[Time, int]] = []
    is_complete: bool = True


# The reply is None from a node that has no history, or does not share the camera with the caller.
_SEND = NodeRequest[_Request, None]("history.copies", None, timeout_s=5.0)
_FETCH = NodeRequest[_Request, _Reply | None]("history.copies", _Reply | None, timeout_s=60.0)

_Pair = tuple[str, str]
"""A peer, and a camera that it shares."""


class CountExchange(NodeService):
    """Exchanges the counts in the *history* of *node* with the peers of *member*. Thread-safe."""

    def __init__(self, node: Node, member: Member, history: LiveHistory) -> None:
        self._node = node
        self._member = member
        self._history = history
        self._archive = Archive(history.root)
        self._is_current: dict[str, bool] = {}  # by connected peer: whether its release copies
        self._storing = threading.Lock()

        # For the sending thread.
        self._running: set[str] = set()
        self._stopped: set[str] = set()
        self._unsent: dict[_Pair, set[int]] = {}
        self._sent_forgotten: dict[str, list[TimeSpan]] = {}
        self._sent_s = loop_time()
        self._checked_s = loop_time()
        self._live_index: tuple[int, EventIndex] | None = None  # with its hour
        self._sender = BackgroundLoop(
            "copying of counts", self._send_due, self._step_s, on_stop=self._send_last
        )

        self._compared = threading.Condition()
        self._due_s: dict[_Pair, float] = {}  # has the pairs that were compared since they met
        self._failures: dict[_Pair, int] = {}
        self._meetings = 0
        self._fetcher = BackgroundLoop(
            "comparison of counts", self._compare_due, self._comparison_s, retry_s=_RETRY_S
        )

    def start(self) -> None:
        self._sender.start()
        self._fetcher.start()

    def reload(self) -> None:
        self._sender.wake()
        self._fetcher.wake()

    def close(self) -> None:
        self._fetcher.stop()
        self._sender.stop(_LAST_SEND_S)

    def peer_joined(self, peer: Peer) -> None:
        with self._compared:
            self._meetings += 1
            self._due_s = {pair: s for pair, s in self._due_s.items() if pair[0] != peer.node_id}
        self._fetcher.wake()

    def peer_left(self, peer: Peer) -> None:
        self._is_current.pop(peer.node_id, None)

    def copying_peers(self) -> Mapping[str, bool]:
        """Returns whether the release of each connected peer copies counts, as far as is known."""
        return self._is_current.copy()

    def catching_up(self, timeout_s: float) -> set[str]:
        """Returns the cameras that a new peer may know more of, after waiting for none to be."""

        def cameras() -> set[str]:
            return {camera for peer, camera in self._pairs() if (peer, camera) not in self._due_s}

        with self._compared:
            if cameras():
                self._fetcher.wake()  # a deployment may have started a camera
            self._compared.wait_for(lambda: not cameras(), timeout_s)
            return cameras()

    def answer(self, caller: str, body: Any) -> _Reply | None:
        """Answers the node *caller*. Raises EdgeError."""
        request = converted(body, _Request)
        shared = self._node.pipeline_manager.shared
        try:
            for copy in request.copies:
                if caller in shared.get(copy.camera, ()):
                    self._store(copy)
            if caller not in shared.get(request.camera, ()):
                return None

            counts = self._counts(request.camera)
            if request.day is not None:
                return _Reply(counts.export(range(request.day, request.day + _DAY_US, HOUR_US)))
            checksums, is_complete = self._checksums(request.camera, _LISTING_S)
            return _Reply(counts.export(()), list(checksums.items()), is_complete)
        except OSError as error:
            raise HistoryError(f"{error.filename}: {error.strerror}") from None

    def _pairs(self) -> list[_Pair]:
        connected = {peer.node_id for peer in self._member.peers()}
        shared = self._node.pipeline_manager.shared.items()
        return [(peer, camera) for camera, nodes in shared for peer in nodes if peer in connected]

    def _access(self) -> CameraAccess:
        return CameraAccess(self._history.root, self._node)

    def _new_index(self) -> EventIndex:
        """Returns an index for one task. A lasting one would keep all hours that it has read."""
        return EventIndex(self._archive, self._access().owns)

    def _counts(self, camera: str, index: EventIndex | None = None) -> CameraCounts:
        folder = self._history.folder(camera)
        silences = partial(self._silences, camera, folder.name)
        return CameraCounts(camera, folder, index or self._new_index(), silences)

    def _silences(
        self, camera: str, folder: str, period: TimeSpan
    ) -> dict[CounterId, Sequence[TimeSpan]]:
        silences = self._access().silences(folder, period)
        kinds = planned_counters(self._node.plan).get(camera, {}) if silences else {}
        return {(*name, kinds[name]): spans for name, spans in silences.items() if name in kinds}

    def _mark(self, camera: str) -> None:
        nodes = self._node.pipeline_manager.shared.get(camera, ())
        mark_as_shared(self._history.folder(camera), camera, nodes)

    def _store(self, copy: CameraCopy) -> None:
        with self._storing:
            self._mark(copy.camera)
            self._counts(copy.camera).store(copy)

    def _checksums(self, camera: str, seconds: float) -> tuple[dict[int, int], bool]:
        """Returns those of the days that can be read in *seconds*, and whether that is all."""
        reader = CountReader(self._archive, self._new_index(), self._access(), lambda: None)
        days = reader.all_days(self._history.folder(camera).name, seconds)
        checksums = {
            start: day_checksum(day) for start, day in days.items() if day and day.counters
        }
        return checksums, all(days.values())

    def _step_s(self) -> float:
        return _STEP_S if self._node.pipeline_manager.shared else _SEND_S

    def _send_due(self) -> None:
        has_stopped = bool(self._stopped)  # a step ago, so its last results are written by now
        self._note_hours()
        changed = self._newly_forgotten() if loop_time() >= self._checked_s + _FORGOTTEN_S else ()
        for pair in self._pairs():
            if pair[1] in changed:
                self._unsent.setdefault(pair, set())

        if has_stopped or changed or loop_time() >= self._sent_s + _SEND_S:
            self._sent_s = loop_time()
            self._send()

    def _send_last(self) -> None:
        self._note_hours()
        self._send()

    def _note_hours(self) -> None:
        """Adds the current hour of the cameras that run here, or have just stopped."""
        name = self._member.credentials.node_id
        views = self._node.host.shared_cameras()
        running = {camera for camera, view in views.items() if view.owner == name}
        active = running | self._running | self._stopped
        self._stopped = self._running - running
        self._running = running

        now_us = time.time_ns() // MICROSECOND
        hours = {time_us - time_us % HOUR_US for time_us in (now_us - _LATE_US, now_us)}
        pairs = [pair for pair in self._pairs() if self._is_current.get(pair[0], True)]
        self._unsent = {pair: self._unsent[pair] for pair in pairs if pair in self._unsent}
        for pair in pairs:
            if pair[1] in active:
                self._unsent.setdefault(pair, set()).update(hours)

    def _newly_forgotten(self) -> list[str]:
        self._checked_s = loop_time()
        forgotten = {}
        for camera in self._node.pipeline_manager.shared:
            with suppress(EdgeError, OSError):  # the node reports a disk that does not work
                self._mark(camera)
                forgotten[camera] = self._counts(camera, self._index_of_hour()).forgotten()

        before = self._sent_forgotten
        self._sent_forgotten = forgotten
        return [camera for camera, spans in forgotten.items() if spans != before.get(camera, [])]

    def _index_of_hour(self) -> EventIndex:
        """Returns an index that reads only the results that are new since the last call."""
        hour = time.time_ns() // MICROSECOND // HOUR_US
        if self._live_index is None or self._live_index[0] != hour:
            self._live_index = hour, self._new_index()
        return self._live_index[1]

    def _send(self) -> None:
        """Sends the unsent hours. Those that a peer does not take are sent again with the next."""
        copies: dict[str, list[CameraCopy]] = {}
        for (peer, camera), hours in self._unsent.items():
            try:
                copy = self._counts(camera, self._index_of_hour()).export(hours)
            except (EdgeError, OSError) as error:  # noqa: PERF203
                log.debug("the counts of camera %s cannot be read: %s", camera, error)
            else:
                copies.setdefault(peer, []).append(copy)

        ask = self._member.peer_requests.ask
        replies = fan_out(lambda peer: ask(peer, _SEND, _Request(copies[peer])), copies)
        for (peer, camera), hours in list(self._unsent.items()):
            if peer in replies.answers:
                del self._unsent[peer, camera]
            else:  # it fetches earlier hours itself
                hours.difference_update(sorted(hours)[:-2])

    def _comparison_s(self) -> float:
        return _RETRY_S if self._node.pipeline_manager.shared else _SEND_S

    def _compare_due(self) -> None:
        """Raises the error of a comparison that keeps failing."""
        errors = []
        for pair in self._pairs():
            if self._fetcher.is_stopped or loop_time() < self._due_s.get(pair, 0.0):
                continue
            meetings = self._meetings
            pause_s = _RETRY_S
            try:
                pause_s = self._compare(*pair)
                self._failures.pop(pair, None)
            except (EdgeError, OSError) as error:
                self._failures[pair] = self._failures.get(pair, 0) + 1
                if self._failures[pair] > _QUIET_FAILURES:
                    errors.append(f"camera {pair[1]}, with node {pair[0]}: {error}")
            finally:
                with self._compared:
                    if meetings == self._meetings:  # or else it may have reconnected meanwhile
                        self._due_s[pair] = loop_time() + pause_s
                    self._compared.notify_all()
        if errors:
            raise HistoryError(errors[0])

    def _compare(self, peer: str, camera: str) -> float:
        """Fetches the days in which *peer* differs. Returns the seconds until the next time."""
        fetch: Callable[[_Request], _Reply | None]
        fetch = partial(self._member.peer_requests.ask, peer, _FETCH)
        try:
            listing = fetch(_Request(camera=camera))
        except NodeTooOld:
            self._is_current[peer] = False
            return _COMPARE_S
        if listing is None:  # it may be about to receive the camera's entry
            return _RETRY_S
        self._is_current[peer] = True

        self._store(msgspec.structs.replace(listing.copy, camera=camera))
        own_checksums, _ = self._checksums(camera, math.inf)
        days_us = _differing_days(listing.days, own_checksums, self._counts(camera).oldest_us)
        for day_us in days_us:
            reply = None if self._fetcher.is_stopped else fetch(_Request(camera=camera, day=day_us))
            if reply is None:
                return _RETRY_S
            self._store(msgspec.structs.replace(reply.copy, camera=camera))
        if len(days_us) > 1:
            self._checksums(camera, math.inf)  # caches those days before a report needs them
        return _COMPARE_S if listing.is_complete else _RETRY_S


def _differing_days(
    checksums: Iterable[tuple[int, int]], own_checksums: Mapping[int, int], oldest_us: int
) -> list[int]:
    """Returns the days that have not expired here and differ, the newest first."""
    days = [day_us for day_us, checksum in checksums if own_checksums.get(day_us) != checksum]
    return sorted((day_us for day_us in days if day_us + _DAY_US > oldest_us), reverse=True)
