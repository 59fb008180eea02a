"""A client's certificate lasts until it is revoked, and is good for nothing but being a client."""

import ssl
from datetime import datetime, timedelta, timezone

import pytest
from cryptography import x509

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.pki.renewal_policy import OnlineAuthority
from edgesdk.cluster.transport.tls import client_context
from edgesdk.errors import BundleError, PeerError

NOW = datetime.now(timezone.utc)
DECADE = timedelta(days=3650)


def certificate_of(issued):
    return x509.load_pem_x509_certificates(issued.bundle.read_bytes())[0]


def test_it_outlasts_decades_and_a_reissued_ca(cluster):
    certificate = certificate_of(cluster.authority.add("door", role="client"))
    later = NOW + 3 * DECADE
    node = Credentials.load(cluster.authority.add("hall", now=later).bundle, now=later)
    node.check(certificate, later)


def test_its_revocation_is_never_forgotten(cluster):
    certificate = certificate_of(cluster.authority.add("door", role="client"))
    cluster.authority.remove("door")
    later = NOW + DECADE
    cluster.authority.add("attic", now=later)
    cluster.authority.remove("attic", now=later)
    node = Credentials.load(cluster.authority.add("hall", now=later).bundle, now=later)
    with pytest.raises(PeerError, match="removed"):
        node.check(certificate, later)


def test_a_lifetime_can_be_set_and_rotation_keeps_the_role(cluster):
    issued = cluster.authority.add("door", role="client", days=30)
    assert (issued.expires - NOW).days in (29, 30)
    rotated = cluster.authority.rotate("door")
    assert (rotated.subject.role, rotated.expires.year) == ("client", 9999)


def test_it_cannot_pose_as_a_node(cluster):
    impostor = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    impostor.load_cert_chain(cluster.authority.add("door", role="client").bundle)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = impostor.wrap_bio(to_server, to_client, server_side=True)
    node = client_context(cluster.credentials(1)).wrap_bio(to_client, to_server)
    for side in (node, server):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    with pytest.raises(ssl.SSLCertVerificationError, match="purpose"):
        node.do_handshake()


def test_it_is_not_renewed_and_runs_no_node_or_command(cluster):
    issued = cluster.authority.add("door", role="client", days=1)
    certificate = certificate_of(issued)
    with pytest.raises(PeerError, match="only the certificates of nodes"):
        OnlineAuthority(cluster.folder).renew(certificate, certificate.public_key(), NOW)
    with pytest.raises(BundleError, match="the client door, which can only request inference"):
        Credentials.load(issued.bundle)
