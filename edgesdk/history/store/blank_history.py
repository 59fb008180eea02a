"""Defines the base class of a node's history."""

from __future__ import annotations

from edgesdk.graph.frames import FrameInfo
from edgesdk.history.store.values import StoredValue
from edgesdk.sinks import Sink


class BlankHistory:
    """A :class:`~edgesdk.runtime.pipeline.services.FrameHistory` that stores nothing, for
    subclassing."""

    sink: Sink | None = None

    def record(self, camera: str) -> str:
        return ""

    def incarnation(self, camera: str) -> int:
        return 0

    def value(self, camera: str, operator: str, info: FrameInfo, count: int) -> StoredValue | None:
        return None

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None:
        return None

    def keep_frame(self, camera: str, info: FrameInfo) -> None:
        pass
