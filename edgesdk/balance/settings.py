"""Tuning parameters of the balancer, with their measured effect where it is known."""

from __future__ import annotations

from dataclasses import dataclass, field

from edgesdk.support.time_units import MILLISECOND, SECOND


@dataclass(slots=True)
class Settings:
    """Holds the parameters of the policy.

    The defaults gave the figures in docs/project/simulator.md. Add fields as keyword-only, so that
    the others keep their positions.
    """

    # Membership. A node *watches* some peers, which then send it *digests*: reports of their load
    # and models. The watched peers are its *view*.
    view: int = 24
    """The number of peers that this node watches."""
    watchers: int = 36
    """The maximum number of peers that may watch this node."""
    same_site: float = 1 / 3
    """The share of the view that is reserved for peers at this node's site."""
    holders: int = 6
    """How many peers in the view should hold each model that this node needs."""
    period_ns: int = 8 * SECOND
    """The interval between two regular digests to a watcher."""
    exchange_ns: int = 30 * SECOND
    """The interval between membership exchanges with a random peer, once the view is full."""
    broadcast_ns: int = 1 * SECOND
    """The minimum interval between unscheduled digests, which announce new models or demand."""

    # Routing. An *offer* asks a peer to reserve time for a group. Offers are sent in *rounds*,
    # each to peers that have not been asked yet.
    headroom: float = 0.3
    """The fraction of its remaining time that a local group must leave free for later groups."""
    ample_ns: int = 800 * MILLISECOND
    """The remaining time that counts as ample. With less, the headroom shrinks in proportion."""
    busy_headroom: float = 1.0
    """Extra headroom per unit of utilisation above 0.8, so that a busy node keeps its capacity for
    groups that cannot run elsewhere.
    """
    first_quotes: int = 1
    """The number of peers that get an offer in the first round."""
    good_start: float = 0.3
    """A second peer gets an offer if the backlog ahead of an accepted group exceeds this fraction
    of its remaining time.
    """
    quotes: int = 2
    """The number of peers that get an offer in each later round."""
    rounds: int = 4
    """The maximum number of rounds before a group is run without headroom, or deferred."""
    deferrals: int = 4
    """How many times a group that fits nowhere is deferred and retried."""
    defer_ns: int = 80 * MILLISECOND
    """The longest delay before a deferred group is retried."""
    backlog_weight: float = 0.6
    """The share of a peer's estimated backlog that counts against offering it a group, once the
    control budget is used up. Until then, the share is smaller in proportion."""
    budget: float = 3600.0
    """The control traffic budget in bytes per second. Near the limit, offers to second peers stop
    first, and then further rounds of offers.
    """
    budget_per_group: float = field(default=210.0, kw_only=True)
    """Raises the budget of a node with many groups to this many bytes for each: two offers."""
    backoff_ns: int = 600 * MILLISECOND
    """How long a peer that rejected a model is offered no more groups than it had then, when the
    control budget is exhausted; shorter otherwise. With 1,000 nodes it saves the busiest node 900
    bytes per second.
    """
    probation_failures: int = field(default=2, kw_only=True)
    """After this many consecutive failures, a peer gets one group at a time until it returns a
    result. A low weight is not enough, because a peer that finishes nothing looks idle."""
    overhead: int = 76
    """The bytes that each message needs for its length, the TLS record, TCP and IP."""
    least_slack_ns: int = 20 * MILLISECOND
    """Peers are drawn in proportion to the slack that a group would have there. Less slack than
    this counts as this much."""
    silence_ns: int = 20 * MILLISECOND
    """The minimum time that a peer has to reply to an offer."""
    end_tightening: float = 0.5
    """How far the promised end of a reservation is moved from the deadline towards the expected
    end. 1 leaves the scheduler no freedom to reorder; with 0 a frozen peer is noticed only at the
    deadline."""

    # Links. The congestion *window* limits the groups in flight to the peers of this site, and
    # another one those to all other peers.
    nic_bps: float = 1e8
    """The rate of this node's link in bits per second, until the caller sets the real one."""
    latency_ns: int = 1 * MILLISECOND
    """The one-way latency that is assumed for a peer until it is measured."""
    window: float = 8.0
    """The initial window, in groups."""
    window_max: float = 64.0
    """A window grows beyond this size only while half of it is in use."""
    window_min: float = 0.05
    pace_ns: int = 10 * MILLISECOND
    """A window below 1 lets one group pass per ``pace_ns / window``, on average."""
    shrink: float = 0.7
    """The factor by which a congested delivery multiplies the window."""
    grow: float = 0.5
    """The groups that a timely delivery adds to the window; less for a window below 1."""
    excess: float = 0.05
    """A delivery is congested if it takes longer than expected by more than this share of the time
    from capture to deadline, and by enough to lower the JPEG quality."""
    least_excess_ns: int = 20 * MILLISECOND
    """The delay that never counts as congestion, however short the deadline."""
    transfer_share: float = field(default=1 / 3, kw_only=True)
    """The JPEG quality falls if a transfer takes more than this share of the time that inference
    leaves of a group's deadline."""
    overlap_ns: int = field(default=150 * MILLISECOND, kw_only=True)
    """It also falls if a transfer is this much later than expected when the next group is offered,
    because the groups then queue up in the network."""
    queue_ns: int = 60 * MILLISECOND
    """If this node's transmit queue is longer than this and an offer's round trip, groups wait
    for their application's turn."""
    margin_ns: int = 3 * MILLISECOND
    """The safety margin on the arrival time that an offer states for its data."""
    grace_ns: int = 100 * MILLISECOND
    """How long a reservation is kept after its data was due."""
    displaced_ns: int = 30 * MILLISECOND
    """How much later a peer's data may arrive because others were admitted after it. 0 is hardly
    worse; without a limit goodput over interfaces of 10 Mb/s is 8 points lower."""

    buffer_bytes: int = field(default=24 << 20, kw_only=True)
    """The memory for the groups of all peers, from their acceptance to their results."""

    # Overload.
    overload_ns: int = field(default=2 * SECOND, kw_only=True)
    """How long a model counts as overloaded after a dropped group. Its frames then wait for a
    device with capacity instead of being offered."""
    overload_backlog: float = field(default=0.7, kw_only=True)
    """The backlog of a device under overload, as a share of the time from capture to deadline. Less
    makes batches smaller; with more, the slightest delay loses results."""

    # Model placement.
    placement_ns: int = 2 * SECOND
    """The interval between model placement decisions."""
    placement_below: float = 0.7
    """A node loads models only while its utilisation is below this value."""

    # Fairness between models. A model's *served share* is the fraction of its frames that finish
    # in time.
    fair_share: float = 0.8
    """A model with a lower served share gets capacity from better-served models."""
    overload: float = 0.87
    """That happens only while the mean served share of all models is below this value."""
    fairness: float = 14.0
    """The time reserved for that model, in batches per unit of missing share. 0 disables it."""

    # Admission control.
    reservations_a_peer: int = 64
    """The maximum number of concurrent reservations per peer."""
