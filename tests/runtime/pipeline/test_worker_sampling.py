"""Capture workers publish only the frames that applications pick, and nothing else changes."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import threading
import time
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.capture.demand import ring_slots
from edgesdk.capture.readers.synthetic import read_index
from edgesdk.config import ApplicationConfig, CameraConfig, Config
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter
from edgesdk.core.sampling import KeyframeClock, RateSampler
from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.motion_images import small_grey
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.ledger import Channel
from edgesdk.runtime.pipeline.frame_views import HeldFrames
from tests.capture.conftest import write_video
from tests.waiting import PATIENCE, wait_for

LIVE = "synthetic:?width=128&height=96&fps=50"


@edge.operator(version=1)
def index(frame: Any) -> edge.Measurement:
    return edge.Measurement("index", {"index": read_index(frame)})


def sampled(name: str, **options: Any) -> Any:
    @edge.app(deadline="60s", name=name)
    def application(camera: edge.Camera) -> dict[str, object]:
        return {"index": (camera.sample(**options) if options else camera).apply(index)}

    return application


slow, quick = sampled("slow", fps=1), sampled("quick", fps=25)


@pytest.fixture(scope="module")
def video(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Four seconds at 25 FPS, with a keyframe every ten frames."""
    options = {"x264-params": "keyint=10:min-keyint=10:scenecut=0"}
    path = tmp_path_factory.mktemp("video") / "a.mp4"
    return f"{write_video(path, 'libx264', frames=100, options=options)}?pace=fast"


def run(apps: list[Any], uri: str, **options: Any) -> tuple[dict[str, list[int]], Node]:
    """Returns the sequence numbers that each application processed."""
    records: list[dict[str, Any]] = []
    with Node(apps, {"cam": uri}, on_result=records.append, **options) as node:
        assert node.wait(PATIENCE)
    picked: dict[str, list[int]] = {}
    for record in records:
        assert record["outputs"]["index"]["index"] == record["sequence"] - 1
        picked.setdefault(record["app"], []).append(record["sequence"])
    for app, found in picked.items():
        counts = node.ledger.channel(app, "cam").counts
        assert (counts.captured, counts.ok, counts.dropped) == (
            node.feeds["cam"].frames,
            len(found),
            0,
        )
        assert counts.balanced()
    return picked, node


@pytest.mark.slow
def test_only_picked_frames_are_published_and_they_are_the_same(video: str) -> None:
    apps = [sampled("two", fps=2), sampled("three", fps=3), sampled("keys", fps=1, keyframes=True)]
    alone, node = run(apps, video)
    assert alone["two"] == [1, 13, 26, 38, 51, 63, 76, 88]
    assert alone["keys"] == [1, 31, 51, 81]
    assert node.feeds["cam"].frames == 100
    assert node.feeds["cam"].status.published == len({n for one in alone.values() for n in one})
    beside, node = run([*apps, sampled("every")], video)
    assert beside == alone | {"every": list(range(1, 101))}
    assert node.feeds["cam"].status.published == 100


@pytest.mark.slow
def test_keyframes_alone_are_numbered_among_all_frames(video: str) -> None:
    picked, node = run([sampled("keys", fps=1, keyframes=True)], video)
    assert picked == {"keys": [1, 31, 51, 81]}
    assert (node.feeds["cam"].frames, node.feeds["cam"].status.published) == (100, 4)


@pytest.mark.slow
def test_a_frame_limit_counts_skipped_frames(video: str) -> None:
    picked, node = run([slow], video, frames=40)
    assert (picked, node.feeds["cam"].frames) == ({"slow": [1, 25]}, 40)


def test_sampling_falls_back_while_keyframes_are_rare() -> None:
    keys = {*range(0, 50, 5), 80, 110, *range(115, 150, 5)}  # at 10 FPS
    clock, sampler, picked = KeyframeClock(), RateSampler(1, keyframes=True), []
    for number in range(150):
        at = number * 100_000_000
        if sampler.is_due(at, 1, 10, clock.observe(at, 1, key=number in keys)):
            sampler.picked(at, 1)
            picked.append(number)
    assert picked == [0, 10, 20, 30, 40, 56, *range(60, 150, 10)]


def test_keyframes_enter_the_operator_id_only_if_true() -> None:
    def params(app: Any) -> Any:
        return dict(app.build().outputs["index"].selectors[0].params)

    assert params(sampled("a", fps=1, keyframes=False)) == params(slow) == {"fps": 1}
    assert params(slow.at_rate(2, keyframes=True)) == {"fps": 2, "keyframes": True}
    with pytest.raises(edge.GraphError, match="keyframes"):
        sampled("a", fps=1, keyframes="yes").build()


@pytest.mark.slow
def test_the_worker_follows_reloads_previews_and_other_readers() -> None:
    def config(app: str) -> Config:
        apps = {"app": ApplicationConfig(app=f"{__name__}:{app}")}
        return Config(cameras={"cam": CameraConfig(uri=LIVE)}, apps=apps)

    def share() -> float:
        """The share of the next frames that is published."""
        first = node.supervisor.status("cam")
        wait_for(lambda: node.supervisor.status("cam").frames >= first.frames + 20)
        last = node.supervisor.status("cam")
        return (last.published - first.published) / (last.frames - first.frames)

    with Node(config=config("slow"), standing=True) as node:
        wait_for(lambda: share() < 0.2)
        preview = node.preview("cam")
        wait_for(lambda: share() == 1)
        preview.close()
        node.apply(config("quick"))
        wait_for(lambda: 0.4 < share() < 0.6)
        with RingReader(node.supervisor.ring_name("cam")) as reader:
            frame = wait_for(reader.take)[0]
            assert (frame.properties.format, frame.pixels().shape) == (
                PixelFormat.BGR,
                (96, 128, 3),
            )
    counts = node.ledger.channel("app", "cam").counts
    assert counts.balanced()
    assert counts.captured == node.feeds["cam"].frames


@pytest.mark.slow
def test_a_killed_worker_resumes_a_sampled_file_at_the_same_numbers() -> None:
    records: list[dict[str, Any]] = []
    uri = f"{LIVE}&frames=100"
    with Node([sampled("five", fps=5)], {"cam": uri}, on_result=records.append) as node:
        wait_for(lambda: len(records) > 1 and node.supervisor.status("cam").frames > 10)
        with contextlib.suppress(ProcessLookupError):  # on a busy machine it may have finished
            if pid := node.supervisor.status("cam").pid:
                os.kill(pid, signal.SIGKILL)
        assert node.wait(PATIENCE)
    assert all(r["outputs"]["index"]["index"] == r["sequence"] - 1 for r in records)
    counts = node.ledger.channel("five", "cam").counts
    assert (counts.captured, counts.balanced()) == (100, True)


def test_lost_frames_that_the_worker_picked_are_dropped() -> None:
    channel = Channel("app", "cam")
    channel.open(FrameInfo(1, 1, 0, 0, 8, 8))
    channel.skip_unseen(99)
    channel.lose(3, "overrun")
    assert (channel.counts.skipped_sample, channel.counts.dropped) == (99, 3)


@pytest.mark.parametrize("has_times", [True, False])
def test_of_the_frames_that_firmware_overwrites_only_the_samples_are_dropped(has_times) -> None:
    name = f"pytest.stall.{os.getpid()}"
    fps = 20
    may_resume = threading.Event()

    def publish():
        capture_ns = time.monotonic_ns() if has_times else 0
        properties = FrameProperties(128, 96, PixelFormat.GRAY, 128, capture_ns, 0)
        writer.publish(np.zeros(128 * 96, np.uint8), properties)

    with (
        RingWriter(name, slot_bytes=128 * 96, slots=4) as writer,
        Node([sampled("app", fps=fps)], {"cam": f"ring:{name}"}) as node,
    ):
        channel = node.ledger.channel("app", "cam")
        start_s = time.monotonic()
        publish()
        wait_for(lambda: channel.counts.captured)

        node.dispatcher.post([lambda: may_resume.wait(PATIENCE)])
        for _ in range(100):
            time.sleep(0.002)  # the mock camera's pace
            publish()
        may_resume.set()
        wait_for(lambda: channel.counts.captured == 101)
        periods = (time.monotonic() - start_s) * fps

    assert has_times <= channel.dropped_by_reason["overrun"] <= periods
    assert channel.counts.balanced()


@pytest.mark.slow
def test_gates_crops_and_detectors_convert_no_frame(
    video: str, cards: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    converted, to_bgr = [], YuvImage.to_bgr

    def counted(image: YuvImage, *box: Any, **size: Any) -> Any:
        converted.extend([] if box or size else [image])
        return to_bgr(image, *box, **size)

    @edge.app(deadline="60s")
    def detects(camera: edge.Camera) -> object:
        return camera.sample(fps=5).crop(box=(0, 0, 0.5, 1)).gate().detect(cards.cells)

    monkeypatch.setattr(YuvImage, "to_bgr", counted)
    with Node([detects, slow, sampled("also", fps=1.001)], {"cam": video}) as node:
        assert node.wait(PATIENCE)
    assert node.ledger.channel("detects", "cam").counts.ok
    assert len(converted) == node.ledger.channel("slow", "cam").counts.ok


def test_a_yuv_view_behaves_like_its_bgr_pixels() -> None:
    luma = np.tile(np.linspace(16, 235, 160).astype(np.uint8), (120, 1))
    grey = np.full((60, 80), 128, np.uint8)
    view = FrameView.of_planes(YuvImage(luma, grey, grey)).with_box((10, 20, 150, 100))
    assert view.image is view.with_box(None).image
    assert not view.image.flags.writeable
    plain = FrameView(view.image, "BGR", view.box)
    assert np.abs(small_grey(view).astype(int) - small_grey(plain)).max() <= 1
    for copy in (replace(view), pickle.loads(pickle.dumps(view))):
        assert np.array_equal(copy.pixels(), plain.pixels())


@pytest.mark.parametrize("bytes_per_pixel", [1.5, 3])
@pytest.mark.parametrize("wanted", [6, 10, 64])
def test_a_1080p_ring_takes_less_than_20_mb(bytes_per_pixel: float, wanted: int) -> None:
    size = int(1920 * 1080 * bytes_per_pixel) + 64
    assert 18e6 < ring_slots(wanted, 0, size, 1920 * 1080) * size < 19e6
    assert ring_slots(wanted, wanted, size, 1920 * 1080) == wanted


def test_frames_beyond_a_small_ring_are_copied_up_to_the_limit() -> None:
    name, held, frames = f"pytest.held.{os.getpid()}", HeldFrames(8), []
    with RingWriter(name, slot_bytes=16, slots=4) as writer, RingReader(name) as reader:
        held.fit(reader.max_holds)
        while held.room():
            pixels = np.full(16, len(frames), np.uint8)
            writer.publish(pixels, FrameProperties(4, 4, PixelFormat.GRAY, 4, 0, 0))
            (frame,) = reader.take()
            held.keep(frame)
            frames.append(frame.pixels())
            frame.release()
        assert [int(frame[0, 0]) for frame in frames] == list(range(8))
        frames.clear()
        assert held.room() == 8
