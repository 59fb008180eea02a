"""Messages between the supervisor and a capture worker: configuration and status."""

from __future__ import annotations

from enum import Enum

import msgspec

from edgesdk.capture.demand import FrameDemand
from edgesdk.capture.policies.raw_rate import RawRate
from edgesdk.capture.source import Source

__all__ = ["NEXT_TRY", "CameraState", "CameraStatus", "WorkerConfig"]

NEXT_TRY = "; next try in "
"""Separates the stable part of a reason from the part that changes with each retry."""
WRONG_LOGIN = "wrong user name or password (401)"
"""Is part of the reason while a camera refuses its credentials."""
END_OF_FILE = "end of file"
"""The reason of a file that has ended without a fault."""
HUNG_EXIT_CODE = 70
"""The exit code of a worker that a library call has kept beyond its source's timeout."""


class CameraState(str, Enum):
    """The state of a camera, as described in docs/applications/sources.md."""

    CONNECTING = "connecting"
    STREAMING = "streaming"
    STALLED = "stalled"
    RECONNECTING = "reconnecting"
    ENDED = "ended"


class CameraStatus(msgspec.Struct, frozen=True, kw_only=True):
    """An immutable snapshot of a camera's status. Workers send it as a line of JSON."""

    state: CameraState = CameraState.CONNECTING
    reason: str | None = None
    """A human-readable reason for the state, without credentials."""
    failed: bool = False
    """In the state `ended`: whether the source failed instead of reaching its end."""
    frames: int = 0
    """Frames captured across all restarts, including those that no application needed."""
    restarts: int = 0
    """The number of times that the worker was restarted after it died or was killed."""
    fps: float = 0.0
    """The frame rate over the last few seconds."""
    width: int = 0
    height: int = 0
    codec: str = ""
    incarnation: int = 0
    """The number of uninterrupted streams so far, from 1: the ring epoch of the newest frame. A
    short interruption without a change of frame size does not start a new one.
    """
    damaged: int = 0
    """Frames skipped because they were damaged or truncated, or referenced such a frame."""
    dropped_full: int = 0
    """Frames dropped because readers held every slot of the ring."""
    shed: int = 0
    """Needed frames since the newest published one that were not decoded for lack of CPU time."""
    recorded: int = 0
    """Frames that the present recorder has written to the disk."""
    unrecorded: int = 0
    """Frames that could not be recorded. :attr:`disk_error` gives the reason."""
    unwritten: int = 0
    """Frames buffered in memory because the disk is not responding."""
    disk_error: str | None = None
    sequence: int = -1
    """The sequence number of the newest frame, or -1 before the first."""
    published: int = 0
    """The ring's own sequence number, which counts only the frames that were committed to it."""
    origin_ns: int = 0
    """For a file or synthetic scene, the CLOCK_MONOTONIC time of its first frame, extrapolated from
    the newest frame. It shifts when the source waits or falls behind. 0 means unknown.
    """
    pid: int = 0
    """The worker's process id, or 0 if none is running."""
    length: int = 0
    """The number of frames that a file declares, which may be inexact, or 0 if it is unknown."""
    widened_from: tuple[int, int] | None = None
    """The encoded width and height of frames that are widened by default."""
    udp_fallbacks: tuple[str, ...] = ()
    """The streams, such as ``sub-stream``, that are read over UDP because TCP was refused."""
    is_repeating: bool = False
    """In the state `streaming`: whether the last frames have only repeated one image."""
    is_frozen: bool = False
    """Whether that has lasted so long that it is a problem."""
    may_be_frozen: bool = False
    """Whether it is frozen, or its keyframes have long repeated. Its counts are then unreliable."""
    raw_rate: RawRate | None = None
    """For a raw or retimed file without ``fps``: the rate in use, and a note on it."""
    wrong_camera: str = ""
    """If another camera has this one's address: which one, and the remedy."""
    is_unverified: bool = False
    """Whether the check of its ``onvif_id`` after a start or an outage is still under way."""
    advice: tuple[str, ...] = ()
    """What the owner should check although frames arrive, with the remedies."""
    stream_problem: str = ""
    """For a ring beside encoded video: why only one of the two arrives."""


class WorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's source and outputs, sent as the first line of its input."""

    name: str
    source: Source
    ring: str
    slots: int = 4
    parent: int
    """The fork server's process id. The worker exits when that is no longer its parent."""
    base: int = 0
    """The sequence number before this source's first frame, used to resume files."""
    resume: bool = False
    """Whether a previous worker died. A file then resumes after the ring's newest frame."""
    record: str = ""
    """The directory for recordings, or empty to disable recording."""
    mount_note: str = ""
    """The file that names the disk of :attr:`record`, or empty to record on any."""
    logins: str = ""
    """The file through which the node's workers take turns at logging in, or empty."""
    copy: bool = False
    """Whether to record only. Encoded video then needs neither decoding nor a ring."""
    incarnations_before: int = 0
    """The offset that results add to the ring's epochs."""
    demand: FrameDemand | None = None
    """The frames to publish in the private ring. None publishes all as BGR in :attr:`ring`."""
    min_slots: int = 0
    """The fewest slots of the private ring, however large the frames are."""
    sequence: int = 0
    """The newest sequence number that the previous worker reported."""
    epoch: int = 0
    """The latest epoch that a previous worker reported."""
    origin_ns: int = 0
    """The time origin of a file that the previous worker reported."""
