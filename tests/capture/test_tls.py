"""Cameras behind TLS are treated alike by every supported FFmpeg and Python."""

from __future__ import annotations

import contextlib
import re
import selectors
import shutil
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import ciphers, padding

from edgesdk.capture.readers.synthetic import read_index
from edgesdk.capture.tls import wrap_for_threads
from edgesdk.errors import CaptureError
from tests.waiting import PATIENCE

from .conftest import Server, decode, pictures, write_video
from .test_doctor_camera import examine, no_onvif, states  # noqa: F401
from .test_odd_cameras import OK, answer, camera, has_basic

UNTRUSTED = r"certificate is not trusted \(.*\); set edge.verify=0"
SEGMENT_FRAMES = 10


def openssl(folder: Path, name: str, *options: str) -> Path:
    """Returns a PEM file with a new key and its certificate."""
    key, certificate = folder / f"{name}.key", folder / f"{name}.pem"
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-subj", f"/CN={name}"]
    command += ["-pkeyopt", "ec_paramgen_curve:prime256v1", "-keyout", key, "-out", certificate]
    subprocess.run([*command, *options], check=True, capture_output=True)
    certificate.write_text(certificate.read_text() + key.read_text())
    return certificate


@pytest.fixture(scope="module")
def certificates(tmp_path_factory) -> dict[str, Path]:
    """The CA has no key usage extension, like most home-made ones."""
    folder = tmp_path_factory.mktemp("certificates")
    authority = openssl(folder, "ca")
    for_loopback = ("-addext", "subjectAltName=IP:127.0.0.1,DNS:127.0.0.1")
    signed = ("-CA", str(authority), "-addext", "basicConstraints=CA:FALSE")
    return {
        "authority": authority,
        "trusted": openssl(folder, "camera", *signed, *for_loopback),
        "self-signed": openssl(folder, "own", *for_loopback),
        "another host": openssl(folder, "other", *signed, "-addext", "subjectAltName=DNS:other"),
    }


@pytest.fixture
def behind_tls(certificates, monkeypatch) -> Iterator:
    """Returns a function that puts a TLS proxy in front of an address, and returns the proxy's."""
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates["authority"]))
    proxies = []

    def start(address: str, certificate: str) -> str:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificates[certificate])
        host, _, port = address.partition(":")

        def serve(connection, *_) -> None:
            with (
                contextlib.suppress(OSError),
                context.wrap_socket(connection, server_side=True) as outside,
                socket.create_connection((host, int(port))) as inside,
            ):
                forward(outside, inside)

        proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), serve)
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        proxies.append(proxy)
        return f"127.0.0.1:{proxy.server_address[1]}"

    yield start
    for proxy in proxies:
        proxy.shutdown()
        proxy.server_close()


def forward(outside: ssl.SSLSocket, inside: socket.socket) -> None:
    with selectors.DefaultSelector() as selector:
        selector.register(outside, selectors.EVENT_READ, inside)
        selector.register(inside, selectors.EVENT_READ, outside)
        while True:
            for key, _ in selector.select():
                data = key.fileobj.recv(1 << 16)
                if not data:
                    outside.unwrap()  # GnuTLS takes a bare end of the connection for an error
                    return
                key.data.sendall(data)


@pytest.fixture
def rtsp_address(rtsp: Server, videos, tmp_path) -> str:
    shutil.copy(videos["h264"], tmp_path / "stream.mp4")
    return f"127.0.0.1:{rtsp.start().port}"


@pytest.mark.slow
def test_rtsps_accepts_any_certificate_unless_verification_is_requested(behind_tls, rtsp_address):
    uri = f"rtsps://{behind_tls(rtsp_address, 'self-signed')}/stream.mp4?play_count=0"
    assert len(pictures(uri, 3)) == 3
    assert len(pictures(f"{uri}&edge.verify=0", 3)) == 3
    with pytest.raises(CaptureError, match=UNTRUSTED):
        pictures(f"{uri}&edge.verify=1", 1)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["rtsp", "rtsps"])
def test_rtsps_verification_covers_the_host_name_and_redirects(scheme, behind_tls, rtsp_address):
    def read_redirected_to(certificate: str) -> list:
        target = f"rtsps://{behind_tls(rtsp_address, certificate)}/stream.mp4?play_count=0"

        def redirect(connection, request, _) -> None:
            answer(connection, status=f"302 Found\r\nLocation: {target}", request=request)

        with camera(redirect) as address:
            first = behind_tls(address, "trusted") if scheme == "rtsps" else address
            return pictures(f"{scheme}://{first}/?edge.verify=1", 3)

    assert len(read_redirected_to("trusted")) == 3
    with pytest.raises(CaptureError, match=UNTRUSTED):
        read_redirected_to("another host")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("certificate", "verify", "state"),
    [("self-signed", "", "ok"), ("self-signed", "1", "broken"), ("trusted", "1", "ok")],
)
def test_doctor_judges_an_rtsps_certificate_as_the_reader_does(
    certificate, verify, state, behind_tls, rtsp_address, capsys, monkeypatch
):
    monkeypatch.setattr("edgesdk.node.diagnostics.camera.WATCH_SECONDS", 0.3)
    uri = f"rtsps://{behind_tls(rtsp_address, certificate)}/stream.mp4?play_count=0"
    document = examine(f"{uri}&edge.verify={verify}" if verify else uri, capsys)
    assert states(document)["tls"] == state
    assert ("pictures" in states(document)) == (state == "ok")


@pytest.mark.slow
def test_one_thread_writes_while_another_reads_the_session_tickets(behind_tls):
    with camera(lambda connection, request, _: connection.sendall(request)) as address:
        host, _, port = behind_tls(address, "trusted").partition(":")
        for _ in range(100):
            connection = socket.create_connection((host, int(port)))
            with (
                ThreadPoolExecutor(2) as pool,
                wrap_for_threads(connection, host, verify=False) as tls,
            ):
                echo = pool.submit(tls.recv, 4)
                pool.submit(tls.sendall, b"ping")
                assert echo.result(PATIENCE) == b"ping"


@pytest.fixture(scope="module")
def segment(tmp_path_factory) -> bytes:
    file = tmp_path_factory.mktemp("hls") / "segment.ts"
    return write_video(file, "libx264", form="mpegts", frames=SEGMENT_FRAMES).read_bytes()


def playlist(*lines: str) -> bytes:
    """Returns a playlist in which each of *lines* is a tag or a segment's URI."""
    entries = [line if line.startswith("#") else f"#EXTINF:0.4,\n{line}" for line in lines]
    return "\n".join(["#EXTM3U", "#EXT-X-TARGETDURATION:1", *entries, "#EXT-X-ENDLIST\n"]).encode()


def web_server(files: dict[str, bytes | str], *, needs_login: bool = False):
    """Serves *files* by path. A text is the target of a redirect."""

    def talk(connection, request, _) -> None:
        if not request:
            return
        body = files.get(request.split()[1].decode())
        if needs_login and not has_basic(request):
            answer(connection, 'Basic realm="cam"')
        elif body is None:
            answer(connection, status="404 Not Found")
        elif isinstance(body, str):
            answer(connection, status=f"302 Found\r\nLocation: {body}")
        else:
            status = OK
            if span := re.search(rb"Range: bytes=(\d+)-(\d+)", request):
                status = b"HTTP/1.1 206 Partial Content\r\n"
                body = body[int(span[1]) : int(span[2]) + 1]
            connection.sendall(status + b"Content-Length: %d\r\n\r\n" % len(body) + body)

    return camera(talk)


def assert_shows_the_segment(uri: str) -> None:
    images, _ = decode(uri)
    assert [read_index(image) for image in images] == list(range(SEGMENT_FRAMES))


@pytest.mark.parametrize("path", ["live.m3u8", "segment.ts"])
def test_https_video_needs_a_trusted_certificate_or_the_users_consent(path, behind_tls, segment):
    with web_server({"/live.m3u8": playlist("segment.ts"), "/segment.ts": segment}) as address:
        assert_shows_the_segment(f"https://{behind_tls(address, 'trusted')}/{path}")
        self_signed = f"https://{behind_tls(address, 'self-signed')}/{path}"
        assert_shows_the_segment(f"{self_signed}?edge.verify=0")
        with pytest.raises(CaptureError, match=UNTRUSTED):
            decode(self_signed)


def test_the_certificate_of_an_hls_segments_host_is_verified_too(behind_tls, segment):
    files = {"/segment.ts": segment}
    with web_server(files) as address:
        files["/live.m3u8"] = playlist(f"https://{behind_tls(address, 'self-signed')}/segment.ts")
        uri = f"https://{behind_tls(address, 'trusted')}/live.m3u8"
        assert_shows_the_segment(f"{uri}?edge.verify=0")
        with pytest.raises(CaptureError, match=UNTRUSTED):
            decode(uri)


def encrypted(content: bytes, key: bytes, iv: bytes) -> bytes:
    padder = padding.PKCS7(128).padder()
    encryptor = ciphers.Cipher(ciphers.algorithms.AES(key), ciphers.modes.CBC(iv)).encryptor()
    return encryptor.update(padder.update(content) + padder.finalize()) + encryptor.finalize()


@pytest.mark.parametrize("path", ["moved", "variants", "encrypted", "range", "gap"])
def test_hls_features_work_behind_a_login(path, behind_tls, segment):
    key, iv = b"k" * 16, b"i" * 16
    files = {
        "/moved": "/cdn/live.m3u8",
        "/variants": b"#EXTM3U\r\n#EXT-X-STREAM-INF:BANDWIDTH=1000\r\nmoved\r\n",
        "/encrypted": "/cdn/encrypted.m3u8",
        "/range": playlist(f"#EXT-X-BYTERANGE:{len(segment)}@{len(segment)}", "cdn/three.ts"),
        "/gap": playlist("missing.ts", "cdn/segment.ts"),
        "/cdn/live.m3u8": playlist("segment.ts"),
        "/cdn/encrypted.m3u8": playlist(
            f'#EXT-X-KEY:METHOD=AES-128,URI="key",IV=0x{iv.hex()}', "secret.ts"
        ),
        "/cdn/segment.ts": segment,
        "/cdn/three.ts": segment * 3,
        "/cdn/secret.ts": encrypted(segment, key, iv),
        "/cdn/key": key,
    }
    with web_server(files, needs_login=True) as address:
        login = "j%C3%BCrgen:s3%3Acr%40t"
        assert_shows_the_segment(f"https://{login}@{behind_tls(address, 'trusted')}/{path}")


def test_an_hls_playlist_cannot_name_a_local_file(segment, tmp_path):
    (tmp_path / "local.ts").write_bytes(segment)
    with (
        web_server({"/live.m3u8": playlist(f"file:{tmp_path}/local.ts")}) as address,
        pytest.raises(CaptureError, match="not HTTP"),
    ):
        decode(f"http://{address}/live.m3u8")
