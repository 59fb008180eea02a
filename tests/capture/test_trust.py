"""Nothing at a camera's address can get a password that Digest or a TLS key has protected."""

import re
import socket
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from edgesdk.capture import parse_source
from edgesdk.capture.authentication import RtspLogin
from edgesdk.capture.network import reachability, trust
from edgesdk.capture.readers.ffmpeg_open import open_container
from edgesdk.capture.worker import open_reader
from edgesdk.errors import CaptureError

from .rtsp_camera import MockRtspCamera
from .test_odd_cameras import OK, answer, camera, show
from .test_tls import behind_tls, certificates, openssl  # noqa: F401

DIGEST = 'Digest realm="camera", nonce="1"'
BASIC = 'Basic realm="camera"'
MAC = "02:00:00:00:00:01"


class MockLogin(MockRtspCamera):
    """Accepts any login in the scheme of its *challenge*, over HTTP and RTSP."""

    def __init__(self, challenge):
        super().__init__()
        self.challenge = challenge
        self.received = b""

    def talk(self, connection, request, number):
        while request:
            self.received += request
            is_http = request.startswith(b"GET")
            if self.challenge == "page":
                return connection.sendall(OK + b"Content-Type: text/html\r\n\r\n<p>Starting</p>")
            if f"Authorization: {self.challenge[:5] or 'Basic'}".encode() in request:
                return show(connection) if is_http else self._answer(connection, request, number)
            answer(connection, *filter(None, [self.challenge]), request=request)
            request = b"" if is_http else connection.recv(4096)


def start(uri, state):
    """Opens *uri* as a new process would, and returns the reader's advice."""
    trust._shared_trust.cache_clear()
    with closing(
        open_reader(trust.with_trust_file(parse_source(uri), state), time.sleep)
    ) as reader:
        return getattr(reader, "advice", ())


@pytest.mark.parametrize("scheme", ["http", "rtsp"])
@pytest.mark.parametrize("later", ["page", BASIC, ""])
def test_no_basic_follows_digest_until_a_reset(scheme, later, tmp_path):
    mock = MockLogin(DIGEST)
    with camera(mock.talk) as address:
        uri = f"{scheme}://admin:secret@{address}/main"
        start(uri, tmp_path)
        mock.challenge = later
        with pytest.raises(CaptureError):
            start(uri, tmp_path)

        mock.challenge = BASIC
        with pytest.raises(CaptureError, match="change its uri") as error:
            start(uri, tmp_path)
        with pytest.raises(CaptureError):
            open_container(trust.with_trust_file(parse_source(uri), tmp_path))
        assert b"Basic" not in mock.received

        start(f"{uri}?new", tmp_path)
        Path(re.search(r"delete (\S+)", str(error.value))[1]).unlink()
        start(uri, tmp_path)


@pytest.mark.parametrize("scheme", ["http", "rtsp"])
def test_a_device_that_refuses_digest_does_not_lock_out_a_camera_with_basic(scheme, tmp_path):
    mock = MockLogin(BASIC)
    is_away = False

    def talk(connection, request, number):
        if not is_away:
            return mock.talk(connection, request, number)
        while request:
            answer(connection, DIGEST, request=request)
            request = connection.recv(4096) if scheme == "rtsp" else b""

    with camera(talk) as address:
        uri = f"{scheme}://admin:secret@{address}/main"
        start(uri, tmp_path)
        is_away = True
        with pytest.raises(CaptureError):
            start(uri, tmp_path)
        is_away = False
        assert not start(uri, tmp_path)


def test_a_challenge_with_bare_line_feeds_is_answered(tmp_path):
    mock = MockLogin(DIGEST)

    def talk(connection, request, number):
        challenge = f"RTSP/1.0 401 Unauthorized\nCSeq: 1\nWWW-Authenticate: {DIGEST}\n\n"
        connection.sendall(challenge.encode())
        mock.talk(connection, connection.recv(4096), number)

    with camera(talk) as address:
        start(f"rtsp://admin:secret@{address}/main", tmp_path)
    assert b"Authorization: Digest" in mock.received


@pytest.mark.parametrize(
    ("challenge", "path", "goes_on"),
    [
        (DIGEST, "main", True),
        (BASIC, "main", False),
        (BASIC, "main?edge.verify=0", True),
        (DIGEST, "main?token=abc", False),
        (DIGEST, "aBcDeFgHiJkLmNoP", False),
    ],
)
def test_a_new_key_gets_only_digest(challenge, path, goes_on, behind_tls, tmp_path, monkeypatch):  # noqa: F811
    file = tmp_path / "cameras" / "door.json"  # each proxy has another port
    monkeypatch.setattr(trust, "with_trust_file", lambda s, _: replace(s, trust_file=str(file)))
    mock = MockLogin(challenge)
    with camera(mock.talk) as address:
        first, second = (
            f"rtsps://admin:secret@{behind_tls(address, name)}/{path}"
            for name in ("self-signed", "another host")
        )
        assert not start(first, tmp_path)
        mock.received = b""
        for _ in range(2):
            if goes_on:
                assert bool(start(second, tmp_path)) == (challenge == DIGEST)
            else:
                with pytest.raises(CaptureError, match=r"key has changed, [^*]* as Basic; if"):
                    start(second, tmp_path)
                assert b"Basic" not in mock.received if path == "main" else not mock.received
        assert not start(first, tmp_path)


@pytest.mark.parametrize("path", ["main", "main?token=abc"])
def test_a_verified_certificate_replaces_the_pinned_key(path, behind_tls, tmp_path, monkeypatch):  # noqa: F811
    file = tmp_path / "cameras" / "door.json"
    monkeypatch.setattr(trust, "with_trust_file", lambda s, _: replace(s, trust_file=str(file)))
    with camera(MockLogin(BASIC).talk) as address:
        first, renewed = (
            f"rtsps://admin:secret@{behind_tls(address, name)}/{path}"
            for name in ("self-signed", "trusted")
        )
        assert not start(first, tmp_path)
        assert not start(renewed, tmp_path)
        with pytest.raises(CaptureError, match="key has changed"):
            start(first, tmp_path)


def certificate_of(name, key):
    command = ["openssl", "req", "-x509", "-subj", f"/CN={name}", "-outform", "der", "-key", key]
    return subprocess.check_output(command)


def test_a_renewed_certificate_keeps_its_key(certificates):  # noqa: F811
    camera_trust = trust.CameraTrust()
    for name in ("old", "renewed"):
        camera_trust.note_certificate(certificate_of(name, certificates["self-signed"]), "")
    assert not camera_trust.has_new_key


@pytest.mark.parametrize(
    ("first_mac", "mac", "name", "is_trusted"),
    [
        (MAC, MAC, "camera", True),
        (MAC, "02:00:00:00:00:02", "camera", False),
        (MAC, MAC, "printer", False),  # a Wi-Fi repeater lends its address to all its devices
        (MAC, "", "camera", False),
        ("", "", "camera", False),
    ],
)
def test_only_the_same_device_may_replace_its_key(certificates, first_mac, mac, name, is_trusted):  # noqa: F811
    camera_trust = trust.CameraTrust()
    camera_trust.note_certificate(certificate_of("camera", certificates["self-signed"]), first_mac)
    for key in "another host", "authority":
        camera_trust.note_certificate(certificate_of(name, certificates[key]), mac)
        assert camera_trust.allows_basic == is_trusted


def test_a_camera_with_basic_may_boot_with_a_new_key(
    certificates,  # noqa: F811
    behind_tls,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    table = tmp_path / "arp"
    table.write_text(
        "IP address  HW type  Flags  HW address         Mask  Device\n"
        "127.0.0.1   0x1      0x0    00:00:00:00:00:00  *     wlan0\n"
        f"127.0.0.1   0x1      0x2    {MAC}  *     eth0\n"
    )
    monkeypatch.setattr(reachability, "_ARP_TABLE", table)
    assert reachability.mac_address("127.0.0.1") == MAC
    file = tmp_path / "cameras" / "door.json"  # each proxy has another port
    monkeypatch.setattr(trust, "with_trust_file", lambda s, _: replace(s, trust_file=str(file)))
    monkeypatch.setitem(certificates, "rebooted", openssl(tmp_path, "own"))
    with camera(MockLogin(BASIC).talk) as address:
        for name in "self-signed", "rebooted":
            assert not start(f"rtsps://admin:secret@{behind_tls(address, name)}/main", tmp_path)


@pytest.mark.parametrize("path", ["//main", "/a/../main", "/tür/main?a=1"])
def test_the_path_reaches_the_camera_and_its_digest_unchanged(path, tmp_path):
    mock = MockLogin(DIGEST)
    with camera(mock.talk) as address:
        start(f"rtsp://admin:secret@{address}{path}", tmp_path)
    assert f"OPTIONS rtsp://{address}{path} RTSP" in mock.received.decode()
    assert f'uri="rtsp://{address}{path}"' in mock.received.decode()


def test_the_relay_to_an_ipv6_camera_is_ipv6_so_that_udp_arrives():
    try:
        listener = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("no IPv6")
    with listener:
        url = f"rtsp://admin:secret@[::1]:{listener.getsockname()[1]}/main"
        assert RtspLogin(url, basic=False, timeout=1).location.startswith("rtsp://[::1]:")


def test_a_digest_camera_serves_an_mp4_with_its_index_at_the_end(make_video, tmp_path):
    video = make_video(tmp_path / "clip.mp4", "libx264").read_bytes()
    index_at = video.rindex(b"moov") - 4
    padding = (1 << 20).to_bytes(4, "big") + b"free" + bytes((1 << 20) - 8)
    video = video[:index_at] + padding + video[index_at:]

    def talk(connection, request, _):
        if b"Authorization: Digest" not in request:
            return answer(connection, DIGEST, request=request)
        first = re.search(rb"Range: bytes=(\d+)", request)
        body = video[int(first[1]) if first else 0 :]
        head = b"HTTP/1.0 206 Partial Content\r\n" if first else OK
        head += b"Content-Type: video/mp4\r\nAccept-Ranges: bytes\r\n"
        connection.sendall(head + b"Content-Length: %d\r\n\r\n" % len(body) + body)

    with camera(talk) as address:
        source = parse_source(f"http://admin:secret@{address}/clip.mp4")
        with closing(open_reader(source, time.sleep)) as reader:
            assert next(iter(reader))
