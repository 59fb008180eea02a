"""Installs ``edgesdk serve`` and ``join`` as a systemd service that survives a reboot."""

from __future__ import annotations

import getpass
import grp
import os
import shlex
import shutil
import subprocess
import sys
from glob import glob
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.config import Config

__all__ = ["REMOVE_SERVICE", "check_installable", "install_service", "service_unit"]

_UNIT = Path("/etc/systemd/system/edgesdk.service")
REMOVE_SERVICE = f"sudo systemctl disable --now {_UNIT.stem}; sudo rm {_UNIT}"
"""The shell command that removes the service."""

_ACCELERATORS = ("/dev/dri/render*", "/dev/accel/*", "/dev/kfd", "/dev/apex_*", "/dev/hailo*")
_TEMPLATE = """\
# Written by edgesdk {command} --install. To remove it: {remove}
[Unit]
Description=edgesdk {command}: object detection for NVRs
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
User={user}
SupplementaryGroups={groups}
{environment}ExecStart={program}
ExecReload=/bin/kill -HUP $MAINPID
Restart=always
RestartSec=1s
TimeoutStartSec=15min
TimeoutStopSec=5s
WatchdogSec=30s
KillMode=mixed
OOMPolicy=continue
LimitNOFILE=65536
LimitCORE=0

# The service can write only to its own directories and has no root privileges. Do not add
# PrivateDevices, DevicePolicy or ProtectClock: they hide accelerators.
ProtectSystem=strict
ReadWritePaths={folders}
NoNewPrivileges=yes
CapabilityBoundingSet={capabilities}
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
LockPersonality=yes
SystemCallArchitectures=native
UMask=0077

[Install]
WantedBy=multi-user.target
"""


def check_installable() -> None:
    """Raises UsageError, with a remedy, if a service cannot be installed."""
    if not Path("/run/systemd/system").is_dir():
        raise UsageError(
            "systemd does not run on this machine, so --install is not available; run the "
            "command without it (for containers, see the compose file in docs/agent.md)"
        )
    if os.environ.get("SUDO_USER"):
        raise UsageError(
            "run this without sudo: the service runs as the installing user, and sudo is "
            "invoked only for the steps that need it"
        )


def install_service(command: str, file: Path) -> None:
    """Installs and starts the agent of the configuration *file*, as the caller's user.

    command: ``serve`` or ``join``. Asks for the password of sudo if the caller is not root. Raises
    UsageError where a step fails.
    """
    from edgesdk.config import load_config

    written = file.with_name(_UNIT.name)
    written.write_text(service_unit(command, file, load_config(file)))
    steps = [
        ["install", "-m", "644", os.fspath(written), os.fspath(_UNIT)],
        ["systemctl", "daemon-reload"],
        ["systemctl", "enable", _UNIT.stem],
        ["systemctl", "restart", _UNIT.stem],
    ]
    become_root = [] if os.geteuid() == 0 else ["sudo"]
    if become_root and shutil.which("sudo") is None:
        lines = "; ".join(map(shlex.join, steps))
        raise UsageError(f"there is no sudo on this machine: become root (su) and run: {lines}")
    for step in steps:
        if subprocess.run([*become_root, *step]).returncode:
            raise UsageError(
                f"{shlex.join([*become_root, *step])} failed; see journalctl -u {_UNIT.stem}"
            )


def service_unit(command: str, file: Path, config: Config) -> str:
    """Returns the systemd unit that runs the agent from *file*, whose content is *config*.

    Secrets stay in *file*, which only its owner can read.
    """
    from edgesdk.runtime.node_spec import cache_directory, state_directory

    endpoints = () if config.serve is None else config.serve.frigate
    shared = [Path(e.removeprefix("ipc://")).parent for e in endpoints if e.startswith("ipc:")]
    folders = [state_directory(config.node), cache_directory(config.node), *shared]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)  # the service fails to start if one is missing
    # Root needs these capabilities to create a socket in the NVR's directory and change its owner.
    theirs = os.geteuid() == 0 and any(folder.stat().st_uid for folder in shared)
    environment = [
        f"Environment={_quoted(f'{name}={os.environ[name]}')}\n"
        for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME")
        if os.environ.get(name)
    ]
    program = [os.path.abspath(sys.argv[0]), "agent", "--config", os.fspath(file)]
    return _TEMPLATE.format(
        command=command,
        remove=REMOVE_SERVICE,
        user=getpass.getuser(),
        groups=" ".join(_accelerator_groups()),
        capabilities="CAP_CHOWN CAP_DAC_OVERRIDE" if theirs else "",
        environment="".join(environment),
        program=" ".join(map(_quoted, program)),
        folders=" ".join(map(_quoted, ["/tmp", *map(os.fspath, folders)])),  # noqa: S108
    )


def _accelerator_groups() -> list[str]:
    devices = [device for pattern in _ACCELERATORS for device in glob(pattern)]
    groups = {os.stat(device).st_gid for device in devices} - {0}
    return sorted(grp.getgrgid(group).gr_name for group in groups)


def _quoted(word: str) -> str:
    """Quotes *word* for a systemd unit file."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'
