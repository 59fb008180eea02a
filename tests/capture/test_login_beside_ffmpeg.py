"""A camera receives the same requests from our RTSP login as from FFmpeg's own, byte for byte.

Cameras are tested against FFmpeg, so each difference can lock one out. ``DIFFERENCES`` has those
that remain, with their reasons. The peer is the FFmpeg in PyAV; only the camera is a mock.
"""

import contextlib
import re
import socket
import threading

import av
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.authentication import RtspLogin
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.network import digest
from edgesdk.capture.readers.rtsp_relay import open_relayed_rtsp
from edgesdk.support.redaction import split_url
from tests.waiting import PATIENCE

from .rtsp_camera import _description
from .test_odd_cameras import camera

DIGEST = 'Digest realm="camera", nonce="5eed"'
BASIC = 'Basic realm="camera"'
HAS_SHA = av.library_versions["libavformat"] >= (63, 16)  # FFmpeg 9.1; before, only MD5

CHALLENGES = {
    "basic": [BASIC],
    "no algorithm, as LIVE555": ['Digest realm="LIVE555 Streaming Media", nonce="5eed"'],
    "an algorithm": [f"{DIGEST}, algorithm=MD5"],
    "a quoted algorithm": [f'{DIGEST}, algorithm="MD5"'],
    "an empty algorithm": [f'{DIGEST}, algorithm=""'],
    "not stale": [f'{DIGEST}, stale="FALSE"'],
    "opaque": [f'{DIGEST}, opaque="0aa9"'],
    "an empty opaque": [f'{DIGEST}, opaque=""'],
    "qop": [f'{DIGEST}, qop="auth"'],
    "two qops": [f'{DIGEST}, qop="auth,auth-int"'],
    "only auth-int": [f'{DIGEST}, qop="auth-int"'],
    "all fields": ['Digest qop=auth,opaque="0aa9",algorithm=MD5,nonce="5e/ed==",realm="a, b"'],
    "a session": [f"{DIGEST}, qop=auth, algorithm=MD5-sess"],
    "no realm": ['Digest nonce="5eed"'],
    "basic, then digest": [BASIC, DIGEST],
    "digest, then basic": [DIGEST, BASIC],
}
SHA_CHALLENGES = {
    name: [f"{DIGEST}, qop=auth, algorithm={name}"]
    for name in ("SHA-256", "SHA-256-sess", "SHA-512-256", "SHA-512-256-sess")
}
# The challenges, a part of FFmpeg's second request, and what ours has instead.
DIFFERENCES = {
    "RFC 7616 puts the camera's preferred challenge first, whereas FFmpeg takes the last": (
        [f'{DIGEST}, opaque="first"', f'{DIGEST}, opaque="last"'],
        'opaque="last"',
        'opaque="first"',
    ),
    "FFmpeg drops a realm's escapes, which makes its header invalid": (
        [r'Digest realm="a \"b\"", nonce="5eed"'],
        'realm="a "b""',
        r'realm="a \"b\""',
    ),
    "FFmpeg overlooks auth after auth-int, and then omits the qop that the camera requires": (
        [f'{DIGEST}, qop="auth-int, auth"'],
        "response=",
        'qop="auth"',
    ),
    "FFmpeg sends no login if the algorithm has another spelling": (
        [f"{DIGEST}, algorithm=md5"],
        "CSeq: 2\r\nUser-Agent",
        'algorithm="md5"',
    ),
}


class MockCamera:
    """Notes the requests of one connection up to PLAY, which it refuses. *refuses* returns the
    challenges for a request, if any. *extra* is sent before its answer to DESCRIBE."""

    def __init__(self, refuses, headers="", extra=""):
        self.refuses, self.headers, self.extra = refuses, headers, extra
        self.requests = []
        self.has_ended = threading.Event()

    def talk(self, connection, received, _):
        try:
            while received:
                *messages, received = received.split(b"\r\n\r\n")
                for message in messages:
                    self.requests.append(message.decode("latin-1"))
                    connection.sendall(self._response(self.requests[-1]).encode())
                    if message.startswith(b"PLAY"):
                        return
                received += connection.recv(4096)
        finally:
            self.has_ended.set()

    def _response(self, request):
        if request.startswith("RTSP/"):
            return ""
        headers = re.search(r"CSeq: \d+", request)[0] + "\r\n"
        if challenges := self.refuses(request):
            headers += "".join(f"WWW-Authenticate: {one}\r\n" for one in challenges)
            return f"RTSP/1.0 401 Unauthorized\r\n{headers}\r\n"

        body = _description("main") if request.startswith("DESCRIBE") else ""
        headers += f"Session: 1\r\nTransport: RTP/AVP/TCP;interleaved=0-1\r\n{self.headers}"
        status = 503 if request.startswith("PLAY") else 200
        response = f"RTSP/1.0 {status} Mock\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}"
        return self.extra + response if body else response


def asking(challenges):
    return lambda request: "Authorization" not in request and challenges


@pytest.fixture
def exchanges(monkeypatch):
    """Returns a function that gives a camera's requests from FFmpeg, and then from our login."""

    def run(*behaviour, login="ann:word", **more):
        mocks = [MockCamera(*behaviour, **more) for _ in range(2)]
        with camera(lambda *call: mocks[call[-1]].talk(*call)) as address:
            url = f"rtsp://{login}@{address}/main?channel=1"
            play(url, mocks[0])
            # With FFmpeg's client nonce, the responses must be equal too.
            used = re.findall(r'cnonce="(\w+)"', "".join(mocks[0].requests))
            relay = RtspLogin(url, basic=False, timeout=PATIENCE)
            monkeypatch.setattr(digest.secrets, "token_hex", lambda _: (used or ["0"]).pop(0))
            play(relay.location, mocks[1])
        return [mock.requests for mock in mocks]

    return run


def play(url, mock):
    with contextlib.suppress(av.error.FFmpegError):
        av.open(url, options={"rtsp_transport": "tcp"}, timeout=PATIENCE).close()
    assert mock.has_ended.wait(PATIENCE)


def methods(requests):
    return [request.split()[0] for request in requests]


@pytest.mark.parametrize("name", CHALLENGES | (SHA_CHALLENGES if HAS_SHA else {}))
def test_each_challenge_gets_the_answer_of_ffmpeg(exchanges, name):
    theirs, ours = exchanges(asking((CHALLENGES | SHA_CHALLENGES)[name]))
    assert methods(theirs) == ["OPTIONS", "OPTIONS", "DESCRIBE", "SETUP", "PLAY"]
    assert ours == theirs


@pytest.mark.parametrize("challenge", [BASIC, DIGEST])
@pytest.mark.parametrize("login", ["ann:", "j%C3%BCrgen:s3%3Acr%40t+", "ann:gr%FCn"])
def test_any_password_is_sent_alike(exchanges, challenge, login):
    theirs, ours = exchanges(asking([challenge]), login=login)
    assert "Authorization" in theirs[-1]
    assert ours == theirs


def test_a_stale_nonce_is_replaced_alike(exchanges):
    def refuses(request):
        if request.startswith("SETUP") and "5eed" in request:
            return ['Digest realm="camera", nonce="new", qop=auth, stale=true']
        return request.startswith("DESCRIBE") and asking([f"{DIGEST}, qop=auth"])(request)

    theirs, ours = exchanges(refuses)
    assert methods(theirs) == ["OPTIONS", "DESCRIBE", "DESCRIBE", "SETUP", "SETUP", "PLAY"]
    assert ours == theirs


def test_an_announced_nonce_is_used_alike(exchanges):
    theirs, ours = exchanges(asking([DIGEST]), 'Authentication-Info: nextnonce="next"\r\n')
    assert 'nonce="next"' in theirs[-1]
    assert ours == theirs


def test_a_request_of_the_camera_is_answered_alike(exchanges):
    theirs, ours = exchanges(asking([DIGEST]), extra="OPTIONS * RTSP/1.0\r\nCSeq: 70\r\n\r\n")
    assert any(message.startswith("RTSP/1.0 200 OK\r\nCSeq: 70") for message in theirs)
    assert ours == theirs


@pytest.mark.parametrize("challenge", [BASIC, DIGEST])
def test_a_wrong_password_is_sent_once(exchanges, challenge):
    theirs, ours = exchanges(lambda _: [challenge])
    assert len(theirs) == 2
    assert ours == theirs


def test_a_refused_basic_password_is_not_tried_on_a_second_connection():
    mock = MockCamera(lambda _: [BASIC])

    def refused(relayed):
        play(relayed.location, mock)
        raise CameraRefusal("refused", 401)

    with camera(mock.talk) as address, pytest.raises(CameraRefusal):
        open_relayed_rtsp(parse_source(f"rtsp://ann:word@{address}/main"), refused)
    assert sum("Authorization" in request for request in mock.requests) == 1


def test_basic_follows_a_refused_digest_unlike_in_ffmpeg(exchanges):
    """Some cameras offer both, but accept only Basic."""
    theirs, ours = exchanges(lambda request: "Basic" not in request and [DIGEST, BASIC])
    assert ours[:2] == theirs
    assert re.search(r"CSeq: 3\r\n.*\r\nAuthorization: Basic", ours[2])
    assert methods(ours)[-1] == "PLAY"


def test_a_new_nonce_is_answered_even_if_the_old_one_is_not_called_stale(exchanges):
    """FFmpeg gives up there, although the password has been accepted."""

    def refuses(request):
        is_expired = request.startswith("SETUP") and "5eed" in request
        return ['Digest realm="camera", nonce="new"'] if is_expired else asking([DIGEST])(request)

    theirs, ours = exchanges(refuses)
    assert ours[: len(theirs)] == theirs
    assert methods(ours[len(theirs) :]) == ["SETUP", "PLAY"]


@pytest.mark.parametrize("reason", DIFFERENCES)
def test_the_other_differences(exchanges, reason):
    challenges, in_theirs, in_ours = DIFFERENCES[reason]
    theirs, ours = exchanges(asking(challenges))
    assert in_theirs in theirs[1]
    assert in_ours in ours[1]
    assert in_ours not in theirs[1]


def test_the_default_port_is_named_and_ffmpeg_gets_its_own_cseq_back():
    mock = MockCamera(asking([DIGEST]))

    class Redirected(RtspLogin):
        def _connect(self, endpoint, timeout):
            assert endpoint == ("camera.invalid", 554)
            return super()._connect(("127.0.0.1", int(address.partition(":")[2])), timeout)

    with camera(mock.talk) as address:
        login = Redirected("rtsp://ann:word@camera.invalid/main", basic=False, timeout=PATIENCE)
        relay = split_url(login.location)
        with socket.create_connection((relay.hostname, relay.port), PATIENCE) as player:
            player.sendall(f"OPTIONS {login.location} RTSP/1.0\r\nCSeq: 1\r\n\r\n".encode())
            assert player.recv(4096).startswith(b"RTSP/1.0 200 Mock\r\nCSeq: 1\r\n")
    assert mock.requests[1].startswith("OPTIONS rtsp://camera.invalid:554/main RTSP/1.0\r\nCSeq: 2")
