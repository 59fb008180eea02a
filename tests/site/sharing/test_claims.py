"""Claims fit the balancer's messages."""

import itertools

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.balance import messages
from edgesdk.errors import MessageError
from edgesdk.runtime.accounting.totals import Total, TotalName, TotalsStore
from edgesdk.site.sharing.claims import (
    Announcement,
    Claim,
    ClaimState,
    pack_announcement,
    unpack_announcement,
)

NAME = TotalName("door", "watch", "line", "line_count")


def test_many_claims_are_split_into_messages_that_the_balancer_ignores():
    claims = [Claim(f"{n:064d}", ClaimState.RUNNING, 1 << 52, "x" * 64, 0.1, 7) for n in range(500)]
    totals = [Total(name=NAME, since=1.5, counts={"in": number}) for number in range(100)]
    announcement = Announcement(0, 0.5, 1 << 16, 1 << 52, True, claims, totals)

    packed = pack_announcement(announcement, itertools.count(1 << 52))
    assert {messages.unpack(message) for message in packed} == {None}
    parts = [unpack_announcement(message) for message in packed]
    assert [claim for part in parts for claim in part.claims] == claims
    assert [total for part in parts for total in part.totals] == totals


def test_fields_of_a_later_release_are_ignored():
    later = [
        1,
        None,
        2,
        0,
        False,
        [["door", 3, 5, "", 0.0, 1, 0, 0, False, "new"]],
        [],
        [],
        None,
        False,
        0,
        "new",
    ]
    announcement = unpack_announcement(b"\x08\x13" + msgspec.msgpack.encode(later))
    assert announcement.claims == [Claim("door", ClaimState.RUNNING, 5, incarnation=1)]


@pytest.mark.parametrize(
    "claim", [["../x", 3], ["door", 99], ["door", 3, -1], ["door", 3, 0, "", float("nan")]]
)
def test_an_invalid_claim_is_refused(claim):
    with pytest.raises(MessageError):
        unpack_announcement(b"\x08\x12" + msgspec.msgpack.encode([1, None, 1, 0, False, [claim]]))


@given(st.binary(max_size=60))
def test_any_bytes_give_an_announcement_or_a_message_error(data):
    try:
        assert isinstance(unpack_announcement(data), Announcement)
    except MessageError as error:
        assert "malformed claims" in str(error)  # noqa: PT017


def test_the_total_that_is_ahead_wins_and_a_reset_is_ahead_of_any_count(tmp_path):
    store = TotalsStore(tmp_path)
    store.add(NAME, {"in": 5}, 0)
    for count, resets, expected in [(3, 0, 5), (8, 0, 8), (0, 1, 0), (9, 0, 0)]:
        store.merge(Total(name=NAME, since=1, counts={"in": count}, resets=resets), is_current=True)
        assert store.get(NAME).counts == {"in": expected}
