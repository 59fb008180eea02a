"""Real requests and responses match the committed OpenAPI documents."""

from __future__ import annotations

import importlib
import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import date, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest
from jsonschema import Draft202012Validator, ValidationError, validators
from jsonschema.exceptions import best_match

from edgesdk import start_node
from edgesdk.config import parse_config
from edgesdk.history.corrections.report import SuspectMark
from edgesdk.node.web import WebServer
from edgesdk.support.listen import free_port
from edgesdk.support.snapshot import OwnerPeriod
from tests.conftest import Cards
from tests.fleet.portal.conftest import RunningPortal, demo_portal  # noqa: F401
from tests.history.audit.gate import GATE_TALLY, START_MS, recorded_gate
from tests.history.conftest import film, private_state  # noqa: F401
from tests.history.counts.test_values import store_road
from tests.history.test_web_view import page  # noqa: F401
from tests.history.web_nodes import START, WebNodes, mark_of, store_report, store_visit
from tests.integrations.home_assistant.mock_camera import MockCamera
from tests.integrations.test_codeproject import jpeg
from tests.node.shop import write_shop
from tests.node.web.conftest import SLOW, SceneNode
from tests.site.search.colour_model import install_in
from tests.site.search.sites import Site, index_a_red_car
from tests.waiting import PATIENCE, wait_for

DOCS = Path(__file__).parents[1] / "docs"
JSON = "application/json"
APPLICATION = """import edgesdk as edge

@edge.app(deadline="60s")
def cells(camera):
    return camera.sample(fps=1).detect({models!r})
"""


class Contract(ExitStack):
    """Validates the traffic of its clients against one document, and records the coverage."""

    def __init__(self, api: str) -> None:
        super().__init__()
        self.document = json.loads((DOCS / f"schemas/openapi-{api}.json").read_text())
        self.unseen_responses = {
            (method, path, status)
            for path, methods in self.document["paths"].items()
            for method, operation in methods.items()
            for status in operation["responses"].keys() - {"414", "421", "default"}
        }
        self.unseen_fields = {
            (name, field)
            for name, schema in self.document["components"]["schemas"].items()
            for field in schema.get("required", ())
        }
        self._validator = validators.extend(Draft202012Validator, {"properties": self._properties})

    def client(self, url: str) -> httpx.Client:
        hooks = {"response": [self.check]}
        return self.enter_context(httpx.Client(base_url=url, timeout=PATIENCE, event_hooks=hooks))

    def check(self, response: httpx.Response) -> None:
        request, status = response.request, str(response.status_code)
        method = request.method.lower()
        path = next(
            path
            for path in self.document["paths"]
            if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", path), request.url.path)
        )
        operation = self.document["paths"][path][method]
        if response.is_error and status not in operation["responses"]:
            status = "default"
        content = operation["responses"][status].get("content", {})
        media_type = response.headers.get("content-type", "").partition(";")[0]
        assert media_type in (content or [""]), (method, path, status)
        if media_type == JSON:
            self._validate(response.read(), content)
        if response.is_success and request.headers.get("content-type") == JSON:
            self._validate(request.content, operation["requestBody"]["content"])
        self.unseen_responses.discard((method, path, status))

    def assert_covered(self) -> None:
        assert not self.unseen_responses
        assert not self.unseen_fields, "empty lists and nulls hide these fields"

    def _validate(self, body: bytes, content: dict[str, Any]) -> None:
        schema = {**content[JSON]["schema"], "components": self.document["components"]}
        if error := best_match(self._validator(schema).iter_errors(json.loads(body))):
            # Its own text would quote the whole document.
            reasons = [cause.message for cause in error.context or [error]]
            raise ValidationError(f"{error.json_path}: {reasons}")

    def _properties(
        self, validator: Any, fields: Any, instance: Any, schema: Any
    ) -> Iterator[ValidationError]:
        # The documents allow additional fields, so that clients keep working with later releases.
        if isinstance(instance, dict):
            self.unseen_fields -= {(schema["title"], name) for name in instance}
            if undeclared := instance.keys() - fields.keys():
                yield ValidationError(f"undeclared in {schema['title']}: {sorted(undeclared)}")
        standard = Draft202012Validator.VALIDATORS["properties"]
        yield from standard(validator, fields, instance, schema)


@pytest.fixture(scope="module")
def pool_node(cards: Cards, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """The URLs of a node's web UI and detector pool. Its camera is an unreadable file."""
    folder = tmp_path_factory.mktemp("pool")
    (folder / "cells.py").write_text(APPLICATION.format(models=[cards.large_cells, cards.cells]))
    (folder / "broken.mp4").write_text("not a video")
    web, pool = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    config = f"""node = {{ name = "nvr", state = "state", cache = "cache" }}
        web.listen = "{web}"
        serve = {{ http = "{pool}", model = "{cards.cells}" }}
        cameras.broken.uri = "{folder}/broken.mp4"
        apps.cells = {{ app = "cells.py:cells", isolation = "thread" }}"""
    with start_node(parse_config(config, directory=folder)):
        yield f"http://{web}", f"http://{pool}"


def detect(client: httpx.Client, path: str) -> None:
    """Retries, because responses are empty while the model loads or the machine is busy."""
    form: dict[str, Any] = {"files": {"image": jpeg()}, "data": {"min_confidence": "0"}}
    wait_for(lambda: not client.post(path, **form).json().get("error"), "a detection", every=0.1)


@pytest.mark.slow
def test_pool_responses(pool_node: tuple[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    with Contract("pool") as contract:
        client = contract.client(pool_node[1])
        for path in ("/v1/vision/detection", "/v1/vision/custom/ipcam-combined", "/infer"):
            detect(client, path)
            assert client.post(path, files={"image": b"not an image"}).json()["error"]
        names = "edgesdk.integrations.codeproject.NamedModels.names"
        monkeypatch.setattr(names, lambda self: ["cells"])
        for method in ("GET", "POST"):
            client.request(method, "/v1/vision/custom/list")
            for name in ("ping", "version", "updateavailable"):
                client.request(method, f"/v1/status/{name}")
        assert client.get("/v1/status/ping", headers={"host": "other.invalid"}).status_code == 421
        monkeypatch.setattr(names, lambda self: 1 / 0)
        assert client.get("/v1/vision/custom/list").status_code == 500
        contract.assert_covered()


@pytest.mark.slow
def test_node_responses(page: Any, pool_node: tuple[str, str], tmp_path: Path) -> None:  # noqa: F811
    with Contract("node") as contract:
        request_pool_and_diagnosis(contract, *pool_node)
        request_previews(contract)
        request_history(contract.client(page[0].base_url), page[1])
        request_from_peers(contract, tmp_path)
        request_edit(contract, tmp_path)
        request_audit(contract, tmp_path / "audit")
        request_search(contract, tmp_path / "search")
        contract.assert_covered()


def request_status(client: httpx.Client) -> None:
    for path in ("/metrics", "/healthz", "/readyz", "/cameras", "/pool"):
        client.get(path)


def request_pool_and_diagnosis(contract: Contract, web_url: str, pool_url: str) -> None:
    client, path = contract.client(web_url), "/cluster/nvr/broken/diagnosis"
    with httpx.Client(base_url=pool_url, timeout=PATIENCE) as pool:
        detect(pool, "/infer")
    client.post(path, json={}).raise_for_status()
    wait_for(lambda: not client.get(path).json()["running"], "the diagnosis", every=0.1)
    # The pool's status is refreshed periodically.
    wait_for(lambda: client.get("/pool").json()["pool"]["clients"], "its client", every=0.1)
    wait_for(lambda: "hardware" in client.get("/pool").text, "the pool's devices", every=0.1)
    assert client.post(path).status_code == 415
    client.get("/cluster/activity")
    request_status(client)


def request_previews(contract: Contract) -> None:
    scene = SceneNode()
    with closing(WebServer(scene, "127.0.0.1:0")) as server:
        server.start()
        client = contract.client(server.url)
        request_status(client)
        scene.ready = False
        scene.slow = SLOW
        request_status(client)
        wait_for(lambda: client.get("/preview/door.jpg").is_success, "a preview")
        with client.stream("GET", "/preview/door.mjpg") as stream:
            stream.raise_for_status()
        assert client.get("/preview/unknown.jpg").status_code == 404
        client.get("/previews", params={"camera": "door", "size": "large"}).raise_for_status()


def request_recording(client: httpx.Client, camera: str, at_ms: int) -> None:
    period = {"from": at_ms - 10_000, "to": at_ms + 10_000}
    for name in ("timeline", "events", "events.csv", f"{camera}/boxes", f"{camera}/step"):
        client.get(f"/past/{name}", params=period).raise_for_status()
    for name in (f"{at_ms}.jpg", f"{at_ms}.json", f"thumbnails/{at_ms}.jpg"):
        client.get(f"/past/{camera}/{name}")
    frame = {"camera": camera, "at": at_ms}
    client.post("/past/why", json=frame)
    for body in (frame, {**frame, "until": at_ms + 1000}):
        if clip := client.post("/past/clips", json=body).raise_for_status().json():
            for span in ("", "bytes=0-9", f"bytes={clip['size']}-"):
                client.get(f"/past/{camera}/clips/{clip['id']}.mp4", headers={"range": span})


def request_history(client: httpx.Client, record: dict[str, Any]) -> None:
    at_ms = record["captured"]["utc_ns"] // 10**6
    frame = client.get(f"/past/door/{at_ms}.json").json()
    annotation = {name: frame[name] for name in ("utc_ns", "incarnation", "sequence")}
    annotation |= {"camera": "door", "verdict": "right", "label": "bright", "box": [0, 0, 1, 1]}
    client.post("/past/verdicts", json=annotation)
    client.get("/past/verdicts.zip")
    for camera in ("door", "unknown"):
        request_recording(client, camera, at_ms)
    assert client.get(f"/past/door/boxes?from={at_ms}&to={at_ms + 1000}").json()
    for path in ("/past/query", "/past/query.csv"):
        client.post(path, json="SELECT camera, count(*), NULL FROM walkers GROUP BY ALL")


def request_from_peers(contract: Contract, folder: Path) -> None:
    for second in (0, 5):
        store_visit(folder / "north" / "door", second, "person", zones=["porch"])
    store_road(folder / "north" / "road", START // 10**9 - 600)
    with WebNodes(folder) as nodes:
        nodes.start()
        client = contract.client(nodes.urls["south"])
        wait_for(lambda: client.get("/pool").json()["membership"]["peers"], "peers", every=0.1)
        wait_for(lambda: client.get("/past/events?limit=1").json()["next"], "events", every=0.1)
        client.get("/cluster/activity")
        client.get("/cluster/cameras")
        days = {"from": date.today() - timedelta(days=2)}
        # A report that ran out of time says so, and the next request continues it.
        wait_for(lambda: client.get("/past/counts", params=days).json()["complete"], "the report")
        client.get("/past/counts.csv", params=days)
        for node in ("south", "north"):  # south has no history
            client.params = httpx.QueryParams(node=node)
            request_recording(client, "door", START // 10**6)

        request_marks(client, folder / "north-state")

        south = nodes.nodes["south"].node.host
        wait_for(lambda: south.absent_nodes(["far"])[0].cameras, "the profile of far")
        nodes.running["far"].close()
        wait_for(lambda: client.get("/pool").json()["membership"]["absent"], "its loss", every=0.1)
        period = OwnerPeriod("yard", "far", START // 10**6, START // 10**6 + 1000)
        south.owner_periods = lambda: [period]
        wait_for(lambda: client.get("/past/events").json()["missing"], "its period", every=0.1)


def request_marks(client: httpx.Client, state: Path) -> None:
    event = client.get("/past/events?camera=door").json()["events"][0]
    client.post("/past/marks", json=mark_of(event)).raise_for_status()
    suspect = SuspectMark(id="a1", label="person", utc_ns=START, box=(0, 0.3, 0.3, 0.7))
    store_report(state, "door", suspects=[suspect])
    client.get("/past/learning")
    client.post("/past/learning", json={"camera": "door", "action": "learn"}).raise_for_status()


def request_search(contract: Contract, folder: Path) -> None:
    with Site(folder, install_in(folder / "model")) as site:
        index_a_red_car(site, "a")
        contract.client(site.running["a"].url).get("/past/search?q=red").raise_for_status()


def request_audit(contract: Contract, folder: Path) -> None:
    with recorded_gate(folder) as url:
        client = contract.client(url)
        query = {"line": [[0.7, 0], [0.7, 1]], "with_paths": True}
        client.post("/cameras/yard/paths", json=query).raise_for_status()
        client.get("/past/yard/heat", params={"from": START_MS, "to": START_MS + 1})
        client.post("/past/why", json={"camera": "yard", "at": START_MS + 2000})
        client.put("/tallies/a", json=GATE_TALLY).raise_for_status()
        client.post("/tallies/a/comparison", json={}).raise_for_status()
        for path in ("/tallies", "/tallies/a.csv"):
            client.get(path).raise_for_status()
        client.delete("/tallies/a").raise_for_status()


def request_edit(contract: Contract, folder: Path) -> None:
    with closing(MockCamera()) as camera, ExitStack() as stack:
        file = write_shop(folder, camera)
        place = '[places.shop]\ndoors = [{ camera = "door", line = "gate" }]'
        file.write_text(f"{file.read_text()}\n{place}\n")
        client = contract.client(stack.enter_context(start_node(file)).url)
        client.post("/past/places", json={"place": "shop", "occupancy": 2}).raise_for_status()
        for name in ("places", "counts"):
            client.get(f"/past/{name}").raise_for_status()

        revision = client.get("/cameras/door/watch").json()["revision"]
        edit = {"revision": revision, "params": {"score": 0.6}}
        client.put("/cameras/door/watch", json=edit).raise_for_status()
        ground = [[0, 0, 0, 0], [1, 0, 8, 0], [1, 1, 8, 8], [0, 1, 0, 8]]
        trial = {"revision": "", "params": {"ground": ground}, "dry_run": True}
        client.put("/cameras/door/watch", json=trial).raise_for_status()


@pytest.mark.slow
def test_portal_responses(demo_portal: RunningPortal, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    # The script is only uploaded, so bubblewrap need not be installed.
    monkeypatch.setattr("edgesdk.fleet.portal.programs.check_sandbox", lambda: None)
    with Contract("portal") as contract:
        client = contract.client(f"{demo_portal.url}/api")
        assert client.get("/portal").json()["user"]["id"] is None
        assert client.get("/users").status_code == 403
        assert client.get("/users", headers={"host": "other.invalid"}).status_code == 421
        secret = demo_portal.parts.accounts.add("ada", "admin")
        client.post("/invitation", json={"invitation": secret, "password": "p" * 10})
        client.post("/logout")
        client.post("/login", json={"name": "ada", "password": "p" * 10})
        request_job(client)
        request_cameras(client, demo_portal.url)
        request_accounts(client)
        request_doubtful_tags(client, demo_portal)
        contract.assert_covered()


def request_job(client: httpx.Client) -> None:
    job = {"program": "image_archival", "cameras": [1], "fps": 4, "seconds": 600}
    client.post("/estimates", json=job)
    path = f"/jobs/{client.post('/jobs', json=job).json()['id']}"
    wait_for(lambda: client.get(path).json()["series"], "results", every=0.2)
    client.post(f"{path}/stop")
    wait_for(lambda: client.get(path).json()["ended"], "the job's end", every=0.2)
    (image,) = client.get(path).json()["shown"][0]["pictures"]
    for name in ("results.csv", "results.jsonl", "pictures.zip", f"newest/1/{image}.jpg"):
        client.get(f"{path}/{name}")
    client.get("/jobs")
    client.delete(path)


def request_cameras(client: httpx.Client, url: str) -> None:
    rows = f"name,url,lat,lon\nGate,{url}/1.jpg,10,20\nUnplaced,{url}/2.jpg,,\nInvalid,,,\n"
    for store in (0, 1):
        client.post(f"/imports?source=roads&store={store}", content=rows)
    client.post("/cameras/1", json={"place": "Oslo", "lat": None, "lon": None})
    client.post("/tiles", json={"url": ""})
    for path in ("/portal", "/points", "/matches", "/cameras"):
        client.get(path)
    wait_for(lambda: client.get("/cameras/1/snapshot.jpg").is_success, "a snapshot", every=0.2)
    client.delete("/cameras/2")
    client.request("DELETE", "/cameras", json={"cameras": [3]})
    client.delete("/imports?source=roads")


def request_doubtful_tags(client: httpx.Client, portal: RunningPortal) -> None:
    client.post("/imports?source=shops&store=1", content=f"name,url\nTill,{portal.url}/1.jpg\n")
    client.post("/users", json={"name": "eve", "role": "viewer", "tag": "north"})
    with portal.parts.accounts.database.write() as connection:  # as an upgrade leaves it
        connection.execute("UPDATE camera SET tags = 'north yard', has_doubtful_tags = 1")
    assert client.get("/portal").json()["doubtful_tags"]
    client.post("/tags", json={"are_separate": True})


def request_accounts(client: httpx.Client) -> None:
    client.post("/users", json={"name": "bob", "role": "author", "most_usd": 1.5})
    (user,) = (user["id"] for user in client.get("/users").json()["users"] if user["name"] == "bob")
    client.post("/programs?name=script", content="pass")
    client.post("/owners", json={"kind": "script", "name": "script", "owner": user})
    client.get("/owners")
    client.delete("/programs?name=script")
    client.post(f"/users/{user}", json={"most_usd": None})
    client.post(f"/users/{user}/invitation")
    client.post("/token")
    for path in ("/token", f"/users/{user}/token", f"/users/{user}"):
        client.delete(path)


@pytest.mark.parametrize("body", [{}, {"success": None}, {"success": True, "extra": 1}])
def test_missing_mistyped_and_undeclared_fields_are_detected(body: dict[str, Any]) -> None:
    response = httpx.Response(200, json=body, request=httpx.Request("GET", "/v1/status/ping"))
    with pytest.raises(ValidationError):
        Contract("pool").check(response)


@pytest.mark.parametrize(
    ("paths", "message"), [({"/new": {"get": {}}}, "GET /new: declare"), ({}, "no such route")]
)
def test_generation_fails_if_routes_and_declarations_differ(
    paths: dict[str, Any], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(DOCS / "tools")
    bodies, pool = map(importlib.import_module, ("openapi_bodies", "openapi_pool"))
    with pytest.raises(SystemExit, match=message):
        bodies.add_bodies({"paths": paths}, pool)
