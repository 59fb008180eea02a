"""Which frames wait, which are shed, and whose turn it is while a model is overloaded."""

from collections import Counter
from itertools import count

import pytest

from edgesdk.balance import SendGroup
from tests.balance.nodes import MILLISECOND, SECOND, DropGroup, Machine, Net, RunLocally, a_group

COST_NS = 50 * MILLISECOND


class OverloadedNode:
    """A node without peers that has just dropped a group."""

    def __init__(self):
        self.net, self.machine = Net(), Machine({5: COST_NS})
        self.balancer = self.net.add(1, self.machine)
        self._ids = count(1)
        self.frame(stream=0, deadline_ns=COST_NS // 2)
        self.net.run(COST_NS)
        assert self.net.of(DropGroup)
        self.net.log.clear()

    def frame(self, **changes):
        now = self.net.now
        values = {"items": 1, "captured_ns": now, "deadline_ns": now + SECOND, **changes}
        group = a_group(next(self._ids), **values)
        self.net.place(1, group)
        return group

    def serve_one_at_a_time(self):
        """Makes the device take a group only when ``has_room`` is set, which that group clears."""
        quote, reserve, self.has_room = self.machine.quote, self.machine.reserve, False

        def reserve_once(*arguments, **when):
            if not self.has_room:
                return None
            self.has_room = False
            reservation = reserve(*arguments, **when)
            self.machine.cancel(reservation)
            return reservation

        self.machine.quote = lambda *a, **when: quote(*a, **when) if self.has_room else None
        self.machine.reserve = reserve_once

    def dropped(self):
        return [(action.group.id, action.reason) for action in self.net.of(DropGroup)]


def test_a_newer_frame_displaces_all_groups_of_the_waiting_one():
    node = OverloadedNode()
    node.serve_one_at_a_time()
    crops = [node.frame(stream=7) for _ in range(3)]
    other = node.frame(stream=8)
    assert node.dropped() == []
    node.net.run(node.net.now + 40 * MILLISECOND)
    newer = node.frame(stream=7)
    assert node.dropped() == [(crop.id, "queue") for crop in crops]
    node.net.run(node.net.now + 2 * SECOND)
    assert node.dropped()[3:] == [(other.id, "deadline"), (newer.id, "deadline")]


def test_a_frame_that_arrives_after_a_newer_one_is_shed_itself():
    node = OverloadedNode()
    node.serve_one_at_a_time()
    node.frame(stream=7)
    older = node.frame(stream=7, captured_ns=node.net.now - 40 * MILLISECOND)
    assert node.dropped() == [(older.id, "queue")]


@pytest.mark.slow
def test_applications_share_by_weight_and_their_cameras_evenly():
    node = OverloadedNode()
    node.serve_one_at_a_time()
    for _ in range(400):
        for stream, app, weight in ((1, 1, 3.0), (2, 1, 3.0), (3, 1, 3.0), (4, 2, 1.0)):
            node.frame(stream=stream, app=app, weight=weight)
        node.has_room = True
        node.net.run(node.net.now + 40 * MILLISECOND)
    served = Counter(action.group.stream for action in node.net.of(RunLocally))
    assert all(abs(served[stream] - 100) <= 2 for stream in (1, 2, 3, 4)), served


def test_overload_ends_when_nothing_is_dropped():
    node = OverloadedNode()
    assert node.balancer.is_overloaded(5, node.net.now)
    assert not node.balancer.is_overloaded(6, node.net.now)
    node.net.run(node.net.now + 3 * SECOND)
    assert not node.balancer.is_overloaded(5, node.net.now)


def test_a_waiting_frame_goes_to_a_peer_that_appears():
    node = OverloadedNode()
    node.serve_one_at_a_time()
    waiting = node.frame(stream=7, payload_bytes=50_000)
    node.net.add(2, Machine({5: COST_NS}))
    node.net.run(node.net.now + 100 * MILLISECOND)
    assert [action.group.id for action in node.net.of(SendGroup)] == [waiting.id]


def test_a_camera_that_cannot_hold_its_frames_for_long_offloads_before_its_queue_is_long():
    def kept(**changes):
        net = Net(nic_bps=1e9)
        net.add(1, Machine({5: COST_NS}))
        net.add(2, Machine({5: COST_NS}))
        net.run(SECOND)
        for number in range(8):
            values = {"captured_ns": SECOND, "deadline_ns": 2 * SECOND, **changes}
            net.place(1, a_group(number, items=1, **values))
        net.run(SECOND + 50 * MILLISECOND)
        assert len(net.of(RunLocally)) + len(net.of(SendGroup)) == 8
        return len(net.of(RunLocally))

    assert (kept(), kept(hold_ns=160 * MILLISECOND)) == (8, 3)


def uses_busy_helper(other_work_ms, *, loses_frames=False, is_custom_operator=False):
    """Returns whether an overloaded node sends a frame to a helper that has others' work."""
    node = OverloadedNode()
    node.serve_one_at_a_time()
    helper = Machine({5: COST_NS})
    if is_custom_operator:
        node.machine.operators = {5}
        helper.operators = {5}
    helper_balancer = node.net.add(2, helper)
    digest = helper_balancer._digest
    if loses_frames:
        helper_balancer._digest = lambda *arguments: digest(*arguments)._replace(missed=5)
    node.net.run(node.net.now + 100 * MILLISECOND)

    # The reply to the first offer reports the backlog, which includes that group.
    helper.extra_backlog = other_work_ms * MILLISECOND + COST_NS
    first = node.frame(stream=7, payload_bytes=10_000)
    node.net.run(node.net.now + 10 * MILLISECOND)
    assert [action.group.id for action in node.net.of(SendGroup)] == [first.id]

    second = node.frame(stream=8, payload_bytes=10_000)
    node.net.run(node.net.now + 10 * MILLISECOND)
    return node.net.of(SendGroup)[-1].group.id == second.id


def test_a_busy_helper_is_shared_only_while_eight_more_groups_would_meet_the_deadline():
    assert uses_busy_helper(590)
    assert not uses_busy_helper(630)


@pytest.mark.parametrize("condition", ["loses_frames", "is_custom_operator"])
def test_a_busy_helper_is_not_shared_unless_it_is_known_to_serve_its_own_frames(condition):
    assert not uses_busy_helper(590, **{condition: True})
    assert uses_busy_helper(50, **{condition: True})
