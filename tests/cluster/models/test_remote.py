"""Nodes that leave a model to their peers, and requirements that adopt a peer's loaded model."""

from __future__ import annotations

import hashlib
import json
import shutil
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import pytest

import edgesdk as edge
from edgesdk.cluster.diagnosis import diagnose
from edgesdk.cluster.models import loaded
from edgesdk.cluster.pki.authority import Authority
from edgesdk.deployment.health import state_of, watch_first_frames
from edgesdk.errors import BackendUnavailable, DigestMismatch, EdgeError, ModelError
from edgesdk.models import ModelRegistry, registry
from edgesdk.node.running import RunningNode
from edgesdk.support.listen import free_port
from tests.conftest import Cards
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

APPLICATION = """
import edgesdk as edge

@edge.app(deadline="5s"{options})
def app(camera):
    return {{"value": {expression}}}
"""
REQUIREMENT = "detect, has class bright"
NO_PEER = "no peer runs model 'cells'"


class Site:
    """Starts nodes in this process. Each has a folder, a cache and copies of the cards."""

    def __init__(self, folder: Path, cards: Cards, closing: ExitStack) -> None:
        self.folder, self._closing = folder, closing
        self.models = Path(cards.cells).parent
        self.authority = Authority.create(folder / "operator")
        self.ports: dict[str, int] = {}

    def card(self, node: str, model: str = "cells", *, file: bool = True, keys: str = "") -> str:
        """Copies a card, with its sha256 and further *keys*, and returns its path."""
        (self.folder / node).mkdir(exist_ok=True)
        weights, card = self.models / f"{model}.onnx", self.folder / node / f"{model}.toml"
        keys += f'\nsha256 = "{hashlib.sha256(weights.read_bytes()).hexdigest()}"\n'
        text = (self.models / card.name).read_text()
        card.write_text(text.replace("[[variants]]\n", f"[[variants]]\n{keys}"))
        if file:
            shutil.copy(weights, card.parent)
        return str(card)

    def registry(self, node: str) -> ModelRegistry:
        return ModelRegistry(self.folder / node / "cache")

    def configure(
        self,
        name: str,
        expression: str = "",
        *,
        runtime: bool = True,
        cluster: bool = True,
        camera: str = "",
        options: str = "",
    ) -> Path:
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        if name not in self.ports:
            self.authority.add(name, out=folder / "node.bundle")
            self.ports[name] = free_port()
        text = f'[node]\nname = "{name}"\nthreads = 1\nstate = "state"\ncache = "cache"\n'
        text += f'backends = ["{"onnxruntime" if runtime else "coral"}"]\n'
        text += '[web]\nmonitoring = "127.0.0.1:0"\n'
        if cluster:
            seeds = [f"127.0.0.1:{port}" for other, port in self.ports.items() if other != name]
            text += f'[cluster]\nbundle = "node.bundle"\nlisten = "127.0.0.1:{self.ports[name]}"\n'
            text += f"discovery = false\nseeds = {json.dumps(seeds)}\n"
        if expression:
            (folder / "app.py").write_text(
                APPLICATION.format(expression=expression, options=options)
            )
            text += f'[cameras.door]\nuri = "synthetic:?width=160&height=120&fps=5"\n{camera}\n'
            text += '[apps.app]\napp = "app.py:app"\n'
        (folder / "node.toml").write_text(text)
        return folder / "node.toml"

    def start(self, name: str, expression: str = "", **options: Any) -> RunningNode:
        config = self.configure(name, expression, **options)
        return self._closing.enter_context(edge.start_node(config, out=config.with_name("out")))

    def wait_for_record(self, name: str, state: str) -> dict[str, Any]:
        """Returns the first record in *state* that the node writes from now on."""

        def records() -> list[dict[str, Any]]:
            lines = (self.folder / name / "out").read_text().split("\n")[:-1]
            return [json.loads(line) for line in lines]

        start = len(records())
        wait_for(lambda: any(r["state"] == state for r in records()[start:]), f"a frame is {state}")
        return next(record for record in records()[start:] if record["state"] == state)

    def weights(self, name: str) -> list[Path]:
        return list((self.folder / name).rglob("*.onnx"))


@pytest.fixture
def site(tmp_path: Path, cards: Cards) -> Iterator[Site]:
    with ExitStack() as closing:
        yield Site(tmp_path, cards, closing)


def publish(site: Site, monkeypatch: pytest.MonkeyPatch, model: str) -> None:
    """Replaces the catalogue with *model*, which a local mirror provides."""
    site.card("catalogue", model, file=False, keys=f'source = "https://x.invalid/{model}.onnx"')
    monkeypatch.setattr(registry, "CATALOGUE", site.folder / "catalogue")
    monkeypatch.setenv("EDGESDK_MODEL_MIRROR", str(site.models))


def detect(model: str) -> str:
    return f"camera.detect({model!r}, score=0.01)"


def readiness(node: RunningNode) -> tuple[int, str]:
    try:
        response = urllib.request.urlopen(urljoin(node.monitoring_url or "", "/readyz"))
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, " ".join(json.load(response)["not_ready"])


def test_a_node_is_ready_only_while_a_peer_runs_its_model(site: Site) -> None:
    camera = site.start("camera", detect(site.card("camera", file=False)), runtime=False)
    report = diagnose(
        site.authority.operator_bundle, [("127.0.0.1", site.ports["camera"])], discovery_seconds=0
    )
    assert any(NO_PEER in check.detail for check in report.peers[0].checks)
    assert not report.ready
    member: Any = camera.node.inference.member
    for _ in range(2):  # the peer starts later, and restarts
        wait_for(lambda: readiness(camera)[0] == 503, "the node is not ready")
        assert NO_PEER in readiness(camera)[1]
        assert NO_PEER in member.status().warnings[0]
        record = site.wait_for_record("camera", "failed")
        assert NO_PEER in record["reason"]
        assert record["outputs"] is None
        with site.start("server", detect(site.card("server"))):
            assert site.wait_for_record("camera", "ok")["outputs"]["value"]
            assert readiness(camera) == (200, "")
    assert not site.weights("camera")


def test_an_empty_peer_fetches_the_models_of_a_reloaded_application(site: Site) -> None:
    camera = site.start("camera", runtime=False)
    assert readiness(camera) == (200, "")
    crops = f"{detect(site.card('camera'))}.classify({site.card('camera', 'colours')!r})"
    camera.reload(site.configure("camera", crops, runtime=False))
    assert readiness(camera)[0] == 503

    # A deployment's trial does not blame the application.
    assert not watch_first_frames(camera.node, "app", 0.5, threading.Event())
    site.wait_for_record("camera", "failed")
    assert state_of(camera.node, "app")[0] == "waiting"

    site.start("server")
    assert site.wait_for_record("camera", "ok")["outputs"]["value"]


def test_the_peer_downloads_a_published_model_in_place_of_the_node(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(site, monkeypatch, "cells")
    site.start("server")
    assert not edge.check_node(site.configure("camera", detect("cells"), runtime=False)).downloads
    site.start("camera", detect("cells"), runtime=False)
    site.wait_for_record("camera", "ok")
    assert not site.weights("camera")


def test_a_peer_at_another_site_does_not_make_a_node_ready(site: Site) -> None:
    site.start("server", detect(site.card("server")))
    card = site.card("camera")
    config = site.configure("camera", detect(card), runtime=False, camera='frames = "site"')
    config.write_text(config.read_text().replace("[cluster]", '[cluster]\nsite = "yard"'))
    with edge.start_node(config) as camera:
        member: Any = camera.node.inference.member
        wait_for(lambda: any(p.keys for p in member.peer_records()[0].values()), "they meet")
        assert f"{NO_PEER} at this site" in readiness(camera)[1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cluster": False}, "no backend runs model 'cells'"),
        ({"camera": 'frames = "node"'}, 'camera door has frames = "node"'),
        ({"options": ", exact=True"}, "exact=True"),
    ],
)
def test_a_model_that_cannot_be_offloaded_needs_a_runtime(
    site: Site, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(BackendUnavailable, match=message):
        site.start("camera", detect(site.card("camera")), runtime=False, **options)


def test_a_broken_or_unidentified_model_is_an_error(site: Site, cards: Cards) -> None:
    card = site.card("camera")
    (weights,) = site.weights("camera")
    weights.write_bytes(b"damaged")
    with pytest.raises(DigestMismatch):
        site.start("camera", detect(card), runtime=False)
    shutil.copy(cards.cells, card)  # it has no sha256
    with pytest.raises(ModelError):
        site.start("camera", detect(card))
    weights.unlink()
    with pytest.raises(EdgeError, match="give its variant a sha256"):
        site.start("camera", detect(card), runtime=False)


@pytest.mark.parametrize("runtime", [True, False])
def test_a_requirement_takes_the_model_of_a_peer_and_keeps_it(
    site: Site, cards: Cards, monkeypatch: pytest.MonkeyPatch, runtime: bool
) -> None:
    monkeypatch.setattr(loaded, "_DISCOVERY_S", 30.0)
    publish(site, monkeypatch, "large-cells")
    with (
        site.start("server", detect(cards.cells)),
        site.start("camera", detect(REQUIREMENT), runtime=runtime),
    ):
        site.wait_for_record("camera", "ok")
    assert [file.name for file in site.weights("camera")] == ["cells.onnx"] * runtime
    assert site.registry("camera").choices() == {REQUIREMENT: "cells"}

    site.start("server", detect("large-cells"))
    camera = site.start("camera", detect(REQUIREMENT), runtime=runtime)
    assert [card.name for card in camera.node.model_cards()] == ["cells"]


def test_a_requirement_that_only_a_peer_can_meet_is_resolved(
    site: Site, cards: Cards, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loaded, "_DISCOVERY_S", 30.0)
    site.start("server", detect(cards.cells))
    site.start("camera", detect(REQUIREMENT), runtime=False)
    site.wait_for_record("camera", "ok")


def test_a_requirement_is_downloaded_if_no_peer_meets_it(
    site: Site, cards: Cards, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loaded, "_DISCOVERY_S", 0.5)
    publish(site, monkeypatch, "large-cells")
    site.start("server", f"camera.classify({cards.colours!r})")
    site.start("camera", detect(REQUIREMENT))
    assert site.registry("camera").choices() == {REQUIREMENT: "large-cells"}
    assert site.weights("camera")
