"""``query --cluster`` and ``forget --cluster`` name every node that did not answer, and fail."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from edgesdk.cli.forget import forget
from edgesdk.cli.history import query
from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.status import STATUS
from edgesdk.config import parse_config
from edgesdk.errors import HistoryError
from edgesdk.node.member import member_of
from edgesdk.runtime.agent import Agent
from edgesdk.support.listen import free_port
from edgesdk.support.node_requests import LONG_REQUEST_S, NodeRequest
from tests.history.stored import NOW, store_result
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

SQL = "SELECT count(*) AS n FROM people"


class Site:
    """Nodes on loopback, of which north is the seed of the others; spare stores no results."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.authority = folder, Authority.create(folder / "site")
        self.agents: dict[str, Agent] = {}
        self.addresses: dict[str, str] = {}
        for name in ("north", "south", "spare"):
            self.authority.add(name)
            self.addresses[name] = f"127.0.0.1:{free_port()}"
            self.start(name)
        self.peer = [self.addresses["north"]]
        self.bundle = self.authority.operator_bundle

    def start(self, name: str) -> None:
        text = f"""node = {{ name = "{name}", state = "{name}-state" }}
            history.path = "{name}"
            [cluster]
            bundle = "site/{name}.bundle"
            listen = "{self.addresses[name]}"
            seeds = {[] if name == "north" else [self.addresses["north"]]}
            discovery = false"""
        config = parse_config(text, directory=self.folder)
        self.agents[name] = Agent(lambda: config, member=member_of)
        self.agents[name].start()

    def options(self) -> dict[str, Any]:
        return {"cluster": True, "bundle": self.bundle, "peer": self.peer}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    try:
        wait_for(lambda: not ClusterNodes(made.bundle, made.peer).absent, every=0.1)
        yield made
    finally:
        for agent in made.agents.values():
            agent.stop()


def test_a_node_that_is_off_makes_the_answer_partial(
    site: Site, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    north, south = (store_result(tmp_path / name / "door", NOW) for name in ("north", "south"))
    forget("door", "100y", "now", dry_run=True, **site.options())
    assert capsys.readouterr().out.count("would delete 0 frames (0 B of video), 0 model") == 3
    query(SQL, then="SELECT sum(n) AS n FROM rows", as_json=True, **site.options())
    assert capsys.readouterr().out == '{"n":2}\n', "a node without results has answered too"

    site.agents["south"].stop()
    with pytest.raises(typer.Exit) as exited:
        query(SQL, then="SELECT sum(n) AS n FROM rows", as_json=True, **site.options())
    said = capsys.readouterr()
    assert (exited.value.exit_code, said.out) == (1, '{"n":1}\n')
    assert "the result is partial; it lacks south\n" in said.err
    with pytest.raises(HistoryError, match="may still hold recordings of door: south"):
        forget("door", "100y", "now", **site.options())
    assert (north.exists(), south.exists()) == (False, True)


def test_without_the_registry_the_nodes_remember_a_missing_node_until_it_is_removed(
    site: Site, tmp_path: Path
) -> None:
    bundle = Path(shutil.copy(site.bundle, tmp_path / "copied.bundle"))
    wait_for(lambda: any("south" in f.read_text() for f in tmp_path.glob("north-state/roster-*")))
    for agent in site.agents.values():
        agent.stop()
    site.start("north")
    assert "south" in ClusterNodes(bundle, site.peer).absent
    site.authority.remove("south")
    assert list(ClusterNodes(site.bundle, site.peer).absent) == ["spare"]
    revoke = NodeRequest("revoke", Any, LONG_REQUEST_S)
    ClusterNodes(bundle, site.peer).ask_all(revoke, site.authority.revoked_der)
    assert "south" not in ClusterNodes(bundle, site.peer).absent


def test_a_node_that_answers_slowly_is_not_reported_as_offline(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = site.agents["south"].node
    snapshot = node.snapshot

    def slow_snapshot() -> Any:
        time.sleep(STATUS.timeout_s + 0.5)  # the fault under test: it misses the first attempt
        return snapshot()

    monkeypatch.setattr(node, "snapshot", slow_snapshot)
    assert ClusterNodes(site.bundle, site.peer).absent == {}
