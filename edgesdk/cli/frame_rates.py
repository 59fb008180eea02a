"""Measures frame rates for the live table."""

from __future__ import annotations

from collections import deque

from edgesdk.support.snapshot import NodeSnapshot

_WINDOW_S = 3.0


class FrameRates:
    """Computes recent input and output frame rates from snapshots."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, dict[object, int]]] = deque()

    def update(self, now: NodeSnapshot) -> None:
        counts: dict[object, int] = {name: view.frames for name, view in now.cameras.items()}
        for app, summary in now.applications.items():
            for camera, camera_frames in summary.cameras.items():
                counts[app, camera] = camera_frames.frames.ok + camera_frames.frames.late
        self._samples.append((now.seconds, counts))
        while len(self._samples) > 2 and now.seconds - self._samples[0][0] > _WINDOW_S:
            self._samples.popleft()

    def of(self, key: object) -> float:
        """Returns the frame rate of a camera (its name) or of an (application, camera)."""
        if len(self._samples) < 2:
            return 0.0
        start_s, first_counts = self._samples[0]
        end_s, last_counts = self._samples[-1]
        frames = last_counts.get(key, 0) - first_counts.get(key, 0)
        return frames / (end_s - start_s) if end_s > start_s else 0.0
