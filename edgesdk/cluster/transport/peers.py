"""Maintains a persistent connection to each peer: dialing, messaging and failure detection.

A message is a two-byte length followed by a body whose first byte is its kind. Kinds 0x01 to 0x7f
belong to the balancer, and the others to the transport. Unknown kinds are ignored.
"""

from __future__ import annotations

import ipaddress
import logging
import selectors
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import datetime, timezone
from functools import partial
from typing import Any

from edgesdk.cluster.addresses import pack_address, unpack_address
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.pki.releases import OldNodes, OldRelease
from edgesdk.cluster.transport.connection import (
    BYE,
    CANCEL,
    DUPLICATE,
    MAX_MESSAGE,
    PING,
    PONG,
    REVOCATIONS,
    STUCK_RETRANSMITS,
    Address,
    Hello,
    MessageLink,
    SecureConnection,
)
from edgesdk.cluster.transport.dialer import Dialer, DialFailure, resolve_host
from edgesdk.cluster.transport.duplicates import Duplicate, DuplicateWatch
from edgesdk.cluster.transport.loop import SocketLoop
from edgesdk.cluster.transport.peer_state import (
    Peer,
    PeerDeparture,
    PeerState,
    TransportLimits,
    timeout_factor,
)
from edgesdk.cluster.transport.tls import TlsContexts
from edgesdk.errors import MalformedMessage, PeerError
from edgesdk.support.time_units import MILLISECOND, SECOND

_log = logging.getLogger(__name__)

_NUMBER = struct.Struct("!Q")

_STALL_NS = 20 * MILLISECOND
_TICK_NS = 250 * MILLISECOND
_BUSY_TICK_NS = 20 * MILLISECOND
# Without traffic only keepalives are due, so the thread does not wake for each tick.
_IDLE_TICK_NS = SECOND
# A peer whose connection broke is considered gone unless it reconnects within _BROKEN_NS. If its
# port still accepts connections, it is busy or connections are being reset, so it gets longer.
_BROKEN_NS = 300 * MILLISECOND
_REDIAL_NS = 10 * MILLISECOND
_LISTENING_NS = 3 * SECOND
# TCP backs off exponentially between retransmissions, so a second connection recovers sooner.
# On a congested link it would only add traffic. So it must connect within this time, and does not
# replace a young one. Every peer of a dead node tries this, so each waits longer among many.
_SECOND_DIAL_NS = 250 * MILLISECOND
_YOUNG_LINK_NS = 2 * SECOND
_PEERS_PER_SECOND_DIAL = 4
_SPARE_LINK_NS = 1 * SECOND  # how long older connections are kept beside a new one
_EXPIRY_CHECK_NS = 30 * SECOND
_LIST_FETCH_NS = 5 * SECOND  # between fetches of a revocation list from one peer
_WORTH_REDIALLING = {"silent", "not listening", "restarted"}


class PeerLinks:
    """Maintains a connection to each peer on one thread, which also runs the callbacks.

    In addition to the callbacks of :class:`edgesdk.cluster.transport.endpoint.Transport`:

    cancelled(number, token): the peer no longer waits for the group sent with that token.
    outdated(peer): the peer has a newer revocation list. Returns whether a fetch was started.
    tick(now_ns): called four times per second while there is traffic, and otherwise once.
    loop: run by this object's thread, and closed with it.
    hello: builds the hello for outgoing connections.
    source: the local address to dial from, or None for any.
    """

    def __init__(
        self,
        credentials: Credentials,
        address: Address,
        *,
        loop: SocketLoop,
        contexts: TlsContexts,
        hello: Callable[[], Hello],
        source: Address | None,
        limits: TransportLimits,
        received: Callable[[Peer, bytes], object],
        joined: Callable[[Peer], object],
        on_left: Callable[[Peer, str], object],
        timer: Callable[[int, int], int | None],
        cancelled: Callable[[int, bytes], object],
        outdated: Callable[[Peer], bool],
        tick: Callable[[int], object],
    ) -> None:
        self._credentials = credentials
        self._limits = limits
        self._on_received = received
        self._on_joined = joined
        self._on_left = on_left
        self._timer = timer
        self._on_cancelled = cancelled
        self._on_outdated = outdated
        self._incarnation = hello().incarnation
        self._loop = loop
        self._post = loop.post
        self._on_tick = tick
        self._woken = True
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="cluster", daemon=True)

        # Only the event loop modifies these. Other threads read single entries.
        self._peers: dict[int, PeerState] = {}
        self._links: dict[MessageLink, PeerState | None] = {}  # None: the link is ignored
        self._dialer = Dialer(
            contexts,
            hello,
            own=address,
            source=source,
            post=self._post,
            opened=self._on_port_open,
            connected=self._attach,
            failed=self._record_dial_failure,
        )

        self.duplicates = DuplicateWatch()
        self.old_nodes = OldNodes()
        self.departures: dict[str, PeerDeparture] = {}  # the latest of each peer
        self._totals: Counter[str] = Counter()
        now = time.monotonic_ns()
        self._next_tick_ns = now
        self._last_tick_ns = now
        self._next_expiry_check_ns = now

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Sends a goodbye to every peer. No callback runs afterwards. Idempotent."""
        if not self._ended.is_set():
            self._ended.set()
            self._loop.wake()
            if not self._thread.is_alive():
                self._send_goodbye()
            elif threading.current_thread() is not self._thread:
                self._thread.join(5)

    def add(self, connection: SecureConnection) -> None:
        if self._ended.is_set():
            connection.close()
        else:
            host = connection.address[0]
            port = connection.hello.port
            self._post(self._attach_incoming, connection, (host, port))

    def refused(self, address: Address, error: PeerError) -> None:
        self._post(partial(self._dialer.note, address, error, dialled=False))

    def refresh(self) -> None:
        """Disconnects revoked peers and announces the newer revocation list to the others."""
        self._post(self._refresh)

    def redial(self) -> None:
        """Opens a new connection to every peer, so that it sees this node's new certificate."""
        for peer in self.peers():
            self._post(self._dialer.schedule.replace, peer.address)
        self._post(self._dial_soon)

    def counters(self) -> Mapping[str, int]:
        """Returns cumulative message and byte counts, and the number of peers."""
        totals = Counter(self._totals)
        for link in list(self._links):
            totals.update(link.counts())
        totals["peers"] = len(self._peers)
        return totals

    def reach(
        self,
        host: str,
        port: int,
        *,
        forever: bool = False,
        node: str = "",
        remembered: bool = False,
    ) -> None:
        """Keeps dialing this address: indefinitely for a seed, or for 15 minutes for a hint.

        Host names are resolved on a separate thread. A seed's name is resolved again every 30 s
        because its address may change. *node* and *remembered* are as for ``DialSchedule.add``.
        """
        try:
            address = (str(ipaddress.ip_address(host)), port)
        except ValueError:
            ended = self._ended if forever else None
            resolve = partial(
                resolve_host, host, port, partial(self._post, self._add_address), ended
            )
            threading.Thread(target=resolve, daemon=True).start()
        else:
            self._post(self._add_address, address, forever, node, remembered)

    def send(self, number: int, data: bytes) -> bool:
        """Sends *data* to a peer without blocking. Returns False if the peer is unreachable,
        or may not have this kind of message.

        True does not guarantee delivery: messages are lost if the peer stops reading. Raises
        ValueError if *data* is longer than ``MAX_MESSAGE`` bytes.
        """
        if len(data) > MAX_MESSAGE:
            raise ValueError(f"a message of {len(data)} bytes exceeds the limit of {MAX_MESSAGE}")
        state = self._peers.get(number)
        if state is None or (data and not state.peer.exchanges(data[0])):
            return False
        state.used_ns = time.monotonic_ns()
        return self._write(state, data)

    def wake(self) -> None:
        self._woken = True
        self._loop.wake()

    def peers(self) -> list[Peer]:
        return [state.peer for state in list(self._peers.values())]

    def ping(self, number: int) -> float:
        """Pings a peer, unless it has yet to answer such a ping. Returns that one's age in s."""
        state = self._peers.get(number)
        if state is None:
            return float("inf")
        now = time.monotonic_ns()
        if state.probed_ns <= state.last_received_ns:
            state.probed_ns = now
            self._write(state, bytes([PING]))
        return (now - state.probed_ns) / SECOND

    def silent_s(self, node_id: str) -> float:
        """Returns the seconds since a connected peer's last message; 0 for any other node."""
        for state in list(self._peers.values()):
            if state.peer.node_id == node_id:
                return (time.monotonic_ns() - state.last_received_ns) / SECOND
        return 0.0

    def overdue(self) -> dict[str, float]:
        """Returns the peers that have not answered their regular ping, with the seconds since."""
        now = time.monotonic_ns()
        overdue = {}
        for state in list(self._peers.values()):
            if seconds := state.overdue_s(now, self._limits.keepalive_ns):
                overdue[state.peer.node_id] = seconds
        return overdue

    def failures(self) -> list[DialFailure]:
        """Returns the 256 most recent addresses whose last connection failed, with the cause."""
        return self._dialer.failures()

    def send_cancel(self, node_id: str, token: bytes) -> bool:
        """Notifies a peer that the call with *token* is cancelled. False if it is unreachable."""
        for state in list(self._peers.values()):
            if state.peer.node_id == node_id and self._write(state, bytes([CANCEL]) + token):
                return True
        return False

    def _write(self, state: PeerState, data: bytes) -> bool:
        try:
            link = state.links[-1]
        except IndexError:
            return False
        if not link.write(data):
            self._post(self._watch_writes, link)
        return True

    def _run(self) -> None:
        timer_ns: int | None = None
        while not self._ended.is_set():
            due_ns = self._next_tick_ns if timer_ns is None else min(self._next_tick_ns, timer_ns)
            wait_ns = 0 if self._woken else max(0, due_ns - time.monotonic_ns())
            ready = self._loop.wait(wait_ns / SECOND)
            if self._ended.is_set():
                break

            now = time.monotonic_ns()
            late_ns = now - due_ns
            if late_ns <= _STALL_NS:  # normal jitter: the selector has millisecond resolution
                late_ns = 0
            else:
                self._extend_timeouts(late_ns)

            if now >= min(self._next_tick_ns, self._last_tick_ns + _TICK_NS):
                # Reuse the same clock reading. If this thread stalls from here on, the next
                # iteration sees the delay and extends the peers' timeouts before checking them.
                self._call_guarded(self._tick, now)
            if self._woken or late_ns or (timer_ns is not None and now >= timer_ns):
                self._woken = False
                timer_ns = self._call_guarded(self._timer, now, late_ns)

            for key, mask in ready:
                self._call_guarded(key.data, mask)
            for call in self._loop.posted():
                self._call_guarded(call)
        self._send_goodbye()

    def _call_guarded(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a listener or a loop step, so that an error caused by one peer affects no others.

        A timer that failed is retried after one second.
        """
        try:
            return call(*arguments)
        except Exception:
            _log.exception("unexpected error in the cluster transport (a bug in edgesdk)")
            return time.monotonic_ns() + SECOND

    def _extend_timeouts(self, late_ns: int) -> None:
        """Extends all peers' timeouts by the duration of this node's own stall."""
        for state in self._peers.values():
            state.last_received_ns += late_ns
            state.used_ns += late_ns
            state.until_ns += late_ns

    def _send_goodbye(self) -> None:
        for link in list(self._links):
            link.write(bytes([BYE]))
            self._close(link)
        self._peers.clear()
        self._loop.close()

    def _add_address(
        self, address: Address, forever: bool = False, node: str = "", remembered: bool = False
    ) -> None:
        if address not in self._dialer.own:
            now = time.monotonic_ns()
            schedule = self._dialer.schedule
            schedule.add(address, now, forever=forever, node=node, remembered=remembered)
            self._dial_soon()

    def _dial_soon(self) -> None:
        self._next_tick_ns = min(self._next_tick_ns, time.monotonic_ns())

    def _connected(self) -> set[Address | str]:
        """Returns the names and addresses of the peers."""
        connected: set[Address | str] = set()
        for state in self._peers.values():
            connected.add(state.peer.node_id)
            connected.update(state.addresses)
        return connected

    def _on_port_open(self, address: Address) -> None:
        """Extends the reconnect deadline of a peer whose port still accepts connections."""
        for state in self._peers.values():
            if state.peer.address == address and not state.links:
                state.until_ns = max(state.until_ns, state.broken_ns + _LISTENING_NS)

    def _record_dial_failure(self, address: Address, error: PeerError) -> bool:
        """Records a failed attempt to dial *address*, and returns whether it was the first."""
        is_first = self._dialer.note(address, error, dialled=True)
        if isinstance(error, OldRelease):
            self.old_nodes.note(error)
        self._dial_soon()
        now = time.monotonic_ns()
        for state in list(self._peers.values()):
            if state.peer.address == address and not state.links:
                if error.cause in ("not listening", "removed", "expired", "old release"):
                    self._leave(state, error.cause)
                else:
                    state.dial_ns = now + max(_REDIAL_NS, (now - state.broken_ns) // 4)
                    self._next_tick_ns = min(self._next_tick_ns, state.dial_ns)
        return is_first

    def _attach_incoming(self, connection: SecureConnection, address: Address) -> None:
        peer_count = len(self._peers)
        self._attach(connection, address)
        if len(self._peers) > peer_count:
            self._dialer.schedule.arrived(time.monotonic_ns())

    def _attach(self, connection: SecureConnection, address: Address) -> None:
        """Adds a new *connection*, whose node listens at *address*, to the state of its peer."""
        now = time.monotonic_ns()
        subject = connection.subject
        hello = connection.hello
        link = MessageLink(connection, now)
        self._dial_soon()
        if subject.number == self._credentials.number:
            self._met_itself(link, address)
            return
        revocations = self._credentials.revocations
        if subject.role != "node" or revocations.revoked(connection.certificate.serial_number):
            link.write(bytes([BYE]))
            link.close()
            return

        peer = Peer(
            number=subject.number,
            node_id=subject.node_id,
            site=hello.site,
            address=address,
            version=hello.version,
            expires=connection.certificate.not_valid_after_utc,
            incarnation=hello.incarnation,
            serial=connection.certificate.serial_number,
            calls=hello.calls,
            is_restricted=subject.is_restricted,
        )

        self._loop.add(link.sock, partial(self._on_ready, link))
        self._dialer.reached(address, now)
        self.old_nodes.forget(peer.number)

        state = self._peers.get(peer.number)
        if state is None or state.peer.incarnation == peer.incarnation:
            self._add_link(link, peer, state, now)
            return

        # The handshake of a replaced process may finish after its standby link has closed.
        was_replaced = peer.incarnation == state.replaced_incarnation
        if was_replaced or self.duplicates.holds(peer.number, peer.incarnation):
            self._links[link] = None
            self.duplicates.hold(link, address, now)
            return

        self._retire_process(state, address, now)
        self._add_link(link, peer, None, now)
        if successor := self._peers.get(peer.number):  # unless it has left at once
            successor.replaced_incarnation = state.peer.incarnation

    def _retire_process(self, state: PeerState, new_address: Address, now: int) -> None:
        """Removes a peer that has restarted, and ignores what its previous process still sends."""
        for link in state.links:
            self._links[link] = None
            if state.peer.address != new_address:
                self.duplicates.hold(link, state.peer.address, now)
        state.links.clear()
        self._leave(state, "restarted")

    def _add_link(self, link: MessageLink, peer: Peer, state: PeerState | None, now: int) -> None:
        """Makes *link* the newest link of *peer*, whose *state* is None if it is new."""
        hello = link.connection.hello
        address = peer.address
        is_news = state is None
        if state is None:
            self._make_room()
            state = self._peers[peer.number] = PeerState(peer, [], now, now, hello.revocations)
        elif state.links:
            peer = replace(peer, address=state.peer.address)
        elif address not in state.addresses:  # it has moved
            state.addresses.clear()
        state.addresses.add(address)

        # Announce a peer that is back after a silence, so that it gets offers immediately.
        is_news = is_news or peer != state.peer or state.is_unheard(now)
        state.peer = peer
        state.last_received_ns = now
        state.revocations = max(state.revocations, hello.revocations)
        self._links[link] = state
        state.links.append(link)

        if is_news:
            self._call_guarded(self._on_joined, peer)
        self._next_tick_ns = min(self._next_tick_ns, now + _BUSY_TICK_NS)
        self._on_ready(link)  # messages may have arrived together with the hello

    def _met_itself(self, link: MessageLink, address: Address) -> None:
        link.close()
        if link.connection.hello.incarnation == self._incarnation:
            self._dialer.own.add(address)
            self._dialer.schedule.forget(address)
            return
        message = f"{address[0]}:{address[1]} uses this node's bundle: each node needs its own"
        own = self._credentials
        now = time.monotonic_ns()
        self.duplicates.met_own(Duplicate(own.node_id, own.number, address), now)
        self._dialer.schedule.add(address, now)  # to notice when it is gone
        if self._record_dial_failure(address, PeerError(message, cause="identity")):
            _log.warning("%s", message)

    def _handle_ignored_message(self, link: MessageLink, message: bytes) -> None:
        """Tells two machines with one identity about each other; each verifies it by dialing."""
        duplicate = self.duplicates.take(link, message, time.monotonic_ns())
        if duplicate is not None and (state := self._peers.get(duplicate.number)) is not None:
            link.write(bytes([DUPLICATE]) + pack_address(state.peer.address))
            self._write(state, bytes([DUPLICATE]) + pack_address(duplicate.address))

    def _make_room(self) -> None:
        while len(self._peers) >= self._limits.max_peers:
            oldest = min(self._peers.values(), key=lambda state: state.used_ns)
            self._leave(oldest, "evicted", bye=True)

    def _watch_writes(self, link: MessageLink) -> None:
        """Calls :meth:`_on_ready` once *link* is writable again."""
        if link in self._links:
            self._loop.watch_writes(link.sock, True)

    def _on_ready(self, link: MessageLink, mask: int = selectors.EVENT_READ) -> None:
        if link not in self._links:
            return
        if mask & selectors.EVENT_WRITE and link.flush():
            self._loop.watch_writes(link.sock, False)
        try:
            messages, has_ended = link.read()
        except MalformedMessage as error:
            self._totals["malformed"] += 1
            _log.info("%s: %s", link.connection.subject.node_id, error)
            messages = []
            has_ended = True
        state = self._links[link]
        if messages and state is not None:
            state.last_received_ns = time.monotonic_ns()
        for message in messages:
            # A callback or a goodbye may have closed the link in the meantime.
            state = self._links.get(link)
            if state is not None and message:
                self._handle_message(state, message)
            elif message:
                self._handle_ignored_message(link, message)
        if has_ended:
            self._on_connection_lost(link)

    def _handle_message(self, state: PeerState, message: bytes) -> None:
        kind = message[0]
        if kind < PING:
            state.used_ns = state.last_received_ns
            if state.peer.exchanges(kind):
                self._call_guarded(self._on_received, state.peer, message)
        elif kind == PING:
            self._write(state, bytes([PONG]))
        elif kind == BYE:
            self._leave(state, "closed")
        elif kind == CANCEL:
            self._on_cancelled(state.peer.number, message[1:])
        elif kind == DUPLICATE and (address := unpack_address(message[1:])) is not None:
            self._add_address(address)
        elif kind == REVOCATIONS and len(message) >= 1 + _NUMBER.size:
            state.revocations = _NUMBER.unpack_from(message, 1)[0]
            state.list_ns = 0
            self._check_revocation_lists()

    def _on_connection_lost(self, link: MessageLink) -> None:
        """Handles a connection that ended without a goodbye.

        The cause may be a forged reset, a network change or the peer's exit. Redialing shows which.
        """
        state = self._links.get(link)
        self._close(link)
        if state is None or link not in state.links:
            return
        state.links.remove(link)
        if not state.links:
            now = time.monotonic_ns()
            state.broken_ns = now
            state.until_ns = now + _BROKEN_NS
            state.dial_ns = now + _REDIAL_NS
            self._next_tick_ns = min(self._next_tick_ns, state.dial_ns)
            self._dialer.dial(state.peer.address, now)

    def _close(self, link: MessageLink) -> None:
        self.duplicates.forget(link)
        if link in self._links:
            del self._links[link]
            self._loop.remove(link.sock)
            self._totals.update(link.counts())
        link.close()

    def _leave(self, state: PeerState, reason: str, *, bye: bool = False) -> None:
        if self._peers.get(state.peer.number) is not state:
            return
        del self._peers[state.peer.number]
        now = time.monotonic_ns()
        self.departures[state.peer.node_id] = PeerDeparture(
            (now - state.last_received_ns) / SECOND,
            state.overdue_s(now, self._limits.keepalive_ns),
            is_orderly=reason == "closed",
        )

        for link in state.links:
            if bye:
                link.write(bytes([BYE]))
            self._close(link)
        state.links.clear()
        if reason != "restarted":  # a duplicate on standby redials, and takes the peer's place
            for link in self.duplicates.links_of(state.peer.number):
                self._close(link)
        if reason in _WORTH_REDIALLING:
            # If it has restarted at another address, another node may have its former lease.
            node = "" if reason == "restarted" else state.peer.node_id
            self._dialer.schedule.add(state.peer.address, time.monotonic_ns(), node=node)
        self._call_guarded(self._on_left, state.peer, reason)

    def _refresh(self) -> None:
        """Disconnects newly revoked peers and announces the revocation list to the others."""
        announcement = bytes([REVOCATIONS]) + _NUMBER.pack(self._credentials.revocations.number)
        for state in list(self._peers.values()):
            serials = [link.connection.certificate.serial_number for link in state.links]
            if any(map(self._credentials.revocations.revoked, serials)):
                self._leave(state, "removed")
            else:
                self._write(state, announcement)

    def _check_revocation_lists(self) -> None:
        """Reports a peer that has a newer revocation list."""
        now = time.monotonic_ns()
        for state in self._peers.values():
            is_newer = state.revocations > self._credentials.revocations.number
            if is_newer and now >= state.list_ns and self._on_outdated(state.peer):
                # The fetch may fail, or the claim may be false.
                state.list_ns = now + _LIST_FETCH_NS
                return

    def _tick(self, now: int) -> None:
        is_busy = False
        for state in list(self._peers.values()):
            if self._check_liveness(state, now):
                is_busy = True
        for link in self.duplicates.poll(now):
            self._close(link)
        self._on_tick(now)
        self._dialer.dial_due(now, self._connected(), len(self._peers))
        self._check_revocation_lists()

        if now >= self._next_expiry_check_ns:
            self._next_expiry_check_ns = now + _EXPIRY_CHECK_NS
            self._remove_expired_peers()

        self._last_tick_ns = now
        idle_ns = max(_TICK_NS, min(_IDLE_TICK_NS, self._limits.keepalive_ns // 4))
        next_tick_ns = now + (_BUSY_TICK_NS if is_busy else idle_ns)
        dial_ns = self._dialer.schedule.next_ns()
        if dial_ns is not None:
            next_tick_ns = min(next_tick_ns, max(dial_ns, now + MILLISECOND))
        self._next_tick_ns = next_tick_ns

    def _remove_expired_peers(self) -> None:
        utc_now = datetime.now(timezone.utc)
        expired = [state for state in self._peers.values() if state.peer.expires < utc_now]
        for state in expired:
            self._leave(state, "expired")

    def _check_liveness(self, state: PeerState, now: int) -> bool:
        """Checks whether a peer is alive, and returns whether to check again soon."""
        if not state.links:
            if now >= state.until_ns:
                self._leave(state, "silent")
            elif now >= state.dial_ns:
                state.dial_ns = now + _SECOND_DIAL_NS
                self._dialer.dial(state.peer.address, now)
            return True

        limits = self._limits
        quiet_ns = now - state.last_received_ns
        # A timeout that became shorter during a silence could end before any ping.
        if quiet_ns <= limits.keepalive_ns:
            is_idle = now - state.used_ns > limits.idle_ns
            state.timeout_factor = timeout_factor(len(self._peers), is_idle=is_idle)
        if quiet_ns > limits.silence_ns * state.timeout_factor:
            self._leave(state, "silent")
            return False

        keepalive_ns = limits.keepalive_ns * state.timeout_factor
        if quiet_ns > keepalive_ns and now - state.pinged_ns > keepalive_ns / 4:
            state.pinged_ns = now
            self._write(state, bytes([PING]))
        if now >= state.dial_ns and state.is_unheard(now):
            self._bypass_stuck_link(state, now)
        self._close_spare_links(state, now)
        return False

    def _bypass_stuck_link(self, state: PeerState, now: int) -> None:
        """Dials a second connection if TCP keeps retransmitting on the first."""
        link = state.links[-1]
        interval_ns = _SECOND_DIAL_NS * max(1, len(self._peers) // _PEERS_PER_SECOND_DIAL)
        state.dial_ns = now + interval_ns
        is_young = now - link.opened_ns <= _YOUNG_LINK_NS
        is_stuck = not is_young and link.connection.retransmits() >= STUCK_RETRANSMITS
        if is_stuck and self._dialer.schedule.has_free_slot(now):
            self._dialer.dial(state.peer.address, now, _SECOND_DIAL_NS / SECOND)

    def _close_spare_links(self, state: PeerState, now: int) -> None:
        """Closes all links but the newest. Of two nodes, the one with the higher number does so."""
        if (
            len(state.links) > 1
            and now - state.links[-1].opened_ns > _SPARE_LINK_NS
            and self._credentials.number > state.peer.number
        ):
            spare_links = state.links[:-1]
            del state.links[:-1]
            for link in spare_links:
                self._close(link)
