"""Signs documents that travel from node to node with an administrator's key. Pure."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, ClassVar, TypeVar

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Meta

from edgesdk.cluster.pki.credentials import Credentials, subject_of
from edgesdk.errors import BundleError, MalformedMessage, PeerError

Signed = TypeVar("Signed", bound="SignedPayload")


class SignedPayload(msgspec.Struct, frozen=True):
    """A *payload* with its signer's certificate in DER and ECDSA signature.

    A subclass names the kind of document in ``SUBJECT``. That is signed too, which separates these
    signatures from everything else that the key signs, such as TLS handshakes.
    """

    SUBJECT: ClassVar[str]

    payload: Annotated[bytes, Meta(max_length=512 << 10)]
    certificate: Annotated[bytes, Meta(max_length=4096)]
    signature: Annotated[bytes, Meta(max_length=256)]

    @classmethod
    def signed_by(cls: type[Signed], credentials: Credentials, payload: bytes) -> Signed:
        return cls(
            payload,
            credentials.certificate.public_bytes(serialization.Encoding.DER),
            credentials.key.sign(cls._context() + payload, ec.ECDSA(hashes.SHA256())),
        )

    def check_signature(self, credentials: Credentials, now: datetime) -> None:
        """Raises MalformedMessage unless an administrator of this cluster signed the payload.

        The signer's certificate must be valid at *now*, and not revoked.
        """
        try:
            certificate = x509.load_der_x509_certificate(self.certificate)
            credentials.check(certificate, now)
            signer = subject_of(certificate)
            key = certificate.public_key()
            if signer.role != "operator" or not isinstance(key, ec.EllipticCurvePublicKey):
                raise ValueError(f"{signer.node_id} is not an administrator")
            key.verify(self.signature, self._context() + self.payload, ec.ECDSA(hashes.SHA256()))
        except InvalidSignature:
            raise MalformedMessage(f"the {self.SUBJECT}'s signature is invalid") from None
        except (ValueError, x509.InvalidVersion, BundleError, PeerError) as error:
            raise MalformedMessage(
                f"the signer of the {self.SUBJECT} is not trusted: {error}"
            ) from None

    @classmethod
    def _context(cls) -> bytes:
        return f"edgesdk {cls.SUBJECT}\0".encode()
