"""Types exchanged between a balancer and its caller: frame groups, the scheduler, actions."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from edgesdk.balance.quality import FULL_QUALITY, relative_size

if TYPE_CHECKING:
    from edgesdk.core.sched import Reservation


Reach = Literal["node", "site", "cluster"]
"""How far the frames of a camera may travel."""


@dataclass(frozen=True, slots=True)
class FrameGroup:
    """Describes 1 to 8 frames or crops of one camera for one model.

    It is the unit of scheduling and offloading.
    """

    id: int
    """A u64 that is unique on the node of the camera."""
    model: int
    """A u64: the first 8 bytes of the model card's digest, or of a custom operator's id."""
    variant: int
    """A u64: the execution key that a peer's variant of the model must have, or 0 if any does."""
    items: int
    """The number of frames or crops."""
    captured_ns: int
    """The capture time of the oldest frame, on this node's monotonic clock."""
    deadline_ns: int
    """When the results are due, on the same clock."""
    payload_bytes: int
    """Bytes that offloading the group would send at the full JPEG quality."""
    app: int
    """Identifies the application, for fair sharing."""
    weight: float
    """The application's share of the links, relative to other applications; above 0."""
    reach: Reach
    interactive: bool = False
    """The client waits for the result before its next request, so the group should finish as early
    as possible, not merely by its deadline.
    """
    stream: int = 0
    """Identifies the camera and operator. Under overload, a newer frame of the same stream replaces
    a waiting one. 0 means that no other frame can replace this one."""
    hold_ns: int = 0
    """How long the camera can hold the pixels, if they are needed after the results; otherwise 0.
    Slower results make the camera lose frames, so a group that would take longer here is offered to
    peers first."""
    min_quality: int = FULL_QUALITY
    """The lowest JPEG quality that its images may have. The default also suits raw images."""
    is_optional: bool = False
    """Its frame has a cheaper model to fall back on. It then gets only spare capacity, and is
    dropped as soon as there is none."""

    def bytes_at(self, quality: int) -> int:
        """Returns the expected size of the group at the JPEG *quality*."""
        if quality == FULL_QUALITY:
            return self.payload_bytes
        return int(self.payload_bytes * relative_size(quality))


class LocalScheduler(Protocol):
    """Gives the policy access to the node's own scheduler and models. No method may block.

    A model is named by its u64, as in :class:`FrameGroup`, and is "resident" while it is loaded. A
    "reservation" is a promise of device time for one group. It expires unless it is "claimed" with
    the group's data.
    """

    def quote(
        self, model: int, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> int | None:
        """Returns when such a group would end if it were reserved now; None if it does not fit."""

    def reserve(
        self, model: int, items: int, *, release_ns: int, deadline_ns: int, now_ns: int
    ) -> Reservation | None:
        """Reserves the accelerator for a group whose data arrive by *release_ns*.

        Returns None if the group would end after its deadline, or make another reservation late.
        """

    def cancel(self, reservation: Reservation) -> None:
        """Cancels a reservation. No effect if it was claimed or has expired."""

    def cost_ns(self, model: int, items: int) -> int:
        """Returns an upper estimate of the time of one batch; 0 if the model is not resident."""

    def mean_cost_ns(self, model: int, items: int) -> int:
        """Returns the mean time of one batch; 0 if the model is not resident.

        Compare batch sizes by this. One slow run raises the upper estimate of its size for long.
        """
        return self.cost_ns(model, items)

    def measure(self, model: int, now_ns: int) -> None:
        """Starts to measure :meth:`cost_ns` again, if *model* has not run for a while."""
        return None

    def residents(self) -> Sequence[int]:
        """Returns the loaded models, in a stable order."""

    def installed(self) -> Sequence[int]:
        """Returns the custom operators that this node can run for peers.

        They are named as models are, but are never loaded or evicted, and run beside the
        accelerator.
        """
        return ()

    def executor_number(self, model: int) -> int:
        """Returns the number of the executor that runs *model*; 0 is the accelerators'.

        Only groups of one executor delay each other.
        """
        return 0

    def variant(self, model: int) -> int:
        """Returns the execution key of the resident variant; 0 if the model is not resident."""

    def backlog_ns(self, now_ns: int) -> int:
        """Returns the time of all running, queued and reserved work."""

    def utilisation(self) -> float:
        """Returns the share of the last seconds that the accelerator worked, 0 to 1."""

    def ready_ns(self, model: int) -> int | None:
        """Returns when *model*, which is being loaded, will be ready; None if it is not loading."""

    def loadable(self) -> Sequence[int]:
        """Returns the models that this node could load, in a stable order."""

    def expected_ns(self, model: int, items: int) -> int:
        """Returns the time of a batch if *model* were loaded; 0 if it cannot run here."""

    def slots(self) -> int:
        """Returns how many models fit at one time."""

    def held_bytes(self, sender: int) -> tuple[int, int]:
        """Returns the bytes of the peers' groups that wait or run here: *sender*'s, and all."""
        return 0, 0


class SpareCapacity:
    """Gives the policy access to the device time that required groups leave for optional ones.

    This base class has none.
    """

    def admit(
        self, model: int, items: int, stream: Hashable, weight: float, left_ns: int, now_ns: int
    ) -> bool:
        """Returns whether an optional group that is due in *left_ns* may reserve time."""
        return False

    def expect_required(self, slack_ns: int, now_ns: int) -> None:
        """Records a peer's offer of a required group, which could wait for *slack_ns*."""

    def load(self, now_ns: int) -> float:
        """Returns the part of the utilisation that optional groups cause."""
        return 0.0

    def is_optional(self, model: int) -> bool:
        """Returns whether *model* was loaded only for optional groups."""
        return False

    def may_measure(self, model: int, now_ns: int) -> bool:
        """Returns whether required groups can wait for a trial run of *model*."""
        return True


def fits_buffer(size: int, own: int, total: int, capacity: int) -> bool:
    """Returns whether a peer may add *size* bytes to a shared buffer of *capacity* bytes.

    The buffer holds *total* bytes, of which *own* are from this peer.

    To prevent starvation, a peer may use only as much as remains free for the others (dynamic
    thresholds: A. K. Choudhury and E. L. Hahne, IEEE/ACM Transactions on Networking 6(2), 1998).
    """
    return own + size <= capacity - total - size


def key_of(model: int) -> int:
    """Returns the u16 that stands for *model* in load reports; two models may share one."""
    return model & 0xFFFF


@dataclass(slots=True)
class RunLocally:
    """Action: claim *reservation* in the scheduler for *group*. The balancer is done with it."""

    group: FrameGroup
    reservation: Reservation


@dataclass(slots=True)
class SendMessage:
    """Action: send *data* to *peer* as one message, which may be lost."""

    peer: int
    data: bytes


@dataclass(slots=True)
class SendGroup:
    """Action: send the data of *group* to *peer*, with the *token* for its reservation there.

    Call :meth:`Balancer.group_ready` once the data is encoded, and after sending it
    :meth:`Balancer.group_finished` or :meth:`Balancer.group_failed`.
    """

    group: FrameGroup
    peer: int
    token: bytes
    arrive_by_ns: int
    """After this instant the reservation may have expired."""
    ends_ns: int
    """When the peer's reservation ends, on this node's clock."""
    quality: int = FULL_QUALITY
    """The JPEG quality to encode the images with."""


@dataclass(slots=True)
class CancelGroup:
    """Action: stop sending *group* to *peer* or waiting for it. Later results are duplicates."""

    group: FrameGroup
    peer: int
    reason: str = "overdue"
    """Its results are ``overdue``, the peer has ``left``, or this node ``delayed`` the data."""


@dataclass(slots=True)
class DropGroup:
    """Action: record *group* as dropped.

    *reason* is ``deadline`` (no node could meet it) or ``queue`` (a newer frame took its place).
    For an optional group, it is ``busy`` (no device has spare time in the deadline), ``link`` (the
    network has none) or ``silent`` (the peer did not answer in time).
    """

    group: FrameGroup
    reason: str


@dataclass(slots=True)
class LoadModel:
    """Action: load *model* when that delays no group. Peers are informed through ``ready_ns``."""

    model: int


@dataclass(slots=True)
class EvictModel:
    """Action: unload *model*. It directly precedes the :class:`LoadModel` that needs its slot."""

    model: int


@dataclass(slots=True)
class ConnectPeer:
    """Action: connect to node *number* at *address*, an opaque address received from a peer."""

    number: int
    address: bytes


Action = (
    RunLocally
    | SendMessage
    | SendGroup
    | CancelGroup
    | DropGroup
    | LoadModel
    | EvictModel
    | ConnectPeer
)

MAX_CALLS = 256
"""The most groups that can be in flight to one peer. A scheduler holds no more reservations."""

GROUP_MAX = 8
"""The number of frames in the largest group."""


def group_size(
    *,
    deadline_ns: int,
    period_ns: int,
    cost_ns: Callable[[int], int],
    wire_ns: Callable[[int], int] | None = None,
    most: int = GROUP_MAX,
    spare: float = 0.4,
) -> int:
    """Returns the largest group size, 1 to *most*, at which the oldest frame meets its deadline.

    The oldest frame waits ``(n - 1) * period_ns`` for the others. The group then needs
    ``wire_ns(n)`` if it may be offloaded, and ``cost_ns(n)`` on the slowest node that should be
    usable. The fraction *spare* of the deadline is left for queueing. Larger groups amortize the
    per-batch overhead better. Returns 1 if no size fits.
    """
    best_size = 1
    for size in range(2, most + 1):
        collecting_ns = (size - 1) * period_ns
        transfer_ns = wire_ns(size) if wire_ns is not None else 0
        if collecting_ns + transfer_ns + cost_ns(size) > deadline_ns * (1.0 - spare):
            break
        best_size = size
    return best_size
