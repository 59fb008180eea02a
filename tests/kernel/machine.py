"""The virtual machine of ``.ci/kernel``, which is controlled through qemu's guest agent."""

from __future__ import annotations

import json
import shlex
import socket
import subprocess
import time
from base64 import b64decode, b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

OWNER = "owner"

PATIENCE_S = 600.0
"""Longer than in other tests, because emulation is slow."""

_POLL_S = 0.5
_MEMORY_MB = 2048
_KERNEL_ARGUMENTS = (
    "root=/dev/vda rw console=ttyS0 quiet panic=-1 mitigations=off",
    "norandmaps",  # qemu would translate each library again for each process
    "cryptomgr.notests init_on_alloc=0 systemd.mask=timers.target",  # these only cost time
)

T = TypeVar("T")


def wait_for(condition: Callable[[], T], what: str) -> T:
    """Polls until *condition* returns something true, and returns that."""
    end = time.monotonic() + PATIENCE_S
    while not (found := condition()):
        assert time.monotonic() < end, f"waited {PATIENCE_S:g} s for {what}"
        time.sleep(_POLL_S)
    return found


class Machine:
    """Boots the disks in *images*, and never changes them. Its own files are in *folder*."""

    def __init__(self, images: Path, folder: Path) -> None:
        self.console = folder / "console.log"
        agent, agent_of_qemu = socket.socketpair()
        monitor, monitor_of_qemu = socket.socketpair()
        options = [
            ("-accel", "tcg"),
            # An instruction takes 1 ns on the machine's clock, as on a small board. The timeouts
            # of the node and its unit therefore hold, however slow or busy the host is.
            ("-icount", "shift=0"),
            ("-cpu", "Nehalem"),  # numpy needs SSE 4.2, and emulated AVX is slow
            ("-m", str(_MEMORY_MB)),
            ("-nic", "none"),
            ("-display", "none"),
            ("-serial", f"file:{self.console}"),
            ("-kernel", f"{images}/vmlinuz"),
            ("-initrd", f"{images}/initrd"),
            ("-append", " ".join(_KERNEL_ARGUMENTS)),
            ("-drive", f"file={images}/system.img,format=raw,if=virtio,snapshot=on"),
            ("-drive", f"file={images}/environment.img,format=raw,if=virtio,readonly=on"),
            ("-device", "virtio-rng"),
            ("-device", "virtio-serial"),
            ("-chardev", f"socket,id=agent,fd={agent_of_qemu.fileno()}"),
            ("-device", "virtserialport,id=port,chardev=agent,name=org.qemu.guest_agent.0"),
            ("-chardev", f"socket,id=monitor,fd={monitor_of_qemu.fileno()}"),
            ("-mon", "monitor,mode=control"),
        ]
        # qemu must end with pytest, even if that is killed.
        command = ["setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64", "-nodefaults"]
        for option in options:
            command += option

        with agent, agent_of_qemu, monitor, monitor_of_qemu:
            inherited = [agent_of_qemu.fileno(), monitor_of_qemu.fileno()]
            self._qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=inherited)
            agent.settimeout(PATIENCE_S)
            monitor.settimeout(PATIENCE_S)
            self._agent = agent.makefile("rw")
            self._monitor = monitor.makefile("rw")

        # The monitor reports events only after this command.
        print(json.dumps({"execute": "qmp_capabilities"}), file=self._monitor, flush=True)

    def wait_until_booted(self) -> None:
        for line in self._monitor:
            message = json.loads(line)
            if message.get("event") == "VSERPORT_CHANGE" and message["data"]["open"]:
                self.run("systemctl is-system-running --wait || ! systemctl --failed")
                return
        raise AssertionError(f"qemu exited with code {self._qemu.wait()}")

    def reboot(self) -> None:
        self._send("guest-shutdown", {"mode": "reboot"})  # it has no reply
        self.wait_until_booted()

    def run(self, script: str, stdin: bytes = b"") -> str:
        """Runs a shell *script* as root, which must succeed, and returns its output and errors."""
        request = {
            "path": "/bin/bash",
            "arg": ["-ec", f"exec 2>&1; {script}"],
            "input-data": b64encode(stdin).decode(),
            "capture-output": True,
        }
        if not stdin:
            del request["input-data"]
        process = self._ask("guest-exec", request)

        def final_status() -> dict[str, Any]:
            status = self._ask("guest-exec-status", process)
            return status if status["exited"] else {}

        status = wait_for(final_status, f"the end of {script}")
        output = b64decode(status.get("out-data", "")).decode(errors="replace")
        assert status.get("exitcode") == 0, f"{script} failed:\n{output}"
        return output.strip()

    def run_in_login(self, script: str, stdin: bytes = b"", user: str = OWNER) -> str:
        """Logs *user* in through PAM and logind, runs *script* like :meth:`run`, and logs out."""
        checked = f'set -e; test -n "$XDG_SESSION_ID"; {script}'
        return self.run(shlex.join(["su", "--login", user, "--command", checked]), stdin)

    def read(self, path: str) -> bytes:
        return b64decode(self.run(f"base64 {path}"))

    def exists(self, path: str) -> bool:
        return self.run(f"if [ -e {path} ]; then echo yes; fi") == "yes"

    def close(self) -> None:
        self._qemu.kill()
        self._qemu.wait()
        self._agent.close()
        self._monitor.close()

    def _send(self, command: str, arguments: dict[str, Any]) -> None:
        request = {"execute": command, "arguments": arguments}
        print(json.dumps(request), file=self._agent, flush=True)

    def _ask(self, command: str, arguments: dict[str, Any]) -> dict[str, Any]:
        self._send(command, arguments)
        reply = json.loads(self._agent.readline())
        assert "return" in reply, f"{command} failed: {reply}"
        return dict(reply["return"])
