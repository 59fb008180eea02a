"""A client's frames are those of the camera that names it, whichever node they reach."""

import os
import signal
import time
from datetime import datetime, timezone

import httpx
import numpy as np
import pytest

from edgesdk import run
from edgesdk.capture import CameraState, CaptureSupervisor, parse_source
from edgesdk.capture.client.inlet import ClientFrame
from edgesdk.core.ring import PixelFormat, RingReader
from edgesdk.errors import UsageError
from edgesdk.history.counts.silences import CHECK_US
from edgesdk.integrations.clients import session
from edgesdk.programs import watch
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.site.sharing.silence_recorder import SilenceRecorder
from tests.integrations.clients.reference_client import (
    NV12,
    PING,
    jpeg_of,
    nv12_of,
    one_bright_cell,
)
from tests.integrations.clients.site import Site
from tests.integrations.home_assistant.mock_camera import PORCH, SIDE, people_in, write_detector
from tests.node.shop import PORCH_ZONE
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

PERSON = one_bright_cell(PORCH[1], PORCH[0], SIDE, SIDE)
CAMERA = """
[history]
path = "history"
free = "0%"
[cameras.entrance]
uri = "client:door"
keep = "1d"
{nodes}
[apps.entrance]
app = "edgesdk.programs:watch"
deadline = "60s"
params = {{ model = "mock-people"{zone} }}
"""


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    with site.closing:
        yield site


def start(site, name, *, has_camera=True, nodes=""):
    tables = CAMERA.format(nodes=nodes, zone=PORCH_ZONE) if has_camera else ""
    site.start(name, [write_detector(site.folder)], tables)
    return site.nodes[name]


def get(node, path):
    return httpx.get(f"{node.url}{path}", timeout=PATIENCE)


def camera_of(node):
    return node.node.snapshot().cameras["entrance"]


def send_until_counted(client, image=None, **options):
    """Sends frames for the camera alone. Returns the first measurements with a person."""

    def counted():
        client.ask("", image or jpeg_of(PERSON), capture_ns=time.time_ns(), **options)
        return next((one for one in client.measurements if one.values.get("porch.total")), None)

    return wait_for(counted, "a person in the measurements", every=0.1)


@pytest.mark.parametrize(
    "options",
    [{}, {"image": nv12_of(PERSON), "form": NV12, "size": (SIDE, SIDE)}],
    ids=["jpeg", "nv12"],
)
def test_frames_give_measurements_counts_previews_and_events(site, options):
    node = start(site, "hall")
    before_ns = time.time_ns()
    with site.client("door") as client:
        record = send_until_counted(client, **options)
        assert (record.application, record.camera) == ("entrance", "entrance")
        assert (record.values["porch.now"], record.values["porch.total"]) == (1, 1)
        assert before_ns < record.capture_ns < time.time_ns()

        def shown(path):
            send_until_counted(client, **options)
            image = get(node, path)
            return image.is_success and people_in(image.content)

        def today():
            return get(node, "/past/counts").json()["counters"][0]["today"]["classes"]

        wait_for(lambda: PORCH in (shown("/preview/entrance.jpg") or ()), "a preview", every=0.1)
        wait_for(lambda: today() == {"person": [1, 0]}, "the count", every=0.1)
        wait_for(lambda: get(node, "/past/events").json()["events"], "an event", every=0.1)
        recorded = f"/past/entrance/{time.time_ns() // 1_000_000}.jpg"
        wait_for(lambda: PORCH in (shown(recorded) or ()), "a recorded image", every=0.1)


def test_the_last_frame_before_a_silence_is_recorded(site):
    node = start(site, "hall")
    with site.client("door") as client:
        wait_for(lambda: camera_of(node).state == "streaming")
        assert client.ask("", jpeg_of(PERSON), capture_ns=1).status == "ok"
        [event] = wait_for(lambda: get(node, "/past/events").json()["events"], every=0.1)
        path = f"/past/entrance/{event['end_us'] // 1000}.jpg"
        wait_for(lambda: get(node, path).is_success, "the frame", every=0.1)
        assert PORCH in people_in(get(node, path).content)


def test_a_request_of_release_0_4_is_answered_and_feeds_the_camera(site):
    node = start(site, "hall")
    with site.client("door") as client:

        def is_counted():
            answer = client.ask("mock-people", jpeg_of(PERSON))
            outputs = node.node.snapshot().frames_of("entrance")["entrance"].outputs
            return len(answer.results) == 1 and outputs.get("porch", {}).get("total") == 1

        wait_for(is_counted, "an answer and a count", every=0.1)
        assert client.measurements == []


def test_only_the_named_client_feeds_a_camera(site):
    node = start(site, "hall")
    with site.client("entrance") as other:
        answer = other.ask("", jpeg_of(PERSON), capture_ns=1)
        assert (answer.status, "client:entrance" in answer.message) == ("no camera", True)
        wait_for(lambda: other.ask("mock-people", jpeg_of(PERSON)).status == "ok")
        assert (camera_of(node).state, camera_of(node).frames) == ("connecting", 0)


def test_silence_is_no_fault_but_a_lost_connection_is(site, monkeypatch):
    node = start(site, "hall")
    with site.client("door") as client:
        wait_for(lambda: camera_of(node).state == "streaming", "a connection without frames")
        assert client.ask("", jpeg_of(PERSON)[:-30] + b"\xff\xd9", capture_ns=1).status == "invalid"

        with monkeypatch.context() as patch:  # as after a loss of power
            patch.setattr(session, "_UNRESPONSIVE_S", 0.1)
            wait_for(lambda: camera_of(node).state == "reconnecting", "an unresponsive client")
        client.send(PING)
        wait_for(lambda: camera_of(node).state == "streaming", "its return")
    wait_for(lambda: camera_of(node).state == "reconnecting", "the end of the connection")
    assert "door is connected to no node" in camera_of(node).reason


def test_frames_and_measurements_pass_through_another_node(site):
    node = start(site, "hall")
    start(site, "attic", has_camera=False)
    with site.client("door", "attic") as client:
        wait_for(lambda: camera_of(node).state == "streaming", "the connection to the peer")
        assert send_until_counted(client).values["porch.total"] == 1
    wait_for(lambda: camera_of(node).state == "reconnecting", "the end of the connection")


def test_frames_reach_the_new_owner_of_a_shared_camera(site):
    nodes = {name: start(site, name, nodes='nodes = ["hall", "shed"]') for name in ("hall", "shed")}
    start(site, "attic", has_camera=False)
    with site.client("door", "attic") as client:
        send_until_counted(client)
        owner = nodes.pop(wait_for(lambda: camera_of(nodes["hall"]).owner, "an owner"))
        owner.close()
        [successor] = nodes.values()
        client.measurements.clear()
        stopped_ns = time.time_ns()

        def is_counted_again():
            record = send_until_counted(client)
            client.measurements.clear()
            return record.capture_ns > stopped_ns and record

        assert wait_for(is_counted_again).values["porch.total"] == 1
        assert camera_of(successor).frames > 0


def test_a_silent_camera_counts_as_analysed(site, monkeypatch):
    recorders = []
    monkeypatch.setattr(SilenceRecorder, "start", lambda recorder: recorders.append(recorder))
    node = start(site, "hall")
    day = datetime.fromtimestamp(time.time() - 3 * 86_400, timezone.utc).astimezone()
    midnight_us = int(day.replace(hour=0, minute=0, second=0).timestamp()) * 1_000_000
    hour_us = 3_600_000_000

    def check_during(first_hour, end_hour):
        for at_us in range(first_hour * hour_us, end_hour * hour_us + 1, CHECK_US):
            recorders[0].check(midnight_us + at_us)

    check_during(0, 1)
    with site.client("door"):
        feed = node.node.feeds["entrance"]
        wait_for(lambda: feed.status.state is CameraState.STREAMING)
        check_during(4, 6)

    [counter] = get(node, f"/past/counts?from={day.date()}&to={day.date()}&by=hour").json()[
        "counters"
    ]
    is_whole = [not period["marks"] for period in counter["periods"]]
    assert [hour for hour, is_ok in enumerate(is_whole) if is_ok] == [4, 5]


def frame_of(number, capture_ns, image=PERSON, client_ns=0):
    return ClientFrame(
        client_capture_ns=client_ns,
        client="door",
        request_id=number,
        format=PixelFormat.JPEG,
        data=jpeg_of(image),
        capture_ns=capture_ns,
        deadline_ns=time.monotonic_ns() + round(PATIENCE * 1e9),
        width=image.shape[1],
        height=image.shape[0],
    )


@pytest.fixture
def supervisor():
    with CaptureSupervisor() as supervisor:
        supervisor.add("entrance", parse_source("client:door"), ring=shm_name())
        supervisor.set_connected_clients({"door"})
        wait_for(lambda: supervisor.status("entrance").state is CameraState.STREAMING)
        yield supervisor


def test_repeated_and_overtaken_frames_are_left_out(supervisor):
    inlet = supervisor.inlets["entrance"]
    now_ns = time.monotonic_ns()
    assert inlet.put(frame_of(2, now_ns))
    assert inlet.put(frame_of(2, now_ns + 1000))
    assert not inlet.put(frame_of(1, now_ns - 1000))
    assert inlet.put(frame_of(2, now_ns + 2000, 255 - PERSON))  # from a new process
    assert inlet.sequence == 2


def test_the_clock_of_the_client_decides_the_order_until_it_restarts(supervisor):
    inlet = supervisor.inlets["entrance"]
    now_ns = time.monotonic_ns() - 10**10
    assert inlet.put(frame_of(1, now_ns, client_ns=500))
    assert inlet.put(frame_of(2, now_ns - 1000, client_ns=600))
    assert not inlet.put(frame_of(3, now_ns + 1000, client_ns=550))
    assert inlet.put(frame_of(4, now_ns + 10**10, client_ns=1))
    assert inlet.client_time_ns(now_ns + 1) == 600


def test_frames_may_grow_and_outlive_the_worker(supervisor):
    inlet = supervisor.inlets["entrance"]
    noise = np.random.default_rng(0).integers(0, 256, (1080, 1920, 3), np.uint8)
    assert inlet.put(frame_of(1, time.monotonic_ns(), noise))
    wait_for(lambda: supervisor.status("entrance").width == 1920)

    first_worker = supervisor.status("entrance").pid
    os.kill(first_worker, signal.SIGKILL)
    wait_for(lambda: supervisor.status("entrance").pid not in (0, first_worker))
    assert inlet.put(frame_of(2, time.monotonic_ns()))
    wait_for(lambda: supervisor.status("entrance").width == SIDE)
    with RingReader(supervisor.ring_name("entrance")) as reader:
        assert reader.sequence == 2


def test_a_client_camera_needs_a_cluster_and_a_valid_name():
    with pytest.raises(UsageError, match="--client door"):
        list(run(watch, "client:door"))
    with pytest.raises(UsageError, match="such as client:door"):
        parse_source("client://door")
