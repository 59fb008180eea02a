"""``edgesdk profile`` on real frames: it measures, fits, predicts, remembers."""

import json
import subprocess
import sys

import pytest

from edgesdk.errors import ConfigError, UsageError
from edgesdk.fleet.profiling import load_profile
from edgesdk.fleet.profiling.estimation import ResourceUse
from edgesdk.fleet.profiling.profile import Profile, ResolutionProfile
from tests.preloading import startup_variables
from tests.waiting import PATIENCE, wait_for

APPLICATION = """
import time
import edgesdk as edge


@edge.operator(version=1)
def work(frame):
    print("stray output", end="", flush=True)
    end = time.thread_time() + 0.01
    while time.thread_time() < end:
        pass
    return 1


@edge.app
def busy(camera: edge.Camera):
    return camera.sample(fps=10).apply(work)


@edge.app
def also(camera: edge.Camera):
    return camera.sample(fps=10).apply(work)
"""


def edgesdk(*words, folder):
    return subprocess.run(
        [sys.executable, "-c", "from edgesdk.cli.entry import main; main()", "profile", *words],
        cwd=folder,
        env=startup_variables() | {"PATH": "/usr/bin:/bin", "HOME": str(folder)},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("profile")
    (folder / "work.py").write_text(APPLICATION)
    return folder


CAMERAS = (
    *("--camera", "small=synthetic:?width=320&height=180&fps=25"),
    *("--seconds", "2", "--most", "2", "--fps", "4", "--fps", "8", "--json"),
)


@pytest.fixture(scope="module")
def profile(folder):
    words = ("work.py:busy", "work.py:also", *CAMERAS, "--at", "6@320x180", "--out", "p.json")

    def measured():
        done = edgesdk(*words, folder=folder)
        busy = done.returncode and "of the desired rate at best" in done.stderr
        return None if busy else done

    done = wait_for(measured, "a moment in which this machine can be measured", every=1)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.realtime
def test_ten_milliseconds_a_frame_are_measured_as_such(profile):
    fit = profile["resolutions"][0]["fit"]
    # A busy machine loses frames, and shifts some of it from what a frame takes to what is fixed.
    assert fit["cpu_fixed"] + 10 * fit["cpu_per_frame"] > 10 * 0.005


@pytest.mark.slow
@pytest.mark.realtime
def test_operators_shared_by_two_applications_are_counted_once(profile):
    assert sorted(name.split()[0] for name in profile["shared"]) == ["sample", "work"]


@pytest.mark.slow
@pytest.mark.realtime
def test_a_rate_between_the_measured_ones_is_predicted(profile):
    (guess,) = profile["predictions"]
    fit = profile["resolutions"][0]["fit"]
    assert guess["cpu"] == pytest.approx(fit["cpu_fixed"] + 6 * fit["cpu_per_frame"])
    assert guess["basis"] == "measured"


@pytest.mark.slow
@pytest.mark.realtime
def test_the_document_obeys_its_schema_and_can_be_read_again(profile, folder):
    assert load_profile(folder / "p.json").applications == ("work.py:busy", "work.py:also")


@pytest.mark.slow
@pytest.mark.realtime
def test_the_same_operators_are_not_measured_again(profile, folder):
    again = edgesdk("work.py:busy", "work.py:also", *CAMERAS, folder=folder)
    (one,) = json.loads(again.stdout)["resolutions"]
    assert one["cached"]
    assert one["fit"] == profile["resolutions"][0]["fit"]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--at", "8"), "--at '8': expected FPS@WIDTHxHEIGHT"),
        (("--fps", "0"), "--fps is 0; expected a rate above 0"),
        (("--seconds", "1"), "--seconds is 1; expected 2 or more"),
        (("--fps", "2", "--fps", "99999"), "--fps is 99999"),
    ],
)
def test_an_error_is_one_line(in_process, words, said):
    code, out, errors = in_process("profile", "work.py:busy", "--camera", "a=synthetic:", *words)
    assert (code, out) == (2, "")
    assert said in errors
    assert errors.count("\n") == 1


@pytest.mark.slow
def test_a_camera_without_frames_is_named(folder):
    done = edgesdk("work.py:busy", "--camera", "gone=none.mp4", folder=folder)
    assert done.returncode != 0
    assert "none.mp4" in done.stderr
    assert "Traceback" not in done.stderr


def profile_of(*sizes):
    runs = tuple(
        ResourceUse(streams=n, fps=fps, cpu=n * fps * 0.01, memory=n * 10**7, accelerator=0, eta=1)
        for n, fps in ((1, 10), (2, 10), (2, 5))
    )
    return Profile(
        applications=("a",),
        operators=(),
        device_class="this",
        edgesdk="0",
        resolutions=tuple(ResolutionProfile.of(size, 25, runs) for size in sizes),
    )


def test_a_resolution_that_was_not_measured_needs_two_that_were():
    assert profile_of((640, 360), (1280, 720)).predict(10, 960, 540).basis == "interpolated"
    with pytest.raises(
        UsageError, match=r"960x540 was not measured \(only 640x360 was\).*--camera"
    ):
        profile_of((640, 360)).predict(10, 960, 540)


def test_an_invalid_profile_is_reported(tmp_path):
    (tmp_path / "p.json").write_text('{"schema": 1, "applications": 3}')
    with pytest.raises(ConfigError, match=r"p\.json.*expected a profile"):
        load_profile(tmp_path / "p.json")
