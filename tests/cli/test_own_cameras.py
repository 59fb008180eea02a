"""The machine's own cameras in ``edgesdk init``, with mocks of sysfs and of V4L2's ioctl."""

import fcntl
import io
import os
import struct
from contextlib import closing

import numpy as np

from edgesdk.cli import init
from edgesdk.config import load_config
from edgesdk.core.frames import FrameProperties, PixelFormat
from edgesdk.core.packets import PacketWriter
from edgesdk.core.ring import RingWriter
from edgesdk.node.host.own_cameras import OwnCamera, own_cameras
from edgesdk.site.edits.setup import cameras_to_share

DEVICES = {
    0: ("uvcvideo", 0x04200001),
    1: ("uvcvideo", 0x04A00000),  # metadata
    2: ("tegra-video", 0x04200001),
    3: ("unicam", 0x05200001),
    4: ("other-csi", 0x24200001),
    10: ("bcm2835-codec", 0x04204000),
    11: ("tegra-video", 0x04200001),
    14: ("bcm2835-isp", 0x04200001),
}


def uris(root):
    return [camera.uri.partition(" !")[0] for camera in own_cameras(root)]


def test_only_capture_devices_are_listed(tmp_path, monkeypatch):
    (tmp_path / "dev/v4l/by-path").mkdir(parents=True)
    (tmp_path / "dev/v4l/by-path/usb-0:1").symlink_to("../../video0")
    for number, (driver, capabilities) in DEVICES.items():
        fields = driver.encode(), b"Camera", b"bus", 1, 0x84A00001, capabilities
        (tmp_path / f"dev/video{number}").write_bytes(struct.pack("16s32s32s3I12x", *fields))
    assert uris(tmp_path) == []  # plain files refuse the real ioctl

    monkeypatch.setattr(fcntl, "ioctl", lambda file, _, reply: os.read(file, len(reply)))
    assert uris(tmp_path) == [
        "v4l2:/dev/v4l/by-path/usb-0:1",
        "gst:nvarguscamerasrc sensor-id=0",
        "gst:nvarguscamerasrc sensor-id=1",
    ]


def test_a_raspberry_pis_sensor_is_listed_without_its_lens(tmp_path):
    (tmp_path / "proc/device-tree").mkdir(parents=True)
    (tmp_path / "proc/device-tree/compatible").write_text("raspberrypi,5-model-b\0")
    parts = {"10-001a": "imx708@1a/port", "10-000c": "dw9817@c/name", "1f0.csi": "csi@0/port"}
    for number, (address, path) in enumerate(parts.items()):
        child = tmp_path / "sys/firmware/devicetree/base/soc" / path
        device = tmp_path / "sys/devices" / address
        subdevice = tmp_path / f"sys/class/video4linux/v4l-subdev{number}"
        for folder in child, device, subdevice:
            folder.mkdir(parents=True)
        (device / "of_node").symlink_to(child.parent)
        (subdevice / "device").symlink_to(device)
    assert uris(tmp_path) == ['gst:libcamerasrc camera-name="/base/soc/imx708@1a"']


def test_only_the_live_rings_of_other_programs_are_listed(tmp_path):
    names = f"own-{os.getpid()}", f"agent-{os.getpid()}-own"
    (tmp_path / "dev/shm").mkdir(parents=True)
    for name in names:
        (tmp_path / f"dev/shm/edgesdk.ring.{name}").touch()
    first, second = (RingWriter(name, slots=4, slot_bytes=64) for name in names)
    with closing(first), closing(second):
        assert uris(tmp_path) == [f"ring:{names[0]}"]
    assert uris(tmp_path) == []


def test_the_two_outputs_of_firmware_become_one_camera(in_process, tmp_path):
    name = f"both-{os.getpid()}"
    (tmp_path / "dev/shm").mkdir(parents=True)
    (tmp_path / f"dev/shm/edgesdk.ring.{name}").touch()
    with RingWriter(name, slot_bytes=64), PacketWriter(name, "h264"):
        assert uris(tmp_path) == [f"packets:{name}"]
        assert in_process("init", "--no-test", f"packets:{name}")[0] == 0

    (camera,) = load_config(tmp_path / "node.toml").cameras.values()
    assert (camera.uri, camera.substream) == (f"packets:{name}", f"ring:{name}")


def test_a_ring_passes_the_test_only_while_it_has_a_writer(in_process):
    name = f"tested-{os.getpid()}"
    properties = FrameProperties(
        width=16, height=8, stride=48, format=PixelFormat.BGR, capture_mono_ns=1, capture_utc_ns=1
    )
    assert in_process("init", f"ring:{name}")[0] == 5

    writer = RingWriter(name, slot_bytes=1024)
    writer.publish(np.zeros((8, 16, 3), np.uint8), properties)
    writer.close(unlink=False)
    code_without_writer = in_process("init", f"ring:{name}")[0]
    with RingWriter(name, slot_bytes=1024) as writer:
        writer.publish(np.zeros((8, 16, 3), np.uint8), properties)
        code, output, _ = in_process("init", f"ring:{name}")
    assert (code_without_writer, code) == (5, 0)
    assert "BGR, 16x8" in output


def test_a_number_adds_a_camera_once(in_process, tmp_path, monkeypatch):
    sources = [
        'gst:libcamerasrc camera-name="/base/i2c@1/imx708@1a" ! video/x-raw,format=NV12',
        "v4l2:/dev/v4l/by-path/pci-0000:00:14.0-usb-0:1:1.0-video-index0",
    ]
    monkeypatch.setattr(init, "own_cameras", lambda: [OwnCamera(uri, "Mock") for uri in sources])
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"3\nDoor=1\n1\n2\n\n")))
    code, _, errors = in_process("init", "--no-test")
    assert code == 0
    assert "there is no camera 3" in errors
    assert "camera 1 has been added already" in errors

    config = load_config(tmp_path / "node.toml")
    assert [camera.uri for camera in config.cameras.values()] == sources
    assert not cameras_to_share(config)
