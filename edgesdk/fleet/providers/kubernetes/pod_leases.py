"""Renews the leases of a fleet's agents, without the Kubernetes API."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from edgesdk.cluster.enrolment.lease import LeaseReply, LeaseRequest
from edgesdk.errors import EdgeError, PeerError
from edgesdk.fleet.providers.interface import Host
from edgesdk.fleet.providers.kubernetes.pod_authority import PodAuthority
from edgesdk.support.node_requests import fan_out

log = logging.getLogger(__name__)

AskPod = Callable[[Host, Any], Any]
"""Sends a ``lease`` request to a host's agent, and to no other that has taken over its address."""

_PEERS_PER_AGENT = 3  # agents learn of the others from these
_MAX_RELEASE_ATTEMPTS = 3


@dataclass(slots=True)
class _Contact:
    """What an agent was last sent, and when."""

    host: Host
    sent_s: float = -math.inf
    last_request: LeaseRequest = LeaseRequest()  # noqa: RUF009 (frozen)
    leaves_s: float = math.inf  # see PodLeases.leaves_s
    release_attempts: int = 0


class PodLeases:
    """Contacts each agent every *every_s* seconds, with what it lacks: peers, the revocation list
    and a renewed certificate. *changed* is called when an agent turns out to be leaving.

    :meth:`renew` is called by one thread; the other methods are thread-safe.
    """

    def __init__(
        self, authority: PodAuthority, ask: AskPod, every_s: float, changed: Callable[[], object]
    ) -> None:
        self._authority = authority
        self._ask = ask
        self._every_s = every_s
        self._on_change = changed
        self._contacts: dict[str, _Contact] = {}

    def leaves_s(self, machine: str) -> float:
        """Returns when the agent said that it exits, on the monotonic clock; infinity if never."""
        contact = self._contacts.get(machine)
        return math.inf if contact is None else contact.leaves_s

    def release(self, host: Host) -> bool:
        """Tells an agent to exit; returns whether it answered."""
        try:
            self._ask(host, {"release": True})
        except EdgeError:
            return False
        return True

    def renew(self, hosts: Mapping[str, Host]) -> None:
        """Renews the leases that are due, and releases agents that are no longer among *hosts*.

        The agent of a pod that was deleted by force may otherwise run on for its grace period.
        """
        live_hosts = [hosts[name] for name in sorted(hosts) if hosts[name].live_address]
        revoked = self._authority.revoked_der
        now_s = time.monotonic()
        peers: dict[str, tuple[tuple[str, int], ...]] = {}
        for index, host in enumerate(live_hosts):
            self._contacts.setdefault(host.id, _Contact(host)).host = host
            predecessors = live_hosts[max(0, index - _PEERS_PER_AGENT) : index]
            peers[host.id] = tuple(peer.address for peer in predecessors if peer.address)

        def contact(host: Host) -> None:
            lease = self._contacts[host.id]
            if host.id in peers:
                self._renew(lease, peers[host.id], revoked)
                return
            lease.release_attempts += 1
            if self.release(host) or lease.release_attempts >= _MAX_RELEASE_ATTEMPTS:
                del self._contacts[host.id]

        due = [
            lease.host
            for name, lease in self._contacts.items()
            if name not in peers or now_s - lease.sent_s >= self._every_s
        ]
        fan_out(contact, due)

    def _renew(self, lease: _Contact, peers: tuple[tuple[str, int], ...], revoked: bytes) -> None:
        request_s = time.monotonic()
        lease.sent_s = request_s
        try:
            certificates = self._authority.renewal(lease.host.id)
        except EdgeError as error:
            log.warning("the certificate of %s cannot be renewed: %s", lease.host.id, error)
            certificates = b""

        full_request = LeaseRequest(peers=peers, revoked=revoked, certificates=certificates)
        old_fields = msgspec.structs.asdict(lease.last_request)
        new_fields = msgspec.structs.asdict(full_request)
        changes = {name: value for name, value in new_fields.items() if value != old_fields[name]}
        try:
            reply = msgspec.convert(self._ask(lease.host, changes), LeaseReply)
        except (EdgeError, msgspec.ValidationError) as error:
            # The fleet's own checks report an agent that does not respond.
            is_refused = not isinstance(error, PeerError) or error.cause == "refused"
            level = logging.WARNING if is_refused else logging.DEBUG
            log.log(level, "the lease of %s was not renewed: %s", lease.host.id, error)
            return

        lease.last_request = full_request
        if reply.leaves_in_s is not None:
            lease.leaves_s = request_s + reply.leaves_in_s
            self._on_change()
