"""RunResult.plot, and the annotated videos of edge.run and of edgesdk run --video."""

import dataclasses
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.testing import ScriptedDetector

APP = """
import edgesdk as edge

@edge.app
def cells(camera):
    return camera.sample(fps=5).detect({model!r}, score=0.2).track(start=0.2, high=0.2, confirm=1)
"""


@edge.app
def people(camera):
    tracks = camera.sample(fps=5).detect("any").track()
    return {"tracks": tracks, "people": tracks.count()}


def decode(path):
    with av.open(str(path)) as video:
        stream = video.streams.video[0]
        frames = [frame.to_ndarray(format="bgr24") for frame in video.decode(stream)]
        return frames, stream.codec_context.name, stream.codec_context.pix_fmt, stream.average_rate


def is_coloured(pixels):
    return np.ptp(pixels.astype(int), axis=-1).max() > 40


def test_plot_draws_boxes_zones_counts_and_key_points_on_a_copy():
    @edge.operator(version=1)
    def with_nose(tracks: edge.Detections) -> edge.Detections:
        return dataclasses.replace(tracks, keypoints=np.float32([[[130, 150, 1], [130, 170, 0]]]))

    @edge.app
    def app(camera):
        tracks = camera.detect("any").track()
        zone = tracks.zone_count(polygon=[(0.7, 0.7), (0.9, 0.7), (0.9, 0.9)])
        return {"tracks": tracks.apply(with_nose), "people": tracks.count(), "zone": zone}

    detector = ScriptedDetector([[("person", (100, 100, 160, 200))]])
    (result,) = edge.run(detector.replace_in(app), detector.frames(400, 300))
    plotted = result.plot()
    assert plotted.shape == result.frame.shape
    assert not is_coloured(result.frame)
    drawn = {"box": (150, 100), "key point": (150, 130), "zone": (210, 300), "count": (10, 10)}
    assert [name for name, (y, x) in drawn.items() if not is_coloured(plotted[y, x])] == []
    assert not is_coloured(plotted[170, 130])
    displayed = cv2.imdecode(np.frombuffer(result._repr_jpeg_(), np.uint8), cv2.IMREAD_COLOR)
    assert displayed.shape == plotted.shape
    assert repr(result).startswith("<RunResult of frame 0, ok: tracks=1 detections")


@pytest.mark.slow
def test_the_video_has_every_frame_at_the_sources_rate_and_suits_a_browser(make_clip):
    rate = Fraction(30000, 1001)
    app = ScriptedDetector([[("person", (60, 60, 100, 100))]] * 40).replace_in(people)
    assert len(list(edge.run(app, make_clip(40, rate=rate), video="out.mp4"))) == 7
    frames, *properties = decode("out.mp4")
    assert properties == ["h264", "yuv420p", rate]
    assert [frame[110, 150, 1] for frame in frames] == pytest.approx(range(0, 80, 2), abs=5)
    assert all(is_coloured(frame[80, 59:62]) for frame in frames)
    data = Path("out.mp4").read_bytes()
    assert data.index(b"moov") < data.index(b"mdat")


@pytest.mark.slow
def test_images_of_odd_and_changing_sizes_make_one_video():
    images = [np.full((*size, 3), 90, np.uint8) for size in [(121, 161), (300, 100), (50, 333)]]
    list(edge.run(ScriptedDetector([[]] * 3).replace_in(people), images, video="out.mkv"))
    assert [frame.shape for frame in decode("out.mkv")[0]] == [(120, 160, 3)] * 3


@pytest.mark.slow
def test_the_command_writes_one_video_per_camera(make_clip, in_process, cards):
    Path("app.py").write_text(APP.format(model=cards.cells))
    long, short = make_clip(60), make_clip(20, "short.mp4", rate=10)
    code, output, _ = in_process("run", "app.py", "--camera", f"a={long}", "--video", "out.mp4")
    assert code == 0
    assert "video out.mp4: 60 frames" in output
    frames = decode("out.mp4")[0]
    assert (len(frames), is_coloured(frames[0]), is_coloured(frames[-1])) == (60, False, True)
    cameras = "--camera", f"a={long}", "--camera", f"b={short}"
    assert in_process("run", "app.py", *cameras, "--video", "out.mp4")[0] == 0
    assert [len(decode(f"out-{camera}.mp4")[0]) for camera in "ab"] == [60, 20]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("video", "message"),
    [
        ("clip.mp4", "would overwrite the source"),
        ("out.gif", "expected a name that ends in .mp4"),
        ("missing/out.mp4", "the folder missing does not exist"),
        ("full.mp4", "No space left on device"),
    ],
)
def test_a_video_that_cannot_be_written_is_an_error(video, message, make_clip, in_process, cards):
    Path("app.py").write_text(APP.format(model=cards.cells))
    Path("full.mp4").symlink_to("/dev/full")
    clip = make_clip(20)  # more than the encoder holds back, so that a write fails before the end
    source = clip.read_bytes()
    code, _, errors = in_process("run", "app.py", "--camera", f"a={clip}", "--video", video)
    assert code != 0
    assert message in errors
    with pytest.raises(edge.EdgeError, match=message):
        list(edge.run("app.py", "clip.mp4", video=video))
    assert Path("clip.mp4").read_bytes() == source


@pytest.mark.slow
@pytest.mark.parametrize("every_frame", [False, True])
def test_a_slow_loop_gets_the_newest_live_frames_while_the_video_gets_all(wait_for, every_frame):
    @edge.app(deadline="60s")
    def sampled(camera):
        return camera.sample(fps=5).detect("any")

    app = ScriptedDetector([[]] * 30).replace_in(sampled)
    source = "synthetic:?width=64&height=64&fps=10&frames=30&pace=real"
    run = edge.run(app, source, video="out.mp4", every_frame=every_frame)
    indices = []
    for result in run:
        if not indices:
            wait_for(lambda: run._loop.node.wait(0))
        indices.append(result.index)

    assert 2 <= len(indices) <= 3
    assert indices[-1] >= 20
    assert len(decode("out.mp4")[0]) > 2 * len(indices)


@pytest.mark.slow
def test_a_live_video_that_cannot_be_written_ends_the_loop():
    Path("full.mkv").symlink_to("/dev/full")
    app = ScriptedDetector([[]] * 1000).replace_in(people)
    with pytest.raises(edge.EdgeError, match="No space left on device"):
        for _ in edge.run(app, "synthetic:?fps=50&pace=real", video="full.mkv"):
            pass
