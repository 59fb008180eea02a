"""The cloud-init user data that install edgesdk on an instance and start an agent.

Anyone who can read the user data can impersonate that node, but no other. edgesdk is installed from
a wheel pinned by SHA-256, never by name: this project does not own the name on the public package
registry, and its owner could otherwise run code with access to the node's key.
"""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass

import tomlkit

from edgesdk.cluster.enrolment.lease import PAID_UNTIL_FILE, paid_until_text
from edgesdk.errors import ProviderError

_STATE = "/var/lib/edgesdk"
PORT = 7440
_WHEEL = re.compile(
    r"(?P<url>https?://[A-Za-z0-9.:@_~%/?&=+\[\]-]+/(?P<file>edgesdk-[A-Za-z0-9._+-]+\.whl))"
    r"#sha256=(?P<sha256>[0-9a-f]{64})"
)


@dataclass(frozen=True, slots=True)
class Wheel:
    """Describes the built package that machines install: its URL, its name, its SHA-256."""

    url: str
    file: str
    sha256: str

    @classmethod
    def parse(cls, text: str) -> Wheel:
        """Reads ``https://HOST/edgesdk-VERSION-TAGS.whl#sha256=HEX``. Raises ProviderError."""
        match = _WHEEL.fullmatch(text)
        if match is None:
            raise ProviderError(
                f"cloud: wheel {text!r}: expected "
                "https://HOST/edgesdk-VERSION-TAGS.whl#sha256=HEX; build it from source with "
                "`pip wheel --no-deps .` and get HEX from `sha256sum`"
            )
        return cls(**match.groupdict())

    @classmethod
    def parse_all(cls, text: str) -> list[Wheel]:
        """Reads wheels that are separated by commas, one per architecture."""
        return [cls.parse(part.strip()) for part in text.split(",")]

    @property
    def is_arm(self) -> bool | None:
        """Returns whether it is built for Arm or for x86-64; None if for neither."""
        if "aarch64" in self.file:
            return True
        if "x86_64" in self.file:
            return False
        return None


def cloud_init(
    bundle: str,
    wheel: Wheel,
    seeds: tuple[str, ...],
    off_after_s: float | None = None,
    *,
    paid_for_s: float | None = None,
    cuda: bool = False,
) -> str:
    """Returns the user data that make a machine a node: edgesdk in a venv, the bundle, a unit.

    It powers off after *off_after_s*, and after *paid_for_s* unless its manager changes that.
    JSON is YAML, so the document needs no YAML library and no escaping of the bundle.
    """
    node = {"state": _STATE, "cache": "/var/cache/edgesdk", "programs": True}
    cluster = {
        "bundle": "/etc/edgesdk/node.bundle",
        "listen": f"0.0.0.0:{PORT}",
        "seeds": list(seeds),
        "discovery": False,
    }
    config = tomlkit.dumps({"schema": 1, "node": node, "cluster": cluster})
    unit = (
        "[Unit]\nAfter=network-online.target\nWants=network-online.target\n"
        "[Service]\nType=notify\nExecStart=/opt/edgesdk/bin/edgesdk agent "
        "--config /etc/edgesdk/node.toml\nExecReload=kill -HUP $MAINPID\nRestart=always\n"
        "StateDirectory=edgesdk\nCacheDirectory=edgesdk\n[Install]\nWantedBy=multi-user.target\n"
    )

    commands = [
        ["sh", "-c", install_script(wheel, "/opt/edgesdk", cuda=cuda)],
        ["systemctl", "enable", "--now", "edgesdk-agent"],
    ]
    files = [
        {"path": "/etc/edgesdk/node.bundle", "permissions": "0600", "content": bundle},
        {"path": "/etc/edgesdk/node.toml", "permissions": "0600", "content": config},
        {"path": "/etc/systemd/system/edgesdk-agent.service", "content": unit},
    ]
    if paid_for_s is not None:  # before the installation, which may hang or fail
        files += _lease_files(paid_for_s)
        commands.insert(0, ["systemctl", "enable", "--now", "edgesdk-lease"])
    if off_after_s:
        commands.insert(0, ["shutdown", "-P", f"+{math.ceil(off_after_s / 60)}"])
    document = {
        "package_update": True,
        "packages": ["bubblewrap"],  # without it scripts do not run
        "write_files": files,
        "runcmd": commands,
    }
    return "#cloud-config\n" + json.dumps(document, indent=1) + "\n"


def _lease_files(paid_for_s: float) -> list[dict[str, str]]:
    """Returns a service that powers the machine off when its lease ends, also after a reboot."""
    until = f"{_STATE}/{PAID_UNTIL_FILE}"
    script = f'while [ "$(date +%s)" -lt "$(cat {until})" ]; do sleep 60; done\npoweroff\n'
    unit = (
        "[Service]\nExecStart=/bin/sh /etc/edgesdk/lease.sh\nRestart=on-failure\n"
        "[Install]\nWantedBy=multi-user.target\n"
    )
    return [
        {"path": until, "content": paid_until_text(paid_for_s)},
        {"path": "/etc/edgesdk/lease.sh", "content": script},
        {"path": "/etc/systemd/system/edgesdk-lease.service", "content": unit},
    ]


def install_script(wheel: Wheel, folder: str, *, cuda: bool = False) -> str:
    """Returns shell commands that install *wheel* in a new virtual environment at *folder*.

    The commands fail before running any of the wheel's code if its SHA-256 differs. Dependencies
    are pinned by the wheel's own constraints. Debian and Ubuntu images lack ``venv``, so it is
    installed from their packages. *cuda* selects ONNX Runtime's build for NVIDIA GPUs.
    """
    extras = f"cluster,openvino,{'cuda' if cuda else 'onnx'}"
    return f"""set -e
python3 -m venv {folder} || {{
  apt-get update
  apt-get install -y python3-venv
  python3 -m venv {folder}
}}
cd {folder}
bin/pip download --no-deps --dest . '{wheel.url}#sha256={wheel.sha256}'
bin/python -m zipfile -e {wheel.file} wheel
bin/pip install --constraint wheel/edgesdk/constraints.txt './{wheel.file}[{extras}]'
"""
