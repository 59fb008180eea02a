"""What the operator reads of a cluster, in a terminal of common width."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from rich.console import Console, RenderableType

from edgesdk.cli.member_table import links_table, members_table
from edgesdk.cluster.status import GroupCounts, LinkStatus, MemberStatus, SilentMember, StreamStatus
from tests.node.web.conftest import SLOW

REASON = (
    "10.0.0.6:7440: the peer's certificate has expired by this machine's clock (edgesdk cluster "
    "rotate renews it; timedatectl shows the clock)"
)


def member(node: str) -> MemberStatus:
    return MemberStatus(
        node=node,
        number=2,
        version="1",
        cluster="c",
        address="10.0.0.2:7440",
        seconds=1.0,
        certificate_expires="2027-01-01",
        groups=GroupCounts(kept=12345, offloaded=23456, received=34567, dropped=45678),
        residents=["person-ssdlite", "objects-ssd"],
        loading=["face-blazeface"],
        goodput=0.987,
    )


def shown(width: int, table: RenderableType) -> str:
    console = Console(width=width, no_color=True)
    with console.capture() as capture:
        console.print(table)
    return capture.get()


@pytest.mark.parametrize("width", [80, 100, 160])
def test_nothing_of_a_member_is_cut_off_however_narrow_the_terminal(width: int) -> None:
    notes = {"crossing": "SPIKE, pid 4711"}
    text = shown(width, members_table([member("crossing"), member("hall")], notes=notes))
    assert max(map(len, text.splitlines())) <= width
    assert "…" not in text
    for words in ("12345", "23456", "34567", "45678", "98.7%", "person-ssdlite", "objects-ssd"):
        assert text.count(words) == 2, words
    assert text.count("(face-blazeface)") == 2
    assert "SPIKE, pid 4711" in " ".join(text.split())


@pytest.mark.parametrize("width", [80, 115, 200])
def test_each_node_shows_its_version(width: int) -> None:
    members = [replace(member("new"), version="0.11.0"), replace(member("old"), version="0.10.0")]
    text = " ".join(shown(width, members_table(members)).split())
    assert "0.11.0" in text
    assert "0.10.0" in text


def test_a_silent_members_reason_takes_no_room_from_the_others_figures() -> None:
    lost = SilentMember(node="yard", number=3, address="10.0.0.6:7440", reason=REASON)
    text = shown(110, members_table([member("hall")], [lost]))
    assert "98.7%" in text
    assert f"yard does not answer: {REASON}" in " ".join(text.split())


def test_a_slow_stream_is_named_with_its_cause_and_remedy() -> None:
    slow = StreamStatus(app="people", camera="door", slow=SLOW)
    text = shown(160, members_table([replace(member("hall"), streams=[slow])]))
    assert f"hall: {SLOW.describe('people', 'door')}" in " ".join(text.split())


def test_a_stream_that_is_less_exact_is_named_with_its_rung() -> None:
    exact = StreamStatus(app="people", camera="door")
    less = StreamStatus(app="people", camera="yard", rung=2, accuracy=0.88)
    text = shown(160, members_table([replace(member("hall"), streams=[exact, less])]))
    assert "people on yard: rung 2, accuracy 0.88" in " ".join(text.split())
    assert "people on door" not in text


def test_a_link_shows_the_jpeg_quality_in_use():
    peer = {"node": "yard", "number": 3, "address": "10.0.0.6:7440", "site": "", "version": ""}
    link = LinkStatus(**peer, certificate_expires="", watched=True, suspect=False, jpeg_quality=70)
    text = shown(80, links_table([replace(member("hall"), links=[link])]))
    assert "hall to yard: JPEG quality 70" in text
