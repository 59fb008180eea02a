"""One visitor gives one alarm, and no failure leaves none."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from edgesdk.config import NotificationConfig
from edgesdk.integrations.notifications.place_cooldowns import Alarm, PlaceCooldowns, cooldown_key
from edgesdk.node.integration_services import NotificationService
from edgesdk.support.time_units import HOUR, MINUTE, SECOND

STEP_NS = SECOND // 10
CLOCK_OFFSETS_NS = {"a": 0, "b": 5 * HOUR}


class Yard:
    """Simulates two nodes. A camera's name begins with its node's. An outcome of None hangs."""

    def __init__(self):
        self.nodes = {name: PlaceCooldowns(name) for name in "ab"}
        self.outcomes = {"a": True, "b": True}
        self.is_connected = True
        self.sent = []
        self.elapsed_ns = 0

    def clock(self, node):
        return self.elapsed_ns + CLOCK_OFFSETS_NS[node]

    def see(self, *cameras, then_s):
        for camera in cameras:
            now_ns = self.clock(camera[0])
            alarm = Alarm(f"{camera} {now_ns}", "yard", now_ns, MINUTE, camera)
            if not self.nodes[camera[0]].is_redundant(alarm):
                self.nodes[camera[0]].waiting[alarm.id] = alarm
        for _ in range(round(then_s * SECOND / STEP_NS)):
            self._step()

    def _step(self):
        for name, node in self.nodes.items():
            for alarm in node.take_due(self.clock(name)):
                self.sent.append(alarm.camera)
                if self.outcomes[name] is not None:
                    node.note_outcome(alarm.id, self.outcomes[name], self.clock(name))

        self.elapsed_ns += STEP_NS
        for sender, receiver in ("a", "b"), ("b", "a"):
            for message in self.nodes[sender].announcements if self.is_connected else ():
                self.nodes[receiver].receive(sender, message, self.clock(receiver))
            self.nodes[sender].announcements.clear()


def test_twenty_visitors_give_twenty_prompt_alarms():
    yard = Yard()
    for visitor in range(20):
        yard.see("b1", then_s=visitor % 10 / 10)
        yard.see("a1", "a2", then_s=1 - visitor % 10 / 10)
        assert len(yard.sent) == visitor + 1
        yard.see("a1", "b1", then_s=61)
    assert len(yard.sent) == 20


@pytest.mark.parametrize(("outcome", "seconds"), [(False, 2), (None, 11)])
def test_another_node_sends_if_the_first_fails_or_hangs(outcome, seconds):
    yard = Yard()
    yard.outcomes["a"] = outcome
    yard.see("a1", "a2", "b1", then_s=seconds)
    assert yard.sent == ["a1", "b1"]
    assert not yard.nodes["a"].waiting


def test_a_held_alarm_is_sent_when_the_winner_leaves():
    yard = Yard()
    yard.see("a1", "b1", then_s=0.3)
    yard.is_connected = False
    yard.nodes["b"].peer_left("a")
    yard.see(then_s=1)
    assert "b1" in yard.sent


def test_an_outage_queues_one_alarm_per_camera():
    yard = Yard()
    yard.outcomes = {"a": False, "b": False}
    for _ in range(30):
        yard.see("a1", "a2", "b1", then_s=1)
    assert sorted(yard.sent) == ["a1", "a2", "b1"]


def test_a_restarted_node_learns_the_cooldown_and_does_not_prolong_it():
    yard = Yard()
    yard.see("b1", then_s=50)
    yard.nodes["a"] = PlaceCooldowns("a")
    yard.see("a1", then_s=11)
    assert yard.sent == ["b1"]
    yard.see("a1", then_s=1)
    assert yard.sent == ["b1", "a1"]


def test_a_shared_rule_is_the_same_with_the_editor_s_suffix():
    rules = dict.fromkeys(["yard", "yard.office", "yard.night", "shop.office"])
    agent = Mock(standing=False)
    agent.node.config.notifications = rules
    member = Mock(peers=list)
    member.peer_requests.offline.return_value = {"office": "offline"}
    names = map(NotificationService(agent, Mock(), member)._written_name, rules)
    assert list(names) == ["yard", "yard", "yard.night", "shop.office"]


def test_only_the_same_rule_and_place_share_a_cooldown():
    rule = NotificationConfig(url="json://phone", zones=("porch",))

    def key(name="visitor", place="yard", **changes):
        return cooldown_key(name, replace(rule, **changes), place, "site")

    assert key() == key(cameras=("gate",), zones=("drive",))
    assert key() not in (key("night"), key(place="shop"), key(url="json://guard"))
    assert key() not in (key(classes=("car",)), key(zones=()), key(directions=("in",)))
