"""A decoder that lacks CPU time leaves frames out, stays current, and still records all of them."""

from __future__ import annotations

import contextlib
import itertools
import os
import time

import av
import numpy as np
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.demand import DecodeLimit, FrameDemand, FrameTag, private_ring
from edgesdk.capture.frames import Silent
from edgesdk.capture.policies.shedding import DecodeBudget, LagPolicy
from edgesdk.capture.publisher import Publisher
from edgesdk.capture.readers.demuxer import Demuxer
from edgesdk.capture.readers.synthetic import read_index
from edgesdk.capture.recording.recorder import FRAME_ROW, Recorder
from edgesdk.capture.status import WorkerConfig
from edgesdk.capture.worker import open_reader
from edgesdk.capture.worker_control import WorkerControl
from edgesdk.core.ring import RingReader
from edgesdk.runtime.pipeline.frame_views import view_of
from tests.capture.live_camera import SECOND, SIZE, LiveCamera, image
from tests.capture.test_deferred import bgr
from tests.capture.test_odd_cameras import OK
from tests.capture.test_odd_cameras import camera as serve

FRAME_NS = SECOND // 25


def decoded_lags(*, speed, gop, pause_s=0):
    """Returns the lag in seconds of each frame that a decoder of this *speed* decodes, by index."""
    policy = LagPolicy()
    now_ns = 0
    lags = {}
    for index in range(1500):
        now_ns = max(now_ns, index * FRAME_NS) + pause_s * SECOND * (index == 101)
        next_key_ns = (index // gop + 1) * gop * FRAME_NS
        lag_ns = now_ns - index * FRAME_NS
        if not policy.skips(lag_ns, is_key=index % gop == 0, has_newer_key=next_key_ns <= now_ns):
            lags[index] = lag_ns / SECOND
            now_ns += round(FRAME_NS / speed)
    return lags


@pytest.mark.parametrize("gop", [1, 25, 250])
@pytest.mark.parametrize("speed", [0.2, 0.5, 0.8])
def test_a_slow_decoder_stays_current_and_resumes_only_at_keyframes(speed, gop):
    lags = decoded_lags(speed=speed, gop=gop)
    assert max(lags.values()) < 1.5
    assert all(index % gop == 0 or index - 1 in lags for index in lags)
    assert max(np.diff(list(lags))) <= max(gop, 50), "it leaves out no more than it must"


def test_after_a_pause_a_fast_decoder_catches_up_or_takes_a_newer_keyframe():
    assert len(decoded_lags(speed=5, gop=250, pause_s=3)) == 1500

    lags = decoded_lags(speed=5, gop=25, pause_s=20)
    assert sorted(set(range(1500)) - set(lags)) == list(range(101, 600))


def test_a_stream_without_keyframes_is_not_skipped_for_ever():
    assert max(decoded_lags(speed=0.5, gop=10**6)) > 600


def admitted(limit, *, cost_cores=0.2, gop=50):
    """Returns whether each frame of ten minutes is decoded."""
    budget = DecodeBudget()
    budget.measure(round(cost_cores * FRAME_NS), FRAME_NS)
    budget.follow(limit)
    return np.array(
        [budget.admits(SECOND + n * FRAME_NS, is_key=n % gop == 0) for n in range(15000)]
    )


def test_a_limit_keeps_its_share_and_every_keyframe():
    frames = admitted(DecodeLimit(0.05))
    assert frames.mean() == pytest.approx(0.25, abs=0.03)
    assert frames[::50].all()


def test_cameras_with_different_phases_take_turns():
    first, second = (admitted(DecodeLimit(0.09, phase)) for phase in (0.0, 0.5))
    assert (first & second).sum() == 15000 / 50


def test_without_a_share_about_one_keyframe_per_second_is_decoded():
    assert admitted(DecodeLimit(0.0)).sum() == 300
    assert admitted(DecodeLimit(0.0), gop=1).sum() == pytest.approx(600, rel=0.15)


def test_a_cheap_decoder_and_one_within_its_share_are_not_limited():
    assert admitted(DecodeLimit(0.0), cost_cores=0.01).all()
    assert admitted(DecodeLimit(0.3)).all()


@pytest.mark.parametrize("limit", [None, DecodeLimit(0.01)])
def test_motion_wakes_a_resting_camera_before_its_next_keyframe(limit):
    budget = DecodeBudget()
    budget.measure(FRAME_NS // 5, FRAME_NS)
    budget.follow(DecodeLimit(0.0))
    assert budget.admits(SECOND, is_key=True)
    assert not budget.admits(SECOND + FRAME_NS, is_key=False)

    budget.follow(limit)
    assert budget.admits(SECOND + 2 * FRAME_NS, is_key=False)


def recorded_indices(folder):
    indices = []
    for file in sorted(folder.rglob("*.mp4")):
        with av.open(str(file)) as video:
            indices += [read_index(f.to_ndarray(format="bgr24")) for f in video.decode(video=0)]
    return indices


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "encoding"),
    [
        ("mjpeg", "h264"),
        ("live.m3u8", "h264"),
        ("video.ts", "h264 B-frames"),
        ("video.ts", "mpeg4"),
    ],
)
@pytest.mark.realtime
def test_a_reader_that_falls_behind_skips_frames_but_records_and_dates_all(
    path, encoding, tmp_path
):
    camera = LiveCamera(encoding)
    recorder = Recorder(tmp_path)
    indices = []  # None for a skipped frame
    errors_s = []
    with camera.serving() as url:
        source = parse_source(f"{url}/{path}?edge.timeout=30s")
        with contextlib.closing(open_reader(source, time.sleep, recorder)) as reader:
            for frame in reader:
                indices.append(None if frame.is_skipped else read_index(bgr(frame)))
                if not frame.is_skipped:
                    errors_s.append((frame.taken_ns - camera.taken_ns(indices[-1])) / SECOND)
                if len(errors_s) == 3 and not frame.is_skipped:
                    time.sleep(3)
                if len(errors_s) > 3 and None in indices[3:] and None not in indices[-5:]:
                    break
    recorder.close()

    assert reader.damaged == 0
    assert indices == [index and indices[0] + n for n, index in enumerate(indices)]
    assert np.abs(errors_s).max() < 2
    recorded = recorded_indices(tmp_path)
    assert set(range(indices[0], indices[-1])) <= set(recorded)
    assert all(earlier < later for earlier, later in itertools.pairwise(recorded))


@pytest.mark.slow
@pytest.mark.realtime
def test_video_that_the_network_has_held_up_is_dated_by_its_capture():
    camera = LiveCamera()
    errors_s = []
    with camera.serving() as url:
        source = parse_source(f"{url}/video.ts?edge.timeout=30s")
        with contextlib.closing(open_reader(source, time.sleep)) as reader:
            for number, frame in enumerate(itertools.islice(reader, 80)):
                if number == 35:
                    camera.stall_network(4)
                if not frame.is_skipped:
                    taken_ns = camera.taken_ns(read_index(bgr(frame)))
                    errors_s.append((frame.taken_ns - taken_ns) / SECOND)
    assert np.abs(errors_s).max() < 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "encoding"), [("mjpeg", "h264"), ("video.ts", "h264"), ("video.ts", "h264 B-frames")]
)
def test_a_limited_worker_publishes_keyframes_indexes_all_frames_and_wakes(
    path, encoding, tmp_path, monkeypatch
):
    monkeypatch.setattr("edgesdk.capture.policies.shedding._CHEAP_CORES", 0)
    published = []  # tags and indices
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(LiveCamera(encoding).serving())
        config = WorkerConfig(
            name="door",
            source=parse_source(f"{url}/{path}?edge.timeout=30s"),
            ring=f"pytest.shedding.{os.getpid()}",
            parent=os.getppid(),
            record=str(tmp_path / "door"),
            demand=FrameDemand(limit=DecodeLimit(0.0)),
        )
        report = stack.enter_context(open(os.devnull, "wb"))
        control = WorkerControl(-1, report.fileno(), config, b"")
        publisher = Publisher(config, control)
        stack.callback(publisher.abandon)
        reader = open_reader(
            config.source, time.sleep, publisher.recorder, defer=publisher.defers_decoding
        )
        stack.callback(reader.close)

        ring = None
        for frame in reader:
            publisher.publish(frame)
            ring = ring or stack.enter_context(RingReader(private_ring(config.ring)))
            for ring_frame in ring.take():
                index = read_index(view_of(ring_frame, 10**6).image)
                published.append((FrameTag.read(ring_frame.data), index))
            newest_tag = published[-1][0]
            if newest_tag.shed >= 12 and publisher.frames == newest_tag.sequence + 3:
                control.demand = FrameDemand()
            if control.demand.limit is None and frame.load is None and not frame.is_skipped:
                break

    assert len({index - tag.sequence for tag, index in published}) == 1
    assert newest_tag.shed == newest_tag.sequence - len(published)
    rows = np.concatenate(
        [np.fromfile(file, FRAME_ROW) for file in sorted(tmp_path.rglob("frames"))]
    )
    assert rows["sequence"].tolist() == list(range(1, publisher.frames + 1))


@pytest.mark.slow
def test_an_hls_stream_without_new_segments_is_silent(monkeypatch):
    camera = LiveCamera()
    playlist = camera._playlist()
    monkeypatch.setattr(camera, "_playlist", lambda: playlist)
    with camera.serving() as url:
        reader = open_reader(parse_source(f"{url}/live.m3u8?edge.timeout=1s"), time.sleep)
        with contextlib.closing(reader), pytest.raises(Silent, match="no new segment for 2 s"):
            list(reader)


@pytest.mark.parametrize(
    ("flags", "has_length", "is_live"),
    [
        ("frag_keyframe+empty_moov", False, True),
        ("frag_keyframe+empty_moov", True, False),
        ("faststart", False, False),
    ],
)
def test_mp4_over_http_is_live_if_it_is_fragmented_and_has_no_length(
    flags, has_length, is_live, tmp_path
):
    file = tmp_path / "video.mp4"
    with av.open(str(file), "w", options={"movflags": flags}) as container:
        stream = container.add_stream("libx264", rate=10, width=SIZE[0], height=SIZE[1])
        for index in range(5):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(image(index), "bgr24")))
        container.mux(stream.encode())
    video = file.read_bytes()
    length = b"Content-Length: %d\r\n" % len(video) if has_length else b""

    def answer(connection, *_):
        connection.sendall(OK + length + b"\r\n" + video)

    with serve(answer) as address:
        demuxer = Demuxer(parse_source(f"http://{address}/video.mp4"), time.sleep)
        demuxer.close()
    assert demuxer.is_real_time == is_live
