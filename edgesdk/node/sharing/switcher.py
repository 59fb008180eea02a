"""Opens and closes a node's shared cameras on a thread of its own, because that can block."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from edgesdk.errors import Cancelled
from edgesdk.support.log import ThrottledLogger

if TYPE_CHECKING:
    from edgesdk.runtime import Node

_throttled_log = ThrottledLogger(logging.getLogger(__name__))

_RETRY_S = 5.0


class CameraSwitcher:
    """Keeps the shared cameras of *node* open or closed as requested. Thread-safe."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._is_open: Mapping[str, bool] = {}
        self._requested = threading.Event()
        self._closed = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="camera-switch", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._requested.set()

    def request(self, is_open: Mapping[str, bool]) -> None:
        """Sets whether each camera should be open. Never blocks."""
        self._is_open = is_open
        if any(self._differences()):
            self._requested.set()

    def _differences(self) -> tuple[list[str], list[str]]:
        """Returns the cameras to open, and those to close."""
        standby = self._node.pipeline_manager.standby
        opening = []
        closing = []
        for camera, is_open in self._is_open.items():
            if is_open and camera in standby:
                opening.append(camera)
            elif not is_open and camera not in standby:
                closing.append(camera)
        return opening, closing

    def _run(self) -> None:
        while self._requested.wait() and not self._closed.is_set():
            self._requested.clear()
            opening, closing = self._differences()
            if not self._switch(opening, closing):
                # One camera that cannot start must not hold up the others.
                self._switch([], closing)
                for camera in opening:
                    self._switch([camera], [])
                self._closed.wait(_RETRY_S)

    def _switch(self, opening: list[str], closing: list[str]) -> bool:
        """Returns whether it has succeeded."""
        try:
            if opening or closing:
                self._node.switch_cameras(opening, closing)
        except Cancelled:
            return True
        except Exception as error:
            names = ", ".join([*opening, *closing])
            _throttled_log.warn(
                f"switching the shared cameras {names} failed", error, time.monotonic_ns()
            )
            return False
        return True
