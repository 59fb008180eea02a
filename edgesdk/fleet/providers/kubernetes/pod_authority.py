"""Issues, renews and revokes the certificates of a fleet's pods.

::

    DIR/pods/NAME.launching   the certificate of a pod whose Job and Secret may be incomplete
    DIR/pods/NAME.pem         the certificates of a pod, oldest first

Pods come and go by the thousand, so they are not entered in ``cluster.json``, which is rewritten on
every change. Their keys are not stored here.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator
from datetime import datetime, timezone
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from edgesdk.cluster.pki.authority import DAYS, Authority
from edgesdk.cluster.pki.certificates import make_bundle, make_key, make_node_certificate
from edgesdk.cluster.pki.credentials import (
    CertificateSubject,
    pem,
    read_bounded,
    subject_of,
    write_whole,
)
from edgesdk.cluster.pki.renewal_policy import RENEW_BEFORE
from edgesdk.errors import BundleError
from edgesdk.support.stores import mark_folder

_FORMAT = 1
_NUMBERS = 256  # node numbers reserved at a time
# Every bundle holds the list, and its size is limited. The oldest entries are of pods whose keys
# were deleted long ago.
_MAX_REVOKED = 2000
_MAX_BYTES = 1 << 20


class PodAuthority(Authority):
    """The CA in *folder*, which is created if needed. Thread-safe. Methods raise BundleError."""

    def __init__(self, folder: Path) -> None:
        if not (folder / "cluster.json").exists():
            Authority.create(folder, "kubernetes")
        super().__init__(folder)
        self._pods = folder / "pods"
        self._lock = threading.Lock()
        self._numbers: Iterator[int] = iter(())
        self._issued: dict[str, list[x509.Certificate]] = {}
        self.unfinished: set[str] = set()
        """The pods whose launch was begun and not confirmed, also by an earlier process."""
        try:
            self._pods.mkdir(mode=0o700, exist_ok=True)
            mark_folder(self._pods, _FORMAT, BundleError)
            for file in [*self._pods.glob("*.pem"), *self._pods.glob("*.launching")]:
                data = read_bounded(file, _MAX_BYTES, private=False)
                self._issued[file.stem] = x509.load_pem_x509_certificates(data)
                if file.suffix == ".launching":
                    self.unfinished.add(file.stem)
        except (OSError, ValueError) as error:
            raise BundleError(f"{self._pods}: cannot read the certificates: {error}") from None

    def names(self) -> set[str]:
        """Returns the pods whose certificates are not revoked."""
        with self._lock:
            return set(self._issued)

    def issue(self, name: str) -> bytes:
        """Returns a bundle for a new pod, which is :attr:`unfinished` until :meth:`confirm`."""
        with self._lock:
            number = next(self._numbers, None)
            if number is None:
                with self._registry_transaction():
                    number = self.registry.next_number
                    self.registry.next_number += _NUMBERS
                self._numbers = iter(range(number + 1, number + _NUMBERS))

            key = make_key()
            subject = CertificateSubject(name, number, "node")
            certificate = self._sign(subject, key.public_key(), _now())
            write_whole(self._pods / f"{name}.launching", pem(certificate))
            self.unfinished.add(name)
            self._issued[name] = [certificate]
            return make_bundle(certificate, key, self._authority, self._revoked)

    def confirm(self, name: str) -> None:
        """Records that the pod's Job and Secret exist."""
        with self._lock:
            write_whole(self._pods / f"{name}.pem", pem(self._issued[name][0]), replace=True)
            self._remove(f"{name}.launching")
            self.unfinished.discard(name)

    def renewal(self, name: str, now: datetime | None = None) -> bytes:
        """Returns the pod's renewed certificate and the CA's, in PEM; empty until one is due."""
        now = now or _now()
        with self._lock:
            certificates = self._issued.get(name, [])
            # Before the agent would ask its peers, which cannot renew it.
            if certificates and certificates[-1].not_valid_after_utc - now < 1.1 * RENEW_BEFORE:
                *older, latest = certificates
                key = latest.public_key()
                assert isinstance(key, ec.EllipticCurvePublicKey)
                still_valid = [old for old in older if old.not_valid_after_utc > now]
                certificates = [*still_valid, latest, self._sign(subject_of(latest), key, now)]
                write_whole(
                    self._pods / f"{name}.pem", b"".join(map(pem, certificates)), replace=True
                )
                self._issued[name] = certificates

            was_renewed = len(certificates) > 1
            return pem(certificates[-1]) + pem(self._authority) if was_renewed else b""

    def revoke(self, names: Collection[str]) -> None:
        """Revokes the certificates of the pods *names*, in one new list."""
        with self._lock:
            now = _now()
            with self._registry_transaction():
                revoked = self._revoked_serials()
                members = dict(self._certificates())
                for name in names:
                    for certificate in self._issued[name]:
                        revoked[certificate.serial_number] = now
                # Oldest first. Members of the cluster are never dropped from the list.
                pod_serials = sorted(revoked.keys() - members.keys(), key=revoked.__getitem__)
                for serial in pod_serials[:-_MAX_REVOKED]:
                    del revoked[serial]
                self._sign_list(revoked, now)
            for name in names:
                self._remove(f"{name}.pem")
                self._remove(f"{name}.launching")
                del self._issued[name]
                self.unfinished.discard(name)

    def _sign(
        self, subject: CertificateSubject, key: ec.EllipticCurvePublicKey, now: datetime
    ) -> x509.Certificate:
        if (self._authority.not_valid_after_utc - now).days < 2 * DAYS:
            with self._registry_transaction():
                self._reissue_authority(now)
        return make_node_certificate(
            subject, key, self._authority, self._key(), now, DAYS, backdated=True
        )

    def _remove(self, file: str) -> None:
        try:
            (self._pods / file).unlink(missing_ok=True)
        except OSError as error:
            raise BundleError(f"{self._pods / file}: {error.strerror}") from None


def _now() -> datetime:
    return datetime.now(timezone.utc).replace(microsecond=0)
