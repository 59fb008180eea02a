"""Offloads this node's frame groups as the balancer decides, and runs the groups of its peers.

The ring has few slots, so when a group does not start locally at once, its frames are copied out of
the ring while offers are pending. If most recent offers were accepted, the frames are also encoded
at that point, so that they can be sent as soon as a peer accepts.
"""

from __future__ import annotations

import logging
import time
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from edgesdk.balance import CancelGroup, DropGroup, FrameGroup, RunLocally, SendGroup
from edgesdk.balance.interface import GROUP_MAX, group_size
from edgesdk.cluster.codec import (
    execution_key,
    group_codec,
    model_key,
    pack_outcome,
    unpack_outcomes,
)
from edgesdk.cluster.codec_pictures import MAX_GROUP_BYTES
from edgesdk.cluster.node_scheduler import NodeScheduler
from edgesdk.cluster.priority_worker import Priority, PriorityWorker
from edgesdk.cluster.transport import CallFailure, GroupCall, Reply, Transport
from edgesdk.core.sched import Reservation
from edgesdk.errors import EdgeError, PeerFailed, WireError
from edgesdk.runtime.request import ModelRef, Outcome, Request

if TYPE_CHECKING:
    from edgesdk.cluster.transport import IncomingGroup, Peer
    from edgesdk.runtime.request import Runnable

log = logging.getLogger(__name__)

# A group that waits longer than this for local execution releases its ring slots.
_SOON_NS = 10_000_000
# Encoding in advance is wasted on groups that run locally, so it requires this offload rate.
_LIKELY = 0.5
# Waiting for a batch is worthwhile if it reduces the cost per item to this fraction or less.
_BATCH_GAIN = 0.85
_MAX_STREAMS = 1024


class OffloadEvents(Protocol):
    """Receives the outcome of each offload. Every call may produce new balancer actions.

    *misbehaved* reports that the peer with that number sent a malformed response.
    """

    def finished(self, group: int, wire_ns: int) -> None: ...
    def failed(self, group: int, why: str) -> None: ...
    def misbehaved(self, number: int, what: str) -> None: ...


@dataclass(eq=False, slots=True)
class _OutgoingGroup:
    group: FrameGroup
    requests: Sequence[Request]
    items: Sequence[int]
    exact: bool
    left_ns: int  # time to its deadline on arrival
    detached: list[Any] | None = None
    encoded: bool = False
    sought: bool = False  # offers were sent to peers
    wanted: SendGroup | None = None
    call: GroupCall | None = None
    error: PeerFailed | None = None  # from the last peer on which it failed


@dataclass(slots=True)
class OffloadCounts:
    """Cumulative counters of this node's own groups. The mappings are keyed by peer number."""

    kept: int = 0
    offloaded: int = 0
    dropped: int = 0
    retried: int = 0
    bytes: int = 0
    sent: Counter[int] = field(default_factory=Counter)
    failed: Counter[int] = field(default_factory=Counter)
    wire_ns: dict[int, int] = field(default_factory=dict)


class OffloadClient:
    """Executes the balancer's decisions for this node's own groups and reports their outcomes.

    report: receives the outcomes (``node.report``).
    peer: returns the reachable peer with a given number, or None.

    :meth:`apply` is called with the member's lock held, in decision order. The function that it
    returns is called after the lock is released, and does nothing if a later decision superseded
    it. The other methods are thread-safe.
    """

    def __init__(
        self,
        scheduler: NodeScheduler,
        transport: Transport,
        events: OffloadEvents,
        *,
        report: Callable[[Sequence[Outcome]], None],
        peer: Callable[[int], Peer | None],
    ) -> None:
        self.counts = OffloadCounts()
        self._scheduler, self._transport, self._events = scheduler, transport, events
        self._report, self._peer = report, peer
        self._asked: dict[int, _OutgoingGroup] = {}
        self._numbers = count(1)
        self._worker = PriorityWorker("encode")
        # The recent fraction of groups that were offloaded, among all groups and among offered
        # ones.
        self._offload_rate, self._accept_rate = 0.0, 1.0
        self._sizes: dict[tuple[int, bool], float] = {}  # recent encoded bytes per image
        self._untransportable: set[int] = set()  # models whose data cannot be sent

    def open(self) -> int:
        return len(self._asked)

    def register(self, requests: Sequence[Request]) -> FrameGroup:
        """Creates and tracks a group of *requests*, which share one camera and operator."""
        first = requests[0]
        terms = first.terms
        assert terms is not None
        key = model_key(first.model.digest)
        counts = [len(request.pictures) for request in requests]
        variant = self._scheduler.variant_of(first.model) if terms.exact else 0
        size = self._sizes.get((key, terms.exact))
        if size is None:
            size = group_codec(first.model).expected_bytes(first.pictures[0], exact=terms.exact)
        size *= sum(counts)
        stays = (
            # Exact results require a known local variant to request from peers.
            (terms.exact and not variant)
            or not first.model.travels
            or key in self._untransportable
            or size > MAX_GROUP_BYTES
        )
        now = time.monotonic_ns()
        group = FrameGroup(
            id=next(self._numbers),
            model=key,
            variant=variant,
            items=sum(counts),
            captured_ns=min(r.captured_ns for r in requests) or now,
            deadline_ns=min(r.deadline_ns for r in requests),
            payload_bytes=0 if stays else int(size),
            app=zlib.crc32(terms.app.encode()),
            weight=terms.weight,
            reach="node" if stays else terms.reach,
            interactive=terms.interactive,
        )
        left = group.deadline_ns - now
        self._asked[group.id] = _OutgoingGroup(group, requests, counts, terms.exact, left)
        return group

    def prepare(self, group: FrameGroup) -> None:
        """Releases the ring slots of a group that was not placed immediately."""
        asked = self._asked.get(group.id)
        if asked is not None:
            asked.sought = group.reach != "node"
            if not (asked.sought and self._accept_rate > _LIKELY):
                self._detach_soon(asked)
                return
            if not group.interactive:  # a client's image is not in a ring
                self._detach_soon(asked)
            self._worker.submit(Priority.AHEAD, lambda: self._encode_ahead(asked))

    def detach(self, request: Request) -> None:
        """Releases the ring slots of a request that is waiting to be batched."""
        terms = request.terms
        assert terms is not None
        exact = terms.exact

        def encode() -> None:
            if request.pictures:
                _encode_ahead(request.model, _detach(request), exact=exact)

        self._worker.submit(Priority.DETACH, lambda: _detach(request))
        if self._offload_rate > _LIKELY and terms.reach != "node":
            self._worker.submit(Priority.AHEAD, encode)

    def apply(
        self, action: RunLocally | SendGroup | CancelGroup | DropGroup
    ) -> Callable[[], None] | None:
        """Records a decision and returns the function to call after the lock is released."""
        asked = self._asked.get(action.group.id)
        if asked is None:
            return None
        if isinstance(action, CancelGroup):
            call = asked.call
            self._count_failure(asked, action.peer)
            return None if call is None else call.cancel
        away = isinstance(action, SendGroup)
        self._offload_rate += (away - self._offload_rate) / 16
        if asked.sought or away:
            self._accept_rate += (away - self._accept_rate) / 16
        if isinstance(action, SendGroup):
            asked.wanted = action
            if asked.encoded:
                return lambda: self._send(asked, action)
            return lambda: self._worker.submit(Priority.SEND, lambda: self._send(asked, action))
        self._forget(asked)
        if isinstance(action, RunLocally):
            self.counts.kept += 1
            return lambda: self._run(asked, action)
        self.counts.dropped += 1
        return lambda: self._drop(asked, action)

    def close(self) -> None:
        """Reports open groups as dropped and stops encoding. Calls in flight end on their own."""
        self._worker.close()
        left, self._asked = list(self._asked.values()), {}
        outcomes = [Outcome(r, dropped="shutdown") for asked in left for r in asked.requests]
        if outcomes:
            self._report(outcomes)

    def _forget(self, asked: _OutgoingGroup) -> None:
        asked.wanted = None
        self._asked.pop(asked.group.id, None)

    def _drop(self, asked: _OutgoingGroup, action: DropGroup) -> None:
        self._scheduler.reconsider(asked.group.model, asked.group.items, asked.left_ns)
        # A model error on a peer is reported as a failure, not as a missed deadline.
        dropped = action.reason if asked.error is None else None
        self._report([Outcome(r, dropped=dropped, error=asked.error) for r in asked.requests])

    def _count_failure(self, asked: _OutgoingGroup, peer: int) -> None:
        asked.wanted = asked.call = None
        self.counts.retried += 1
        self.counts.failed[peer] += 1

    def _run(self, asked: _OutgoingGroup, action: RunLocally) -> None:
        found = self._scheduler.take(action.reservation)
        if found is not None:
            executor, reserved = found
            waits_ns = action.reservation.ends_ns - time.monotonic_ns()
            group = asked.group
            in_ring = not group.interactive
            if in_ring and waits_ns > _SOON_NS + self._scheduler.cost_ns(group.model, group.items):
                self._detach_soon(asked)
            if executor.claim(asked.requests, reserved):
                return
        # The reservation was lost after the decision, so submit the requests as on a standalone
        # node.
        executor_now = self._scheduler.executor_of(asked.requests[0].model)
        if executor_now is None:
            self._report([Outcome(request, dropped="deadline") for request in asked.requests])
            return
        for request in asked.requests:
            executor_now.submit(request)

    def _detach_soon(self, asked: _OutgoingGroup) -> None:
        self._worker.submit(Priority.DETACH, lambda: self._detach(asked))

    def _detach(self, asked: _OutgoingGroup) -> list[Any]:
        if asked.detached is None:
            asked.detached = [picture for request in asked.requests for picture in _detach(request)]
        return asked.detached

    def _encode_ahead(self, asked: _OutgoingGroup) -> None:
        if asked.group.id in self._asked:
            _encode_ahead(asked.requests[0].model, self._detach(asked), exact=asked.exact)
            asked.encoded = True

    def _send(self, asked: _OutgoingGroup, action: SendGroup) -> None:
        group, first = asked.group, asked.requests[0]
        if asked.wanted is not action:
            return
        peer = self._peer(action.peer)
        if peer is None:
            self._events.failed(group.id, "unreachable")
            return
        try:
            header, parts = group_codec(first.model).encode(
                group, self._detach(asked), first.options, exact=asked.exact
            )
        except WireError as error:
            self._keep_home(asked, str(error))
            self._events.failed(group.id, "unsendable")
            return
        size = sum(map(len, parts))
        each, kind = size / group.items, (group.model, asked.exact)
        self._sizes[kind] = 0.8 * self._sizes.get(kind, each) + 0.2 * each
        left_ns = group.deadline_ns - time.monotonic_ns()
        if left_ns <= 0:
            self._events.failed(group.id, "deadline")
            return
        call = self._transport.deliver(
            peer,
            action.token,
            header,
            parts,
            time_left_ns=left_ns,
            done=lambda outcome: self._done(asked, action, outcome),
        )
        self.counts.bytes += size
        self.counts.sent[action.peer] += 1
        asked.call = call
        if asked.wanted is not action:
            call.cancel()

    def _done(self, asked: _OutgoingGroup, action: SendGroup, outcome: Reply | CallFailure) -> None:
        current = asked.wanted is action
        if isinstance(outcome, Reply):
            try:
                outcomes = _unpack(asked, outcome)
            except WireError as error:
                outcome = CallFailure("malformed", str(error), sent=True)
            else:
                # Report even if the call was abandoned in the meantime: the first result wins.
                self._report(outcomes)
                if current:
                    self._forget(asked)
                    self.counts.offloaded += 1
                    self.counts.wire_ns[action.peer] = outcome.wire_ns
                    self._events.finished(asked.group.id, outcome.wire_ns)
                return
        if current:
            self._count_failure(asked, action.peer)
            if outcome.reason == "unsendable":
                self._keep_home(asked, outcome.message)
            if outcome.reason in ("failed", "unsendable"):
                peer = self._peer(action.peer)
                name = str(action.peer) if peer is None else peer.node_id
                asked.error = PeerFailed(outcome.message, node=name)
            self._events.failed(asked.group.id, outcome.reason)
        if outcome.reason == "malformed":
            self._events.misbehaved(action.peer, f"malformed response: {outcome.message}")

    def _keep_home(self, asked: _OutgoingGroup, why: str) -> None:
        """Stops offloading a model or operator whose data cannot be sent."""
        log.warning("%s runs on this node only: %s", asked.requests[0].model.name, why)
        self._untransportable.add(asked.group.model)


def _unpack(asked: _OutgoingGroup, reply: Reply) -> list[Outcome]:
    """Decodes a peer's response. Raises WireError if it is malformed or from the wrong variant."""
    outcomes = unpack_outcomes(
        reply.body, reply.provenance, asked.requests, asked.items, wire_ns=reply.wire_ns
    )
    made = outcomes[0].execution
    if asked.exact and made and execution_key(made) != asked.group.variant:
        raise WireError("the result came from a different variant or runtime than requested")
    return outcomes


def _encode_ahead(model: ModelRef, detached: Sequence[Any], *, exact: bool) -> None:
    """Encodes before a peer has accepted. Errors are reported later, when the group is sent."""
    with suppress(WireError):
        group_codec(model).encode_ahead(detached, exact=exact)


def _detach(request: Request) -> list[Any]:
    """Copies the images of *request* out of the ring, and attaches them unless it has run."""
    made = group_codec(request.model).detach(list(request.pictures))
    if request.pictures:
        request.pictures = made
    return made


@dataclass(slots=True)
class _Stream:
    last_ns: int | None = None
    period_ns: int = 0
    held: list[Request] = field(default_factory=list)
    due_ns: int = 0


class FrameBatcher:
    """Batches the requests of one camera while the node is busy, to amortize per-batch overhead.

    Requests are not delayed if the node is idle, the model gains nothing from batching, or the
    deadline leaves no time. *cost_ns* returns the local cost of a given number of items for a
    request's model, or 0 if unknown. Not thread-safe; time is passed in.
    """

    def __init__(self, cost_ns: Callable[[Request, int], int]) -> None:
        self._cost_ns = cost_ns
        self._streams: dict[tuple[str, str], _Stream] = {}

    def add(self, request: Request, now_ns: int, *, idle: bool) -> list[list[Request]]:
        """Adds *request* and returns the groups that are now complete, oldest first.

        *idle* is whether the node could start the request immediately.
        """
        terms = request.terms
        assert terms is not None
        if terms.interactive:
            return [[request]]  # the client sends no further request until this one is answered
        stream = self._stream((terms.camera, terms.operator))
        if stream.last_ns is not None:
            gap = now_ns - stream.last_ns
            stream.period_ns = (3 * stream.period_ns + gap) // 4 if stream.period_ns else gap
        stream.last_ns = now_ns
        ready: list[list[Request]] = []
        held = stream.held
        if held and held[0].options != request.options:
            ready.append(held)
            held = stream.held = []
        held.append(request)
        known = stream.period_ns and not idle
        size = self._size(request, stream.period_ns, now_ns) if known else 1
        if sum(len(r.pictures) for r in held) >= size:
            ready.append(held)
            stream.held = []
        elif len(held) == 1:
            stream.due_ns = now_ns + (size - 1) * stream.period_ns * 5 // 4
        return ready

    def due(self, now_ns: int) -> list[list[Request]]:
        """Returns the incomplete groups whose batching delay has expired."""
        ready = []
        for stream in self._streams.values():
            if stream.held and stream.due_ns <= now_ns:
                ready.append(stream.held)
                stream.held = []
        return ready

    def drain(self) -> list[Request]:
        left = [request for stream in self._streams.values() for request in stream.held]
        self._streams.clear()
        return left

    @property
    def next_ns(self) -> int | None:
        """Returns when to call :meth:`due` next, or None if no request is waiting."""
        return min((s.due_ns for s in self._streams.values() if s.held), default=None)

    def _size(self, request: Request, period_ns: int, now_ns: int) -> int:
        one = self._cost_ns(request, 1)
        if not one or self._cost_ns(request, 4) > 4 * one * _BATCH_GAIN:
            return 1
        return group_size(
            deadline_ns=request.deadline_ns - now_ns,
            period_ns=period_ns,
            cost_ns=lambda n: self._cost_ns(request, n),
            most=GROUP_MAX,
        )

    def _stream(self, key: tuple[str, str]) -> _Stream:
        found = self._streams.get(key)
        if found is None:
            if len(self._streams) >= _MAX_STREAMS:
                # Bounds the entries of removed cameras. Empty streams are recreated on demand.
                self._streams = {k: s for k, s in self._streams.items() if s.held}
            found = self._streams[key] = _Stream()
        return found


class OffloadServer:
    """Runs the groups of peers in their reserved time and returns the results. Thread-safe.

    claimed: returns the balancer's reservation for an origin's number and token, only once.
    who: returns the node id for a number, or an empty string.
    """

    def __init__(
        self,
        scheduler: NodeScheduler,
        node: str,
        *,
        claimed: Callable[[int, bytes], Reservation | None],
        who: Callable[[int], str],
    ) -> None:
        self.counts: Counter[str] = Counter()
        """Counters of peers' groups. Each ``received`` group ends as ``returned`` or ``refused``.
        """
        self._scheduler, self._node = scheduler, node
        self._claimed, self._who = claimed, who

    def arrived(self, incoming: IncomingGroup) -> None:
        self.counts["received"] += 1
        reservation = self._claimed(incoming.origin, incoming.token)
        found = None if reservation is None else self._scheduler.take(reservation)
        if found is None:
            self._refuse(incoming, "token")
            return
        executor, reserved = found
        try:
            request = self._request(incoming, reserved.model)
            came = len(request.pictures)
            if came != reserved.items:
                raise EdgeError(f"{came} images received, but {reserved.items} were offered")
        except EdgeError as error:
            executor.cancel(reserved)
            self._refuse(incoming, "malformed", str(error))
            return
        if incoming.cancelled:
            executor.cancel(reserved)
            self.counts["refused"] += 1
        elif not executor.claim([request], reserved):
            self._refuse(incoming, "deadline")

    def _request(self, incoming: IncomingGroup, model: Runnable) -> Request:
        if incoming.header.model != model_key(model.digest):
            raise EdgeError("the images are for a different model than was offered")
        pictures, options = group_codec(model).decode(incoming.header, incoming.parts)
        return Request(
            stream=-1,
            model=model,
            pictures=pictures,
            deadline_ns=incoming.deadline_ns,
            done=partial(self._answer, incoming, model),
            options=options,
            captured_ns=time.monotonic_ns(),
            origin=self._who(incoming.origin) or str(incoming.origin),
            abandoned=lambda: incoming.cancelled,
            exact=incoming.header.variant != 0,
        )

    def _answer(self, incoming: IncomingGroup, model: Runnable, outcome: Outcome) -> None:
        if outcome.values is not None:
            try:
                # A group that ran on another device than the model's first has its own execution.
                ran = replace(outcome.execution or model.execution(), node=self._node)
                body, made = pack_outcome(outcome, ran, incoming.header.codec)
            except EdgeError as error:
                self._refuse(incoming, "unsendable", str(error))
                return
            if incoming.reply(body, made):
                self.counts["returned"] += 1
            else:
                self.counts["refused"] += 1
        elif outcome.error is not None:
            ran, broken = model.execution(), outcome.error
            where = f"{ran.backend}:{ran.device}"
            self._refuse(incoming, "failed", f"{where}: {type(broken).__name__}: {broken}")
        else:
            self._refuse(incoming, "deadline", outcome.dropped or "")

    def _refuse(self, incoming: IncomingGroup, reason: str, message: str = "") -> None:
        self.counts["refused"] += 1
        incoming.fail(reason, message[:500])
