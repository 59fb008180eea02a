"""The cluster's certificate authority: issues certificates and revocation lists.

::

    DIR/cluster.json      members with their numbers, certificates and removals
    DIR/ca.pem  ca.key    the CA; the key is 0600 and never leaves the folder
    DIR/revoked.pem       the newest revocation list
    DIR/operator.bundle   the operator's own credentials, for status, remove and doctor
    DIR/NAME.bundle       a node's bundle, unless `add --out` named another place
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Literal

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes

from edgesdk.cluster.pki.certificates import (
    make_authority,
    make_bundle,
    make_client_certificate,
    make_key,
    make_node_certificate,
    make_revocation_list,
    reissue_authority,
)
from edgesdk.cluster.pki.credentials import (
    NODE_ID,
    CertificateSubject,
    Role,
    fingerprint_of,
    key_pem,
    pem,
    read_bounded,
    revocation_number,
    subject_of,
    write_whole,
)
from edgesdk.config.paths import SITE_FOLDER
from edgesdk.errors import BundleError, UsageError
from edgesdk.support.locks import open_locked
from edgesdk.support.stores import check_document

REGISTRY_FORMAT = 1
_MAX_REGISTRY_BYTES = 16 << 20
_MAX_DAYS = 3650
DAYS = 365
"""The default lifetime of a node's certificate."""
_CA_MARGIN = timedelta(days=2 * DAYS)


class CertificateEntry(msgspec.Struct, kw_only=True):
    """Records a certificate that was issued; *serial* is hex."""

    serial: str
    issued: datetime
    expires: datetime
    revoked: datetime | None = None


class MemberEntry(msgspec.Struct, kw_only=True):
    """Records a member, present or removed; a number is never given twice."""

    number: int
    role: Role
    certificates: list[CertificateEntry]
    removed: datetime | None = None
    renewed: str = ""
    """The PEM of the last automatic renewal, to repeat a reply that was lost."""
    is_restricted: bool = False


class Registry(msgspec.Struct, kw_only=True):
    """Maps the file ``cluster.json``."""

    schema: Literal[1] = 1
    name: str
    created: datetime
    fingerprint: str
    next_number: int = 1
    list_number: int = 1
    members: dict[str, list[MemberEntry]] = {}


@dataclass(frozen=True, slots=True)
class IssuedBundle:
    """Names a bundle that was written, and its member."""

    subject: CertificateSubject
    bundle: Path
    expires: datetime


class Authority:
    """Manages a cluster's members in the administrator's cluster directory.

    *registry* holds the members as of the last call. Changes are atomic, and only one process makes
    them at a time. Methods raise BundleError for problems with the directory, and UsageError for
    invalid arguments.
    """

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)
        self.registry: Registry
        self._authority: x509.Certificate
        self._revoked: x509.CertificateRevocationList
        self._read()

    @staticmethod
    def create(folder: str | Path, name: str = "", *, now: datetime | None = None) -> Authority:
        """Makes a cluster in *folder*: CA, empty revocation list, operator's bundle."""
        directory = Path(folder)
        timestamp = _whole_seconds(now)
        cluster_name = name or directory.resolve().name
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise BundleError(f"{directory}: {error.strerror}") from None
        with locked(directory):
            for part in ("ca.key", "ca.pem", "cluster.json"):
                if (directory / part).exists():
                    raise BundleError(
                        f"{directory / part}: already exists; the keys of an existing cluster are "
                        "never overwritten, so choose another directory"
                    )

            key = make_key()
            authority = make_authority(key, cluster_name, timestamp)
            revoked = make_revocation_list({}, 1, authority, key, timestamp)
            registry = Registry(
                name=cluster_name, created=timestamp, fingerprint=fingerprint_of(authority)
            )

            write_whole(directory / "ca.key", key_pem(key))
            write_whole(directory / "ca.pem", pem(authority), mode=0o644)
            write_whole(directory / "revoked.pem", pem(revoked), mode=0o644)
            write_whole(directory / "cluster.json", _encode(registry))

        created = Authority(directory)
        # As good as the CA's key beside it, so it need not be renewed every year.
        created.add("operator", role="operator", days=_MAX_DAYS, now=now)
        return created

    @property
    def revoked_der(self) -> bytes:
        return self._revoked.public_bytes(serialization.Encoding.DER)

    @property
    def operator_bundle(self) -> Path:
        return self.folder / "operator.bundle"

    def add(
        self,
        name: str,
        *,
        role: Role = "node",
        days: int | None = None,
        out: Path | None = None,
        now: datetime | None = None,
    ) -> IssuedBundle:
        """Makes a member and its bundle at *out* (default ``DIR/NAME.bundle``).

        days: the certificate's lifetime. By default it is a year, and unlimited for a client.
        """
        # TLS compares the name, and takes no empty label.
        if NODE_ID.fullmatch(name) is None or ".." in name or name.endswith("."):
            raise UsageError(
                f"{name!r}: expected a name of at most 63 letters, digits, '_', '-' and single "
                "dots that starts with a letter or digit and does not end with a dot"
            )
        with self._registry_transaction():
            if self._current_entry(name) is not None:
                raise UsageError(
                    f"{name} is already a member; run edgesdk cluster rotate {name} to issue a "
                    f"new certificate, or edgesdk cluster remove {name} to free the name"
                )
            target = out or self.folder / f"{name}.bundle"
            with self._new_member(name, role) as entry:
                return self._issue(name, entry, days, target, _whole_seconds(now))

    def enroll(
        self,
        name: str,
        public_key: PublicKeyTypes,
        *,
        now: datetime | None = None,
        reserved: Container[str] = (),
        is_restricted: bool = False,
    ) -> tuple[str, bytes]:
        """Issues a certificate for a key generated elsewhere. Returns the name and the PEM.

        A number is appended if the name is taken or *reserved* (``node-2``). Raises UsageError if
        the key is not P-256. *is_restricted* holds for all later certificates of the member too.
        """
        if not isinstance(public_key, ec.EllipticCurvePublicKey) or public_key.key_size != 256:
            raise UsageError("expected a P-256 public key")
        name = re.sub(r"[^A-Za-z0-9_-]+", "-", name).strip("-_")[:50] or "box"
        with self._registry_transaction():
            names = (name, *(f"{name}-{suffix}" for suffix in range(2, 10_000)))
            free_name = next(
                candidate
                for candidate in names
                if self._current_entry(candidate) is None and candidate not in reserved
            )
            with self._new_member(free_name, "node") as entry:
                entry.is_restricted = is_restricted
                certificate = self._certify(
                    free_name, entry, public_key, DAYS, _whole_seconds(now), backdated=True
                )
        return free_name, pem(certificate)

    def rotate(
        self,
        name: str,
        *,
        days: int | None = None,
        out: Path | None = None,
        revoke: bool = False,
        now: datetime | None = None,
    ) -> IssuedBundle:
        """Makes a new key and certificate for *name* in a new file (default ``DIR/NAME-1.bundle``).

        The old certificate stays valid until it expires, so that the node is not interrupted;
        *revoke* ends it now, for a key that was stolen.
        """
        with self._registry_transaction():
            entry = self._member(name)
            old_certificates = list(entry.certificates) if revoke else []
            paths = (self.folder / f"{name}-{suffix}.bundle" for suffix in range(1, 10_000))
            target = out or next(path for path in paths if not path.exists())
            return self._issue(
                name, entry, days, target, _whole_seconds(now), revoking=old_certificates
            )

    def remove(self, name: str, *, now: datetime | None = None) -> MemberEntry:
        """Revokes every certificate of *name*; the list must then reach the nodes.

        Does nothing if *name* was removed before.
        """
        with self._registry_transaction():
            if self._current_entry(name) is None and self.registry.members.get(name):
                return self.registry.members[name][-1]
            entry = self._member(name)
            entry.removed = _whole_seconds(now)
            self._revoke(entry.certificates, entry.removed)
            return entry

    def removed_names(self) -> set[str]:
        """Returns the names of removed members that no later one has."""
        with locked(self.folder):
            self._read()
        return {name for name in self.registry.members if self._current_entry(name) is None}

    @contextlib.contextmanager
    def _new_member(self, name: str, role: Role) -> Iterator[MemberEntry]:
        """Provides a new member entry, which is removed if the block fails."""
        number = self.registry.next_number
        if number > 0xFFFFFFFF:
            raise BundleError("all node numbers are used: create a new cluster")
        entry = MemberEntry(number=number, role=role, certificates=[])
        self.registry.next_number += 1
        self.registry.members.setdefault(name, []).append(entry)
        try:
            yield entry
        except BaseException:
            self.registry.members[name].remove(entry)
            raise

    def _issue(
        self,
        name: str,
        entry: MemberEntry,
        days: int | None,
        target: Path,
        now: datetime,
        *,
        revoking: Sequence[CertificateEntry] = (),
    ) -> IssuedBundle:
        """Writes a bundle, and then revokes the certificates in *revoking*."""
        if days is not None and not 1 <= days <= _MAX_DAYS:
            raise UsageError(f"--days {days}: expected 1 to {_MAX_DAYS}")
        key = make_key()
        certificate = self._certify(name, entry, key.public_key(), days, now)
        try:
            write_whole(target, make_bundle(certificate, key, self._authority, self._revoked))
        except BundleError:
            entry.certificates.pop()
            raise
        if revoking:
            self._revoke(revoking, now)
            # Otherwise the node would trust the revoked key until a peer sent it the new list.
            bundle = make_bundle(certificate, key, self._authority, self._revoked)
            write_whole(target, bundle, replace=True)
        return IssuedBundle(subject_of(certificate), target, certificate.not_valid_after_utc)

    def _certify(
        self,
        name: str,
        entry: MemberEntry,
        public_key: ec.EllipticCurvePublicKey,
        days: int | None,
        now: datetime,
        *,
        backdated: bool = False,
        renewal: bool = False,
    ) -> x509.Certificate:
        if self._authority.not_valid_after_utc - now < _CA_MARGIN:
            self._reissue_authority(now)
        subject = CertificateSubject(name, entry.number, entry.role, entry.is_restricted)
        issuer = self._authority, self._key()
        if entry.role == "client":
            certificate = make_client_certificate(subject, public_key, *issuer, now, days)
        else:
            certificate = make_node_certificate(
                subject, public_key, *issuer, now, days or DAYS, backdated=backdated
            )
        entry.renewed = pem(certificate).decode() if renewal else ""
        serial = f"{certificate.serial_number:x}"
        expires = certificate.not_valid_after_utc
        # Record it before it is handed out: an unrecorded certificate could never be revoked.
        entry.certificates.append(CertificateEntry(serial=serial, issued=now, expires=expires))
        self._save()
        return certificate

    def _revoke(self, entries: Sequence[CertificateEntry], now: datetime) -> None:
        for certificate in entries:
            certificate.revoked = certificate.revoked or now
        # Expired certificates stay on the list for a year, for nodes with a wrong clock, and so
        # that every node learns of the removal of one that has been off for long.
        cutoff = now - timedelta(days=365)
        serials = self._revoked_serials()
        for serial, certificate in self._certificates():
            if certificate.revoked and max(certificate.expires, certificate.revoked) > cutoff:
                serials[serial] = certificate.revoked
            else:
                serials.pop(serial, None)
        self._sign_list(serials, now)

    def _revoked_serials(self) -> dict[int, datetime]:
        return {issued.serial_number: issued.revocation_date_utc for issued in self._revoked}

    def _certificates(self) -> Iterator[tuple[int, CertificateEntry]]:
        for members in self.registry.members.values():
            for member in members:
                yield from ((int(issued.serial, 16), issued) for issued in member.certificates)

    def _reissue_authority(self, now: datetime) -> None:
        self._authority = reissue_authority(self._authority, self._key(), now)
        # The list first: after a crash in between, the old ca.pem causes another attempt.
        self._sign_list(self._revoked_serials(), now)
        write_whole(self.folder / "ca.pem", pem(self._authority), mode=0o644, replace=True)

    def _sign_list(self, serials: dict[int, datetime], now: datetime) -> None:
        # A call that was cut off may have signed a list that cluster.json does not know of.
        last_number = max(self.registry.list_number, revocation_number(self._revoked))
        self.registry.list_number = last_number + 1
        self._revoked = make_revocation_list(
            serials, self.registry.list_number, self._authority, self._key(), now
        )
        write_whole(self.folder / "revoked.pem", pem(self._revoked), mode=0o644, replace=True)

    def _member(self, name: str) -> MemberEntry:
        entry = self._current_entry(name)
        if entry is None:
            names = sorted(
                member for member in self.registry.members if self._current_entry(member)
            )
            raise UsageError(f"{name!r} is not a member; members are: {', '.join(names) or 'none'}")
        return entry

    def _current_entry(self, name: str) -> MemberEntry | None:
        entries = self.registry.members.get(name, [])
        return next((entry for entry in entries if entry.removed is None), None)

    @contextlib.contextmanager
    def _registry_transaction(self) -> Iterator[None]:
        with locked(self.folder):
            self._read()
            try:
                yield
            finally:
                self._save()

    def _save(self) -> None:
        write_whole(self.folder / "cluster.json", _encode(self.registry), replace=True)

    def _read(self) -> None:
        file = self.folder / "cluster.json"
        ca = self.folder / "ca.pem"
        revoked = self.folder / "revoked.pem"
        if not file.exists() and self.folder == Path() and _has_joined():
            raise BundleError(
                "this machine has joined a detector pool, but does not hold its CA; run this "
                "command on the machine where edgesdk serve runs"
            )
        if not file.exists():
            raise BundleError(
                f"{self.folder}: no cluster here (cluster.json is missing); create one with "
                "edgesdk cluster init DIR, or specify its location with --dir DIR or "
                "EDGESDK_CLUSTER"
            )

        check_document(file, REGISTRY_FORMAT, BundleError)
        data = read_bounded(file, _MAX_REGISTRY_BYTES, private=True)
        try:
            self.registry = msgspec.json.decode(data, type=Registry)
        except msgspec.DecodeError as error:
            raise BundleError(f"{file}: damaged: {error}") from None

        try:
            data = read_bounded(ca, 64 * 1024, private=False)
            self._authority = x509.load_pem_x509_certificate(data)
            self._revoked = x509.load_pem_x509_crl(read_bounded(revoked, 1 << 20, private=False))
        except ValueError as error:
            raise BundleError(f"{self.folder}: ca.pem or revoked.pem is damaged: {error}") from None
        if fingerprint_of(self._authority) != self.registry.fingerprint:
            raise BundleError(f"{ca}: does not match the CA in cluster.json")

    def _key(self) -> ec.EllipticCurvePrivateKey:
        file = self.folder / "ca.key"
        data = read_bounded(file, 64 * 1024, private=True)
        try:
            key = serialization.load_pem_private_key(data, password=None)
        except (ValueError, TypeError) as error:
            raise BundleError(f"{file}: damaged: {error}") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or (
            key.public_key() != self._authority.public_key()
        ):
            raise BundleError(f"{file}: the key does not match ca.pem")
        return key


def _whole_seconds(now: datetime | None) -> datetime:
    timestamp = datetime.now(timezone.utc) if now is None else now
    return timestamp.replace(microsecond=0)


def _encode(registry: Registry) -> bytes:
    return msgspec.json.format(msgspec.json.encode(registry), indent=1) + b"\n"


def default_folder() -> Path:
    """Returns the default cluster directory.

    That is ``EDGESDK_CLUSTER``, the working directory if it has a cluster, or else the CA of this
    machine's detector pool or of its shared cameras, if any.
    """
    if chosen := os.environ.get("EDGESDK_CLUSTER"):
        return Path(chosen)
    if Path("cluster.json").exists() or Path("operator.bundle").exists():
        return Path()
    site_authority = pool_authority().parents[1] / SITE_FOLDER / "authority"
    return next(filter(Path.is_dir, (pool_authority(), site_authority)), Path())


def pool_authority() -> Path:
    """Returns where ``edgesdk serve`` keeps the CA of this machine's detector pool."""
    from edgesdk.config import NodeConfig, state_directory

    return state_directory(NodeConfig()) / "pool" / "authority"


def _has_joined() -> bool:
    return pool_authority().with_name("node.bundle").exists()


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Lets one process at a time into the block for *folder*. Raises BundleError."""
    try:
        descriptor = open_locked(folder / ".lock", wait=True)
    except OSError as error:
        raise BundleError(f"{folder}: {error.strerror}") from None
    try:
        yield
    finally:
        os.close(descriptor)
