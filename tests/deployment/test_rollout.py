"""Deployments to real nodes in this process, which connect over loopback."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import edgesdk
from edgesdk import deployment
from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import Config, parse_config
from edgesdk.deployment import DeploymentReport
from edgesdk.deployment.survey import ClusterSurvey
from edgesdk.errors import ConfigError, PeerError, UsageError
from edgesdk.support.listen import free_port
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

APP = """
import edgesdk as edge

@edge.operator(version=1)
def mark(frame) -> edge.Measurement:
    from lib import helper
    return edge.Measurement("mark", {"n": helper.number(frame.shape[1])})

@edge.app(deadline="30s")
def people(camera):
    return camera.apply(mark)
"""
DOOR = 'cameras.door = {{uri = "synthetic:?width={}&height=64&fps={}", place = "{}"}}\n'
TABLES = {
    "a": DOOR.format(64, 10, "hall") + 'cameras.yard.uri = "synthetic:?width=64&height=64"\n',
    "b": DOOR.format(96, 5, "O'Hara"),
    "c": DOOR.format(128, 10, "hall"),
}


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder, self.authority = folder, Authority.create(folder / "ca", "site")
        self.ports = {name: free_port() for name in TABLES}
        self.nodes: dict[str, edgesdk.RunningNode] = {}
        for name in TABLES:
            self.authority.add(name)
        (folder / "source" / "lib").mkdir(parents=True)
        (folder / "source" / "people.py").write_text(APP)

    def config(self, name: str, more: str = "", *, programs: bool = True) -> Config:
        text = f"""{TABLES[name]}{more}
            node = {{state = "{name}", programs = {str(programs).lower()}}}
            [cluster]
            bundle = "ca/{name}.bundle"
            listen = "127.0.0.1:{self.ports[name]}"
            seeds = ["127.0.0.1:{self.ports["a"]}"]
            discovery = false
        """
        return parse_config(text, directory=self.folder)

    def start(self, name: str, **options: Any) -> None:
        self.nodes[name] = edgesdk.start_node(self.config(name, **options), buffer_results=False)

    def connect(self) -> ClusterNodes:
        peers = [f"127.0.0.1:{self.ports[name]}" for name in self.nodes]
        return deployment.connect(self.authority.operator_bundle, peers)

    def deploy(self, number: str, **options: Any) -> DeploymentReport:
        """Deploys a version that differs from the others only in a neighbouring module."""
        source = self.folder / "source"
        (source / "lib" / "helper.py").write_text(f"def number(width):\n    return {number}\n")
        return deployment.deploy(self.connect(), f"{source}/people.py:people", watch=2, **options)

    def wait_for_output(self, name: str, number: int, camera: str = "door") -> None:
        def has_it() -> bool:
            stream = self.nodes[name].node.result_streams.get(("people", camera))
            outputs = {} if stream is None else stream.last_outputs
            return outputs.get("output", {}).get("n") == number

        wait_for(has_it, f"{number} from {name}/{camera}")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    yield made
    for node in made.nodes.values():
        node.close()


def states(report: DeploymentReport) -> list[str]:
    return [one.state for one in report.nodes]


def test_the_life_of_a_deployment_with_a_node_that_is_often_offline(site: Site) -> None:
    site.start("a")
    site.start("b")
    first = site.deploy("1", cameras=["door*"], memory="1GB")
    assert states(first) == ["updated", "updated", "offline"]
    assert first.nodes[0].cameras == ["door"]

    stopped = site.deploy("2 if width == 64 else 1 / 0")
    assert (stopped.complete, states(stopped)) == (False, ["updated", "failed", "offline"])
    assert "ZeroDivisionError" in stopped.nodes[1].detail
    assert stopped.nodes[1].version == first.version
    site.start("c")
    for name, number in ("a", 2), ("b", 1), ("c", 1):
        site.wait_for_output(name, number)
    listed = deployment.list_applications(site.connect())
    assert [row.version for row in listed.applications[:2]] == [stopped.version, first.version]
    assert "--rollback people" in listed.notes["people"]

    site.nodes.pop("c").close()
    back = deployment.rollback(site.connect(), "people", watch=2)
    assert (back.version, states(back)) == (first.version, ["updated", "unchanged", "offline"])
    site.wait_for_output("a", 1)

    site.nodes.pop("b").close()
    site.nodes["a"].reload(site.config("a", 'cameras.door2.uri = "synthetic:?width=64&height=64"'))
    site.wait_for_output("a", 1, "door2")
    with pytest.raises(ConfigError, match="edgesdk undeploy people"):
        site.nodes["a"].reload(site.config("a", 'apps.people.app = "source/people.py:people"'))

    with pytest.raises(ConfigError, match="an assignment of manage and a deployment"):
        site.nodes["a"].agent.assign({"apps": {"people": {"app": "other.py:people"}}})

    site.nodes.pop("a").close()
    site.start("a")  # alone, so it relies on its own state
    site.wait_for_output("a", 1)
    assert site.nodes["a"].node.config.apps["people"].memory == "1GB"
    assert states(deployment.undeploy(site.connect(), "people")) == ["removed", *["offline"] * 2]
    site.start("b")
    wait_for(lambda: not site.nodes["b"].node.spec.placements, "the removal on b")
    assert not deployment.list_applications(site.connect()).applications


@pytest.mark.parametrize("event", ["failure", "death", "gossip"])
def test_only_the_nodes_of_a_wave_that_pass_keep_the_version(site, monkeypatch, event) -> None:
    for name in TABLES:
        site.start(name)
    request = ClusterNodes.request
    pending_events = [event]

    def disturbed(cluster, node, verb, body, seconds):
        if (node, verb) == ("b", "deploy.try") and pending_events:
            pending_events.clear()
            if event == "death":
                raise PeerError("no response", cause="silent")
            if event == "gossip":
                request(cluster, node, "deploy.publish", body.record)
        return request(cluster, node, verb, body, seconds)

    monkeypatch.setattr(ClusterNodes, "request", disturbed)
    report = site.deploy("1 / (width - 96)" if event == "failure" else "1")

    pinned = [pin.nodes for pin in ClusterSurvey(site.connect()).record("people").pins]
    if event == "gossip":
        assert (states(report), pinned) == (["updated"] * 3, [])
    else:
        assert (states(report), pinned) == (["updated", "failed", "updated"], [("a", "c")])


def test_an_unverified_node_of_a_failed_wave_returns_to_its_version(site, monkeypatch) -> None:
    for name in TABLES:
        site.start(name)
    working_version = site.deploy("1").version
    request = ClusterNodes.request

    def with_still_camera_on_c(cluster, node, verb, *arguments):
        answer = request(cluster, node, verb, *arguments)
        is_trial_on_c = answer is not None and (node, verb) == ("c", "deploy.try")
        return answer | {"verified": False} if is_trial_on_c else answer

    monkeypatch.setattr(ClusterNodes, "request", with_still_camera_on_c)
    assert states(site.deploy("1 / (width - 96)")) == ["updated", "failed", "not attempted"]
    wait_for(lambda: ClusterSurvey(site.connect()).version("c", "people") == working_version)


def test_cameras_are_selected_across_nodes_that_have_opted_in(site: Site) -> None:
    site.start("a")
    site.start("b", programs=False)

    def listed(where: str) -> list[str]:
        report = deployment.list_cameras(site.connect(), where=where)
        assert list(report.missing) == ["c"]
        return [f"{one.node}/{one.name}" for one in report.cameras]

    assert listed("place = 'O''Hara' AND fps < 10") == ["b/door"]
    assert listed("SELECT name FROM cameras WHERE width > 64") == ["b/door"]
    with pytest.raises(UsageError, match="colour"):
        listed("colour = 'red'")
    report = site.deploy("1", where="fps = 10 AND place = ''")
    assert states(report) == ["updated", "refused", "offline"]
    assert report.nodes[0].cameras == ["yard"]
    assert not site.nodes["b"].node.spec.placements
    with pytest.raises(UsageError, match=r"no camera on a matches gate.*b: it does not accept"):
        site.deploy("1", cameras=["gate"])
    with pytest.raises(UsageError, match="no previous version"):
        deployment.rollback(site.connect(), "people")
    with pytest.raises(UsageError, match="peple is not deployed; deployed applications: people"):
        deployment.undeploy(site.connect(), "peple")


def test_an_update_keeps_parameters_and_a_rollback_restores_them(site: Site) -> None:
    file = site.folder / "source" / "people.py"
    file.write_text(
        "import edgesdk as edge\n"
        "@edge.operator(version=1)\n"
        "def mark(frame, *, n: int) -> edge.Measurement:\n"
        "    return edge.Measurement('mark', {'n': n})\n"
        "@edge.app(deadline='30s')\n"
        "def people(camera, *, tens: int = 0, ones: int = 0):\n"
        "    return camera.apply(mark, n=10 * tens + ones)\n"
    )
    site.start("b")

    def deploy(**options: Any) -> DeploymentReport:
        return deployment.deploy(site.connect(), f"{file}:people", watch=2, **options)

    deploy(params={"tens": 1})
    site.wait_for_output("b", 10)
    assert deploy(params={"ones": 2}).params == {"tens": 1, "ones": 2}
    site.wait_for_output("b", 12)
    with pytest.raises(UsageError, match="ones"):
        deploy(params={"ones": "two"})
    deploy(params={"ones": 3}, reset_params=True)
    site.wait_for_output("b", 3)
    deployment.rollback(site.connect(), "people", watch=2)
    site.nodes.pop("b").close()
    site.start("b")
    site.wait_for_output("b", 12)
