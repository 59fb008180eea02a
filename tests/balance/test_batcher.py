"""When frames of one camera wait for each other, and when they do not."""

import pytest

from edgesdk.balance.batcher import FrameBatcher

MS = 1_000_000


def batch_gain(frame, items):
    """40 ms, of which 24 are the start's."""
    return (24 + 16 * items) * MS


def no_gain(frame, items):
    return 40 * MS * items


def batcher_of(cost_ns, peer_ms=0):
    return FrameBatcher(cost_ns, lambda frame: peer_ms * MS)


def add(batcher, at_ms, *, camera="door", left_ms=1000, at_once=False, **options):
    deadline_ns = (at_ms + left_ms) * MS
    return batcher.add(
        camera, (camera, at_ms), at_ms * MS, deadline_ns=deadline_ns, immediately=at_once, **options
    )


def group_sizes(batcher, times_ms, **options):
    return [len(group) for at_ms in times_ms for group in add(batcher, at_ms, **options)]


def test_a_busy_node_gathers_frames_that_have_time():
    sizes = group_sizes(batcher_of(batch_gain), range(0, 4000, 50))
    assert 3 < max(sizes) <= 8
    assert sum(sizes) > 70


def test_an_idle_node_gathers_nothing():
    assert set(group_sizes(batcher_of(batch_gain), range(0, 1000, 50), at_once=True)) == {1}


def test_frames_are_not_batched_when_batches_bring_no_gain():
    assert set(group_sizes(batcher_of(no_gain), range(0, 1000, 50))) == {1}


@pytest.mark.parametrize(
    ("period_ms", "peer_ms", "options", "size"),
    [
        (40, 5, {}, 3),  # what the ring holds
        (40, 5, {"ring_frames": 6}, 6),
        (100, 5, {"ring_frames": 6}, 3),  # a quarter of the deadline
        (1000, 5, {"left_ms": 60_000}, 1),  # and never more than a quarter of a second
        (40, 150, {}, 1),  # the peer's device would be taken for too long
    ],
)
def test_frames_that_are_mostly_offloaded_share_an_offer(period_ms, peer_ms, options, size):
    times_ms = range(0, 30 * period_ms, period_ms)
    assert max(group_sizes(batcher_of(no_gain, peer_ms), times_ms, **options)) == size


@pytest.mark.parametrize(("local_ms", "size"), [(200, 1), (900, 3), (0, 3)])
def test_groups_for_peers_stay_small_enough_for_a_local_device_that_helps(local_ms, size):
    batcher = batcher_of(lambda frame, items: local_ms * MS * items, peer_ms=25)
    assert max(group_sizes(batcher, range(0, 3000, 100))) == size


def test_a_local_device_that_hardly_helps_does_not_limit_the_groups():
    batcher = batcher_of(lambda frame, items: 300 * MS * items, peer_ms=10)
    assert max(group_sizes(batcher, range(0, 1000, 40))) == 3


@pytest.mark.parametrize("left_ms", [-50, 100, 150])
def test_a_short_deadline_leaves_no_time_to_wait(left_ms):
    for batcher in (batcher_of(batch_gain), batcher_of(no_gain, 5)):
        assert set(group_sizes(batcher, range(0, 1000, 50), left_ms=left_ms)) == {1}


def test_a_group_whose_next_frame_does_not_come_goes_without_it():
    batcher = batcher_of(batch_gain)
    assert group_sizes(batcher, (0, 50)) == [1]
    due_ns = batcher.next_ns
    assert batcher.due(due_ns - 1) == []
    assert batcher.due(due_ns) == [[("door", 50)]]
    assert batcher.next_ns is None


def test_frames_with_other_options_start_another_group():
    batcher = batcher_of(batch_gain)
    group_sizes(batcher, (0, 50, 100))
    assert add(batcher, 150, options="score=0.1") == [[("door", 50), ("door", 100)]]


def test_cameras_are_gathered_apart_and_nothing_is_lost():
    batcher, given, taken = batcher_of(batch_gain), [], []
    for at_ms in range(0, 2000, 40):
        for camera in ("door", "yard"):
            given.append((camera, at_ms))
            for group in add(batcher, at_ms, camera=camera):
                assert {name for name, _ in group} == {camera}
                taken += group
    assert sorted(taken + batcher.drain()) == sorted(given)
