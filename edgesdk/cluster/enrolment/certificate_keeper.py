"""Keeps a running node's certificate valid, and reports what needs an administrator."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.cluster.addresses import format_address, parse_address
from edgesdk.cluster.enrolment.renewal import answer_renewal, request_renewal
from edgesdk.cluster.pki.credentials import (
    MAX_BUNDLE_BYTES,
    WARN_BEFORE,
    CertificateSubject,
    Credentials,
    certificate_problem,
    is_mounted,
    read_bounded,
    renewal_advice,
    write_whole,
)
from edgesdk.cluster.pki.renewal_policy import OnlineAuthority, is_due
from edgesdk.errors import BundleError, EdgeError, PeerError
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.backoff import Backoff
from edgesdk.support.problems import NodeProblem
from edgesdk.support.snapshot import MembershipView

if TYPE_CHECKING:
    from edgesdk.cluster.discovery import DiscoveredNode, Discovery
    from edgesdk.cluster.transport.connection import Address
    from edgesdk.cluster.transport.endpoint import DialFailure, Peer, Transport

log = logging.getLogger(__name__)

_PERIOD_S = 1.0
_FIRST_RETRY_S = 1.0
_URGENT_RETRY_S = 15.0
_RETRY_S = 3600.0
_UPKEEP_S = 60.0  # the interval of the CA's maintenance
_GRACE_S = 10.0  # for a peer to renew its certificate, before a warning
_RECENT_NS = 45_000_000_000  # longer than the pause between attempts to dial a seed
_MAX_CLOCK_SKEW = timedelta(hours=12)
# A clock before the start of the CA is usually about to be corrected by NTP. If it persists and is
# plausible, the CA was created while the clock was ahead.
_SETTLE_S = 600.0
_EARLIEST_PLAUSIBLE_TIME = datetime(2025, 1, 1, tzinfo=timezone.utc)
_MAX_ASKED = 8
_REJECTIONS = ("expired", "clock", "removed")


class CertificateKeeper:
    """Renews *credentials* in place, and loads a bundle that an administrator has replaced.

    Any node asks its cluster for a renewal; only a node with the CA's folder, *authority*, grants
    one. No failure here stops the node. :meth:`view` is thread-safe.

    seeds: ``HOST:PORT`` of the nodes to ask first.
    """

    def __init__(
        self, credentials: Credentials, seeds: Sequence[str] = (), authority: Path | None = None
    ) -> None:
        assert credentials.path is not None
        self._credentials = credentials
        self._file = credentials.path
        self._seeds = [parse_address(seed) for seed in seeds]
        self._authority = authority
        self._transport: Transport | None = None
        self._discovery: Discovery | None = None
        self._file_stamp = _stamp(self._file)
        self._mounted: Path | None = None
        self._mounted_stamp: tuple[int, ...] | None = None
        self._upkeep_key: object = None  # the inputs of the last maintenance
        self._early_since: float | None = None  # since when the clock is before the CA's start
        self._last_request_s = float("-inf")
        self._pause_s = 0.0
        self._backoff = Backoff(first=_FIRST_RETRY_S, cap=_RETRY_S)
        self._tried_addresses: set[Address] = set()
        self._announced = credentials.keys, True  # the keys and their validity at the last poll
        self._failure = ""  # why the last renewal or reload failed
        self._expiring_s: dict[int, float] = {}  # since when a peer's certificate is due, by serial
        self._skew_warning = ""
        self._logged: set[str] = set()
        self.problems: tuple[NodeProblem, ...] = ()  # those of the view
        self._loop = BackgroundLoop("certificate renewal", lambda: self.poll(_now()), _PERIOD_S)
        self._view = self._inspect(_now())

    def copy_if_mounted(self, state: Path) -> None:
        """Works on a copy in the folder *state* if the bundle is read-only, as a mounted Secret is.

        The copy takes renewals and revocation lists. It is replaced when the mounted bundle is a
        newer one or another member's. Call it before :meth:`start`.
        """
        if not is_mounted(self._file):
            return
        self._mounted = self._file
        self._file = state / "mounted.bundle"
        self._credentials.path = self._file
        self._file_stamp = None
        self._credentials.revocations.keep_in(state / "mounted.bundle.revoked")
        self._reload()

    def _copy(self, mounted: Path) -> None:
        """Updates the working copy if *mounted* has changed. Raises BundleError."""
        stamp = _stamp(mounted)
        if stamp is None or stamp == self._mounted_stamp:
            return
        self._mounted_stamp = stamp
        data = read_bounded(mounted, MAX_BUNDLE_BYTES, private=True)
        original = Credentials.parse(data, mounted)

        with suppress(BundleError):
            copy = Credentials.read(self._file)
            is_same = (copy.fingerprint, copy.number) == (original.fingerprint, original.number)
            is_revoked = original.revocations.revoked(copy.certificate.serial_number)
            if is_same and copy.expires > original.expires and not is_revoked:
                return

        with suppress(OSError):  # the write reports it
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(self._file, data, replace=True)

    def start(self, transport: Transport, discovery: Discovery | None) -> None:
        """Starts looking after the certificate on a thread. Call it before the others start."""
        self._transport = transport
        self._discovery = discovery
        if self._authority is not None:
            transport.serve_renewals(partial(answer_renewal, self._authority, self._credentials))
            if discovery is not None:
                discovery.has_authority = True
            self._maintain(self._authority, _now())
            self._reload()
        self._view = self._inspect(_now())
        self._loop.start()

    def close(self) -> None:
        self._loop.stop()

    def view(self) -> MembershipView:
        return self._view

    def poll(self, now: datetime) -> None:
        """Does what is due at *now*, and logs new warnings."""
        if self._authority is not None:
            self._maintain(self._authority, now)
        self._reload()
        if self._authority is None:
            self._ask(now)
        self._view = self._inspect(now)
        self._announce()
        warnings = dict(self._warnings(now))
        for key in warnings.keys() - self._logged:
            log.warning("%s", warnings[key])
        self._logged = set(warnings)

    def _maintain(self, folder: Path, now: datetime) -> None:
        """Renews the bundles on this machine, and exchanges revocation lists with the CA."""
        own = self._credentials
        peers = self._peers()
        self._expiring_s = {
            peer.serial: self._expiring_s.get(peer.serial, loop_time())
            for peer in peers
            if peer.expires - now < WARN_BEFORE
        }

        key = (
            now.timestamp() // _UPKEEP_S,  # also changes when the clock is set
            _stamp(folder / "revoked.pem"),
            own.revocations.number,
            {peer.serial for peer in peers},
        )
        if key == self._upkeep_key:
            return
        self._upkeep_key = key

        try:
            authority = OnlineAuthority(folder)
            if not _EARLIEST_PLAUSIBLE_TIME < now < authority.certificate.not_valid_before_utc:
                self._early_since = None
            elif self._early_since is None:
                self._early_since = loop_time()
            elif loop_time() - self._early_since > _SETTLE_S:
                authority.backdate(now)
            authority.renew_bundle(self._file, now)
            peer_certificates = [
                (
                    CertificateSubject(peer.node_id, peer.number, "node", peer.is_restricted),
                    peer.serial,
                    peer.expires,
                )
                for peer in peers
            ]
            authority.reconcile(own.revocations, peer_certificates, now)
            if authority.operator_bundle.exists():
                authority.renew_bundle(authority.operator_bundle, now)
            self._failure = ""
        except EdgeError as error:
            self._failure = f"certificates cannot be renewed: {error}"

    def _reload(self) -> None:
        try:
            if self._mounted is not None:
                self._copy(self._mounted)
            stamp = _stamp(self._file)
            if stamp is None or stamp == self._file_stamp:
                return
            self._file_stamp = stamp
            self._credentials.adopt(Credentials.read(self._file))
            self._failure = ""
        except BundleError as error:
            self._failure = f"the previous certificate stays in use: {error}"

    def _ask(self, now: datetime) -> None:
        """Asks for a renewal if the certificate is due here, or a peer has rejected it."""
        own = self._credentials
        is_rejected = bool(self._refusals(*_REJECTIONS))
        is_urgent = is_rejected or bool(own.problem(now))
        if own.is_revoked or not (is_urgent or is_due(own.certificate, now)):
            self._pause_s = 0.0
            self._skew_warning = ""
            self._backoff.reset()
            return

        candidates = self._candidates()
        max_pause_s = _URGENT_RETRY_S if is_urgent else _RETRY_S
        has_new_candidate = not self._tried_addresses.issuperset(candidates)
        if (
            loop_time() - self._last_request_s < min(self._pause_s, max_pause_s)
            and not has_new_candidate
        ):
            return

        self._last_request_s = loop_time()
        self._tried_addresses = set(candidates)
        self._pause_s = self._backoff.next()
        for address in candidates:
            if self._loop.is_stopped or self._ask_one(address):
                return

    def _ask_one(self, address: Address) -> bool:
        """Returns whether the node at *address* holds the CA."""
        try:
            server_time = request_renewal(self._credentials, address)
        except PeerError as error:
            if error.cause == "identity":
                self._failure = (
                    f"the certificate cannot be renewed ({error}): this machine is a clone or was "
                    f"restored from a backup. Install the newest bundle, or {self._rejoin_advice()}"
                )
            elif error.cause == "removed":
                self._failure = (
                    f"the certificate cannot be renewed ({error}); {self._rejoin_advice()}"
                )
            return error.cause in ("identity", "removed")
        except BundleError as error:
            self._failure = f"the certificate cannot be renewed: {error}"
            return True

        self._failure = ""
        self._skew_warning = ""
        if abs(server_time - _now()) > _MAX_CLOCK_SKEW:
            self._skew_warning = (
                f"the clock of {address[0]} is at {server_time:%Y-%m-%d %H:%M} UTC and this "
                f"machine's at {_now():%Y-%m-%d %H:%M} UTC: correct the wrong one (see timedatectl)"
            )
        return True

    def _peers(self) -> list[Peer]:
        return self._transport.peers() if self._transport else []

    def _discovered_nodes(self) -> list[DiscoveredNode]:
        return self._discovery.members() if self._discovery else []

    def _candidates(self) -> list[Address]:
        """Returns where the CA may be. A pool's serving node has the lowest number."""
        announced: list[Address] = []
        for node in self._discovered_nodes():
            if node.has_authority:
                announced += [(host, node.port) for host in node.addresses[:2]]
        peers = sorted(self._peers(), key=lambda peer: peer.number)
        rejecting = [failure.address for failure in self._refusals(*_REJECTIONS) if failure.dialled]
        candidates = [
            *(peer.address for peer in peers[:1]),
            *self._seeds[:4],
            *announced,
            *rejecting,
        ]
        return list(dict.fromkeys(candidates))[:_MAX_ASKED]

    def _announce(self) -> None:
        """Reconnects after a renewal, and once the certificate is valid again."""
        own = self._credentials
        previous = self._announced
        self._announced = own.keys, self._view.valid
        if self._announced == previous or not self._view.valid or self._transport is None:
            return
        log.info("the certificate of %s is valid until %s", own.node_id, f"{own.expires:%Y-%m-%d}")
        self._transport.redial()
        for address in self._seeds:
            self._transport.reach(*address)
        for node in self._discovered_nodes():
            self._transport.meet(node.node_id, node.addresses[:4], node.port)

    def _refusals(self, *causes: str) -> list[DialFailure]:
        """Returns the recent failed handshakes with nodes that are not connected now."""
        if self._transport is None:
            return []
        connected = {peer.address for peer in self._transport.peers()}
        connected_hosts = {host for host, _ in connected}
        since_ns = time.monotonic_ns() - _RECENT_NS

        refusals = []
        for failure in self._transport.failures():
            if failure.dialled:
                is_connected = failure.address in connected
            else:  # an incoming connection does not show the port at which its node listens
                is_connected = failure.address[0] in connected_hosts
            if failure.error.cause in causes and failure.at_ns > since_ns and not is_connected:
                refusals.append(failure)
        return refusals

    def _inspect(self, now: datetime) -> MembershipView:
        own = self._credentials
        transport = self._transport
        warnings = dict(self._warnings(now))
        self.problems = tuple(_problem_of(key, text) for key, text in warnings.items())
        return MembershipView(
            expires=own.expires.timestamp(),
            valid=not own.problem(now),
            duplicate=bool(transport and transport.duplicates(time.monotonic_ns())),
            warnings=tuple(warnings.values()),
        )

    def _warnings(self, now: datetime) -> Iterator[tuple[str, str]]:
        """Yields each warning with a key that stays the same while its cause does."""
        own = self._credentials
        stopped = "cluster traffic is stopped, local processing continues"
        if own.is_revoked:
            yield (
                "removed",
                f"{stopped}: {own.node_id} was removed; to return, {self._rejoin_advice()}",
            )
        elif problem := certificate_problem(own.certificate, now):
            kind, description = problem
            advice = f". If the clock is right: {self._advice()}" if kind == "expired" else ""
            yield kind, f"{stopped}: the certificate of {own.node_id} {description}{advice}"
        elif own.expires - now < WARN_BEFORE:
            # The key changes weekly, so that the log repeats the warning.
            yield (
                f"expires {(own.expires - now).days // 7}",
                f"the certificate of {own.node_id} expires on {own.expires:%Y-%m-%d}: "
                f"{self._advice()}",
            )
        if self._failure:
            yield self._failure, self._failure
        if self._skew_warning:
            yield "skew", self._skew_warning
        if self._transport is not None:
            yield from self._peer_warnings(self._transport, now)

    def _peer_warnings(self, transport: Transport, now: datetime) -> Iterator[tuple[str, str]]:
        own = self._credentials
        peers = {peer.number: peer for peer in transport.peers()}
        for duplicate in transport.duplicates(time.monotonic_ns()):
            peer = peers.get(duplicate.number)
            other_machine = "this machine" if peer is None else format_address(peer.address)
            yield (
                f"duplicate {duplicate.number}",
                f"duplicate identity: {format_address(duplicate.address)} and {other_machine} "
                f"both run as {duplicate.node_id} (a cloned disk?), so only one of them is used. "
                "On the copy, "
                f"{self._rejoin_advice(has_own_files=duplicate.number == own.number)}",
            )
        for peer in peers.values():
            # A node that has just returned renews within moments.
            if loop_time() - self._expiring_s.get(peer.serial, math.inf) > _GRACE_S:
                yield (
                    f"peer {peer.serial}",
                    f"the certificate of {peer.node_id} expires on {peer.expires:%Y-%m-%d} and "
                    "has not been renewed: see its log",
                )
        for old_node in transport.old_nodes():
            yield f"release {old_node.number} {old_node.version}", str(old_node)
        if not own.problem(now):
            for failure in self._refusals("expired", "clock")[-_MAX_ASKED:]:
                yield f"refused {failure.address[0]}", f"no connection with {failure.error}"

    def _is_in_pool(self) -> bool:
        """Returns whether the bundle is where ``edgesdk serve`` and ``join`` put it."""
        return self._file.absolute().parts[-2:] == ("pool", "node.bundle")

    def _advice(self) -> str:
        if self._is_in_pool():
            return "it is renewed as soon as this node reaches an up-to-date edgesdk serve"
        file = self._mounted or self._file
        return (
            f"copy a new bundle over {file.absolute()} (no restart is needed); "
            f"{renewal_advice(self._credentials.node_id)}"
        )

    def _rejoin_advice(self, *, has_own_files: bool = True) -> str:
        """Returns the instructions for giving a machine an identity of its own.

        *has_own_files* is whether that machine has the same files as this node.
        """
        if not self._is_in_pool():
            return "install a bundle from: edgesdk cluster add NAME"
        bundle = self._file if has_own_files else "~/.local/state/edgesdk/pool/node.bundle"
        command = f"rm {bundle}"
        if has_own_files and self._authority is not None:
            # Not deleted: run on the wrong machine, that would destroy the pool's CA.
            command = f"mv {self._file.parent} {self._file.parent}.old"
        return (
            f"stop edgesdk, run {command}, then the edgesdk join command that edgesdk invite prints"
        )


def _problem_of(key: str, warning: str) -> NodeProblem:
    """Returns the problem behind the *warning* with that *key*."""
    cause, _, _ = key.partition(" ")
    if cause in ("expired", "expires"):  # without its authority, no node of a site is renewed
        return NodeProblem("certificate", "", warning, f"certificate {cause}")
    return NodeProblem("cluster", "", warning)


def _now() -> datetime:
    return datetime.now(timezone.utc).replace(microsecond=0)


def _stamp(file: Path) -> tuple[int, ...] | None:
    """Returns a value that changes when *file* does; None if it is missing."""
    with suppress(OSError):
        status = file.stat()
        return status.st_ino, status.st_size, status.st_ctime_ns
    return None
