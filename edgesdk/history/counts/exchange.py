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
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from edgesdk.capture.recording.mounts import NOT_MOUNTED
from edgesdk.errors import EdgeError, HistoryError
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.counts.camera_counts import CameraCopy, CameraCounts, Time, day_checksum
from edgesdk.history.counts.copies import CounterId, FolderSharing, mark_as_shared, read_sharing
from edgesdk.history.counts.logs import HOUR_US, TimeSpan
from edgesdk.history.counts.node_counts import CountReader, planned_counters
from edgesdk.history.counts.partners import CopyPartners, copy_partners
from edgesdk.history.events.index import EventIndex
from edgesdk.history.operation_body import converted
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.marks import read_mark
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.node_requests import NodeRequest, fan_out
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
_MAX_REFUSED_S = 600.0
_QUIET_FAILURES = 3  # a peer that restarts causes fewer
_LISTING_S = 10.0
_DAY_US = DAY // MICROSECOND


class _Request(msgspec.Struct, frozen=True):
    """Delivers *copies*, or asks for the *day* of a *camera*, or else for a list of its days."""

    copies: list[CameraCopy] = []
    camera: str = ""
    day: Time | None = None
    by_origin: bool = True  # without it, release 0.10 uses another checksum


class _Reply(msgspec.Struct, frozen=True):
    """Holds what was asked for. *days* has checksums, and lacks some unless it *is_complete*."""

    copy: CameraCopy
    days: list[tuple[Time, int]] = []
    is_complete: bool = True
    by_origin: bool = True  # as in the request


# The reply is None from a node that has no history, or does not share the camera with the caller.
_SEND = NodeRequest[_Request, None]("history.copies", None, timeout_s=5.0)
_FETCH = NodeRequest[_Request, _Reply | None]("history.copies", _Reply | None, timeout_s=60.0)

_Fetch = Callable[[_Request], _Reply | None]
_Pair = tuple[str, str]
"""A peer, and its name for a camera that it shares or has shared."""


class CountExchange(NodeService):
    """Exchanges the counts in the *history* of *node* with the peers of *member*. Thread-safe."""

    def __init__(self, node: Node, member: Member, history: LiveHistory) -> None:
        self._node = node
        self._member = member
        self._history = history
        self._archive = Archive(history.root)
        self._storing = threading.Lock()
        self._marks: dict[str, tuple[Path, FolderSharing]] = {}  # by camera, with its folder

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
        self._refused_s: dict[_Pair, float] = {}  # since when the peer has not had the camera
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

    def catching_up(self, timeout_s: float) -> set[str]:
        """Returns the cameras that a new peer may know more of, after waiting for none to be."""

        def cameras() -> set[str]:
            return {camera for _, camera in set(self._fetched_pairs()).difference(self._due_s)}

        with self._compared:
            if cameras():
                self._fetcher.wake()  # a deployment may have started a camera
            self._compared.wait_for(lambda: not cameras(), timeout_s)
            return cameras()

    def answer(self, caller: str, body: Any) -> _Reply | None:
        """Answers the node *caller*. Raises EdgeError."""
        request = converted(body, _Request)
        all_partners = self._partners()
        try:
            for copy in request.copies:
                partners = all_partners.get(copy.camera) or CopyPartners(copy.camera)
                if caller in partners.holders:
                    hours = copy.hours if caller in partners.senders else []
                    self._store(partners.camera, replace(copy, hours=hours))

            camera = request.camera
            if camera not in all_partners or caller not in all_partners[camera].recipients:
                return None
            counts = self._counts(camera)
            if request.day is not None:
                return _Reply(counts.export(range(request.day, request.day + _DAY_US, HOUR_US)))
            days, is_complete = self._checksums(camera, _LISTING_S)
            return _Reply(counts.export(()), list(days.items()), is_complete)
        except OSError as error:
            raise HistoryError(f"{error.filename}: {error.strerror}") from None

    def _partners(self) -> dict[str, CopyPartners]:
        unshared = {name for name, camera in self._node.spec.cameras.items() if not camera.nodes}
        marks = {camera: mark for camera, (_, mark) in self._marks.copy().items()}
        name = self._member.credentials.node_id
        shared = {}
        for camera, nodes in self._node.pipeline_manager.shared.items():
            if name in nodes or camera in marks or camera in self._running:  # others have no counts
                shared[camera] = nodes
        return copy_partners(name, shared, unshared, marks)

    def _pairs(self) -> dict[_Pair, CopyPartners]:
        """Returns the connected peers that hold counts of each camera."""
        connected = {peer.node_id for peer in self._member.peers()}
        pairs = {}
        for camera, partners in self._partners().items():
            for peer in sorted(partners.holders & connected):
                pairs[peer, camera] = partners
        return pairs

    def _fetched_pairs(self) -> dict[_Pair, str]:
        """Returns the pairs that this node fetches from, with its own name for the camera."""
        pairs = self._pairs().items()
        return {pair: partners.camera for pair, partners in pairs if pair[0] in partners.senders}

    def _access(self) -> CameraAccess:
        return CameraAccess(self._history.root, self._node)

    def _new_index(self) -> EventIndex:
        """Returns an index for one task. A lasting one would keep all hours that it has read."""
        return EventIndex(self._archive, self._access().may_save_cache)

    def _folder(self, camera: str) -> Path:
        # Claiming the folder of a camera that has left would change its retention.
        marked = None if camera in self._node.spec.cameras else self._marks.get(camera)
        return self._history.folder(camera) if marked is None else marked[0]

    def _counts(self, camera: str, index: EventIndex | None = None) -> CameraCounts:
        folder = self._folder(camera)
        silences = partial(self._silences, camera, folder.name)
        return CameraCounts(camera, folder, index or self._new_index(), silences)

    def _silences(
        self, camera: str, folder: str, period: TimeSpan
    ) -> dict[CounterId, Sequence[TimeSpan]]:
        silences = self._access().silences(folder, period)
        kinds = planned_counters(self._node.plan).get(camera, {}) if silences else {}
        return {(*name, kinds[name]): spans for name, spans in silences.items() if name in kinds}

    def _mark(self, camera: str) -> None:
        folder = self._folder(camera)
        nodes = self._node.pipeline_manager.shared.get(camera, ())
        self._marks[camera] = folder, mark_as_shared(folder, camera, nodes)

    def _read_marks(self) -> None:
        """Finds the cameras that an earlier process has shared, and drops deleted folders."""
        for camera, (folder, _) in self._marks.copy().items():
            if not folder.exists():
                del self._marks[camera]

        owner = self._access().owner
        for name in self._archive.cameras():
            folder = self._history.root / name
            with suppress(EdgeError, OSError):  # a report of its counts names the file
                sharing = read_sharing(folder)
                mark = None if sharing is None else read_mark(folder)
                if sharing and mark and mark.belongs_to(owner, name):
                    self._marks.setdefault(mark.camera, (folder, sharing))
                    self._mark(mark.camera)

    def _store(self, camera: str, copy: CameraCopy) -> None:
        with self._storing:
            self._mark(camera)
            self._counts(camera).store(copy)

    def _checksums(self, camera: str, seconds: float) -> tuple[dict[int, int], bool]:
        """Returns those of the days that can be read in *seconds*, and whether that is all."""
        reader = CountReader(self._archive, self._new_index(), self._access(), lambda: None)
        days = reader.all_days(self._folder(camera).name, seconds)
        checksums = {}
        for start_us, day in days.items():
            if day and day.counters:
                checksums[start_us] = day_checksum(day)
        return checksums, all(days.values())

    def _step_s(self) -> float:
        if self._node.pipeline_manager.shared or self._running or self._stopped:
            return _STEP_S
        return _FORGOTTEN_S if self._marks else _SEND_S

    def _send_due(self) -> None:
        has_stopped = bool(self._stopped)  # a step ago, so its last results are written by now
        self._note_hours()
        changed = self._newly_forgotten() if loop_time() >= self._checked_s + _FORGOTTEN_S else ()
        for pair, partners in self._pairs().items():
            if partners.camera in changed:
                self._unsent.setdefault(pair, set())

        if has_stopped or changed or loop_time() >= self._sent_s + _SEND_S:
            self._sent_s = loop_time()
            self._send()

    def _send_last(self) -> None:
        self._stopped.update(self._node.pipeline_manager.shared)  # any may have run since a step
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
        unsent = {}
        for (peer, camera), partners in self._pairs().items():
            pair = peer, camera
            if camera in active and peer in partners.recipients:
                unsent[pair] = self._unsent.get(pair, set()) | hours
            elif pair in self._unsent:
                unsent[pair] = self._unsent[pair]
        self._unsent = unsent

    def _newly_forgotten(self) -> list[str]:
        self._checked_s = loop_time()
        forgotten = {}
        for camera in {partners.camera for partners in self._partners().values()}:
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
        for (peer, camera), partners in self._pairs().items():
            if (peer, camera) not in self._unsent:
                continue
            hours = self._unsent[peer, camera] if peer in partners.recipients else ()
            try:
                copy = self._counts(partners.camera, self._index_of_hour()).export(hours)
            except (EdgeError, OSError) as error:
                log.debug("the counts of camera %s cannot be read: %s", camera, error)
            else:
                copies.setdefault(peer, []).append(replace(copy, camera=camera))

        ask = self._member.peer_requests.ask
        replies = fan_out(lambda peer: ask(peer, _SEND, _Request(copies[peer])), copies)
        for (peer, camera), hours in list(self._unsent.items()):
            if peer in replies.answers:
                del self._unsent[peer, camera]
            else:  # it fetches earlier hours itself
                hours.difference_update(sorted(hours)[:-2])

    def _comparison_s(self) -> float:
        return _RETRY_S if self._partners() else _SEND_S

    def _compare_due(self) -> None:
        """Raises the error of a comparison that keeps failing."""
        with suppress(EdgeError, OSError):  # the node reports a disk that does not work
            self._read_marks()
        pairs = self._fetched_pairs()
        with self._compared:  # a camera that returns to this node is compared again
            self._due_s = {pair: due_s for pair, due_s in self._due_s.items() if pair in pairs}

        errors = []
        for pair, camera in pairs.items():
            if self._fetcher.is_stopped or loop_time() < self._due_s.get(pair, 0.0):
                continue
            meetings = self._meetings
            pause_s = _RETRY_S
            try:
                pause_s = self._compare(*pair, camera)
                self._failures.pop(pair, None)
            except (EdgeError, OSError) as error:
                self._failures[pair] = self._failures.get(pair, 0) + 1
                is_reported = NOT_MOUNTED in str(error)  # by the node that lacks its disk
                if self._failures[pair] > _QUIET_FAILURES and not is_reported:
                    errors.append(f"camera {pair[1]}, with node {pair[0]}: {error}")
            finally:
                with self._compared:
                    if meetings == self._meetings:  # or else it may have reconnected meanwhile
                        self._due_s[pair] = loop_time() + pause_s
                    self._compared.notify_all()
        if errors:
            raise HistoryError(errors[0])

    def _compare(self, peer: str, name: str, camera: str) -> float:
        """Fetches the days in which *peer* differs, which has *camera* under *name*. Returns the
        seconds until the next time."""
        fetch: _Fetch = partial(self._member.peer_requests.ask, peer, _FETCH)
        forgotten = CameraCopy(name, self._counts(camera).forgotten())
        listing = _whole_listing(fetch, _Request([forgotten], name))
        if listing is None:  # it may be about to receive the camera's entry, or have no history
            refused_s = loop_time() - self._refused_s.setdefault((peer, name), loop_time())
            return min(max(_RETRY_S, refused_s), _MAX_REFUSED_S)
        self._refused_s.pop((peer, name), None)

        self._store(camera, listing.copy)
        own_checksums, _ = self._checksums(camera, math.inf)
        days_us = _differing_days(listing.days, own_checksums, self._counts(camera).oldest_us)
        for day_us in days_us:
            reply = None if self._fetcher.is_stopped else fetch(_Request(camera=name, day=day_us))
            if reply is None:
                return _RETRY_S
            self._store(camera, reply.copy)
        if len(days_us) > 1:  # caches those days before a report needs them
            self._checksums(camera, math.inf)
        return _COMPARE_S if listing.is_complete else _RETRY_S


def _whole_listing(fetch: _Fetch, request: _Request) -> _Reply | None:
    """Asks again while the peer, which may have months of unread results, makes progress."""
    day_count = 0
    listing = fetch(request)
    while listing is not None and not listing.is_complete and len(listing.days) > day_count:
        day_count = len(listing.days)
        listing = fetch(request)
    return listing


def _differing_days(
    checksums: Iterable[tuple[int, int]], own_checksums: Mapping[int, int], oldest_us: int
) -> list[int]:
    """Returns the days that have not expired here and differ, the newest first."""
    days = [day_us for day_us, checksum in checksums if own_checksums.get(day_us) != checksum]
    return sorted((day_us for day_us in days if day_us + _DAY_US > oldest_us), reverse=True)
