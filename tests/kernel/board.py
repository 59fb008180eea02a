"""The cameras of the virtual machine, and the node that its owner installs as a service."""

from __future__ import annotations

import json
from typing import Any

from tests.kernel.machine import OWNER, Machine, wait_for

UNIT = "edgesdk-agent"
SITE = f"/home/{OWNER}/site"
WIDTH = 320
HEIGHT = 180

CAMERAS = {"yuyv422": "/dev/video0", "nv12": "/dev/video1"}
"""The devices of the node's cameras, each of which is named after its pixel format."""

SPARE_DEVICE = "/dev/video2"
MULTI_PLANAR_DEVICE = "/dev/video3"

# Four webcams, without the driver's tuners and outputs.
_VIVID_OPTIONS = (
    "n_devs=4 node_types=1,1,1,1 num_inputs=1,1,1,1 input_types=0,0,0,0 multiplanar=1,1,1,2"
)
# The default is BT.601 in limited range. Only the driver can tell the node which it is.
_BT709_FULL_RANGE = "y_cbcr_encoding=2,quantization=1"
_PORT = 8080
_FPS = 2
_SOME_FRAMES = 6

_APPLICATION = """
import edgesdk as edge

@edge.operator(version=1)
def brightness(frame) -> edge.Measurement:
    return edge.Measurement("brightness", {"mean": float(frame[::16, ::16].mean())})

@edge.app(deadline="60s")
def app(camera: edge.Camera):
    return camera.apply(brightness)
"""

_CONFIG = f"""
schema = 1
web.listen = "127.0.0.1:{_PORT}"
history.path = "history"
apps.brightness.app = "app.py:app"
"""


def install_command(machine: Machine) -> None:
    """Puts the environment's script on the path. Its first line names the host's Python."""
    machine.run("""
        sed '1c#!/opt/edgesdk/bin/python' /opt/edgesdk/bin/edgesdk >/usr/local/bin/edgesdk
        chmod 755 /usr/local/bin/edgesdk
    """)


def plug_in_cameras(machine: Machine) -> None:
    machine.run(f"""
        echo options vivid {_VIVID_OPTIONS} >/etc/modprobe.d/vivid.conf
        echo vivid >/etc/modules-load.d/vivid.conf
        modprobe vivid
        udevadm settle
        v4l2-ctl --device {CAMERAS["nv12"]} --set-ctrl {_BT709_FULL_RANGE}
    """)


class Service:
    """A node that analyses and records the cameras."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.installer_output = ""

    def install(self) -> None:
        config = _CONFIG
        for name, device in CAMERAS.items():
            uri = f"v4l2:{device}?format={name}&width={WIDTH}&height={HEIGHT}&fps={_FPS}"
            config += f'cameras.{name} = {{ uri = "{uri}", keep = "1d" }}\n'

        self._machine.run_in_login(f"mkdir {SITE}; cat >{SITE}/app.py", _APPLICATION.encode())
        self.installer_output = self._machine.run_in_login(
            f"cd {SITE}; cat >node.toml; edgesdk agent --config node.toml --install",
            config.encode(),
        )

    def unit_property(self, name: str) -> str:
        return self._machine.run(f"systemctl show --value --property {name} {UNIT}")

    def get(self, path: str) -> Any:
        # A start of Python would take seconds.
        response = self._machine.run(
            f"exec 3<>/dev/tcp/127.0.0.1/{_PORT}; cat >&3; cat <&3",
            f"GET {path} HTTP/1.0\r\nHost: 127.0.0.1:{_PORT}\r\n\r\n".encode(),
        )
        return json.loads(response.partition("\r\n\r\n")[2])

    def status(self, camera: str) -> Any:
        return self.get("/cameras")["cameras"][camera]["camera"]

    def analysed(self, camera: str) -> int:
        (application,) = self.get("/cameras")["cameras"][camera]["applications"].values()
        return int(application["frames"]["ok"])

    def wait_for_results(self, camera: str) -> None:
        """Waits until *camera* streams, and more frames are analysed than were in flight."""
        wait_for(lambda: self.status(camera)["state"] == "streaming", f"the stream of {camera}")
        target = self.analysed(camera) + _SOME_FRAMES
        wait_for(lambda: self.analysed(camera) >= target, f"results of {camera}")

    def wait_for_all_cameras(self) -> None:
        for camera in CAMERAS:
            self.wait_for_results(camera)
