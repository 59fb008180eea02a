"""Digest answers, against the RFC's example and a realm that is not UTF-8."""

import hashlib
import socket

import pytest

from edgesdk.capture.authentication import RtspLogin
from edgesdk.capture.network import digest
from edgesdk.support.redaction import split_url
from tests.capture.test_odd_cameras import camera
from tests.waiting import PATIENCE


def test_the_example_of_rfc_2617(monkeypatch):
    monkeypatch.setattr(digest.secrets, "token_hex", lambda _: "0a4f113b")
    challenge = digest.DigestChallenge.first_in(
        'Digest realm="testrealm@host.com", qop="auth,auth-int", '
        'nonce="dcd98b7102dd2f0e8b11d0f600bfb0c093", opaque="5ccc"'
    )
    request = "Mufasa", "Circle Of Life", "GET", "/dir/index.html"
    answer = challenge.answer(*request, is_rtsp=False)
    assert 'response="6629fae49393a05397450978507c4ef1"' in answer
    assert 'opaque="5ccc"' in answer
    assert "qop=auth, nc=00000002" in challenge.answer(*request, is_rtsp=False)


def test_the_algorithm_returns_as_the_camera_spells_it():
    challenge = digest.DigestChallenge.first_in('Digest nonce="n", qop=auth, algorithm=MD5-sess')
    assert "algorithm=MD5-sess," in challenge.answer("ann", "word", "GET", "/", is_rtsp=False)


def test_sha_512_256_is_not_a_shortened_sha_512():
    def digest_of(text):
        return hashlib.new("sha512_256", text.encode()).hexdigest()

    challenge = digest.DigestChallenge.first_in("Digest realm=r, nonce=n, algorithm=SHA-512-256")
    response = digest_of(f"{digest_of('ann:r:word')}:n:{digest_of('GET:/')}")
    assert response in challenge.answer("ann", "word", "GET", "/", is_rtsp=False)


@pytest.mark.parametrize("encoding", ["latin-1", "utf-8", "gbk"])
def test_a_realm_returns_in_the_encoding_of_the_camera(encoding):
    realm = "Tür".encode(encoding)

    def md5(*parts):
        return hashlib.md5(b":".join(parts)).hexdigest().encode()

    def talk(connection, request, _):
        challenge = b'WWW-Authenticate: Digest realm="%b", nonce="n"' % realm
        connection.sendall(b"RTSP/1.0 401 Unauthorized\r\n%b\r\n\r\n" % challenge)
        request = connection.recv(4096)
        response = md5(md5(b"ann", realm, b"word"), b"n", md5(*request.split()[:2]))
        is_right = response in request and b'realm="%b"' % realm in request
        connection.sendall(b"RTSP/1.0 %d x\r\n\r\n" % (200 if is_right else 403))

    with camera(talk) as place:
        login = RtspLogin(f"rtsp://ann:word@{place}/live", basic=False, timeout=PATIENCE)
        proxy = split_url(login.location)
        with socket.create_connection((proxy.hostname, proxy.port), PATIENCE) as player:
            player.sendall(f"DESCRIBE {login.location} RTSP/1.0\r\n\r\n".encode())
            assert player.recv(4096).startswith(b"RTSP/1.0 200")
