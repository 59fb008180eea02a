"""The set-up of ``edgesdk tour``. whole_tour.py runs all of it."""

from contextlib import closing
from itertools import islice

import av
import pytest

from edgesdk.config import load_config
from edgesdk.node.tour.site import TourSite
from edgesdk.node.tour.video_camera import video_camera


@pytest.mark.slow
def test_both_nodes_share_the_camera_and_stay_on_loopback(tmp_path):
    with closing(TourSite(tmp_path, "127.0.0.1:0")) as site:
        site.set_up("http://127.0.0.1:1/live.ts", "mock")
        site.make_first_offload(tmp_path / "a clip.avi", "mock")

    first, second = (load_config(tmp_path / node / "node.toml") for node in ("first", "second"))
    assert first.cameras["campus"].nodes == ("first", "second")
    assert first.apps["campus"].params["lines"]
    assert not first.cameras["board"].nodes
    assert first.node.backends
    assert not second.node.backends
    assert second.cluster.seeds == (first.cluster.listen,)
    assert all(config.cluster.listen.startswith("127.0.0.1:") for config in (first, second))


def test_the_camera_repeats_its_video(tmp_path):
    with av.open(str(tmp_path / "clip.avi"), "w") as clip:
        stream = clip.add_stream("mpeg4", 50, width=64, height=48)
        for _ in range(5):
            clip.mux(stream.encode(av.VideoFrame(64, 48, "yuv420p")))
        clip.mux(stream.encode())

    options = {"analyzeduration": "100000"}
    with video_camera(tmp_path / "clip.avi", 50) as url, av.open(url, options=options) as camera:
        times = [frame.pts for frame in islice(camera.decode(video=0), 12)]
    assert len(set(times)) == 12
    assert times == sorted(times)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["tour", "--out", "/dev/null/folder"], "choose another folder"),
        (["tour", "--web", "0.0.0.0:8080"], "loopback"),
        (["sample", "typo.avi"], "vtest.avi"),
    ],
)
def test_bad_input_is_reported_before_any_download(in_process, words, message):
    exit_code, out, errors = in_process(*words)
    assert exit_code
    assert not out
    assert message in errors


@pytest.mark.parametrize("command", ["tour", "demo"])
def test_a_build_without_x264_is_named_before_any_work(in_process, monkeypatch, tmp_path, command):
    monkeypatch.setattr(av, "codecs_available", av.codecs_available - {"libx264"})

    code, _, errors = in_process(command)

    assert code == 1
    assert f"the {command} needs libx264" in errors
    assert not list(tmp_path.iterdir())
