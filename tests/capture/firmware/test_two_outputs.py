"""A firmware's small frames and its encoded video, as one camera of a node."""

import os
import threading
import time

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import edgesdk as edge
from edgesdk.capture.demand import FrameDemand, FramePicker, Rate
from edgesdk.config import CameraConfig, Config, NodeConfig
from edgesdk.core.packets import PacketWriter
from edgesdk.core.results import ResultReader
from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter
from edgesdk.errors import ConfigError
from edgesdk.runtime import Node
from edgesdk.runtime.node_spec import resolve
from tests.capture.firmware.encoded_video import FRAME_NS, encode
from tests.waiting import wait_for

NAME = f"test.outputs.{os.getpid()}"


@edge.operator(version=1)
def width(frame) -> edge.Measurement:
    return edge.Measurement("width", {"pixels": frame.shape[1]})


@edge.app(deadline="30s")
def widths(camera: edge.Camera):
    return {"width": camera.sample(fps=1).apply(width)}


@given(
    rates=st.lists(st.floats(0.05, 60), min_size=1, max_size=3),
    sensor_fps=st.sampled_from([5, 12.5, 30]),
    is_rate_stated=st.booleans(),
    start_ns=st.integers(1, 10**16),
)
def test_pauses_leave_out_exactly_what_no_sampler_picks(
    rates, sensor_fps, is_rate_stated, start_ns
):
    demand = FrameDemand(rates=tuple(map(Rate, rates)))
    picker = FramePicker()
    picker.follow(demand)
    frame_rate = sensor_fps if is_rate_stated else 0
    due_ns = 0
    for number in range(60):
        capture_ns = start_ns + round(number * 1e9 / sensor_fps)
        samplers = picker.due(capture_ns, 1, frame_rate, 0)
        if samplers:
            assert capture_ns >= due_ns
            due_ns = demand.next_due_ns(capture_ns, frame_rate)
        else:
            assert capture_ns < due_ns + 1000
        for sampler in samplers:
            sampler.picked(capture_ns, 1)


@pytest.mark.parametrize(
    ("uri", "nodes", "is_pair"),
    [
        ("packets:door", (), True),
        ("rtsp://127.0.0.1/main", (), True),
        ("rtsp://127.0.0.1/main", ("a", "b"), False),
        ("ring:large", (), False),
    ],
)
def test_a_ring_is_the_substream_only_of_local_encoded_video(uri, nodes, is_pair):
    camera = CameraConfig(uri=uri, substream="ring:door", nodes=nodes)
    source = resolve(Config(cameras={"door": camera}), [widths]).sources["door"]
    assert (source.redacted == "ring:door") == is_pair
    assert (source.main_stream or source).redacted == uri


@pytest.mark.parametrize("uri", ["packets:door?rotate=180", "rtsp://127.0.0.1/a?edge.rotate=180"])
@pytest.mark.parametrize("substream", ["ring:door", None])
def test_rotate_is_refused_only_beside_a_ring(uri, substream, caplog):
    camera = CameraConfig(uri=uri, substream=substream)
    source = resolve(Config(cameras={"door": camera}), [widths]).sources["door"]
    assert (source.main_stream or source).geometry.rotate == (0 if substream else 180)
    assert ("rotate=180 is refused" in caplog.text) == bool(substream)


def test_a_check_and_a_reload_refuse_rotate_and_a_start_lists_it(tmp_path):
    def config(degrees):
        camera = CameraConfig(uri=f"packets:{NAME}?rotate={degrees}", substream=f"ring:{NAME}")
        return Config(node=NodeConfig(state=str(tmp_path)), cameras={"door": camera})

    with pytest.raises(ConfigError, match="rotate=180 is refused"):
        edge.check_node(config(180))
    with edge.start_node(config(180)) as node:
        node.reload(config(180))
        assert "rotate=180 is refused" in str(node.node.snapshot().problems())
        with pytest.raises(ConfigError, match="rotate=90 is refused"):
            node.reload(config(90))
        node.reload(config(0))


@pytest.mark.slow
@pytest.mark.parametrize("signals_every_frame", [False, True])
def test_firmware_that_publishes_every_frame_loses_none(tmp_path, signals_every_frame):
    pixels = np.zeros((64, 64), np.uint8)
    config = Config(node=NodeConfig(state=str(tmp_path)))
    with (
        RingWriter(NAME, slot_bytes=pixels.size, slots=64) as ring,
        edge.start_node(config, apps=[widths], cameras={"door": f"ring:{NAME}"}) as running,
    ):
        wait_for(lambda: running.node.feeds["door"].reader)
        if signals_every_frame:
            ring.wait_taken(0)
        first_ns = time.monotonic_ns() // 10**9 * 10**9 + 10**9
        for number in range(30):
            capture_ns = first_ns + number * FRAME_NS
            time.sleep(max(0, capture_ns - time.monotonic_ns()) / 1e9)
            ring.publish(pixels, FrameProperties(64, 64, PixelFormat.GRAY, 64, capture_ns, 0))
        wait_for(lambda: running.node.feeds["door"].frames == 30)

    counts = running.node.summary().applications["widths"].cameras["door"].frames
    assert (counts.captured, counts.skipped_sample, counts.ok) == (30, 28, 2)
    assert [record["sequence"] for record in running.results()] == [1, 25]


def test_a_new_viewer_makes_the_dispatcher_poll_a_paused_ring(tmp_path, monkeypatch):
    config = Config(node=NodeConfig(state=str(tmp_path)))
    with (
        RingWriter(NAME, slot_bytes=64, slots=4),
        edge.start_node(config, apps=[widths], cameras={"door": f"ring:{NAME}"}) as running,
    ):
        node = running.node
        feed = node.feeds["door"]
        wait_for(lambda: feed.reader and not feed.touched)
        due_at_wake = []

        def view():  # on the dispatcher, so that no poll comes between
            with monkeypatch.context() as patch:
                patch.setattr(node.dispatcher, "wake", lambda: due_at_wake.append(feed.touched))
                node._keep_pixels("door", True, False)

        node.dispatcher.post([view])
        assert wait_for(lambda: due_at_wake) == [True]


class MockFirmware(threading.Thread):
    """Publishes 64x64 frames when they are wanted, beside video of 128x96."""

    def __init__(self):
        super().__init__(daemon=True)
        self.outputs = {"frames", "packets"}
        self.left_out = 0
        self.is_stopped = False

    def run(self):
        pixels = np.zeros((64, 64), np.uint8)
        with RingWriter(NAME, slot_bytes=pixels.size) as ring, PacketWriter(NAME, "h264") as video:
            while not self.is_stopped:
                for data, _ in encode()[:10]:
                    now_ns = time.monotonic_ns()
                    if not ring.is_wanted(now_ns):
                        self.left_out += 1
                    elif "frames" in self.outputs:
                        ring.publish(
                            pixels, FrameProperties(64, 64, PixelFormat.GRAY, 64, now_ns, 0)
                        )
                    if "packets" in self.outputs:
                        video.publish(data, now_ns)
                    time.sleep(FRAME_NS / 1e9)


@pytest.mark.slow
def test_the_ring_is_analysed_the_video_is_shown_and_a_stopped_stream_is_listed(tmp_path):
    camera = CameraConfig(uri=f"packets:{NAME}?timeout=1s", substream=f"ring:{NAME}?timeout=1s")
    config = Config(node=NodeConfig(state=str(tmp_path)), cameras={"door": camera})
    firmware = MockFirmware()

    with edge.start_node(config, apps=[widths]) as running:
        node = running.node

        def stream_problems():
            return [each.text for each in node.snapshot().problems() if each.kind == "stream"]

        def shown_size(preview):
            frame = preview.latest()
            return frame and frame.pixels.shape[:2]

        firmware.start()
        try:
            assert next(running.results())["outputs"]["width"]["pixels"] == 64
            firmware.left_out = 0
            wait_for(lambda: firmware.left_out > 5)

            small = node.preview("door", small=True)
            large = node.preview("door")
            wait_for(lambda: shown_size(large) == (96, 128) and shown_size(small) == (64, 64))

            for output, stream in ("frames", "main stream"), ("packets", "sub-stream"):
                firmware.outputs = {output}
                wait_for(lambda stream=stream: f"the {stream} has failed" in str(stream_problems()))
            firmware.outputs = {"frames", "packets"}
            wait_for(lambda: not stream_problems())
        finally:
            firmware.is_stopped = True
            firmware.join()


@pytest.mark.slow
def test_replaced_times_begin_a_new_incarnation(tmp_path):
    pixels = np.zeros((64, 64), np.uint8)
    config = Config(node=NodeConfig(state=str(tmp_path)))
    results = []

    @edge.app(deadline="60s")
    def every_frame(camera):
        return camera.apply(width)

    with (
        RingWriter(NAME, slot_bytes=pixels.nbytes, slots=8) as ring,
        Node([every_frame], {"door": f"ring:{NAME}"}, config=config, on_result=results.append),
    ):
        for count in range(1, 7):
            microseconds = 10**15 + count * 100_000
            ring.publish(pixels, FrameProperties(64, 64, PixelFormat.GRAY, 64, microseconds, 0))
            wait_for(lambda count=count: len(results) == count)

    assert results[-1]["incarnation"] == results[0]["incarnation"] + 1


may_finish = threading.Event()


@edge.operator(version=1)
def held(frame) -> edge.Measurement:
    return edge.Measurement("held", {"ended": int(may_finish.wait(60))})


@pytest.mark.slow
def test_a_result_in_flight_at_a_jump_reaches_the_firmware_with_its_epoch(tmp_path):
    pixels = np.zeros((64, 64), np.uint8)
    config = Config(node=NodeConfig(state=str(tmp_path)))
    received = []

    @edge.app(deadline="60s")
    def every_frame(camera):
        return camera.apply(held)

    def publish(mono_ns):
        ring.publish(pixels, FrameProperties(64, 64, PixelFormat.GRAY, 64, mono_ns, 0))

    results = []
    with (
        RingWriter(NAME, slot_bytes=pixels.nbytes, slots=8) as ring,
        Node(
            [every_frame], {"door": f"ring:{NAME}"}, config=config, on_result=results.append
        ) as node,
    ):
        may_finish.set()
        publish(time.monotonic_ns())
        wait_for(lambda: results)
        may_finish.clear()
        with ResultReader(NAME) as reader:
            publish(time.monotonic_ns())
            publish(time.time_ns())
            wait_for(lambda: node.snapshot().cameras["door"].incarnations == 2)
            may_finish.set()
            wait_for(lambda: received.extend(reader.take()) or 3 in [r.sequence for r in received])

    assert {(2, ring.epoch), (3, ring.epoch)} <= {(r.sequence, r.epoch) for r in received}
