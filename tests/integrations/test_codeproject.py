"""Clients of CodeProject.AI and DeepStack get JSON of status 200 that they can read."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cv2
import numpy as np
import pytest
from starlette.testclient import TestClient

from edgesdk.config import Config, NodeConfig, ServeConfig
from edgesdk.errors import EdgeError
from edgesdk.integrations.codeproject import make_codeproject_app
from edgesdk.integrations.detection import Answer
from edgesdk.integrations.servers import IntegrationServers
from edgesdk.models import ModelRegistry
from edgesdk.runtime import Node
from edgesdk.support.listen import free_port
from edgesdk.values import Detections
from tests.conftest import Cards
from tests.waiting import wait_for


class StandIn:
    """A stand-in for the detection service: finds one person, or what *answer* says."""

    def __init__(self, answer: Answer | None = None) -> None:
        found = Detections(
            np.array([[1.2, 2.0, 3.0, 4.0]], np.float32),
            np.array([0.9], np.float32),
            np.array([1], np.int32),
            ("person",),
        )
        self.answer = answer or Answer(found)
        self.scores: list[float] = []
        self.refused: list[str] = []
        self.no_default = ""

    def refuse(self, client: str, reason: str) -> None:
        self.refused.append(reason)

    def load(self, card: Any) -> None: ...

    def detect(
        self, card: Any, picture: Any, *, done: Callable[[Answer], None], score: float, **_: Any
    ) -> None:
        self.scores.append(score)
        threading.Thread(target=done, args=(self.answer,)).start()


def client(service: StandIn, cache: Path) -> TestClient:
    card: Any = SimpleNamespace(digest="x")
    app = make_codeproject_app(service, ModelRegistry(cache), lambda: card)  # type: ignore[arg-type]
    return TestClient(app)


def jpeg() -> bytes:
    return cv2.imencode(".jpg", np.zeros((8, 8, 3), np.uint8))[1].tobytes()


def test_an_image_gives_boxes_in_its_pixels(tmp_path: Path) -> None:
    service = StandIn()
    answer = client(service, tmp_path).post(
        "/v1/vision/detection", files={"image": jpeg()}, data={"min_confidence": "0.45"}
    )
    assert answer.status_code == 200
    document = answer.json()
    assert document["success"] is True
    box = {"x_min": 1, "y_min": 2, "x_max": 3, "y_max": 4}
    assert document["predictions"] == [{"label": "person", "confidence": 0.9, **box}]
    assert service.scores == [0.45]


@pytest.mark.parametrize("name", ["ipcam-general", "IPcam-combined", "ipcam-general-v8", "dark"])
def test_general_purpose_names_select_the_default_model(tmp_path: Path, name: str) -> None:
    asked = client(StandIn(), tmp_path)
    assert asked.post(f"/v1/vision/custom/{name}", files={"image": jpeg()}).json()["count"] == 1


@pytest.mark.parametrize("name", ["license-plate", "ipcam-animal", "delivery", "x" * 500])
def test_other_unknown_names_are_refused(tmp_path: Path, name: str) -> None:
    service = StandIn()
    answer = client(service, tmp_path).post(f"/v1/vision/custom/{name}", files={"image": jpeg()})
    assert (answer.status_code, answer.json()["success"]) == (200, False)
    assert f"no model named {name[:64]!r}" in answer.json()["error"]
    assert (service.refused, service.scores) == (["no model"], [])


def test_only_models_that_can_run_are_listed(tmp_path: Path) -> None:
    folder = shutil.copytree(Path(__file__).parents[2] / "examples/models", tmp_path / "cards")
    text = (
        'schema = 1\nname = "{}"\ntask = "detect"\nlabels = ["person"]\n[[variants]]\n'
        'file = "colour.onnx"\nbackend = "{}"\n[[inputs]]\nshape = [1, 3, {side}, {side}]\n'
        '[decode]\nkind = "yolo-v8"\n'
    )
    for name, backend, side in ("Plates", "onnxruntime", 64), ("no-runtime", "absent", 96):
        (folder / f"{name}.toml").write_text(text.format(name.lower(), backend, side=side))
        ModelRegistry(tmp_path).add(folder / f"{name}.toml")
    asked = client(StandIn(Answer(None, "failed", "the model failed")), tmp_path)
    assert asked.post("/v1/vision/custom/list").json()["models"] == ["plates"]
    answer = asked.post("/v1/vision/custom/Plates", files={"image": jpeg()}).json()
    assert answer["error"] == "the model failed"
    assert asked.post("/v1/vision/custom/list").json()["models"] == []


@pytest.mark.parametrize(
    ("suffix", "channels", "options"),
    [
        (".png", 3, []),
        (".bmp", 3, []),
        (".webp", 3, [cv2.IMWRITE_WEBP_QUALITY, 80]),
        (".webp", 4, [cv2.IMWRITE_WEBP_QUALITY, 80]),
        (".webp", 3, []),
    ],
    ids=["PNG", "BMP", "lossy WebP", "extended WebP", "lossless WebP"],
)
def test_image_formats_are_measured_before_they_are_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str, channels: int, options: list[int]
) -> None:
    image = cv2.imencode(suffix, np.full((30, 70, channels), 99, np.uint8), options)[1].tobytes()
    service = StandIn()

    def ask(data: bytes) -> Any:
        form = {"files": {"image": data}, "data": {"min_confidence": "0,45"}}
        return client(service, tmp_path).post("/v1/vision/detection", **form).json()

    assert (ask(image)["count"], service.scores) == (1, [0.45])
    assert "cannot be decoded" in ask(image[:31])["error"]
    monkeypatch.setattr("edgesdk.integrations.codeproject._MAX_PIXELS", 2099)
    assert "70 x 30 pixels" in ask(image)["error"]


def test_on_loopback_foreign_host_names_are_refused(tmp_path: Path) -> None:
    service: Any = StandIn()
    app = make_codeproject_app(service, ModelRegistry(tmp_path), Any, loopback="127.0.0.2")

    def status(host: str) -> int:
        return TestClient(app).get("/v1/status/ping", headers={"host": host}).status_code

    hosts = ("localhost:32168", "127.0.0.2:32168", "rebound.example:32168")
    assert list(map(status, hosts)) == [200, 200, 421]


def test_a_failure_is_reported_with_status_200(tmp_path: Path) -> None:
    late = client(StandIn(Answer(None, "busy", "no box had time for it")), tmp_path)
    for files in ({"image": jpeg()}, {"image": b"no picture"}, {"other": b""}):
        answer = late.post("/v1/vision/detection", files=files)
        assert answer.status_code == 200
        assert answer.json()["success"] is False
        assert answer.json()["predictions"] == []


def test_zoneminder_gets_boxes_or_why_there_are_none(tmp_path: Path) -> None:
    """As ``GatewayClient`` of pyzm 2.5 asks and reads."""
    asked, frame = client(StandIn(), tmp_path), {"image": jpeg()}
    answer = asked.post("/infer", files=frame, data={"type": "object", "name": "yolo11s"}).json()
    person = {"label": "person", "confidence": pytest.approx(0.9), "box": [1, 2, 3, 4]}
    assert answer == {"detections": [person], "error": None}
    for data, files in (({"type": "face"}, frame), ({"type": "object", "url": "http://zm"}, None)):
        answer = asked.post("/infer", files=files, data=data).json()
        assert answer["detections"] == []
        assert answer["error"].startswith("edgesdk")


def test_a_partial_upload_times_out(tmp_path: Path) -> None:
    """Or some clients that have died keep all others out."""
    kind = (b"content-type", b"multipart/form-data; boundary=x")
    begun = {"type": "http.request", "body": b"--x\r\n", "more_body": True}
    post = {"type": "http", "method": "POST", "path": "/v1/vision/detection", "query_string": b""}

    async def ask(headers: list[tuple[bytes, bytes]], *then: dict[str, Any]) -> bytes:
        came, said = iter([begun, *then]), []

        async def receive() -> dict[str, Any]:
            return next(came, None) or await asyncio.Future()

        async def send(message: dict[str, Any]) -> None:
            said.append(message.get("body", b""))

        app = make_codeproject_app(StandIn(), ModelRegistry(tmp_path), Any, deadline_s=0.01)  # type: ignore[arg-type]
        await app({**post, "headers": headers}, receive, send)  # type: ignore[arg-type]
        return b"".join(said)

    assert b"timed out while receiving" in asyncio.run(ask([kind]))
    assert b'"success":false' in asyncio.run(ask([kind], {"type": "http.disconnect"}))
    damaged = [(kind[0], b"multipart/form-data")]
    assert b'"success":false' in asyncio.run(ask(damaged, {"type": "http.request"}))


def test_the_calls_at_start_are_known(tmp_path: Path) -> None:
    asked = client(StandIn(), tmp_path)
    assert asked.get("/v1/status/updateavailable").json()["updateAvailable"] is False
    assert asked.post("/v1/vision/custom/list").json()["success"] is True
    assert asked.post("/v1/vision/face").json()["success"] is False


@pytest.mark.slow
def test_the_default_model_is_loaded_before_the_first_request(tmp_path: Path, cards: Cards) -> None:
    address = f"127.0.0.1:{free_port()}"
    folders = NodeConfig(state=str(tmp_path / "state"), cache=str(tmp_path / "cache"))
    with Node(config=Config(node=folders), standing=True) as node:
        servers = IntegrationServers(node, ServeConfig(http=address, model=cards.cells))
        wait_for(lambda: node.model_manager.models, "the model to be loaded")
        servers.close()


def test_errors_are_no_exceptions_of_the_server(tmp_path: Path) -> None:
    def fail() -> Any:
        raise EdgeError("the model is still being fetched")

    service: Any = StandIn()
    app = make_codeproject_app(service, ModelRegistry(tmp_path), fail)
    answer = TestClient(app).post("/v1/vision/detection", files={"image": jpeg()})
    assert answer.json()["error"] == "the model is still being fetched"
    service.no_default = "there is no model 'personn'"
    TestClient(app).post("/v1/vision/detection", files={"image": jpeg()})
    assert service.refused == ["loading", "failed"]
