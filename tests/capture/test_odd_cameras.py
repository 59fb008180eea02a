"""HTTP cameras as they are: what browsers, curl and go2rtc show is read, whatever is said of it."""

from __future__ import annotations

import base64
import contextlib
import gzip
import hashlib
import itertools
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import cv2
import numpy as np
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.worker import open_reader
from edgesdk.errors import CaptureError

from .conftest import pictures

USER, PASSWORD = "jürgen", "s3:cr@t"
OK = b"HTTP/1.1 200 OK\r\n"
MULTIPART = b"Content-Type: multipart/x-mixed-replace; boundary=frame\r\n\r\n"
IMAGE = b"Content-Type: image/jpeg\r\n"
Talk = Callable[[socket.socket, bytes, int], None]


def jpeg(number: int) -> bytes:
    """Evenly grey from top to bottom, and another grey for each number."""
    noise = np.random.default_rng(1).integers(0, 20, (120, 160, 3))
    return cv2.imencode(".jpg", (noise + 20 * (number * 5 % 11)).astype(np.uint8))[1].tobytes()


PICTURES = [jpeg(number) for number in range(11)]


@contextlib.contextmanager
def camera(talk: Talk) -> Iterator[str]:
    """A stand-in that leaves each connection to *talk*: its socket, the request, its number."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        for number in itertools.count():
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=answer, args=(connection, number), daemon=True).start()

    def answer(connection: socket.socket, number: int) -> None:
        with connection, contextlib.suppress(OSError):
            talk(connection, connection.recv(4096), number)

    threading.Thread(target=serve, daemon=True).start()
    yield f"127.0.0.1:{listener.getsockname()[1]}"
    listener.close()


def stream(head: bytes, part: str, cut: int = 0) -> Talk:
    def talk(connection: socket.socket, _: bytes, __: int) -> None:
        connection.sendall(head)
        for picture in itertools.cycle(PICTURES):
            data = picture[: len(picture) - cut]
            before, after = part.format(n=len(data), half=len(data) // 2).encode().split(b"JPEG")
            connection.sendall(before + data + after)
            time.sleep(0.005)

    return talk


PART = "--frame\r\nContent-Type: image/jpeg\r\nContent-Length: {n}\r\n\r\nJPEG\r\n"
STREAMS = {
    "the standard": (OK + MULTIPART, PART),
    "no boundary before the first picture": (
        OK + MULTIPART,
        "Content-Type: image/jpeg\r\nContent-Length: {n}\r\n\r\nJPEG\r\n--frame\r\n",
    ),
    "no boundary told": (OK + b"Content-Type: multipart/x-mixed-replace\r\n\r\n", PART),
    "another boundary than told": (OK + MULTIPART, "--other\r\n\r\nJPEG\r\n"),
    "a length too small": (OK + MULTIPART, "--frame\r\nContent-Length: {half}\r\n\r\nJPEG\r\n"),
    "a length too large": (OK + MULTIPART, "--frame\r\nContent-Length: 9{n}\r\n\r\nJPEG\r\n"),
    "lines without returns": (
        (OK + MULTIPART).replace(b"\r", b""),
        "--frame\nContent-Length: {n}\n\nJPEG\n",
    ),
    "pictures and nothing else": (OK + b"\r\n", "JPEG"),
    "pictures as one image": (OK + IMAGE + b"\r\n", "JPEG"),
    "pictures as a page": (OK + b"Content-Type: text/html\r\n\r\n", PART),
    "junk between pictures": (OK + MULTIPART, "\0\0junk\r\n" + PART),
    "an old answer": (b"HTTP/1.0 200\r\n" + MULTIPART, PART),
    "an answer that is not quite HTTP": (b"ICY 200 OK\r\n" + MULTIPART, PART),
    "a header without colon": (OK + b"junk\r\n" + MULTIPART, PART),
}


@pytest.mark.parametrize("kind", STREAMS)
def test_a_stream_is_shown_with(kind: str) -> None:
    with camera(stream(*STREAMS[kind])) as place:
        shown = pictures(f"http://{place}/", 6)
    assert [(picture.width, picture.height) for picture in shown] == [(160, 120)] * 6


def test_jpegs_without_an_end_marker_are_accepted() -> None:
    with camera(stream(OK + MULTIPART, PART, cut=2)) as place:
        assert len(pictures(f"http://{place}/", 6)) == 6


@pytest.mark.parametrize(
    "length",
    [
        "",
        "Content-Length: {}\r\n",
        "Content-Length: 9{}\r\n",
        "Length : 1\r\nContent-Length: -1\r\n",
    ],
)
@pytest.mark.parametrize("kind", [IMAGE, b"", b"Content-Type: text/plain\r\n"])
def test_a_snapshot_is_read_whatever_its_headers(length: str, kind: bytes) -> None:
    def talk(connection: socket.socket, _: bytes, number: int) -> None:
        data = PICTURES[number % 11]
        connection.sendall(OK + kind + length.format(len(data)).encode() + b"\r\n" + data)

    with camera(talk) as place:
        assert len(pictures(f"http://{place}/?edge.interval=10ms", 4)) == 4


def test_a_snapshot_is_shown_though_it_was_compressed_unasked() -> None:
    def talk(connection: socket.socket, _: bytes, number: int) -> None:
        data = gzip.compress(PICTURES[number % 11])
        connection.sendall(OK + IMAGE + b"Content-Encoding: gzip\r\n\r\n" + data)

    with camera(talk) as place:
        assert len(pictures(f"http://{place}/?edge.interval=10ms", 3)) == 3


@pytest.mark.parametrize("kind", [".png", ".webp", ".bmp"])
def test_a_snapshot_may_have_another_format_and_is_damaged_if_truncated(
    kind: str,
) -> None:
    data = cv2.imencode(kind, np.full((120, 160, 3), 90, np.uint8))[1].tobytes()

    def talk(connection: socket.socket, _: bytes, number: int) -> None:
        connection.sendall(OK + b"\r\n" + (data[: len(data) // 2] if number % 2 else data))

    with camera(talk) as place:
        reader = open_reader(parse_source(f"http://{place}/?edge.interval=10ms"), time.sleep)
        shown = list(itertools.islice(reader, 3))
        reader.close()
    assert [(picture.width, picture.height) for picture in shown] == [(160, 120)] * 3
    assert reader.damaged == 2


def test_a_png_owes_nothing_to_the_one_before() -> None:
    data = cv2.imencode(".png", np.full((120, 160, 3), 90, np.uint8))[1].tobytes()
    slot = np.zeros(1 << 17, np.uint8)
    with camera(lambda connection, *_: connection.sendall(OK + b"\r\n" + data)) as place:
        reader = open_reader(parse_source(f"http://{place}/?edge.interval=10ms"), time.sleep)
        for picture in itertools.islice(reader, 3):
            picture.write(slot, 480)
            assert set(slot[: 120 * 480]) == {90}
        reader.close()


@pytest.mark.parametrize(("form", "kind"), [("mpegts", "application/octet-stream"), ("flv", "")])
def test_video_is_read_despite_a_wrong_content_type(
    form: str, kind: str, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    film = make_video(tmp_path / "film", "libx264", form=form, frames=50).read_bytes()

    def talk(connection: socket.socket, _: bytes, __: int) -> None:
        connection.sendall(OK + f"Content-Type: {kind}\r\n\r\n".encode() + film)

    with camera(talk) as place:
        assert len(pictures(f"http://{place}/", 5)) == 5


@pytest.mark.parametrize("has_length", [False, True])
def test_video_of_unknown_length_is_timed_by_its_arrival(
    has_length: bool, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    video = make_video(tmp_path / "video", "libx264", form="mpegts").read_bytes()
    length = b"Content-Length: %d\r\n" % len(video) if has_length else b""

    def talk(connection: socket.socket, _: bytes, __: int) -> None:
        connection.sendall(OK + length + b"\r\n" + video)

    with camera(talk) as place:
        (frame,) = pictures(f"http://{place}/", 1)
    assert (frame.media_ns is not None, frame.taken_ns > 0) == (has_length, not has_length)


def test_video_that_comes_in_segments_is_shown_at_its_own_pace(
    make_video: Callable[..., Path], tmp_path: Path
) -> None:
    segment = make_video(tmp_path / "s.ts", "libx264", form="mpegts", frames=10).read_bytes()
    playlist = b"#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:0.4,\ns.ts\n#EXT-X-ENDLIST\n"

    def talk(connection: socket.socket, request: bytes, _: int) -> None:
        kind, body = (b"video/mp2t", segment) if b"/s.ts" in request else (b"x-mpegurl", playlist)
        head = b"Content-Type: application/%s\r\nContent-Length: %d\r\n\r\n" % (kind, len(body))
        connection.sendall(OK + head + body)

    with camera(talk) as place:
        shown = pictures(f"http://{place}/live.m3u8", 5)
    assert np.diff([picture.media_ns or 0 for picture in shown]).tolist() == [40_000_000] * 4


def answer(
    connection: socket.socket,
    *challenges: str,
    status: str = "401 Unauthorized",
    request: bytes = b"",
) -> None:
    """request: RTSP's, whose number the answer repeats."""
    lines = "".join(f"WWW-Authenticate: {challenge}\r\n" for challenge in challenges)
    number = re.search(r"CSeq: \d+\r\n", request.decode())
    begin = f"RTSP/1.0 {status}\r\n{number[0]}" if number else f"HTTP/1.1 {status}\r\n"
    connection.sendall(f"{begin}{lines}Content-Length: 0\r\n\r\n".encode())


def show(connection: socket.socket) -> None:
    connection.sendall(OK + IMAGE + b"Content-Length: %d\r\n\r\n" % len(PICTURES[0]) + PICTURES[0])


def has_basic(request: bytes) -> bool:
    return b"Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()) in request


def has_digest(request: bytes, nonce: str) -> bool:
    """Checks an answer by RFC 7616, in the algorithm that it names, or else in MD5."""
    line = next((x for x in request.decode().split("\r\n") if "Digest " in x), "")
    said = {k: q or b for k, q, b in re.findall(r'(\w+)=(?:"([^"]*)"|([^\s,]+))', line)}
    if said.get("nonce") != nonce or said["realm"] not in ("cam", "Kamera Tür"):
        return False
    name = said.get("algorithm", "MD5").upper()

    def digest(*parts: str) -> str:
        new = hashlib.sha256 if "SHA-256" in name else hashlib.md5
        return new(":".join(parts).encode()).hexdigest()

    secret = digest(USER, said["realm"], PASSWORD)
    if name.endswith("-SESS"):
        secret = digest(secret, nonce, said["cnonce"])
    asked = digest(*request.decode().split()[:2])
    middle = (said["nc"], said["cnonce"], said["qop"]) if "qop" in said else ()
    return said["response"] == digest(secret, nonce, *middle, asked)


DIGEST = 'Digest realm="cam", nonce="abc", qop="auth"'
LOGINS: dict[str, tuple[str, list[str]]] = {
    "no scheme": ("basic", []),
    "an empty scheme": ("basic", [""]),
    "an unknown scheme": ("basic", ["Custom of=the house"]),
    "Basic": ("basic", ['Basic realm="cam"']),
    "Basic without a realm": ("basic", ["basic"]),
    "Digest": ("digest", [DIGEST]),
    "Digest in German": ("digest", ['Digest realm="Kamera Tür", nonce="abc"']),
    "Digest of 1999": ("digest", ['Digest realm="cam", nonce="abc"']),
    "Digest in small letters": ("digest", ["digest realm=cam,nonce=abc,qop=auth"]),
    "Digest with SHA-256": ("digest", [f'{DIGEST}, algorithm="SHA-256"']),
    "Digest with MD5-sess": ("digest", [f"{DIGEST}, algorithm=MD5-sess"]),
    "an unknown Digest first": ("digest", [f"{DIGEST}, algorithm=SHA3-256", DIGEST]),
    "Basic and Digest": ("digest", ['Basic realm="cam"', DIGEST]),
    "both in one line": ("digest", [f'Basic realm="cam", {DIGEST}']),
    "a Digest that nobody can answer, and Basic": ("basic", [DIGEST, 'Basic realm="cam"']),
}


@pytest.mark.parametrize("kind", LOGINS)
def test_a_right_password_opens_a_camera_that_asks_with(kind: str) -> None:
    scheme, challenges = LOGINS[kind]

    def talk(connection: socket.socket, request: bytes, _: int) -> None:
        good = has_basic(request) if scheme == "basic" else has_digest(request, "abc")
        show(connection) if good else answer(connection, *challenges)

    with camera(talk) as place:
        assert (
            len(pictures(f"http://j%C3%BCrgen:s3%3Acr%40t@{place}/a?b=c&edge.interval=10ms", 3))
            == 3
        )
        with pytest.raises(CameraRefusal, match="wrong user name or password"):
            pictures(f"http://admin:n0t-it@{place}/", 1)
        with pytest.raises(CameraRefusal, match="add a user name and password to the URL"):
            pictures(f"http://{place}/", 1)


def test_a_number_used_once_may_be_old_at_each_request() -> None:
    nonces: list[str] = ["first"]

    def talk(connection: socket.socket, request: bytes, number: int) -> None:
        if has_digest(request, nonces[-1]):
            nonces.append("used")
            show(connection)
        else:
            nonces.append(f"n{number}")
            stale = "true" if b"Digest " in request else "false"
            answer(connection, f'Digest realm="cam", nonce="n{number}", qop="auth", stale={stale}')

    with camera(talk) as place:
        assert len(pictures(f"http://j%C3%BCrgen:s3%3Acr%40t@{place}/?edge.interval=10ms", 3)) == 3


@pytest.mark.parametrize("refusal", ["403 Forbidden", "302 Found\r\nLocation: /login.html"])
def test_a_camera_that_refuses_without_asking_is_shown_the_password(refusal: str) -> None:
    def talk(connection: socket.socket, request: bytes, _: int) -> None:
        if has_basic(request):
            show(connection)
        elif b"/login" in request:
            connection.sendall(OK + b"Content-Type: text/html\r\nContent-Length: 5\r\n\r\nlogin")
        else:
            answer(connection, status=refusal)

    with camera(talk) as place:
        assert pictures(f"http://j%C3%BCrgen:s3%3Acr%40t@{place}/", 1)


def test_a_password_follows_a_redirect_to_another_port_and_to_no_other_host() -> None:
    requests: list[bytes] = []

    def guarded(connection: socket.socket, request: bytes, _: int) -> None:
        requests.append(request)
        show(connection) if has_basic(request) else answer(connection, "Basic")

    with camera(guarded) as there:

        def redirect(connection: socket.socket, request: bytes, _: int) -> None:
            host = there.replace("127.0.0.1", "localhost") if b"/away" in request else there
            answer(connection, status=f"302 Found\r\nLocation: http://{host}/")

        with camera(redirect) as place:
            assert pictures(f"http://j%C3%BCrgen:s3%3Acr%40t@{place}/", 1)
            requests.clear()
            with pytest.raises(CameraRefusal, match="redirected to http://localhost"):
                pictures(f"http://j%C3%BCrgen:s3%3Acr%40t@{place}/away", 1)
    assert not any(b"uthorization" in request for request in requests)


def test_a_password_is_not_sent_in_the_clear_to_a_camera_that_asks_for_a_digest() -> None:
    requests: list[bytes] = []

    def talk(connection: socket.socket, request: bytes, _: int) -> None:
        requests.append(request)
        answer(connection, DIGEST)

    with camera(talk) as place, pytest.raises(CaptureError):
        pictures(f"http://j%C3%BCrgen:s3%3Acr%40t@{place}/", 1)
    assert len(requests) > 1
    assert not any(b"Basic " in request for request in requests)


@pytest.mark.parametrize("mood", ["503 Device Busy", "silent", "half", "page"])
def test_an_occasional_failed_snapshot_loses_one_frame(mood: str) -> None:
    def talk(connection: socket.socket, _: bytes, number: int) -> None:
        if number % 3 != 2:
            show(connection)
        elif mood == "silent":
            time.sleep(0.5)
        elif mood == "half":
            connection.sendall(OK + IMAGE + b"Content-Length: 9999\r\n\r\n" + PICTURES[0][:900])
        elif mood == "page":
            connection.sendall(OK + b"Content-Type: text/html\r\nContent-Length: 4\r\n\r\nbusy")
        else:
            answer(connection, status=mood)

    with camera(talk) as place:
        assert len(pictures(f"http://{place}/?edge.interval=10ms&edge.timeout=200ms", 6)) == 6


def test_a_server_that_closes_without_a_response_is_reported() -> None:
    with (
        camera(lambda *_: None) as place,
        pytest.raises(CaptureError, match="ended the connection"),
    ):
        pictures(f"http://{place}/", 1)
