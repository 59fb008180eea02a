"""What becomes of members that send what nobody could mean, or far too much."""

from __future__ import annotations

import logging

import pytest

from edgesdk.cluster.transport.limits import PeerBanList

SECOND = 1_000_000_000


class Watched:
    """A conduct whose decisions are noted, and a clock for it."""

    def __init__(self) -> None:
        self.now = 5 * SECOND
        self.out: list[int] = []
        self.bans = PeerBanList(self.now, peer_name=lambda n: f"node-{n}", banned=self.out.append)

    def offend(self, number: int, times: int = 1) -> None:
        for _ in range(times):
            self.bans.add_offence(number, "unreadable message", self.now)

    def hears(self, number: int, times: int, kind: int = 1) -> int:
        message = bytes([kind])
        return sum(self.bans.admits(number, message, self.now) for _ in range(times))


def test_twenty_offences_in_ten_seconds_are_too_many() -> None:
    watched = Watched()
    for _ in range(60):  # two a second apart would do; these are not
        watched.offend(1)
        watched.now += SECOND
    assert watched.out == []
    watched.offend(2, 20)
    assert watched.out == [2]
    assert watched.bans.is_banned(2)
    assert not watched.bans.is_banned(1)
    assert (watched.bans.count(1), watched.bans.count(2)) == (60, 20)


def test_a_ban_ends_and_lasts_longer_the_next_time() -> None:
    watched = Watched()
    for seconds in (30, 60, 120):
        watched.offend(1, 50)
        watched.now += seconds * SECOND - 1
        assert watched.bans.lift_expired(watched.now) == []
        watched.now += 1
        assert watched.bans.lift_expired(watched.now) == [1]
        assert not watched.bans.is_banned(1)
        assert watched.bans.lift_expired(watched.now) == []
    assert watched.out == [1, 1, 1]


def test_offers_that_lead_to_work_are_not_limited() -> None:
    watched = Watched()
    for _ in range(1000):  # in one second
        assert watched.hears(1, 1, kind=1)
        assert watched.hears(1, 1, kind=2)
        watched.bans.credit(1)
        watched.now += SECOND // 1000
    assert watched.hears(1, 1000) <= 100


def test_a_flood_is_ignored_and_then_banned() -> None:
    watched = Watched()
    heard = 0
    for _ in range(300):  # 10,000 a second
        watched.now += SECOND // 100
        heard += watched.hears(1, 100)
    assert watched.out == [1]
    assert heard <= 160
    assert watched.hears(2, 10) == 10


def test_a_busy_node_is_never_rate_limited() -> None:
    watched = Watched()
    for _ in range(1000):
        watched.now += SECOND // 100
        assert watched.hears(1, 2, kind=1) == 2
        assert watched.hears(1, 2, kind=2) == 2
    assert watched.out == []


def test_the_log_hears_of_it_now_and_then(caplog: pytest.LogCaptureFixture) -> None:
    watched = Watched()
    with caplog.at_level(logging.WARNING):
        for _ in range(100):
            watched.offend(3, 10)
            watched.now += SECOND // 10
    assert [record.getMessage() for record in caplog.records] == [
        "node-3: unreadable message",
        "node-3: unreadable message (19 times); banned for 30 s",
    ]
