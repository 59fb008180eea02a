"""Opens and closes a node's shared cameras on a thread of its own, because that can block."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.support.background import BackgroundLoop

if TYPE_CHECKING:
    from edgesdk.runtime import Node

_RETRY_S = 5.0


class CameraSwitcher:
    """Keeps the shared cameras of *node* open or closed as requested. Thread-safe."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._is_open: Mapping[str, bool] = {}
        self._loop = BackgroundLoop(
            "shared camera switching", self._apply_request, None, retry_s=_RETRY_S
        )

    def start(self) -> None:
        self._loop.start()

    def close(self) -> None:
        self._loop.stop()

    def request(self, is_open: Mapping[str, bool]) -> None:
        """Sets whether each camera should be open. Never blocks."""
        self._is_open = is_open
        if any(self._differences()):
            self._loop.wake()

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

    def _apply_request(self) -> None:
        opening, closing = self._differences()
        try:
            self._switch(opening, closing)
        except Exception:
            # One camera that cannot start must not hold up the others.
            with suppress(Exception):
                self._switch([], closing)
            for camera in opening:
                with suppress(Exception):
                    self._switch([camera], [])
            raise

    def _switch(self, opening: list[str], closing: list[str]) -> None:
        try:
            if opening or closing:
                self._node.switch_cameras(opening, closing)
        except Cancelled:
            pass  # the node is stopping
        except (EdgeError, OSError) as error:
            raise EdgeError(f"camera {', '.join([*opening, *closing])}: {error}") from None
