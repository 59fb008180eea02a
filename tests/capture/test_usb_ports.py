"""USB cameras whose numbers change, with a mock of udev's links."""

from pathlib import Path

import pytest

from edgesdk.capture.v4l2 import ports
from edgesdk.config import CameraConfig, Config, NodeConfig
from edgesdk.runtime.node_spec import resolve

DOOR = "v4l2:/dev/video70?format=mjpeg"


@pytest.fixture
def plug(tmp_path, monkeypatch):
    """Sets the number of the camera in each port, and its model if *models* has the port."""
    monkeypatch.setattr(ports, "LINKS", Path(f"/dev/..{tmp_path}"))  # a URI must name /dev
    monkeypatch.setattr(ports, "IDENTITIES", tmp_path)

    def plug_in(models=None, **numbers):
        for link in [*tmp_path.glob("pci-*"), *tmp_path.glob("usb-*")]:
            link.unlink()
        for port, number in numbers.items():
            for index in (0, 1):  # the second device has metadata
                names = [f"pci-0000:00:14.0-usb-0:{port}:1.0-video-index{index}"]
                names += [f"usb-{models[port]}-video-index{index}"] if models else []
                for name in names:
                    (tmp_path / name).unlink(missing_ok=True)  # the last of two twins wins
                    (tmp_path / name).symlink_to(f"/dev/video{number + index}")

    return plug_in


@pytest.fixture
def start(tmp_path):
    def start_node(uri=DOOR, overrides=None):
        node = NodeConfig(state=str(tmp_path / "state"))
        config = Config(node=node, cameras={"door": CameraConfig(uri=uri)})
        source = resolve(config, cameras=overrides, standing=True).sources["door"]
        return ports.CameraPort("door", source)

    return start_node


def port_of(camera):
    return camera.locate().location.removesuffix(":1.0-video-index0").rpartition(":")[2]


def test_swapped_numbers_are_followed_also_across_a_restart(plug, start):
    plug(a=70, b=72)
    camera = start()
    assert port_of(camera) == "a"
    plug(a=72, b=70)
    assert port_of(camera) == port_of(start()) == "a"
    assert camera.locate().input_format == "mjpeg"

    assert port_of(start(overrides={"door": DOOR})) == "b"
    assert port_of(start("v4l2:/dev/video72")) == "a"
    assert port_of(start()) == "b"  # each edit of the number means today's device


@pytest.mark.parametrize("others_port", ["b", "c"])
def test_another_camera_that_takes_its_number_is_not_read(plug, start, others_port):
    plug(a=70)
    camera = start()
    camera.locate()
    plug(a=70, b=72)
    camera.locate()
    plug(**{others_port: 70})
    assert port_of(camera) == port_of(start()) == "a"


@pytest.mark.parametrize("others", [{}, {"b": 72}])
def test_a_camera_may_arrive_late_and_move_to_a_new_port(plug, start, others):
    plug(**others)
    camera = start()
    assert camera.locate().location == "/dev/video70"
    for port in "aca":
        plug(**{port: 70}, **others)
        assert port_of(camera) == port


@pytest.fixture(params=["number", "link"])
def door(request, tmp_path):
    """The URI of the camera in port a."""
    link = tmp_path / "pci-0000:00:14.0-usb-0:a:1.0-video-index0"
    return DOOR if request.param == "number" else f"v4l2:/dev/..{link}"


def test_a_camera_is_followed_to_another_port_also_across_a_restart(plug, start, door):
    plug({"a": "door"}, a=70)
    start(door).locate()
    plug({"c": "door"}, c=72)
    assert "usb-0:c:" in start(door).present_source().location
    assert port_of(start(door)) == "c"


def test_two_cameras_that_swap_their_ports_are_never_mixed_up(plug, start, door):
    plug({"a": "door", "b": "yard"}, a=70, b=72)
    camera = start(door)
    camera.locate()
    plug({"a": "yard"}, a=70)
    yard = camera.identity.replace("usb-door", "usb-yard")
    assert camera.locate({camera.identity, yard}).location == camera.identity
    assert port_of(camera) == "a"  # a camera that is not configured may be its replacement
    plug({"a": "yard", "b": "door"}, a=70, b=72)
    assert port_of(camera) == "b"


def test_a_new_camera_in_its_port_replaces_it(plug, start, door):
    plug({"a": "old"}, a=70)
    camera = start(door)
    camera.locate()
    plug({"a": "new", "b": "old"}, a=72, b=70)
    assert port_of(camera) == "a"


def test_a_twin_is_not_taken_for_it(plug, start, door):
    plug({"a": "cheap"}, a=70)
    camera = start(door)
    camera.locate()
    plug({"a": "cheap", "b": "cheap"}, a=70, b=72)
    camera.locate()
    for port in "ab":
        plug({port: "cheap"}, **{port: 70})
        assert port_of(camera) == "a"


def test_a_new_camera_in_the_configured_port_is_read_after_a_move(plug, start, door):
    camera = start(door)
    for port, model in ("a", "old"), ("c", "old"), ("a", "new"):
        plug({port: model}, **{port: 70})
        assert port_of(camera) == port


@pytest.mark.parametrize("text", ["{", '{"schema": 99}'])
def test_an_unreadable_file_costs_only_the_memory(plug, start, tmp_path, text):
    plug(a=70)
    start().locate()
    (file,) = tmp_path.glob("state/cameras/*.port.json")
    file.write_text(text)
    assert port_of(start()) == "a"
    assert (file.read_text() == text) == ("99" in text)
