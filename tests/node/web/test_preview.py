import dataclasses
import email
import json
import socket
import threading
import time

import cv2
import httpx
import numpy as np
import pytest

from edgesdk.node.web.drawing import draw
from edgesdk.support.images.preview import PreviewFrame, PreviewShape
from edgesdk.values import Detections
from tests.waiting import PATIENCE


def pictures(server, camera: str, count: int) -> list[np.ndarray]:
    found = []
    data = b""
    with httpx.stream("GET", f"{server.url}/preview/{camera}.mjpg", timeout=PATIENCE) as answer:
        assert answer.status_code == 200
        assert answer.headers["content-type"].startswith("multipart/x-mixed-replace; boundary=")
        for chunk in answer.iter_raw():
            data += chunk
            while b"\r\n\r\n" in data:
                head, _, rest = data.partition(b"\r\n\r\n")
                length = int(head.split(b"Content-Length: ")[1])
                if len(rest) < length + 2:
                    break
                found.append(cv2.imdecode(np.frombuffer(rest[:length], np.uint8), 1))
                data = rest[length + 2 :]
                if len(found) == count:
                    return found
    return found


@pytest.mark.slow
def test_it_shows_frame_after_frame_with_boxes(server):
    first, *_, last = pictures(server, "door", 4)
    assert first.shape == (540, 960, 3)
    assert np.abs(first.astype(int) - last).max() > 60, "nothing moved"
    edge = first[400, 520:530]
    assert edge.max() > 180, "the box at 700..820 of 1280 is not there"


@pytest.mark.slow
def test_the_first_preview_of_a_streaming_camera_is_a_frame(server, scene, monkeypatch):
    frames = iter([None, None, None])
    original = scene.frame
    monkeypatch.setattr(scene, "frame", lambda: next(frames, original()))
    assert pictures(server, "door", 1)[0].shape == (540, 960, 3), "a sign was shown"


def test_a_preview_opens_large(server):
    answer = httpx.get(f"{server.url}/preview/door.jpg?size=large", timeout=PATIENCE)
    assert cv2.imdecode(np.frombuffer(answer.content, np.uint8), 1).shape == (720, 1280, 3)


def test_lines_and_zones_are_drawn():
    pixels = np.zeros((480, 800, 3), np.uint8)
    line = PreviewShape(True, ((0.25, 0.0), (0.25, 1.0)), ("people.line",))
    zone = PreviewShape(False, ((0.5, 0.5), (1.0, 0.5), (1.0, 1.0), (0.5, 1.0)))
    counted = {"people.line": {"type": "line_count", "in": 3, "out": 1}}
    jpeg = draw(PreviewFrame(1, 1, 0, pixels, {}, counted, (line, zone)))
    picture = cv2.imdecode(np.frombuffer(jpeg, np.uint8), 1)
    assert picture[400, 200].max() > 150, "the line"
    assert picture[300, 400].max() > 150, "the zone's border"
    assert 10 < picture[400, 600].max() < 100, "its inside shows what lies under it"
    assert picture[100, 600].max() < 10


def test_a_camera_without_a_frame_shows_its_state(server):
    (only,) = pictures(server, "yard <b>", 1)
    assert only.shape == (360, 640, 3)
    assert only.max() > 100


def test_a_camera_that_there_is_not_is_not_found(server):
    answer = httpx.get(f"{server.url}/preview/attic.mjpg")
    assert answer.status_code == 404


@pytest.mark.slow
def test_the_node_is_asked_only_while_somebody_looks(server, scene, eventually):
    assert scene.watched == []
    pictures(server, "door", 2)
    eventually(lambda: scene.watched == [])
    asked = scene.asked
    httpx.get(f"{server.url}/healthz")
    assert scene.asked == asked


@pytest.mark.slow
def test_many_viewers_of_a_camera_share_its_previews(server, scene, eventually):
    threads = [
        threading.Thread(target=pictures, args=(server, "door", 8), daemon=True) for _ in range(6)
    ]
    for thread in threads:
        thread.start()
    eventually(lambda: scene.watched == ["door"])
    for thread in threads:
        thread.join(PATIENCE)
    eventually(lambda: scene.watched == [])
    assert scene.asked < 60


@pytest.mark.slow
def test_a_viewer_that_does_not_read_slows_no_other_and_is_disconnected(
    server, scene, eventually, monkeypatch
):
    monkeypatch.setattr("edgesdk.node.web.preview_routes._STUCK_S", 0.5)
    port = int(server.url.rpartition(":")[2])
    stuck = socket.socket()
    stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    stuck.connect(("127.0.0.1", port))
    stuck.sendall(b"GET /preview/door.mjpg HTTP/1.1\r\nHost: localhost\r\n\r\n")
    eventually(lambda: scene.watched == ["door"])
    assert len(pictures(server, "door", 5)) == 5
    eventually(lambda: scene.watched == [])
    stuck.close()


def test_asking_for_the_head_only_does_not_look(server, scene, eventually):
    assert httpx.head(f"{server.url}/preview/door.mjpg").status_code == 200
    eventually(lambda: scene.watched == [])


@pytest.mark.slow
def test_a_still_is_the_newest_frame_and_rendering_ends_soon_after(
    server, scene, eventually, monkeypatch
):
    monkeypatch.setattr("edgesdk.node.web.preview._LINGER_S", 0.3)
    stills = [httpx.get(f"{server.url}/preview/door.jpg") for _ in range(3)]
    assert [s.headers["content-type"] for s in stills] == ["image/jpeg"] * 3
    picture = cv2.imdecode(np.frombuffer(stills[-1].content, np.uint8), 1)
    assert picture.shape == (540, 960, 3)
    assert scene.watched == ["door"]
    eventually(lambda: scene.watched == [])
    assert httpx.get(f"{server.url}/preview/door.png").status_code == 404


@pytest.mark.slow
def test_there_is_a_bound_on_viewers(server, scene, eventually):
    port = int(server.url.rpartition(":")[2])
    viewers = []
    for _ in range(16):
        viewer = socket.create_connection(("127.0.0.1", port), 10)
        viewer.sendall(b"GET /preview/door.mjpg HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert viewer.recv(100).startswith(b"HTTP/1.1 200")
        viewers.append(viewer)
    answer = httpx.get(f"{server.url}/preview/door.mjpg")
    assert answer.status_code == 503
    assert answer.headers["retry-after"] == "10"
    for viewer in viewers:
        viewer.close()
    eventually(lambda: scene.watched == [])
    assert len(pictures(server, "door", 1)) == 1


def test_closing_lets_viewers_go(server, scene, eventually):
    port = int(server.url.rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", port), 10) as viewer:
        viewer.sendall(b"GET /preview/door.mjpg HTTP/1.1\r\nHost: localhost\r\n\r\n")
        eventually(lambda: scene.watched == ["door"])
        server.close()
    assert scene.watched == []


@pytest.mark.parametrize("shape", [(480, 640, 3), (480, 640), (1, 1, 3), (2000, 4000, 3)])
def test_any_box_can_be_drawn_on_any_frame(shape):
    boxes = [[np.nan, 0, np.inf, 1], [-1e30, -5, 1e30, 9], [5, 5, 1, 1], [0, 0, 9, 9]]
    found = Detections(
        np.array(boxes, np.float32),
        np.array([0.5, np.nan, 1, 0], np.float32),
        np.zeros(4, np.int32),
        ("person", "œuvre \x00", "", "x" * 500),
        np.array([1, 2**62, -1, 0], np.int64),
    )
    pixels = np.zeros(shape, np.uint8)
    pixels.flags.writeable = False
    jpeg = draw(PreviewFrame(1, 1, 0, pixels, {"a.b": found}))
    assert cv2.imdecode(np.frombuffer(jpeg, np.uint8), 1).shape[1] <= 960
    assert not pixels.any()


def previews(server, **query):
    """Returns the index of a response of /previews, and its JPEGs by camera."""
    answer = httpx.get(f"{server.url}/previews", params=query, timeout=PATIENCE)
    head = f"Content-Type: {answer.headers['content-type']}\r\n\r\n".encode()
    fields = {}
    for part in email.message_from_bytes(head + answer.content).get_payload():
        fields[part.get_param("name", header="content-disposition")] = part.get_payload(decode=True)
    index = json.loads(fields.pop("index"))
    return index, {index["cameras"][int(position)]["name"]: fields[position] for position in fields}


def test_one_request_returns_all_cameras_and_the_next_only_what_has_changed(
    server, scene, monkeypatch
):
    stale = dataclasses.replace(scene.frame(), capture_utc_ns=time.time_ns() - 60 * 10**9)
    monkeypatch.setattr(scene, "frame", lambda: stale)
    index, images = previews(server)
    assert cv2.imdecode(np.frombuffer(images["door"], np.uint8), 1).shape == (540, 960, 3)
    door, yard = index["cameras"]
    assert door["age"] >= 60
    assert yard == {"name": "yard <b>", "age": None}

    assert previews(server, cursor=index["cursor"])[1] == {}
    for foreign_cursor in ("0123abcd-999", index["cursor"] + "x"):
        assert previews(server, cursor=foreign_cursor)[1].keys() == {"door", "yard <b>"}


def test_previews_select_a_camera_and_end_when_nobody_asks(server, scene, eventually, monkeypatch):
    monkeypatch.setattr("edgesdk.node.web.preview._LINGER_S", 0.3)
    assert previews(server, camera="attic")[0]["cameras"] == []
    index, _ = previews(server, camera=["yard <b>", "attic", "door", "door"])
    assert [camera["name"] for camera in index["cameras"]] == ["yard <b>", "door"]
    _, images = previews(server, camera="door", size="large")
    assert cv2.imdecode(np.frombuffer(images.pop("door"), np.uint8), 1).shape == (720, 1280, 3)
    assert not images
    eventually(lambda: scene.watched == [])
