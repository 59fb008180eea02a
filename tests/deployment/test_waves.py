"""The order and the waves of a rollout."""

from edgesdk.cluster.status import StreamStatus
from edgesdk.deployment.waves import MAX_WAVE_NODES, next_wave, sharing_groups, trial_rank


def test_a_node_whose_selected_camera_streams_is_tried_first() -> None:
    live = [StreamStatus(app="watch", camera="door", camera_state="streaming")]
    standby = [StreamStatus(app="watch", camera="door", camera_state="standby")]

    assert trial_rank(["door"], live) < trial_rank(["yard"], live) < trial_rank(["door"], standby)
    assert trial_rank(["door"], standby) < trial_rank([], live)


def test_independent_boards_fill_a_wave() -> None:
    boards = [f"board{number}" for number in range(40)]
    assert next_wave(boards, set()) == boards[:MAX_WAVE_NODES]


def test_a_reachable_node_of_each_shared_camera_is_left_out() -> None:
    door = {"door": ["a", "b", "offline"]}
    groups = sharing_groups({"a": door, "b": door, "c": {"yard": ["c", "offline"]}})
    assert next_wave(["a", "b", "c"], groups) == ["a", "c"]
