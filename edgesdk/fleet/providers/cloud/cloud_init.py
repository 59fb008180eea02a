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

from edgesdk.errors import ProviderError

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
    cuda: bool = False,
) -> str:
    """Returns the user data that make a machine a node: edgesdk in a venv, the bundle, a unit.

    JSON is YAML, so the document needs no YAML library and no escaping of the bundle.
    """
    node = {"state": "/var/lib/edgesdk", "cache": "/var/cache/edgesdk", "programs": True}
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
    if off_after_s:
        commands.insert(0, ["shutdown", "-P", f"+{math.ceil(off_after_s / 60)}"])
    document = {
        "package_update": True,
        "packages": ["bubblewrap"],  # without it scripts do not run
        "write_files": [
            {"path": "/etc/edgesdk/node.bundle", "permissions": "0600", "content": bundle},
            {"path": "/etc/edgesdk/node.toml", "permissions": "0600", "content": config},
            {"path": "/etc/systemd/system/edgesdk-agent.service", "content": unit},
        ],
        "runcmd": commands,
    }
    return "#cloud-config\n" + json.dumps(document, indent=1) + "\n"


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
