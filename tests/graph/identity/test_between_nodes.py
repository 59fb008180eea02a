"""What nodes tell each other of people who walk from the views of one to those of the other."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest

from edgesdk.cluster.identities import IdentityExchange
from edgesdk.errors import WireError
from edgesdk.graph.identity.directory import CameraIdentities, IdentityDirectory
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.runtime.pipeline.identities import NodeIdentities
from edgesdk.support.time_units import SECOND

APPLICATION = "a" * 64
RED = np.float32([1.0, 0.0, 0.1])


def at_once(function: Callable[[], object], seconds: float) -> bool:
    function()
    return True


@dataclass
class Site:
    """Some nodes, whose requests go through bytes as between machines."""

    nodes: dict[str, IdentityExchange] = field(default_factory=dict)
    asked: list[tuple[str, Any]] = field(default_factory=list)

    def add(self, name: str, application: str = APPLICATION) -> NodeIdentities:
        identities = NodeIdentities()
        directory = IdentityDirectory(TravelTimes(), 60 * SECOND, similarity=0.8)
        identities.directories[application] = directory

        def ask(peer: Any, verb: str, body: Any, seconds: float) -> Any:
            self.asked.append((peer.node_id, body))
            body = msgspec.msgpack.decode(msgspec.msgpack.encode(body))
            answer = self.nodes[peer.node_id].answer(SimpleNamespace(node_id=name), body)  # type: ignore[arg-type]
            return msgspec.msgpack.decode(msgspec.msgpack.encode(answer))

        def peers() -> Any:
            return [SimpleNamespace(node_id=other) for other in self.nodes if other != name]

        self.nodes[name] = IdentityExchange(lambda: identities, at_once, peers, ask)
        return identities


def walk(identities: NodeIdentities, camera: str, ago_s: float, key: str = APPLICATION) -> str:
    """Lets somebody in red be seen for two seconds, that long ago; returns their identity."""
    view = CameraIdentities(camera, identities.directories[key])
    began = time.time_ns() - int((ago_s + 2) * SECOND)
    found: list[str | None] = []
    for step in range(11):
        due = view.due([1], began + step * SECOND // 5)
        found = view.identify(
            [1], dict.fromkeys([1] if due else [], RED), began + step * SECOND // 5
        )
    assert found[0] is not None
    return found[0]


def test_a_person_is_reidentified_on_the_next_node_and_both_learn_the_transition() -> None:
    site = Site()
    door, yard = site.add("a"), site.add("b")
    name = walk(door, "door", 20)
    site.nodes["a"].send_departures()
    assert walk(yard, "yard", 5) == name
    walk(door, "door", 3)
    site.nodes["a"].send_departures()
    assert "b/yard" in door.directories[APPLICATION].travel.export()["door"]
    assert "yard" in yard.directories[APPLICATION].travel.export()["a/door"]


def test_a_departure_is_sent_once_and_only_to_the_same_application() -> None:
    site = Site()
    door = site.add("a")
    other = site.add("b", "b" * 64)
    walk(door, "door", 5)
    site.nodes["a"].send_departures()
    site.nodes["a"].send_departures()
    assert [body[1] for _, body in site.asked] == [[]]  # it was asked, and told of nobody
    assert other.directories["b" * 64].people == {}


def test_departures_go_only_to_nodes_with_likely_next_cameras(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(IdentityDirectory.__module__ + "._EXPLORE_ONE_IN", 1 << 64)  # not 64
    site = Site()
    door = site.add("a")
    site.add("b")
    site.add("c")
    for _ in range(100):
        door.directories[APPLICATION].travel.observe("door", "c/roof", 10)
    walk(door, "door", 5)
    site.nodes["a"].send_departures()
    assert {node for node, _ in site.asked} == {"c"}


@pytest.mark.parametrize(
    "wrong", [None, ["x", []], [APPLICATION, [["0123456789", "door", 1.0, [b"\x00\x7c"]]]]]
)
def test_malformed_news_are_refused(wrong: Any) -> None:
    site = Site()
    site.add("a")
    with pytest.raises(WireError, match="malformed identities"):
        site.nodes["a"].answer(SimpleNamespace(node_id="b"), wrong)  # type: ignore[arg-type]


class Yard:
    """Two nodes whose cameras overlap, on a mock clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_ns = 1000 * SECOND
        clock = SimpleNamespace(time_ns=lambda: self.now_ns)
        monkeypatch.setattr(IdentityExchange.__module__ + ".time", clock)
        self.site = Site()
        self.nodes = {node: self.site.add(node) for node in "ab"}
        self.views = {
            node: CameraIdentities(node, identities.directories[APPLICATION])
            for node, identities in self.nodes.items()
        }

    def show(self, nodes: str, seconds: int) -> list[str | None]:
        """Shows somebody in red to *nodes*, and returns the names that they give in the end."""
        for _ in range(seconds):
            self.now_ns += SECOND
            names = []
            for node, view in self.views.items():
                tracks = [1] if node in nodes else []
                embeddings = {1: RED} if view.due(tracks, self.now_ns) else {}
                names += view.identify(tracks, embeddings, self.now_ns)
            for exchange in self.site.nodes.values():
                exchange.send_departures()
        return names


@pytest.mark.parametrize("lead_s", [0, 1, 5, 100])
def test_nodes_agree_on_a_person_in_view(monkeypatch: pytest.MonkeyPatch, lead_s: int) -> None:
    yard = Yard(monkeypatch)
    if lead_s:
        yard.show("a", lead_s)
    first, second = yard.show("ab", 3)
    assert first == second
    assert yard.show("ab", 20) == [first, first]

    for identities in yard.nodes.values():
        (person,) = identities.directories[APPLICATION].people.values()
        assert (person.name, len(person.sightings)) == (first, 2)


def test_traffic_is_bounded_and_ends_when_the_person_leaves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    yard = Yard(monkeypatch)
    yard.show("a", 60)
    yard.show("", 2)
    assert sum(len(body[1]) for _, body in yard.site.asked) <= 13

    yard.site.asked.clear()
    yard.show("", 100)
    assert yard.site.asked == []


@pytest.mark.parametrize(("private", "public"), ["ab", "ba"])
def test_a_private_camera_adopts_names_and_announces_nobody(
    monkeypatch: pytest.MonkeyPatch, private: str, public: str
) -> None:
    yard = Yard(monkeypatch)
    monkeypatch.setattr(yard.nodes[private]._privacy, "is_restricted", lambda camera: True)
    first, second = yard.show("ab", 8)
    assert first == second
    assert public not in dict(yard.site.asked)


def test_a_departure_without_a_key_is_accepted() -> None:
    site = Site()
    yard = site.add("a")
    body = [APPLICATION, [["0123456789", "door", 9.0, [RED.astype("<f2").tobytes()]]]]
    site.nodes["a"].answer(SimpleNamespace(node_id="b"), body)  # type: ignore[arg-type]
    assert walk(yard, "yard", 1) == "0123456789"


def test_a_slow_embedder_gets_fewer_crops_until_all_are_identified():
    camera = CameraIdentities("door", IdentityDirectory(TravelTimes(), 60 * SECOND))
    tracks = list(range(6))
    for now_ns in range(SECOND, 20 * SECOND, SECOND // 5):
        due = camera.due(tracks, now_ns)
        if len(due) > 2:
            camera.skip(due, now_ns)
            due = []
        names = camera.identify(tracks, {track: np.eye(6)[track] for track in due}, now_ns)
    assert all(names)

    later_ns = range(60 * SECOND, 63 * SECOND, SECOND // 5)
    assert max(len(camera.due(range(10, 18), now_ns)) for now_ns in later_ns) == 8
