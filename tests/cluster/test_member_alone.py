"""A member that no peer can help does the work of a standalone node, and no more."""

from __future__ import annotations

from collections import Counter

import pytest

from edgesdk.cluster.member import Member
from edgesdk.cluster.offload.codec import ModelGroupCodec
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import parse_config
from edgesdk.core.sched import Scheduler
from edgesdk.runtime import Node
from edgesdk.support.listen import free_port
from tests.cluster.agents import APPLICATION
from tests.waiting import wait_for

CONFIG = """
[node]
threads = 1
state = "state"
cache = "cache"
[cluster]
bundle = "{bundle}"
listen = "127.0.0.1:{port}"
discovery = false
[cameras.door]
uri = "synthetic:?width=320&height=240&fps=50"
[cameras.yard]
uri = "synthetic:?width=320&height=240&fps=50"
[apps.bright]
app = "app.py:bright"
[emulated]
name = "slow"
[emulated.models.cells]
base = "40ms"
"""


@pytest.mark.slow
def test_an_overloaded_member_without_peers_reserves_and_copies_nothing(
    cards, tmp_path, monkeypatch
):
    calls = Counter()
    for owner, name in ((Scheduler, "reserve"), (Scheduler, "quote"), (ModelGroupCodec, "detach")):

        def counted(*args, name=name, real=getattr(owner, name), **keywords):  # noqa: B008
            calls[name] += 1
            return real(*args, **keywords)

        monkeypatch.setattr(owner, name, counted)
    bundle = Authority.create(tmp_path / "operator").add("mine").bundle
    (tmp_path / "app.py").write_text(APPLICATION.format(deadline="20s", card=cards.cells, more=""))
    config = parse_config(CONFIG.format(bundle=bundle, port=free_port()), directory=tmp_path)
    member = Member(config.cluster, Credentials.load(bundle))
    with Node(config=config, member=member):

        def both_served_under_overload():
            status = member.status()
            return status.groups.dropped > 10 and all(stream.ok > 3 for stream in status.streams)

        wait_for(both_served_under_overload, "results of both cameras, and dropped frames")
        assert member.status().groups.kept > 6
        assert member.balancer._context.demand.missed_rates(member.started_ns), "peers would know"
    assert not calls
