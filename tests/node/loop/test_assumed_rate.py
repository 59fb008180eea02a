"""No speed or stay comes from an assumed frame rate, and a stated filming rate is used."""

import av
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.capture.policies.raw_rate import filming_rate
from edgesdk.integrations.object_events import seconds_inside

GROUND = [[0, 0, 0, 0], [1, 0, 16, 0], [1, 1, 16, 9.6], [0, 1, 0, 9.6]]
ZONE = [(0.3, 0), (0.7, 0), (0.7, 1), (0.3, 1)]
FPS = 10
TRUE_SPEED = 4


@edge.operator(version=1)
def bright(frame) -> edge.Detections:
    ys, xs = np.nonzero(frame[..., 1] > 180)
    rows = [[xs.min(), ys.min(), xs.max(), ys.max()]] if len(xs) else []
    boxes, count = np.float32(rows).reshape(-1, 4), len(rows)
    return edge.Detections(boxes, np.ones(count, "f4"), np.zeros(count, "i4"), ("car",) * count)


@edge.app
def measuring(camera):
    tracks = camera.apply(bright).track()
    return {
        "line": tracks.line_count(line=[(0.5, 0), (0.5, 1)], ground=GROUND),
        "zone": tracks.zone_count(polygon=ZONE),
        "dwell": tracks.dwell(),
        "speeds": tracks.speed(scale=0.1),
    }


def images():
    for left in [*range(4, 124, 4), *[160] * 80]:
        image = np.zeros((96, 160, 3), np.uint8)
        image[24:72, left : left + 32] = 255
        yield image


def write_video(path, rate, jump=(0, 0), **tags):
    """*jump* has a frame's number, and the frames that the timestamps leave out before it."""
    options = {"movflags": "use_metadata_tags"} if tags else {}
    with av.open(str(path), "w", options=options) as container:
        container.metadata.update(tags)
        codec, pix_fmt = (
            ("mjpeg", "yuvj420p") if path.suffix == ".mjpeg" else ("libx264", "yuv420p")
        )
        stream = container.add_stream(codec, rate=rate, width=160, height=96, pix_fmt=pix_fmt)
        for number, image in enumerate(images()):
            frame = av.VideoFrame.from_ndarray(image, format="bgr24")
            frame.pts = number + (jump[1] if number >= jump[0] else 0)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def figures(source, **options):
    found = {"speeds": [], "stays": [], "unmeasured": 0, "others": set()}
    for result in edge.run(measuring, source, progress=False, **options):
        zone = result["zone"].fields
        found["speeds"] += [crossing["speed"] for crossing in result["line"].fields["crossings"]]
        found["stays"] += [stay["seconds"] for stay in zone["exits"]]
        for name in ("zone", "dwell"):  # alarms need them
            assert len(seconds_inside(result[name].fields)) == result[name].fields["now"]
        found["unmeasured"] += len(zone["unmeasured"])
        found["others"] |= {*zone["stays"], result["dwell"].fields["max"]}
        found["others"] |= set(result["speeds"].attributes.get("speed", ()))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["arrays", "raw file", "list of raw files"])
def test_an_assumed_rate_gives_no_values_and_names_the_setting(tmp_path, caplog, kind):
    raw_file = write_video(tmp_path / "clock.h264", 90000)
    source = {"arrays": list(images()), "raw file": raw_file}.get(kind, [raw_file])

    found = figures(source, fps=FPS)
    assert found["speeds"] == pytest.approx([TRUE_SPEED], rel=0.03)
    assert found["stays"] == pytest.approx([1.6], abs=0.15)
    assert "have no value" not in caplog.text

    assert figures(source) == {"speeds": [None], "stays": [], "unmeasured": 1, "others": {None}}
    assert caplog.text.count("pass the true rate as fps=N") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("frame", "stays"), [(3, [1.6]), (15, []), (31, [1.6])])
def test_a_stay_across_a_pause_in_a_file_has_no_length(tmp_path, frame, stays):
    found = figures(write_video(tmp_path / "export.mkv", FPS, jump=(frame, 600 * FPS)))
    assert found["stays"] == pytest.approx(stays, abs=0.15)
    assert found["unmeasured"] == 1 - len(stays)


@pytest.mark.slow
def test_b_frames_in_avi_have_their_true_times(tmp_path):
    found = figures(write_video(tmp_path / "export.avi", FPS))
    assert found["speeds"] == pytest.approx([TRUE_SPEED], rel=0.03)
    assert found["stays"] == pytest.approx([1.6], abs=0.15)


@pytest.mark.slow
def test_raw_mjpeg_has_no_rate(tmp_path):
    file = write_video(tmp_path / "door.mjpeg", FPS)
    assert figures(file)["speeds"] == [None]
    assert figures(f"{file}?fps={FPS}")["speeds"] == pytest.approx([TRUE_SPEED], rel=0.03)


@pytest.mark.slow
def test_a_time_lapse_runs_at_its_filming_rate(tmp_path):
    file = write_video(tmp_path / "lapse.mp4", 30, **{"com.android.capture.fps": f"{FPS:f}"})
    assert figures(file)["speeds"] == pytest.approx([TRUE_SPEED], rel=0.03)


@pytest.mark.parametrize(
    ("stated", "played_fps", "fps"),
    [
        ("120.000000", 30, 120),
        ("0.5", 30, 0.5),
        ("30", 29.97, None),
        ("30", 10, None),  # in dim light
        ("240", 239.5, None),
        *((text, 30, None) for text in ("", "fast", "0", "-1", "nan", "inf")),
    ],
)
def test_only_slow_motion_and_time_lapses_lose_their_timestamps(stated, played_fps, fps):
    rate = filming_rate(stated, played_fps, "")
    assert (rate and rate.fps) == fps
