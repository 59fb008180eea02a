"""Reports a node's state to systemd, by the protocol of sd_notify(3)."""

from __future__ import annotations

import os
import socket
import time

_EXTENSION_S = 120
_EXTENSION_INTERVAL_S = 5.0


class ServiceManager:
    """Notifies systemd of the agent's state if ``NOTIFY_SOCKET`` is set; never raises."""

    def __init__(self) -> None:
        self._address = os.environ.get("NOTIFY_SOCKET", "")
        self._next_report_at = 0.0
        self._next_extension_at = time.monotonic() + _EXTENSION_INTERVAL_S
        self.watchdog_s = 0.0
        """Seconds of silence after which systemd restarts the agent; 0 without a watchdog."""
        text = os.environ.get("WATCHDOG_USEC", "")
        if text.isdigit() and os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid()):
            self.watchdog_s = int(text) / 1e6

    def ready(self) -> None:
        self._notify("READY=1")

    def starting(self, step: str, part: float | None) -> None:
        """Keeps systemd from ending a start that reports progress, such as an engine's build."""
        now = time.monotonic()
        if now >= self._next_extension_at:
            self._next_extension_at = now + _EXTENSION_INTERVAL_S
            self._notify(f"EXTEND_TIMEOUT_USEC={_EXTENSION_S * 1_000_000}")
            self.set_status(step)

    def reloading(self) -> None:
        self._notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        self._notify("STOPPING=1")

    def set_status(self, status: str) -> None:
        self._notify(f"STATUS={' '.join(status.split())[:500]}")

    def alive(self) -> None:
        """Resets systemd's watchdog. Call it more often than every ``watchdog_s`` while all is
        well."""
        now = time.monotonic()
        if self.watchdog_s and now >= self._next_report_at:
            self._next_report_at = now + self.watchdog_s / 3
            self._notify("WATCHDOG=1")

    def _notify(self, state: str) -> None:
        if not self._address:
            return
        address = "\0" + self._address[1:] if self._address[0] == "@" else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out:
                out.settimeout(0.2)
                out.sendto(state.encode(), address)
        except OSError:
            self._address = ""
