"""Installs ``edgesdk agent``, ``serve`` or ``join`` as a systemd service that starts at boot."""

from __future__ import annotations

import getpass
import grp
import os
import shlex
import shutil
import stat
import subprocess
import sys
from collections.abc import Sequence
from glob import glob
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.capture.recording.mounts import read_mounts
from edgesdk.errors import UsageError
from edgesdk.inference.discovery import ACCELERATOR_FILES
from edgesdk.node.host.service_environment import environment_file, inherited_variables
from edgesdk.node.host.unit import DEVICE_GROUPS, SYSTEM_FOLDERS, quoted, render_unit
from edgesdk.support.files import write_atomically

if TYPE_CHECKING:
    from edgesdk.config import Config

__all__ = ["REMOVE_SERVICE", "check_installable", "install_service", "removal", "service_unit"]

_DEVICES = (
    *ACCELERATOR_FILES,
    "galcore",
    "ethosu*",
    "mpp_service",
    "video*",
    "media*",
    "dma_heap/*",
)
_SYSTEM_MOUNTS = ("/", "/home", "/tmp", "/var/lib", *SYSTEM_FOLDERS)  # noqa: S108
_CREATION_TIMEOUT_S = 10


def _unit_file(command: str) -> Path:
    name = "edgesdk-agent" if command == "agent" else "edgesdk"
    return Path(f"/etc/systemd/system/{name}.service")


def _secrets_file(command: str) -> Path:
    # Root must own it, because it also applies to the unit's commands that run as root.
    return _unit_file(command).with_suffix(".env")


def removal(command: str) -> str:
    """Returns the shell command that removes the service of ``edgesdk COMMAND``."""
    unit = _unit_file(command)
    return f"sudo systemctl disable --now {unit.stem}; sudo rm -f {unit} {_secrets_file(command)}"


REMOVE_SERVICE = removal("serve")
"""The shell command that removes the service of ``serve`` or ``join``."""


def check_installable() -> None:
    """Raises UsageError, with a remedy, if a service cannot be installed."""
    if not Path("/run/systemd/system").is_dir():
        raise UsageError(
            "systemd does not run on this machine, so --install is not available; run the "
            "command without it (for containers, see the compose file in "
            "docs/operation/systemd-and-containers.md)"
        )
    if os.environ.get("SUDO_USER"):
        raise UsageError(
            "run this without sudo: the service runs as the installing user, and sudo is "
            "invoked only for the steps that need it"
        )


def install_service(command: str, file: Path) -> None:
    """Installs and starts the agent of the configuration *file*, as the caller's user.

    command: ``agent``, ``serve`` or ``join``. Asks for the password of sudo if the caller is not
    root. Raises UsageError where a step fails. Prints a warning if it cannot protect the user's
    shared memory from a logout.
    """
    from edgesdk.config import load_config, state_directory

    unit = _unit_file(command)
    config = load_config(file)
    text = service_unit(command, file, config)
    staged_file = (state_directory(config.node) if command == "agent" else file.parent) / unit.name
    staged_file.write_text(text)

    steps = []
    _, secrets = inherited_variables()
    secrets_file = _secrets_file(command)
    staged_secrets = staged_file.with_name(secrets_file.name)
    if secrets:
        write_atomically(staged_secrets, environment_file(secrets), mode=0o600)
        steps.append(["install", "-m", "600", os.fspath(staged_secrets), os.fspath(secrets_file)])
    elif secrets_file.exists():
        steps.append(["rm", "-f", os.fspath(staged_secrets), os.fspath(secrets_file)])

    steps += [
        ["install", "-m", "644", os.fspath(staged_file), os.fspath(unit)],
        ["systemctl", "daemon-reload"],
        ["systemctl", "enable", unit.stem],
        ["systemctl", "restart", unit.stem],
    ]
    sudo = [] if os.geteuid() == 0 else ["sudo"]
    if sudo and shutil.which("sudo") is None:
        lines = "; ".join(map(shlex.join, [_linger_command(), *steps]))
        raise UsageError(f"there is no sudo on this machine: become root (su) and run: {lines}")

    # This comes first, because a service whose first start fails stays installed. Root is exempt
    # from logind's clean-up.
    if sudo:
        _enable_lingering()

    for step in steps:
        if subprocess.run([*sudo, *step]).returncode:
            raise UsageError(f"{shlex.join([*sudo, *step])} failed; see journalctl -u {unit.stem}")


def _linger_command() -> list[str]:
    return ["loginctl", "enable-linger", getpass.getuser()]


def _enable_lingering() -> None:
    """Keeps systemd-logind from deleting the user's rings in ``/dev/shm`` at the last logout.

    A running service does not count as a login. A failure is only a warning, because a system
    without logind deletes nothing.
    """
    command = ["sudo", *_linger_command()]
    if subprocess.run(command).returncode:
        print(
            f"warning: {shlex.join(command)} failed. If systemd-logind runs on this machine, it "
            "deletes the cameras' shared memory in /dev/shm when you log out. Repeat that "
            "command, or set RemoveIPC=no in /etc/systemd/logind.conf and reboot.",
            file=sys.stderr,
        )


def service_unit(command: str, file: Path, config: Config) -> str:
    """Returns the systemd unit that runs the agent from *file*, whose content is *config*.

    Secrets stay in *file* and in an environment file, which only their owners can read.
    """
    endpoints = () if config.serve is None else config.serve.frigate
    socket_folders = [
        Path(endpoint.removeprefix("ipc://")).parent
        for endpoint in endpoints
        if endpoint.startswith("ipc:")
    ]
    folders = _writable_folders(command, file, config, socket_folders)
    disk, is_disk_usable = _history_disk(config)
    on_disk = [f for f in folders if disk and Path(os.path.realpath(f)).is_relative_to(disk)]
    usable_folders = [folder for folder in folders if is_disk_usable or folder not in on_disk]
    _create_folders(usable_folders, file)

    capabilities = []
    if os.geteuid() == 0:
        if any(folder.stat().st_uid for folder in socket_folders):
            capabilities += ["CAP_CHOWN", "CAP_DAC_OVERRIDE"]  # for a socket in the NVR's folder
        if command == "agent":
            capabilities += ["CAP_SETFCAP"]  # for root to enter the sandbox of scripts

    program = [*_edgesdk_command(), "agent", "--config", os.path.abspath(file)]
    variables, secrets = inherited_variables()
    settings = [f"Environment={quoted(f'{name}={value}')}" for name, value in variables.items()]
    if secrets:
        settings.append(f"EnvironmentFile=-{_secrets_file(command)}")

    # Applications name model cards relative to the working directory. This setting takes no quotes.
    working_directory = os.getcwd().replace("%", "%%")
    if (
        command == "agent"
        and working_directory.isprintable()
        and not working_directory.endswith("\\")
    ):
        settings.append(f"WorkingDirectory=-{working_directory}")
    for folder in usable_folders:
        settings += _folder_creation_settings(folder.resolve())

    # systemd does not start a service if it cannot look up one of these paths, as on a failed
    # share. Mounts below a writable folder stay writable, and their errors do not matter.
    writable = [disk.parent if disk and folder in on_disk else folder for folder in folders]
    return render_unit(
        command,
        origin=f"Written by edgesdk {command} --install. To remove it: {removal(command)}",
        user=getpass.getuser(),
        groups=_device_groups(),
        program=_command_line(program),
        settings=settings,
        folders=map(str, writable),
        capabilities=capabilities,
    )


def _edgesdk_command() -> list[str]:
    if Path(sys.argv[0]).name == "__main__.py":  # python -m edgesdk; that file is not executable
        return [sys.executable, "-m", "edgesdk"]
    return [os.path.abspath(sys.argv[0])]


def _history_disk(config: Config) -> tuple[Path | None, bool]:
    """Returns the mount point of the history's own disk, if any, and whether that disk works."""
    from edgesdk.history.store.location import mount_guard

    if config.history is None:
        return None, True
    guard = mount_guard(config, Path(config.history.path))
    points = {mount.point for mount in read_mounts().values()}
    is_usable = True
    try:
        guard.check()
    except OSError:
        points.add(guard.point)
        is_usable = False

    root = Path(os.path.realpath(config.history.path))
    disks = [point for point in points.difference(_SYSTEM_MOUNTS) if root.is_relative_to(point)]
    return Path(min(disks, key=len)) if disks else None, is_usable


def _writable_folders(
    command: str, file: Path, config: Config, socket_folders: Sequence[Path]
) -> list[Path]:
    """Returns the folders that the service writes to, as absolute paths."""
    from edgesdk.config import state_directory
    from edgesdk.runtime.node_spec import cache_directory

    folders = [state_directory(config.node), cache_directory(config.node), *socket_folders]
    if config.history is not None:
        folders.append(Path(config.history.path))
    if config.results.out is not None:
        folders.append(Path(config.results.out).parent)
    config_folder = file.resolve().parent
    is_edited = config.web.has_ui or (config.cluster is not None and config.cluster.edits_from)
    if command == "agent" and is_edited and os.access(config_folder, os.W_OK):
        folders.append(config_folder)  # a save replaces the file atomically
    return list(dict.fromkeys(Path(os.path.abspath(folder)) for folder in folders))


def _create_folders(folders: Sequence[Path], file: Path) -> None:
    try:
        for folder in folders:
            folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(
            f"cannot create {error.filename}: {error.strerror}; create it for the user "
            f"{getpass.getuser()}, or name another folder in {file}"
        ) from None


def _folder_creation_settings(folder: Path) -> list[str]:
    """Returns the settings that create *folder* again, as it is now, if it is missing at a start.

    The service cannot do that itself, because the folder's parent is read-only for it.
    """
    status = folder.stat()
    mode = f"{stat.S_IMODE(status.st_mode):o}"
    is_root = os.geteuid() == 0
    in_run = Path("/run") in folder.parents and not folder.is_relative_to("/run/user")
    if in_run and not (is_root and status.st_uid):  # systemd gives it to the service's user
        # Preserved, because a container's mount would keep showing a deleted folder.
        name = quoted(str(folder.relative_to("/run")))
        options = [f"RuntimeDirectoryMode={mode}", "RuntimeDirectoryPreserve=yes"]
        return [f"RuntimeDirectory={name}", *options]

    # Root must not follow a path in which the service's user can place a symbolic link.
    parents = [parent.stat() for parent in folder.parents]
    as_root = is_root or not any(parent.st_uid or parent.st_mode & 0o022 for parent in parents)
    owner = f"-o {status.st_uid} -g {status.st_gid} " if as_root else ""
    script = f'[ -e "$0" ] || install -d {owner}-m {mode} "$0"'
    mount = next(filter(os.path.ismount, (folder, *folder.parents)), Path("/"))
    if mount != Path("/"):  # without its disk, the recordings would fill the system's
        script = f'mountpoint -q "$1" || exit 0; {script}'

    as_user = f"/usr/bin/setpriv --reuid={os.geteuid()} --regid={os.getegid()} --init-groups "
    arguments = _command_line([script, str(folder), str(mount)])
    shell = f"/usr/bin/timeout -s KILL {_CREATION_TIMEOUT_S} /bin/sh"  # a share may hang
    return [f"ExecStartPre=-+{'' if as_root else as_user}{shell} -c {arguments}"]


def _command_line(arguments: Sequence[str]) -> str:
    return " ".join(quoted(argument).replace("$", "$$") for argument in arguments)


def _device_groups() -> list[str]:
    """Returns the groups of present devices, and the usual ones for devices plugged in later."""
    devices = [device for pattern in _DEVICES for device in glob(f"/dev/{pattern}")]
    owners = {os.stat(device).st_gid for device in devices if os.path.exists(device)} - {0}
    default_groups = (*DEVICE_GROUPS, "apex")
    return sorted(
        {g.gr_name for g in grp.getgrall() if g.gr_gid in owners or g.gr_name in default_groups}
    )
