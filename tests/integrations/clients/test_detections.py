"""A client that detects by itself sends its boxes, and few images or none."""

import json
import math
import struct
import time
from datetime import datetime

import cv2
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.capture.client.inlet import ClientFrame, FrameInlet
from edgesdk.capture.client.lists import ClientList
from edgesdk.capture.readers.geometry import AS_STATED, CameraGeometry
from edgesdk.core.detection_rows import MAX_ROWS
from edgesdk.core.ring import PixelFormat
from edgesdk.errors import MalformedMessage
from edgesdk.history.store.archive import Archive
from edgesdk.integrations.clients.protocol import RequestOptions
from edgesdk.integrations.clients.relay import FramePoll, Subscriptions
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.support.time_units import SECOND
from tests.integrations.clients.reference_client import NO_IMAGE, jpeg_of, pack_options
from tests.integrations.clients.site import Site
from tests.integrations.clients.test_cameras import camera_of, get, start
from tests.waiting import wait_for

FRAME = 320, 180
PERSON = "person", 0.9, (40, 20, 80, 130)
RED = np.full((720, 1280, 3), (0, 0, 255), np.uint8)
CAMERA = """
[history]
path = "history"
free = "0%"
[cameras.entrance]
uri = "client:door{options}"
keep = "1d"
{more}
[apps.entrance]
app = "edgesdk.programs:watch"
deadline = "60s"
params = {{ model = "camera", zones.all = [[0, 0], [1, 0], [1, 1], [0, 1]], lines.gate = {line} }}
"""
UPRIGHT = "[[0.5, 1], [0.5, 0]]"


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    with site.closing:
        yield site


def start_camera(site, name, more="", line=UPRIGHT, options=""):
    site.start(name, more=CAMERA.format(more=more, line=line, options=options))
    return site.nodes[name]


def send(client, detections, image=None, frame=FRAME):
    options = {"form": NO_IMAGE} if image is None else {}
    data = b"" if image is None else jpeg_of(image)
    return client.ask(
        "", data, capture_ns=time.monotonic_ns(), detections=detections, frame=frame, **options
    )


def send_until(client, detections, name, value):
    """Repeats a list until a new record of measurements has *value*."""
    client.measurements.clear()

    def is_measured():
        send(client, detections)
        return any(record.values.get(name) == value for record in client.measurements)

    wait_for(is_measured, f"{name} = {value}", every=0.1)


def walk(client):
    send_until(client, [PERSON], "all.now", 1)
    for left in range(50, 240, 15):
        walker = "person", 0.9, (left, 20, left + 40, 130)
        assert send(client, [walker, ("person", 0.9, (math.nan, 0, 9, 9))]).status == "ok"
        time.sleep(0.2)  # the camera's frame rate
    send_until(client, [walker], "all.total", 1)


def crossings(in_process, config, *options):
    _, output, errors = in_process("counts", "--config", str(config), "--json", *options)
    assert "counters" in output, (output, errors)
    [gate] = [one for one in json.loads(output)["counters"] if one["name"] == "gate"]
    return gate["total"]["in"] + gate["total"]["out"]


def image_at(node, path):
    response = get(node, path)
    if response.status_code != 200:
        return None
    return cv2.imdecode(np.frombuffer(response.content, np.uint8), cv2.IMREAD_COLOR)


@pytest.mark.slow
def test_lists_alone_give_counts_events_and_a_recount(site, in_process):
    node = start_camera(site, "hall")
    with site.client("door") as client:
        walk(client)
        moment = datetime.now().astimezone().isoformat()
        [event, *_] = wait_for(lambda: get(node, "/past/events").json()["events"], every=0.1)
        thumbnail = get(node, f"/past/entrance/thumbnails/{event['end_us'] // 1000}.jpg")
        assert thumbnail.status_code == 204
    node.close()

    config = site.folder / "hall/node.toml"
    assert crossings(in_process, config) == crossings(in_process, config, "--recompute") == 1
    why = "why", "entrance", moment, "--at", "0.05,0.05", "--config", str(config)
    assert "the camera sent no detection" in " ".join(in_process(*why)[1].split())

    config.write_text(config.read_text().replace(UPRIGHT, "[[0.95, 1], [0.95, 0]]"))
    assert crossings(in_process, config, "--recompute") == 0

    # Another gate has no stored decisions, so it runs on frames that have no image.
    ignored = "ignore.corner = [[0, 0], [0.1, 0], [0, 0.1]], lines.gate"
    text = config.read_text().replace("0.95", "0.4").replace("lines.gate", ignored)
    config.write_text(text)
    assert crossings(in_process, config, "--recompute") == 1


@pytest.mark.slow
def test_one_image_of_another_size_serves_live_and_thumbnails(site, in_process):
    node = start_camera(site, "hall", options="?edge.rotate=90", line="[[0, 0.5], [1, 0.5]]")
    with site.client("door") as client:
        send_until(client, [PERSON], "all.now", 1)
        assert client.ask("", jpeg_of(RED), capture_ns=time.monotonic_ns()).status == "ok"
        walk(client)

        def shows_the_image(path):
            send(client, [])
            image = image_at(node, path)
            return image is not None and np.median(image[..., 2]) > 200 and image.shape

        height, width, _ = wait_for(lambda: shows_the_image("/preview/entrance.jpg"), every=0.1)
        assert height > width
        late_ns = client.measurements[-1].capture_ns + time.time_ns() - time.monotonic_ns()
        thumbnail = f"/past/entrance/thumbnails/{late_ns // 1_000_000}.jpg"
        wait_for(lambda: shows_the_image(thumbnail), "a thumbnail", every=0.1)
        events = wait_for(lambda: get(node, "/past/events").json()["events"], every=0.1)
        assert {event["video"] for event in events} == {"recorded"}
    node.close()

    assert len(Archive(site.folder / "hall/history").video_rows("entrance", 0, 1 << 62)) == 1
    config = site.folder / "hall/node.toml"
    assert crossings(in_process, config) == crossings(in_process, config, "--recompute") == 1


@pytest.mark.slow
def test_lists_pass_through_another_node_to_the_new_owner(site):
    nodes = {
        name: start_camera(site, name, 'nodes = ["hall", "shed"]') for name in ("hall", "shed")
    }
    site.start("attic")
    with site.client("door", "attic") as client:
        send_until(client, [PERSON], "all.now", 1)
        nodes.pop(wait_for(lambda: camera_of(nodes["hall"]).owner, "an owner")).close()
        send_until(client, [PERSON, ("person", 0.9, (200, 20, 240, 130))], "all.now", 2)


@pytest.mark.slow
def test_a_camera_with_a_model_says_that_it_ignores_lists(site):
    node = start(site, "hall")
    with site.client("door") as client:
        for frame in (0, 0), (0, 9), (65535, 65535):
            answer = send(client, [], frame=frame)
            assert (answer.status, "frame of the detections" in answer.message) == ("invalid", True)
        assert client.ask("", b"", form=NO_IMAGE, capture_ns=1).status == "invalid"

        assert send(client, [PERSON]).status == "ok"
        feed = node.node.feeds["entrance"]
        wait_for(lambda: 'model = "camera"' in " ".join(feed.status.advice))
        assert feed.frames == 0


def list_of(rows, frame=FRAME):
    return RequestOptions.unpack(pack_options(detections=rows, frame=frame)[2:]).detections


@pytest.mark.parametrize(
    ("geometry", "size", "box"),
    [
        (AS_STATED, (320, 180), [40, 20, 80, 130]),
        (CameraGeometry(90), (180, 320), [50, 40, 160, 80]),
        (CameraGeometry(180), (320, 180), [240, 50, 280, 160]),
        (CameraGeometry(270, "32:9"), (180, 640), [20, 480, 130, 560]),
    ],
)
def test_boxes_follow_the_geometry_of_the_camera(geometry, size, box):
    received = list_of([PERSON])
    assert received.displayed_size(geometry) == size
    assert received.displayed(geometry).detections.boxes.tolist() == [box]


def test_too_many_rows_and_bad_labels_cost_only_themselves():
    rows = [("", 0.9, PERSON[2]), *[PERSON] * 300]
    assert len(list_of(rows).displayed(AS_STATED).detections) == MAX_ROWS - 1


@given(st.integers(0, 5), st.binary(max_size=300))
def test_any_list_is_malformed_or_has_valid_boxes(count, rows):
    try:
        options = RequestOptions.unpack(
            pack_options()[2:] + struct.pack("!3H", *FRAME, count) + rows
        )
    except MalformedMessage:
        return
    boxes = options.detections.displayed(CameraGeometry(90)).detections.boxes
    assert len(boxes) <= count
    assert ((boxes >= 0) & (boxes <= FRAME[::-1] * 2)).all()


def frame_at(number, capture_ns, data=b"", detections=ClientList(*FRAME)):  # noqa: B008
    return ClientFrame(
        client="door",
        request_id=number,
        format=PixelFormat.JPEG if data else PixelFormat.GRAY,
        data=data,
        capture_ns=capture_ns,
        client_capture_ns=capture_ns,
        deadline_ns=0,
        detections=detections,
    )


def test_an_image_and_a_list_do_not_overtake_each_other():
    inlet = FrameInlet("door", shm_name())
    inlet.wants_lists = True
    inlet.open()
    try:
        assert inlet.put(frame_at(1, SECOND))
        assert inlet.put(frame_at(2, SECOND + 900, b"early", None))
        assert inlet.put(frame_at(3, SECOND + 500))
        assert inlet.put(frame_at(4, SECOND + 100, b"late", None))
        assert not inlet.put(frame_at(5, SECOND + 400))
        assert (inlet.images, inlet.list_at(SECOND + 500)) == (2, ClientList(*FRAME))
    finally:
        inlet.close()


def test_a_node_of_release_0_10_gets_only_frames_with_an_image():
    subscriptions = Subscriptions(lambda: {"door"})
    poll = FramePoll(frozenset({"door"}))
    subscriptions.answer("old", poll)
    assert not subscriptions.includes("door", for_lists=True)
    assert not subscriptions.put(frame_at(1, 1))
    subscriptions.put(frame_at(2, 2, b"image"))
    assert all(frame.data for frame in subscriptions.answer("old", poll).frames)
