"""Decides whether a camera's pixels may leave this node.

Offloading, re-identification, reprocessing, and peers' views and exports of recordings all ask
here, at the time of sending, so that a reload applies to each of them at once.
"""

from __future__ import annotations

from collections.abc import Mapping

from edgesdk.balance.interface import Reach
from edgesdk.config import CameraConfig


class CameraPrivacy:
    """Holds the ``frames`` settings in force on a node of the cluster's *site*. Thread-safe."""

    def __init__(self, site: str = "") -> None:
        self._site = site
        self._current: Mapping[str, Reach] = {}
        self._last_known: Mapping[str, Reach] = {}

    def apply(self, cameras: Mapping[str, CameraConfig]) -> None:
        """Puts the settings of *cameras* in force. Those of all other cameras become unknown."""
        self._current = {name: camera.frames for name, camera in cameras.items()}
        self._last_known = {**self._last_known, **self._current}

    def allows(self, camera: str, site: str | None, *, in_flight: bool = False) -> bool:
        """Returns whether a node of *site*, None if that is unknown, may have pixels of *camera*.

        If the setting is unknown, they stay. Frames that are still *in_flight* when their camera is
        removed keep its last setting.
        """
        setting = (self._last_known if in_flight else self._current).get(camera)
        return setting == "cluster" or (setting == "site" and site == self._site)

    def stays_on_node(self, camera: str) -> bool:
        """Returns whether *camera* has ``frames = "node"``, or had that when it was removed."""
        return self._last_known.get(camera) == "node"

    def is_restricted(self, camera: str) -> bool:
        """Returns whether *camera* is or was this node's, and not every node may see it."""
        return camera in self._last_known and not self.allows(camera, None, in_flight=True)
