"""A place on one node follows a zone of another node's camera."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import json

import httpx
import pytest

from edgesdk.config import load_config
from edgesdk.site.places.check import check_places
from tests.integrations.home_assistant.mock_camera import PORCH, STREET
from tests.integrations.home_assistant.test_publisher import broker, site  # noqa: F401
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

PLACES = """places.hall.zones = [{ camera = "door", zone = "floor" }]
places.typo.zones = [{ camera = "door", zone = "flor" }]
"""
ZONE = "params = { zones = { floor = [[0, 0], [1, 0], [1, 1], [0, 1]] },"


def test_a_place_follows_a_peer_through_its_restart(nodes, site):
    nodes.write("a", PLACES + f'home_assistant.mqtt = "{site.url}"')
    nodes.write("b", nodes.door(nodes=()).replace("params = {", ZONE) + 'history.path = "history"')
    nodes.start("a")
    nodes.start("b")

    def wait_for_hall(name, occupancy, marks):
        def has_figure():
            places = nodes.get(name, "/past/counts").json()["places"]
            return places and (places[0]["occupancy"], places[0]["marks"]) == (occupancy, marks)

        wait_for(has_figure, f"an occupancy of {occupancy} on {name}", every=0.2)

    def published():
        states = [json.loads(text) for topic, text in list(site.log) if topic.endswith("/state")]
        return [state["occupancy"]["hall"] for state in states if "occupancy" in state]

    wait_for_hall("b", 1, [])
    wait_for(lambda: 1 in published(), "the sensor")
    config = load_config(nodes.folder / "a.toml")
    wait_for(lambda: "'floor'" in check_places(config, [])[-1].next_step, every=0.2)

    def degraded():
        return nodes.get("a", "/readyz").json()["degraded"]

    nodes.running["a"].node.host._places._monitor._met_s = 0
    (fault,) = wait_for(degraded, "the place's problem", every=0.2)
    assert fault.startswith("places.typo: camera door has no zone 'flor'")

    nodes.running["b"].close()
    wait_for_hall("a", None, ["node off"])
    nodes.running["a"].node.host._places._monitor._step()
    assert degraded() == [fault]
    nodes.camera.people = [PORCH, STREET]
    nodes.start("b")
    wait_for_hall("a", 2, [])

    revision = nodes.get("b", "/cameras/door/watch").json()["revision"]
    edit = {"revision": revision, "params": {"zones": {}}}
    url = f"{nodes.running['b'].url}/cameras/door/watch"
    saved = httpx.put(url, json=edit, timeout=PATIENCE).json()
    assert saved["warnings"] == ["A place on node a still names 'floor'."]


@pytest.mark.parametrize(("camera", "listed"), [("door", ("a", "b")), ("door@a", ())])
def test_a_save_on_another_node_names_the_own_place_once(nodes, camera, listed):
    door = nodes.door(nodes=listed).replace("params = {", ZONE)
    nodes.write("a", door + 'history.path = "history"', is_editor=bool(listed))
    if not listed:
        with (nodes.folder / "a.toml").open("a") as file:
            file.write('edits_from = "b"\n')
    nodes.write("b", PLACES + 'history.path = "history-b"')
    nodes.start("a")
    nodes.start("b")
    path = f"/cameras/{camera}/watch"
    wait_for(lambda: nodes.get("b", path).is_success, "the camera")
    wait_for(lambda: nodes.running["a"].node.host.places().counters_by_peer().get("b"))

    revision = nodes.get("b", path).json()["revision"]
    edit = {"revision": revision, "params": {"zones": {}}}
    saved = httpx.put(nodes.running["b"].url + path, json=edit, timeout=PATIENCE).json()
    assert saved["warnings"] == ["[places.hall] still names 'floor'."]
