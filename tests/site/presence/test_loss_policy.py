"""One node reports each loss and each return, and those that happen together in one message."""

import secrets

import pytest

from edgesdk.errors import MessageError
from edgesdk.site.presence.policy import SiteState, due_losses, due_returns, turn_after_failure
from edgesdk.site.presence.profile import LossRule, NodeProfile, pack_profile, unpack_profile
from edgesdk.support.snapshot import CameraLabel

PHONE = LossRule("phone", 10)


def state(now_s, own="a", *, lost=(), overdue=(), returned=(), rules=None):
    rules = rules or {"a": [PHONE], "b": [PHONE]}
    present = dict.fromkeys(rules, -1000) | dict(returned)
    return SiteState(own, now_s, dict(lost), dict(overdue), present, rules)


def test_the_first_node_reports_a_loss_once_it_has_lasted():
    assert due_losses(state(10, lost={"x": 0}), PHONE, ()) == []
    assert due_losses(state(15, lost={"x": 0}), PHONE, ()) == ["x"]
    assert due_losses(state(15, "b", lost={"x": 0}), PHONE, ()) == []
    assert due_losses(state(15, lost={"x": 0}), PHONE, {"x"}) == []


@pytest.mark.parametrize(
    "rules_of_first",
    [
        [],
        [LossRule("mail", 10)],
        [LossRule("phone", 600)],
        [LossRule("phone", 1, ("y",))],
        [LossRule("phone", 10, turn=1)],
    ],
)
def test_a_later_node_reports_what_the_first_would_not(rules_of_first):
    site = state(15, "b", lost={"x": 0}, rules={"a": rules_of_first, "b": [PHONE]})
    assert due_losses(site, PHONE, ()) == ["x"]


@pytest.mark.parametrize("after_s", [0, 10, 120])
def test_ten_nodes_behind_one_switch_make_one_message_in_time(after_s):
    rule = LossRule("phone", after_s)
    missed_ping_s = {f"n{number}": number + 1 for number in range(10)}
    for now_s in range(after_s + 28):
        lost = {node: s for node, s in missed_ping_s.items() if now_s >= s + 14}
        overdue = {node: s for node, s in missed_ping_s.items() if s <= now_s < s + 14}
        site = state(now_s, lost=lost, overdue=overdue, rules={"a": [rule]})
        if due := due_losses(site, rule, ()):
            break
    assert due == sorted(missed_ping_s)


def test_a_later_restart_neither_joins_nor_delays_a_message():
    assert due_losses(state(15, lost={"x": 0, "y": 13}), PHONE, ()) == ["x"]


def test_returns_wait_briefly_for_each_other():
    partial = {"lost": {"y": -100}, "returned": {"x": 0}}
    assert due_returns(state(10, **partial), PHONE, {"x", "y"}) == []
    assert due_returns(state(25, **partial), PHONE, {"x", "y"}) == ["x"]
    assert due_returns(state(15, returned={"x": 0, "y": 9}), PHONE, {"x", "y"}) == ["x", "y"]


def test_a_node_leaves_its_own_return_to_another():
    assert due_returns(state(10, "a"), PHONE, {"a"}) == []
    assert due_returns(state(10, "b"), PHONE, {"a"}) == ["a"]


def test_nodes_that_cannot_deliver_take_turns_and_the_successful_one_reports_the_return():
    rules = {name: [PHONE] for name in "abc"}
    for name in "abca":
        site = state(15, name, lost={"x": 0}, rules=rules)
        assert due_losses(site, rules[name][0], ()) == ["x"]
        rules[name] = [LossRule("phone", 10, turn=turn_after_failure(site, rules[name][0], "x"))]

    site = state(100, "b", returned={"x": 90}, rules=rules)
    assert due_returns(site, rules["b"][0], {"x"}) == ["x"]


def test_a_huge_profile_is_shortened_and_a_damaged_one_refused():
    cameras = tuple(CameraLabel(secrets.token_hex(8)) for _ in range(1000))
    message = pack_profile(NodeProfile(cameras, rules=(PHONE,)))
    profile = unpack_profile(message)
    assert profile.rules == (PHONE,)
    assert profile.cameras[:200] == cameras[:200]
    with pytest.raises(MessageError):
        unpack_profile(message[:100])
