"""A node repeats its claims to a camera's nodes, and tells the others of changes."""

from collections import Counter

import pytest

from edgesdk.runtime.accounting.totals import Total, TotalName
from edgesdk.site.sharing.announcer import Announcer
from edgesdk.site.sharing.claims import Announcement, Claim, ClaimState
from edgesdk.site.sharing.coordinator import STEP_NS, Coordinator

CURRENT_RELEASE = Announcement(valid_ms=60_000)


class Sender:
    """Node a, which shares a camera with n0 and n1, and has greeted its peers."""

    def __init__(self, peer_count):
        self.now_ns = 0
        self.peers = [f"n{number}" for number in range(peer_count)]
        self.coordinator = Coordinator("a", 0)
        self.coordinator.configure({"door": ("a", "n0", "n1")}, (), 0)
        self.announcer = Announcer(self.coordinator)
        for peer in self.peers:
            self.coordinator.receive(peer, CURRENT_RELEASE, 0)
        self.run(1)

    def run(self, seconds, state=ClaimState.RUNNING, count=0):
        total = Total(name=TotalName("door", "app", "out", "line"), since=0, counts={"in": count})
        whole = Announcement(claims=[Claim("door", state)], totals=[total])
        sent = []
        for _ in range(4 * seconds):
            self.now_ns += STEP_NS
            sent += self.announcer.parts(whole, self.peers, self.now_ns, takes_part=True).items()
        return sent


@pytest.mark.parametrize("peer_count", [2, 7, 63])
def test_an_idle_node_sends_as_much_in_any_site_and_reaches_all_in_turn(peer_count):
    sent = Counter(peer for peer, part in Sender(peer_count).run(63) if part.claims)
    assert sent["n0"] == sent["n1"] == 63
    assert sent.total() <= 3 * 63
    assert len(sent) == peer_count


def test_a_new_state_reaches_all_and_a_new_total_only_the_cameras_nodes():
    sender = Sender(20)
    sent = sender.run(1, ClaimState.UNREACHABLE, count=1)
    assert {peer for peer, part in sent if part.claims} == set(sender.peers)
    assert [peer for peer, part in sent if part.totals and peer != "n1"] == ["n0"]


@pytest.mark.parametrize(
    "heard",
    [None, Announcement(claims=[Claim("door", ClaimState.STANDBY)], valid_ms=1)],
    ids=["no answer", "another list"],
)
def test_some_unlisted_peers_get_the_claims_every_second(heard):
    sender = Sender(20)
    sender.coordinator.forget("n9")
    if heard is not None:
        sender.coordinator.receive("n9", heard, sender.now_ns)
    assert [peer for peer, part in sender.run(3) if part.claims].count("n9") == 3


def test_a_node_without_shared_cameras_only_answers():
    coordinator = Coordinator("a", 0)
    announcer = Announcer(coordinator)
    coordinator.receive("c", Announcement(), 0)
    sent = []
    for step in range(100):
        sent += announcer.parts(Announcement(revision=5), "bcd", step * STEP_NS, takes_part=False)
    assert sent == ["c"]
