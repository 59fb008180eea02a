"""edge.run plays several video files as one camera's consecutive recordings."""

import av
import cv2
import pytest

import edgesdk as edge
from edgesdk.errors import CaptureError, UsageError
from edgesdk.node.loop.sources import resolve_source
from tests.node.loop.test_run import grey, levels, means


@pytest.mark.slow
def test_frames_continue_over_other_rates_sizes_and_a_damaged_file(make_clip, tmp_path, caplog):
    first = make_clip(3, "a 100%?pace=real.mp4", rate=10)
    damaged = tmp_path / "damaged.mp4"
    damaged.write_bytes(first.read_bytes()[:200])
    larger = tmp_path / "larger.ts"
    with av.open(str(larger), "w") as output:
        stream = output.add_stream("libx264", rate=5, width=320, height=240)
        for _ in range(3):
            output.mux(stream.encode(av.VideoFrame.from_ndarray(grey(90, 240, 320), "bgr24")))
        output.mux(stream.encode())

    run = edge.run(levels, iter([str(first), damaged, larger, first]))
    results = list(run)

    assert [result.index for result in results] == list(range(9))
    seconds = [0, 0.1, 0.2, 0.3, 0.5, 0.7, 0.9, 1.0, 1.1]
    assert [result.seconds for result in results] == pytest.approx(seconds)
    assert [result.path for result in results] == [first] * 3 + [larger] * 3 + [first] * 3
    assert means(results) == pytest.approx([0, 2, 4, 90, 90, 90, 0, 2, 4], abs=3)
    assert len({(result.info.incarnation, result.frame.shape) for result in results}) == 1
    assert run.unreadable == [damaged]
    assert "damaged.mp4" in caplog.text


def test_a_folder_gives_its_videos_unless_it_has_images(tmp_path, caplog):
    for name in ("10.mp4", "2.MP4", "notes.txt"):
        (tmp_path / name).touch()
    assert resolve_source(tmp_path) == [tmp_path / "2.MP4", tmp_path / "10.mp4"]

    (tmp_path / "a.jpg").touch()
    assert resolve_source(tmp_path) == [tmp_path / "a.jpg"]
    assert "only its images are read" in caplog.text


@pytest.mark.parametrize(
    ("second", "options", "message"),
    [
        ("b.mp4", {}, "b.mp4: no such video file"),
        ("a.mp4", {"fps": 5}, "fps is for images.*; for a.mp4, use"),
        ("a.mp4", {"live": True}, "live=True is for"),
        ("a.mp4", {"video": "a.mp4"}, "overwrite the source"),
    ],
)
def test_a_list_is_checked_before_the_loop(tmp_path, monkeypatch, second, options, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.mp4").touch()
    with pytest.raises(edge.EdgeError, match=message):
        edge.run(levels, ("a.mp4", second), **options)


@pytest.mark.slow
@pytest.mark.parametrize("collect", [list, iter])
def test_videos_among_images_are_skipped(make_clip, tmp_path, collect):
    clip = make_clip(2)
    image = str(tmp_path / "a.png")
    cv2.imwrite(image, grey(7))
    run = edge.run(levels, collect([clip, clip, image]))
    assert means(run) == [7]
    assert run.unreadable == [clip, clip]


@pytest.mark.slow
def test_the_loop_raises_what_only_reading_shows(tmp_path, monkeypatch):
    empty = tmp_path / "a.mp4"
    empty.touch()
    with pytest.raises(CaptureError, match="no readable video"):
        list(edge.run(levels, [empty]))

    monkeypatch.setattr("edgesdk.node.loop.images._LISTING_S", -1)
    with pytest.raises(UsageError, match="gives an image after"):
        list(edge.run(levels, iter([empty, grey(0)])))


@pytest.mark.slow
def test_a_generator_may_reuse_the_file_of_an_image_but_not_of_a_video(make_clip, tmp_path):
    def snapshots():
        (tmp_path / "snapshot").write_text("a failed download")
        yield tmp_path / "snapshot"
        for level in (10, 200):
            yield make_clip(1 + level % 3, "skipped.mp4")
            cv2.imencode(".png", grey(level))[1].tofile(tmp_path / "snapshot")
            yield tmp_path / "snapshot"

    assert means(edge.run(levels, snapshots())) == [10, 200]
    with pytest.raises(UsageError, match="was overwritten"):
        list(edge.run(levels, (make_clip(count, "clip.mp4") for count in (2, 3))))
