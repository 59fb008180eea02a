"""Keeps a node's resident memory close to what it uses."""

from __future__ import annotations

from edgesdk.core.heap import RELEASE_INTERVAL_S, release_memory
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop


class MemoryReleaser(NodeService):
    """Returns free memory to the system at intervals. Frames and tensors of changing sizes
    fragment the heap, which would otherwise grow with each busy moment."""

    def __init__(self) -> None:
        self._loop = BackgroundLoop("memory release", release_memory, RELEASE_INTERVAL_S)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: it has no settings."""

    def close(self) -> None:
        self._loop.stop()
