"""V4L2 cameras, against the kernel's test driver."""

import re
import subprocess
from pathlib import Path

import av
import numpy as np
import pytest

from edgesdk.config import parse_config
from tests.kernel.board import CAMERAS, HEIGHT, MULTI_PLANAR_DEVICE, SITE, SPARE_DEVICE, WIDTH
from tests.kernel.machine import wait_for

# The driver's 75 % colour bars, in RGB.
BARS = 191 * np.array(
    [(1, 1, 1), (1, 1, 0), (0, 1, 1), (0, 1, 0), (1, 0, 1), (1, 0, 0), (0, 0, 1), (0, 0, 0)]
)
COLOUR_TOLERANCE = 10  # rounding costs up to 7, and a wrong matrix or range more than 12
FOURCC = {"yuyv422": "YUYV", "nv12": "NV12"}
DAMAGED_FRAMES = 3
DRIVER = "/sys/bus/platform/drivers/vivid"


def set_control(machine, camera, name):
    machine.run(f"v4l2-ctl --device {CAMERAS[camera]} --set-ctrl {name}=1")


def stream_thread(machine, camera):
    """Identifies the kernel thread that the driver creates at each start of the stream."""
    number = int(CAMERAS[camera].removeprefix("/dev/video"))
    return machine.run(f"grep -ls ^vivid-{number:03} /proc/[0-9]*/comm || true")


def test_init_finds_and_tests_a_camera(machine, tmp_path):
    machine.run(f"v4l2-ctl --device {SPARE_DEVICE} --set-fmt-video width={WIDTH},height={HEIGHT}")
    output = machine.run_in_login("edgesdk init --config /tmp/found.toml", b"door=3\n\n")

    # The multi-planar device is not listed.
    assert re.findall(r"(\d)  vivid: v4l2:", output) == ["1", "2", "3"]
    assert f"{WIDTH}x{HEIGHT}" in output

    config = parse_config(machine.run("cat /tmp/found.toml"), directory=tmp_path)
    device = config.cameras["door"].uri.removeprefix("v4l2:")
    assert machine.run(f"realpath {device}") == SPARE_DEVICE


@pytest.mark.parametrize("device", [SPARE_DEVICE, MULTI_PLANAR_DEVICE])
def test_the_firmware_example_skips_only_a_damaged_frame(machine, device, tmp_path):
    example = Path(__file__).parents[2] / "examples/firmware"
    sources = [example / "capture.c", Path(__file__).with_name("read_frames.c")]
    program = tmp_path / "read_frames"
    subprocess.run(["cc", "-D_GNU_SOURCE", f"-I{example}", "-o", program, *sources], check=True)
    machine.run("install /dev/stdin /tmp/read_frames", program.read_bytes())

    damage = f"v4l2-ctl --device {device} --set-ctrl inject_v4l2_buf_flag_error=1"
    outcomes = machine.run(f"/tmp/read_frames {device} '{damage}'").splitlines()
    assert [outcome for outcome in outcomes if outcome != "ok"] == ["Input/output error"]
    assert outcomes[-1] == "ok"


@pytest.mark.parametrize("camera", CAMERAS)
def test_an_exported_clip_has_the_cameras_size_and_colours(machine, service, camera, tmp_path):
    assert FOURCC[camera] in machine.run(f"v4l2-ctl --device {CAMERAS[camera]} --get-fmt-video")
    set_control(machine, camera, "osd_text_mode")  # only one line of text, at the top
    service.wait_for_results(camera)
    machine.run_in_login(
        f"cd {SITE}; edgesdk export {camera} 1h now --config node.toml --out {camera}.mp4"
    )

    file = tmp_path / "clip.mp4"
    file.write_bytes(machine.read(f"{SITE}/{camera}.mp4"))
    with av.open(str(file)) as clip:
        images = [frame.to_ndarray(format="rgb24") for frame in clip.decode(video=0)]
    assert len(images) > 1
    assert {image.shape for image in images} == {(HEIGHT, WIDTH, 3)}

    bar_width = WIDTH // len(BARS)
    colours = images[-1][HEIGHT // 2, bar_width // 2 :: bar_width]
    np.testing.assert_allclose(colours, BARS, atol=COLOUR_TOLERANCE)


@pytest.mark.parametrize("camera", CAMERAS)
def test_damaged_frames_are_skipped_without_a_reconnection(machine, service, camera):
    before = service.status(camera)
    thread = stream_thread(machine, camera)
    assert thread

    for _ in range(DAMAGED_FRAMES):
        set_control(machine, camera, "inject_v4l2_buf_flag_error")
        service.wait_for_results(camera)
        assert stream_thread(machine, camera) == thread

    expected = before["damaged"] + DAMAGED_FRAMES
    wait_for(lambda: service.status(camera)["damaged"] >= expected, "the count of damaged frames")
    after = service.status(camera)
    assert after["damaged"] == expected
    assert after["incarnations"] == before["incarnations"]


def test_a_camera_recovers_from_a_fatal_streaming_error(machine, service):
    failing, other = CAMERAS
    threads = {camera: stream_thread(machine, camera) for camera in CAMERAS}
    restarts = service.status(failing)["restarts"]

    set_control(machine, failing, "inject_fatal_streaming_error")
    wait_for(lambda: stream_thread(machine, failing) not in ("", threads[failing]), "a new stream")
    service.wait_for_results(failing)

    assert service.status(failing)["restarts"] == restarts
    assert stream_thread(machine, other) == threads[other]


def test_unplugged_cameras_are_reported_and_work_when_they_return(machine, service):
    def all_are_missing():
        return all("No such file" in (service.status(name)["reason"] or "") for name in CAMERAS)

    pid = service.unit_property("MainPID")

    # Unlike the driver's control "disconnect", this also removes the device nodes, as USB does.
    machine.run(f"echo vivid.0 >{DRIVER}/unbind")
    try:
        wait_for(all_are_missing, "the report of the missing devices")
    finally:
        machine.run(f"echo vivid.0 >{DRIVER}/bind")

    service.wait_for_all_cameras()
    assert service.unit_property("MainPID") == pid
