"""Defines the message in which a node announces what it does with each shared camera. Pure.

Decisions rest on its durations, never on clock times. It has nothing derived from a camera's URI.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from edgesdk.balance.messages import CLAIMS_KIND, SIZE_MAX, VERSION
from edgesdk.config import Name
from edgesdk.errors import MessageError
from edgesdk.runtime.accounting.problem_log import ProblemEntry
from edgesdk.runtime.accounting.totals import Total

_PREFIX = bytes((CLAIMS_KIND, VERSION))
# What a message has left after its other fields, at their longest.
_ITEM_BYTES = SIZE_MAX - 90

_Count = Annotated[int, Meta(ge=0, lt=1 << 53)]
_Faults = Annotated[int, Meta(ge=0, lt=1 << 30)]
_Load = Annotated[float, Meta(ge=0, le=1e6)]


class ClaimState(IntEnum):
    """What a node does with a shared camera. Only in ``RUNNING`` does it report results."""

    STANDBY = 0
    """The camera is closed."""
    OPENING = 1
    """The node waits for the first frame."""
    READY = 2
    """The node receives frames, and waits for the owner's handover."""
    RUNNING = 3
    UNREACHABLE = 4
    """No frames arrive. The node keeps trying, and another one tries too."""
    BACKOFF = 5
    """The camera is closed, and was unreachable recently."""

    @property
    def is_open(self) -> bool:
        return self not in (ClaimState.STANDBY, ClaimState.BACKOFF)


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """Holds a node's *state* for one camera, which it has had for *age_ms*.

    Attributes:
        successor: The node to which the owner is handing the camera over.
        cost: The camera's share of the owner's CPU capacity; 0 until it is measured.
        incarnation: The camera's latest incarnation in the node's results.
        faults: What the node cannot do for the camera, as flags of ``fitness.Fault``.
        past_faults: Those that it found when it last ran the camera.
        is_refused: The camera refuses the node's credentials.
    """

    camera: Name
    state: ClaimState
    age_ms: _Count = 0
    successor: Annotated[str, Meta(max_length=64)] = ""
    cost: _Load = 0.0
    incarnation: Annotated[int, Meta(ge=0, lt=1 << 30)] = 0
    faults: _Faults = 0
    past_faults: _Faults = 0
    is_refused: bool = False


class ClockReading(NamedTuple):
    """Holds a node's time, its offset from UTC, and the reasons for trusting them."""

    utc_ms: _Count
    utc_offset_s: int
    is_synchronised: bool
    is_editor: bool


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """Holds some or all of a node's claims. Each claim expires by itself.

    Attributes:
        sequence: Increases with each message, because a reconnection can reorder them.
        load: The share of its CPU capacity that its cameras cost; None until that is measured,
            and while it wants no camera for balance.
        revision: That of the shared cameras' entries which it can pass on; 0 for none.
        is_leaving: The node is stopping, and takes no camera.
        problems: The notified problems of shared cameras and of their nodes.
        is_loading: It is applying an edit, which may have to wait for a model's files.
        valid_ms: How long its claims hold for a peer that cannot run their cameras, and is
            therefore told only of changes.
    """

    sequence: _Count = 0
    load: _Load | None = None
    cores: Annotated[int, Meta(ge=1, le=1 << 16)] = 1
    revision: _Count = 0
    is_leaving: bool = False
    claims: list[Claim] = []
    totals: list[Total] = []
    problems: list[ProblemEntry] = []
    clock: ClockReading | None = None
    is_loading: bool = False
    valid_ms: _Count = 0


_Item = Claim | Total | ProblemEntry


def pack_announcement(announcement: Announcement, sequences: Iterator[int]) -> list[bytes]:
    """Returns *announcement* as messages that fit the size limit, numbered by *sequences*."""
    messages = []
    for items in _batches([*announcement.claims, *announcement.totals, *announcement.problems]):
        part = msgspec.structs.replace(
            announcement,
            sequence=next(sequences),
            claims=[item for item in items if isinstance(item, Claim)],
            totals=[item for item in items if isinstance(item, Total)],
            problems=[item for item in items if isinstance(item, ProblemEntry)],
        )
        messages.append(_PREFIX + msgspec.msgpack.encode(part))
    return messages


def unpack_announcement(message: bytes) -> Announcement:
    """Parses an untrusted *message*, without the fields of later releases. Raises MessageError."""
    try:
        return msgspec.msgpack.decode(message[len(_PREFIX) :], type=Announcement)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise MessageError(f"malformed claims: {error}") from None


def _batches(items: Sequence[_Item]) -> list[list[_Item]]:
    batches: list[list[_Item]] = [[]]
    free_bytes = _ITEM_BYTES
    for item in items:
        size = len(msgspec.msgpack.encode(item))
        if size > _ITEM_BYTES:  # a total with a huge name, which then moves only in a handover
            continue
        if size > free_bytes:
            batches.append([])
            free_bytes = _ITEM_BYTES
        batches[-1].append(item)
        free_bytes -= size
    return batches
