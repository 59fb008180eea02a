"""Discovers nodes on the LAN with multicast DNS.

A discovered address is only a hint: membership is decided by certificates.

A node announces ``_edgesdk._tcp``. Its TXT record contains the version, node id, cluster
fingerprint and port, but never load, models or secrets. Multicast DNS does not detect crashes. The
library does not detect address changes either, so this module monitors the local addresses and
restarts it when they change. It also stops querying after 14 s, so this module repeats the query.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
import select
import socket
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from edgesdk.cluster.addresses import addresses_to_use, local_networks, nearest_first
from edgesdk.cluster.interfaces import (
    choose_for_multicast,
    is_virtual,
    local_interfaces,
    membership_limit,
)
from edgesdk.cluster.pki.credentials import NODE_ID, Credentials
from edgesdk.support.background import BackgroundLoop, loop_time

if TYPE_CHECKING:
    from zeroconf import ServiceInfo, Zeroconf


SERVICE = "_edgesdk._tcp.local."
_MAX_KNOWN = 2048
_MAX_FOREIGN_NODES = 64
_MAX_PENDING = 256  # lookups in progress
_MAX_ADDRESSES_READ = 64  # per announcement
_MAX_ADDRESSES_KEPT = 16
_LOOKUP_ATTEMPTS = 3
_LOOKUP_TIMEOUT_MS = 3000
_POLL_SECONDS = 1.0
_REMIND_POLLS = 15  # after this many polls, the query is repeated and known nodes are reported
_QUERYING_NODES = 4  # in each such round; everyone parses each query, and hears the responses
_DNS_QUERY = 0  # RFC 1035: the flags of a query, and the numbers of PTR and IN
_DNS_POINTER = 12
_DNS_INTERNET = 1
_LINK_AND_ADDRESS_EVENTS = 0x1 | 0x10  # rtnetlink(7): RTMGRP_LINK and RTMGRP_IPV4_IFADDR
_OMITTED = (
    "discovery uses %d of this machine's %d addresses, and none of %s. Nodes and clients there "
    "need seeds, unless [cluster] listen names their address"
)


_Bindings = tuple[tuple[str, int], ...]  # addresses, and the numbers of their interfaces

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DiscoveredNode:
    """A node's unverified announcement.

    *cluster* is the first 16 digits of its cluster's fingerprint. *addresses* are sorted best
    first. *has_authority* is true if it renews certificates.
    """

    cluster: str
    node_id: str
    port: int
    version: str
    addresses: tuple[str, ...] = ()
    has_authority: bool = False


class Discovery:
    """Announces this node and discovers the others of its cluster, on background threads.

    *listen* and *port* are the transport's address. With *port* None, the node only browses.
    *on_discovered* is called on any of these threads for each discovered node, and again every 15 s
    because a lost peer may be back. Callers should ignore nodes that are already connected. It is
    also called if another machine announces this node's id. Without *credentials*, all nodes are
    foreign nodes.
    """

    def __init__(
        self,
        credentials: Credentials | None,
        listen: str,
        port: int | None,
        *,
        on_discovered: Callable[[DiscoveredNode], None],
        version: str = "",
        poll_seconds: float = _POLL_SECONDS,
    ) -> None:
        self.has_authority = False
        """Set before :meth:`start` on a node that renews certificates."""
        self._credentials = credentials
        self._listen = listen
        self._port = port
        self._on_discovered = on_discovered
        self._version = version
        self._poll_seconds = poll_seconds
        self._nodes: dict[str, DiscoveredNode] = {}
        self._foreign_nodes: dict[tuple[str, str], DiscoveredNode] = {}
        self._lock = threading.Lock()
        self._session: _Session | None = None
        self._bindings: _Bindings = ()
        self._last_failure = ""
        self._remind_at_s = loop_time() + _REMIND_POLLS * poll_seconds
        # The pause also lets a burst of changes cause one restart.
        self._loop = BackgroundLoop("discovery", self._poll, poll_seconds, on_stop=self._stop)
        self._changes: _AddressChanges | None = None

    def start(self) -> None:
        with suppress(OSError):  # without netlink, the addresses are polled
            self._changes = _AddressChanges()
        self._loop.start()

    def close(self) -> None:
        self._loop.stop()
        if self._changes is not None:
            self._changes.interrupt()
        self._loop.join(5)

    def members(self) -> list[DiscoveredNode]:
        with self._lock:
            return list(self._nodes.values())

    def foreign_nodes(self) -> list[DiscoveredNode]:
        """Returns the nodes of other clusters that were seen, at most 64."""
        with self._lock:
            return list(self._foreign_nodes.values())

    def _poll(self) -> None:
        if self._changes is not None and self._bindings:
            self._changes.wait(self._remind_at_s - loop_time())
        if self._loop.is_stopped:
            return

        self._bindings = self._follow_addresses(self._bindings)
        if loop_time() >= self._remind_at_s:
            self._remind_at_s = loop_time() + _REMIND_POLLS * self._poll_seconds
            has_turn = random.random() * len(self._nodes) < _QUERYING_NODES  # noqa: S311
            if self._session is not None and has_turn:
                self._session.query()
            for node in self.members():
                self._notify(node)

    def _follow_addresses(self, bindings: _Bindings) -> _Bindings:
        """Restarts the library if the addresses differ from *bindings*; returns those used now."""
        try:
            networks = local_networks()
            usable = local_interfaces(addresses_to_use(self._listen, networks))
        except OSError as error:
            log.warning("discovery cannot read this machine's addresses: %s", error)
            return bindings

        interface_numbers = {str(network.ip): number for network, number in networks.items()}
        chosen, omitted = choose_for_multicast(usable, membership_limit())
        current = tuple((address, interface_numbers.get(address, 0)) for address in sorted(chosen))
        if current == bindings:
            return bindings

        if omitted:
            level = logging.INFO if all(map(is_virtual, omitted)) else logging.WARNING
            names = ", ".join(sorted({interface.name for interface in omitted}))
            log.log(level, _OMITTED, len(chosen), len(usable), names)

        self._end_session()
        addresses = tuple(address for address, _ in current)
        try:
            if current:
                self._session = _Session(self, addresses)
            return current
        except Exception as error:
            message = f"{', '.join(addresses)}: {error}"
            if message != self._last_failure:  # retried at every poll
                log.warning("discovery is unavailable on %s; use [cluster] seeds instead", message)
            self._last_failure = message
            return ()

    def _stop(self) -> None:
        self._end_session()
        if self._changes is not None:
            self._changes.close()

    def _end_session(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None

    def announcement(self, addresses: tuple[str, ...]) -> ServiceInfo | None:
        """Returns this node's service record, or None if it only browses."""
        from zeroconf import ServiceInfo

        if self._port is None or self._credentials is None:
            return None
        node_id = self._credentials.node_id
        cluster = self._credentials.fingerprint
        properties = {
            "v": self._version[:32],
            "id": node_id,
            "cl": cluster[:16],
            "cp": str(self._port),
        }
        if self.has_authority:
            properties["ca"] = "1"
        # Two clusters of one LAN may use one node id: the instance's name keeps them apart.
        name = f"{node_id[:54]}-{cluster[:8]}.{SERVICE}"
        return ServiceInfo(
            SERVICE, name, port=self._port, parsed_addresses=list(addresses), properties=properties
        )

    def add_service(self, properties: Mapping[bytes, bytes | None], addresses: list[str]) -> None:
        """Takes a resolved service; ignores malformed records and this node itself."""
        record = read_txt(properties)
        if record is None:
            return

        networks = local_networks()
        nearest = nearest_first(addresses[:_MAX_ADDRESSES_READ], networks)
        node = replace(record, addresses=tuple(nearest[:_MAX_ADDRESSES_KEPT]))
        if self._credentials is None or record.cluster != self._credentials.fingerprint[:16]:
            with self._lock:
                if len(self._foreign_nodes) < _MAX_FOREIGN_NODES:
                    self._foreign_nodes[record.cluster, record.node_id] = node
            return

        if not node.addresses:
            return
        if record.node_id == self._credentials.node_id:
            is_here = {str(network.ip) for network in networks}.issuperset(node.addresses)
            if not is_here or self._port not in (None, node.port):  # another node has this id
                self._notify(node)
            return

        with self._lock:
            if node.node_id not in self._nodes and len(self._nodes) >= _MAX_KNOWN:
                return
            self._nodes[node.node_id] = node
        self._notify(node)

    def _notify(self, node: DiscoveredNode) -> None:
        try:
            self._on_discovered(node)
        except Exception:
            log.exception("the discovery listener failed")


class _Session:
    """Runs the library on one set of addresses."""

    def __init__(self, owner: Discovery, addresses: tuple[str, ...]) -> None:
        from zeroconf import IPVersion, ServiceBrowser, Zeroconf

        self._owner = owner
        # It logs tracebacks for sockets whose address disappeared, which this module handles.
        logging.getLogger("zeroconf").setLevel(logging.CRITICAL)
        self._pending: dict[str, bool] = {}  # names being resolved -> whether they changed since
        self._zeroconf = Zeroconf(interfaces=list(addresses), ip_version=IPVersion.V4Only)
        try:
            announcement = owner.announcement(addresses)
            if announcement is not None:
                self._spawn(self._announce(announcement))
            ServiceBrowser(self._zeroconf, SERVICE, handlers=[self._on_service_change])
        except BaseException:
            self._zeroconf.close()
            raise

    def close(self) -> None:
        try:
            self._zeroconf.close()
        except Exception as error:
            log.debug("error while stopping discovery: %s", error)

    def query(self) -> None:
        """Asks for the nodes that are not known yet; the others stay silent (RFC 6762, 7.1).

        No local event shows that a switch has begun to forward, or that a distant one is back.
        """
        self._spawn(self._query())

    async def _query(self) -> None:
        from zeroconf import DNSOutgoing, DNSQuestion, current_time_millis  # type: ignore[attr-defined]

        now_ms = current_time_millis()
        query = DNSOutgoing(_DNS_QUERY)
        query.add_question(DNSQuestion(SERVICE, _DNS_POINTER, _DNS_INTERNET))
        for known in self._zeroconf.cache.get_all_by_details(SERVICE, _DNS_POINTER, _DNS_INTERNET):
            if not known.is_stale(now_ms):
                query.add_answer_at_time(known, now_ms)
        self._zeroconf.async_send(query)

    def _on_service_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: Any
    ) -> None:
        """Handles a change that the library reports, on its event loop.

        Added and Updated come in pairs, and one lookup serves both.
        """
        from zeroconf import ServiceStateChange

        if state_change is ServiceStateChange.Removed:
            return
        if name in self._pending:
            self._pending[name] = True
        elif len(self._pending) < _MAX_PENDING:
            self._pending[name] = False
            self._spawn(self._resolve(name))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        loop = self._zeroconf.loop
        assert loop is not None
        asyncio.run_coroutine_threadsafe(work, loop)

    async def _announce(self, announcement: ServiceInfo) -> None:
        """Announces this node three times within half a second, in the background.

        The usual 250 ms probe for name conflicts is skipped, because names include the cluster's
        fingerprint.
        """
        try:
            broadcasts = await self._zeroconf.async_register_service(
                announcement, cooperating_responders=True
            )
            await broadcasts
        except Exception as error:
            log.warning(
                "other nodes cannot discover this node: %s; use [cluster] seeds instead", error
            )

    async def _resolve(self, name: str) -> None:
        from zeroconf import IPVersion
        from zeroconf.asyncio import AsyncServiceInfo

        try:
            for _ in range(_LOOKUP_ATTEMPTS):
                self._pending[name] = False
                info = AsyncServiceInfo(SERVICE, name)
                if await info.async_request(self._zeroconf, _LOOKUP_TIMEOUT_MS):
                    self._owner.add_service(
                        info.properties, info.parsed_addresses(IPVersion.V4Only)
                    )
                if not self._pending[name]:
                    break
        except Exception as error:
            log.debug("discovery of %r: %s", name[:80], error)
        finally:
            self._pending.pop(name, None)


def read_txt(properties: Mapping[bytes, bytes | None]) -> DiscoveredNode | None:
    """Reads a TXT record; None if it is malformed."""
    try:
        fields = [(properties.get(key) or b"").decode() for key in (b"cl", b"id", b"cp", b"v")]
    except UnicodeDecodeError:
        return None
    cluster, node_id, port, version = fields
    if re.fullmatch(r"[0-9a-f]{16}", cluster) is None or NODE_ID.fullmatch(node_id) is None:
        return None
    if re.fullmatch(r"[0-9]{1,5}", port) is None or not 0 < int(port) < 65536:
        return None
    return DiscoveredNode(
        cluster, node_id, int(port), version[:32], has_authority=b"ca" in properties
    )


def browse(
    credentials: Credentials | None, seconds: float
) -> tuple[list[DiscoveredNode], list[DiscoveredNode]]:
    """Browses for *seconds*. Returns the nodes of this cluster, and those of other clusters."""
    discovery = Discovery(credentials, "0.0.0.0", None, on_discovered=lambda node: None)  # noqa: S104
    discovery.start()
    threading.Event().wait(seconds)
    discovery.close()
    return discovery.members(), discovery.foreign_nodes()


class _AddressChanges:
    """Waits for a change of this machine's interfaces. Raises OSError if that is denied."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        try:
            self._socket.bind((0, _LINK_AND_ADDRESS_EVENTS))
            self._interrupter, self._interrupted = socket.socketpair()
        except OSError:
            self._socket.close()
            raise

    def wait(self, seconds: float) -> None:
        events = select.poll()
        for source in (self._socket, self._interrupted):
            events.register(source, select.POLLIN)
        events.poll(max(0.0, seconds) * 1000)
        with suppress(OSError):  # it is empty, or has overflowed
            while self._socket.recv(65536, socket.MSG_DONTWAIT):
                pass

    def interrupt(self) -> None:
        """Ends this and every later :meth:`wait`, from any thread."""
        self._interrupter.close()

    def close(self) -> None:
        for end in (self._socket, self._interrupter, self._interrupted):
            end.close()
