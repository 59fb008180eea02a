"""The TLS certificate of a node's web UI: the user's own, or a self-signed one."""

from __future__ import annotations

import ipaddress
import ssl
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from edgesdk.errors import UsageError
from edgesdk.support.files import write_atomically

SELF_SIGNED_FILE = "web.pem"
"""The self-signed certificate and its key, in a node's state directory."""

_VALID = timedelta(days=825)  # Apple's systems refuse longer-lived server certificates
_RENEW_BEFORE = timedelta(days=30)


def server_context(certificate: Path, key: Path | None) -> ssl.SSLContext:
    """Returns a context for TLS 1.2 and newer. Raises UsageError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    load_certificate(context, certificate, key)
    return context


def load_certificate(context: ssl.SSLContext, certificate: Path, key: Path | None) -> None:
    """Makes *context* use the PEM files for new connections. Raises UsageError."""
    try:
        for file in filter(None, (certificate, key)):
            file.open("rb").close()
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror}; check [web] certificate and key") from None
    try:
        # A failed load leaves a context without a usable key, so try a spare one first.
        for target in (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), context):
            target.load_cert_chain(certificate, key, password="")  # OpenSSL would prompt for one
    except OSError:
        where = f"[web] key = {str(key)!r}" if key else "the same file, or in [web] key"
        raise UsageError(
            f"[web] certificate = {str(certificate)!r} cannot be used: expected a PEM certificate, "
            f"with its private key, unencrypted, in {where}"
        ) from None


def ensure_self_signed(file: Path, names: Sequence[str]) -> str:
    """Creates a certificate for *names*, which are host names and IP addresses.

    A certificate in *file* that is valid for another month is kept. Returns the SHA-256
    fingerprint. Raises UsageError.
    """
    now = datetime.now(timezone.utc)
    with suppress(OSError, ValueError):
        text = file.read_bytes()
        serialization.load_pem_private_key(text, None)
        existing = x509.load_pem_x509_certificate(text)
        if existing.not_valid_after_utc - now > _RENEW_BEFORE:
            return _fingerprint(existing)

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"edgesdk {names[0]}"[:64])])
    start = now - timedelta(days=1)  # the viewer's clock may be behind
    certificate = (
        x509.CertificateBuilder(
            subject, subject, key.public_key(), x509.random_serial_number(), start, start + _VALID
        )
        .add_extension(x509.SubjectAlternativeName(map(_general_name, names)), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )

    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    try:
        write_atomically(file, certificate.public_bytes(pem) + secret, mode=0o600, durable=True)
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror}; choose a writable state directory") from None
    return _fingerprint(certificate)


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name.encode("ascii", "ignore").decode())


def _fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex(":").upper()
