"""The request by which a manager keeps an agent that it started running and certified."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from cryptography import x509

from edgesdk.cluster.pki.certificates import make_bundle
from edgesdk.cluster.pki.credentials import Credentials, write_whole
from edgesdk.errors import MalformedMessage
from edgesdk.support.files import write_atomically
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.runtime.lease import ManagerLease

_Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]

PAID_UNTIL_FILE = "paid-until"
"""Is in a cloud instance's state folder, and has the Unix time at which it must power off."""
_POWER_OFF_S = 120  # the file is read each minute, and a shutdown takes its time
_MAX_PAID_S = 1e10


def paid_until_text(paid_for_s: float) -> str:
    """Returns the content of :data:`PAID_UNTIL_FILE` for a machine that is paid for that long."""
    return f"{int(time.time() + min(paid_for_s, _MAX_PAID_S)) - _POWER_OFF_S}\n"


class LeaseRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Renews an agent's lease.

    release: the manager needs nothing more from the agent, which exits if it was started with a
        lease.
    peers: addresses of other nodes to connect to.
    revoked: a newer revocation list, in DER.
    certificates: a new certificate for the agent's present key, then the CA's, in PEM.
    paid_for_s: for how long the budget pays for its machine. A cloud instance then powers off.
    """

    release: bool = False
    peers: Annotated[tuple[tuple[str, _Port], ...], msgspec.Meta(max_length=8)] = ()
    revoked: bytes = b""
    certificates: bytes = b""
    paid_for_s: Annotated[float, msgspec.Meta(ge=0)] | None = None


class LeaseReply(msgspec.Struct, frozen=True, kw_only=True):
    """*leaves_in_s* is the time until a draining agent exits; None if it is not draining.

    *undelivered* counts the records that wait in the outboxes of its applications' own sinks.
    """

    leaves_in_s: float | None = None
    undelivered: int = 0


LEASE = NodeRequest[LeaseRequest, LeaseReply](
    "lease", LeaseReply, timeout_s=2.0, body_type=LeaseRequest, malformed="malformed lease request"
)


def lease_verbs(
    lease: ManagerLease,
    credentials: Credentials,
    reach: Callable[[str, int], object],
    state: Path,
    undelivered: Callable[[], int] = lambda: 0,
) -> dict[str, Verb]:
    """Returns the verb that answers a :class:`LeaseRequest`. *reach* dials a host and port, and
    *state* is the node's folder."""

    def answer(caller: str, request: LeaseRequest) -> LeaseReply:
        reply = LeaseReply(
            leaves_in_s=lease.renew(release=request.release), undelivered=undelivered()
        )
        for host, port in request.peers:
            reach(host, port)
        if request.certificates:
            _install(credentials, request.certificates)
        if request.revoked:
            credentials.revocations.offer(request.revoked)
        if request.paid_for_s is not None:
            text = paid_until_text(request.paid_for_s)
            write_atomically(state / PAID_UNTIL_FILE, text.encode(), durable=True)
        return reply

    return LEASE.serve(answer)


def _install(credentials: Credentials, certificates: bytes) -> None:
    """Switches to a renewed certificate and saves it. Raises EdgeError if it is another node's."""
    assert credentials.path is not None
    try:
        issued, authority = x509.load_pem_x509_certificates(certificates)
    except ValueError as error:
        raise MalformedMessage(f"expected a node's certificate and the CA's: {error}") from None
    if issued != credentials.certificate:
        bundle = make_bundle(issued, credentials.key, authority, credentials.revocations.current)
        credentials.adopt(Credentials.parse(bundle, credentials.path))
        write_whole(credentials.path.resolve(), bundle, replace=True)
