"""Defines what the supervisor and a camera's worker send each other: configuration and status."""

from __future__ import annotations

from enum import Enum

import msgspec

from edgesdk import deprecated
from edgesdk.capture.source import Source

__all__ = ["NEXT_TRY", "CameraState", "CameraStatus", "WorkerConfig"]

NEXT_TRY = "; next try in "
"""Behind it in a reason is what differs from failure to failure."""


class CameraState(str, Enum):
    """Names what a camera is doing; the values are those of docs/contract.md."""

    CONNECTING = "connecting"
    STREAMING = "streaming"
    STALLED = "stalled"
    RECONNECTING = "reconnecting"
    ENDED = "ended"


class CameraStatus(msgspec.Struct, frozen=True, kw_only=True, metaclass=deprecated.RenamedFields):
    """Describes one camera at one moment. Immutable; a worker writes it as a line of JSON."""

    state: CameraState = CameraState.CONNECTING
    reason: str | None = None
    """Why it is in this state, for people; without credentials."""
    failed: bool = False
    """With `ended`: the source could not be read, rather than came to its end."""
    frames: int = 0
    """Frames committed to the ring, over all restarts."""
    restarts: int = 0
    """How often a worker died or was killed, and another took its place."""
    fps: float = 0.0
    """Measured over the last seconds."""
    width: int = 0
    height: int = 0
    codec: str = ""
    incarnation: int = 0
    """Uninterrupted streams so far: the first frame has 1. It is the ring's epoch of the newest
    frame. A short interruption of the same picture size begins no new one."""
    damaged: int = 0
    """Pictures that were damaged or cut off, or built on such: they gave no frame."""
    dropped_full: int = 0
    """Frames that found every slot of the ring held by a reader."""
    unrecorded: int = 0
    """Frames that should have been recorded and were not; :attr:`disk_error` says why."""
    unwritten: int = 0
    """Frames that wait in memory for a disk that does not respond."""
    disk_error: str | None = None
    sequence: int = -1
    """Of the newest frame in the ring; -1 before the first."""
    origin_ns: int = 0
    """Of a file or scene: where its first frame lies on CLOCK_MONOTONIC, seen from the newest one:
    it moves when the source waits or falls behind, since media time does not. 0: not known."""
    pid: int = 0
    """Of the worker; 0 when none runs."""

    decode_errors = deprecated.attribute("CameraStatus.decode_errors")


class WorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Tells a worker what to read, and where its frames go: the first line that it gets."""

    name: str
    source: Source
    ring: str
    slots: int = 4
    parent: int
    """The process id of the fork server: the worker ends when it is not its parent any more."""
    base: int = 0
    """Sequence number before the first frame of this source; files resume behind it."""
    resume: bool = False
    """Whether a worker before this one died: a file goes on where the ring's newest frame is."""
    record: str = ""
    """The folder in which the camera's stream is kept; empty: it is not."""
    copy: bool = False
    """Whether it is only kept: nothing is decoded, and there is no ring."""
    incarnations_before: int = 0
    """What the results add to the ring's epochs."""
