"""Nodes with lists of models: where the better one runs, and what happens without it."""

import hashlib
import json
import urllib.request
from contextlib import ExitStack
from itertools import count

import pytest
import tomlkit

import edgesdk as edge
from edgesdk.cluster.pki.authority import Authority
from edgesdk.config import load_config
from edgesdk.errors import BackendError, ConfigError, ModelNotFound
from edgesdk.models import ModelRegistry
from edgesdk.node.recount.peer_model import fetch_from_peers
from edgesdk.programs import watch
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.inference_service import InferenceService
from edgesdk.runtime.models import model_lists, optional_host
from edgesdk.support.background import advance_loop_time
from edgesdk.support.listen import free_port
from tests.conftest import CELLS_CARD, SIDE, cells_model
from tests.history.corrections.yard import PERSON, image_of, mock_yolox
from tests.models.file_server import file_server
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

APPLICATION = """
import edgesdk as edge

@edge.app(deadline="10s")
def app(camera, *, model):
    return {"found": camera.detect(model, score=0.05, regions="tiles")}
"""


class Site:
    """Starts nodes in this process, each with a cache of its own."""

    def __init__(self, folder, closing):
        self.folder = folder
        self._closing = closing
        self._authority = Authority.create(folder / "operator")
        self._ports = {}
        (folder / "app.py").write_text(APPLICATION)

    def add_model(self, node, name, source=None, label="bright"):
        cache = self.folder / node
        cache.mkdir(exist_ok=True)
        keys = f'sha256 = "{hashlib.sha256(cells_model()).hexdigest()}"\n'
        if source:
            keys += f'source = "{source}"\n'
        else:
            (cache / f"{name}.onnx").write_bytes(cells_model())
        text = CELLS_CARD.format(name=name, side=SIDE).replace("bright", label)
        (cache / f"{name}.toml").write_text(text.replace("[[inputs]]", keys + "[[inputs]]"))
        ModelRegistry(cache).add(cache / f"{name}.toml")

    def config(self, node, model=None, *, is_member=True, frames="cluster", **tables):
        tables["node"] = {"name": node, "cache": node, "state": f"{node}/state", "threads": 1}
        if model:
            self.add_model(node, "cheap")
            uri = "synthetic:?width=128&height=96&fps=10"
            tables["cameras"] = {"yard": {"uri": uri, "frames": frames}}
            tables["apps"] = {"app": {"app": "app.py:app", "params": {"model": model}}}
        if is_member:
            if node not in self._ports:
                self._ports[node] = free_port()
                self._authority.add(node, out=self.folder / f"{node}.bundle")
            addresses = {name: f"127.0.0.1:{port}" for name, port in self._ports.items()}
            tables["cluster"] = {
                "bundle": f"{node}.bundle",
                "listen": addresses.pop(node),
                "seeds": list(addresses.values()),
                "discovery": False,
            }
        (self.folder / f"{node}.toml").write_text(tomlkit.dumps(tables))
        return self.folder / f"{node}.toml"

    @property
    def records(self):
        return list(map(json.loads, (self.folder / "out.jsonl").read_text().split("\n")[:-1]))

    def start(self, node, model=None, **options):
        out = self.folder / "out.jsonl" if model else None
        running = edge.start_node(
            self.config(node, model, **options), out=out, buffer_results=False
        )
        return self._closing.enter_context(running)

    def next_result_of(self, model):
        first = len(self.records)

        def results():
            records = (record for record in self.records[first:] if record["outputs"])
            return [record for record in records if record["provenance"][0]["card"] == model]

        wait_for(results, f"a result of {model}")
        return results()[0]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.delenv("EDGESDK_MODEL_MIRROR", raising=False)
    monkeypatch.setattr(model_lists, "_EARLY_INTERVAL_S", 0.1)
    monkeypatch.setattr(model_lists, "_INTERVAL_S", 0.1)
    with ExitStack() as closing:
        yield Site(tmp_path, closing)


def loaded(running):
    return sorted(model.name for model in running.node.model_manager.models.values())


def shares(running):
    return running.node.snapshot().applications["app"].cameras["yard"].models


def emulated(**times):
    return {"name": "gpu", "models": {name: {"base": base} for name, base in times.items()}}


def test_a_board_uses_a_model_that_only_its_peer_has_and_survives_that_peer(site):
    web = f"127.0.0.1:{free_port()}"
    best = f"best@{SIDE}x{SIDE}"
    board = site.start("board", [best, "cheap"], web={"listen": web})
    assert site.next_result_of("cheap")["rung"] == 1
    wait_for(lambda: "no such model" in shares(board)[0].reason)

    site.add_model("gpu", "best", label="BRIGHT")
    gpu = site.start("gpu")
    record = site.next_result_of(best)
    assert record["rung"] == 0
    assert record["model_shares"].keys() == {best, "cheap"}
    assert record["provenance"][0]["executed_on"].startswith("gpu/")
    assert {item["label"] for item in record["outputs"]["found"]["items"]} == {"bright"}

    gpu.stop()
    site.next_result_of("cheap")
    assert board.node.snapshot().ready
    site.start("gpu")
    site.next_result_of(best)
    assert loaded(board) == ["cheap"]
    assert not list((site.folder / "board").rglob("best.onnx"))
    assert {record["state"] for record in site.records} == {"ok"}

    metrics = urllib.request.urlopen(f"http://{web}/metrics").read().decode()
    assert f'edgesdk_model_frames_total{{app="app",camera="yard",model="{best}"}}' in metrics
    activity = json.load(urllib.request.urlopen(f"http://{web}/cluster/activity"))
    (camera,) = (camera for node in activity["nodes"] for camera in node["cameras"])
    assert [share["model"] for share in camera["models"]["app"]] == [best, "cheap"]


def test_a_peer_fetches_the_model_and_its_absence_does_not_fill_the_board(site, monkeypatch):
    monkeypatch.setattr(optional_host, "PEER_WAIT_S", 1000)
    site.add_model("board", "best")
    gpu = site.start("gpu", emulated=emulated(best="5ms"))
    board = site.start("board", ["best", "cheap"])
    site.next_result_of("best")
    wait_for(lambda: "best" not in board.node.model_lists.problems)
    assert gpu.node.inference.member._parts.models.loaded.answer("detect, has class bright") == []

    gpu.stop()
    site.next_result_of("cheap")
    assert board.node.snapshot().fallbacks == ()
    advance_loop_time(3601)
    wait_for(lambda: "left to a peer" in "".join(board.node.snapshot().fallbacks))
    assert "only cheap for over an hour" in board.node.snapshot().fallbacks[0]
    assert loaded(board) == ["cheap"]


def test_a_member_downloads_for_its_cpu_only_if_no_peer_may_have_the_frames(site):
    with file_server() as server:
        server.files["/best.onnx"] = cells_model()
        site.add_model("board", "best", source=f"{server.url}/best.onnx")
        board = site.start("board", ["best", "cheap"])
        wait_for(lambda: "has not been pulled" in shares(board)[0].reason)
        assert server.requests == []

        board.node.apply(load_config(site.config("board", ["best", "cheap"], frames="node")))
        wait_for(lambda: loaded(board) == ["best", "cheap"])


def test_a_failed_download_is_repeated_and_a_reload_can_remove_the_model(site):
    options = {"is_member": False, "emulated": emulated(best="300ms", cheap="1ms")}
    with file_server() as server:
        site.add_model("nvr", "best", source=f"{server.url}/best.onnx")
        nvr = site.start("nvr", ["best", "cheap"], **options)
        site.next_result_of("cheap")
        wait_for(lambda: "404" in shares(nvr)[0].reason)

        server.files["/best.onnx"] = cells_model()
        advance_loop_time(301)
        site.next_result_of("best")

    wait_for(lambda: "spare time" in shares(nvr)[0].reason)
    site.next_result_of("cheap")
    site.next_result_of("best")
    assert {record["state"] for record in site.records} == {"ok"}
    nvr.node.apply(load_config(site.config("nvr", "cheap", **options)))
    wait_for(lambda: loaded(nvr) == ["cheap"])
    assert shares(nvr) == []


def test_a_frame_stops_waiting_for_a_model_that_never_answers(site, monkeypatch):
    site.add_model("nvr", "best")
    nvr = site.start("nvr", ["best", "cheap"], is_member=False)
    unanswered = []
    monkeypatch.setattr("edgesdk.runtime.pipeline.ladders._FALLBACK_MARGIN", 0.97)
    monkeypatch.setattr("edgesdk.runtime.pipeline.ladders._MAX_FALLBACK_SHARE", 0.97)
    nvr.node.executor_pool.submit_optional = lambda request, *_: unanswered.append(request)
    wait_for(lambda: unanswered)
    site.next_result_of("cheap")

    nvr.node.report([Outcome(unanswered[0], values=[edge.Detections.empty()])])
    site.next_result_of("cheap")
    sequences = [record["sequence"] for record in site.records]
    assert sequences == sorted(set(sequences))
    assert {record["state"] for record in site.records} == {"ok"}


def test_a_mistyped_name_is_an_error_unless_a_peer_could_know_it(site):
    with pytest.raises(ModelNotFound, match="did you mean 'yolox-s'"):
        site.start("nvr", ["yolox-ss", "cheap"], is_member=False)
    with pytest.raises(ConfigError, match="yolox-ss"):
        edge.check_node(site.folder / "nvr.toml")
    report = edge.check_node(site.config("board", ["yolox-ss", "cheap"]))
    assert any("no model 'yolox-ss'" in warning for warning in report.warnings)


def test_a_peer_cannot_make_a_node_open_a_path_or_an_address(site):
    site.add_model("elsewhere", "best")
    exchange = site.start("gpu").node.model_lists.host.peers
    path = site.folder / "elsewhere/best.toml"
    with file_server() as server:
        for reference in (str(path), f"{path}@8x8@8x8", f"{server.url}/best.onnx"):
            answer = exchange.answer({"reference": reference, "name": "best"})
            assert answer.obstacle == optional_host.UNKNOWN_MODEL
        assert server.requests == []


def test_a_recount_fetches_a_model_that_only_a_peer_has(site):
    site.add_model("gpu", "best")
    site.start("gpu")
    config = load_config(site.config("board"))
    registry = ModelRegistry(site.folder / "board")
    assert not fetch_from_peers(config, registry, "best")

    wait_for(site.start("board").node.inference.member.peers)
    assert not fetch_from_peers(config, registry, "unknown")
    assert fetch_from_peers(config, registry, f"best@{SIDE}x{SIDE}")
    assert registry.resolve("best").has_files


def count_walker(folder, card_keys=""):
    """Returns the results of watch with a list, for a person who crosses a line."""
    cheap = mock_yolox(folder)
    best = folder / "best.toml"
    best.write_text(card_keys + cheap.read_text().replace("mock-yolox", "best"))
    lines = {"gate": [[0.5, 0], [0.5, 1]]}
    app = watch.with_params(model=[str(best), str(cheap)], lines=lines, fps=1000)
    return list(edge.run(app, [image_of([PERSON], n) for n in range(40)], fps=5, progress=False))


def test_a_track_continues_while_the_better_model_fails_on_some_frames(tmp_path, monkeypatch):
    submit = InferenceService.submit
    attempts = count()

    def fail_at_times(service, request):
        if request.model.name == "best" and next(attempts) % 2:
            service.report([Outcome(request, error=BackendError("mock failure"))])
        else:
            submit(service, request)

    monkeypatch.setattr(InferenceService, "submit", fail_at_times)
    results = count_walker(tmp_path)
    assert [result.models for result in results] == [("best",), ("mock-yolox",)] * 20
    assert results[-1]["objects"].fields["total"] == 1
    assert sum(len(result["gate"].fields["crossings"]) for result in results) == 1


def test_the_better_models_own_thresholds_decide(tmp_path):
    results = count_walker(tmp_path, "thresholds = { high = 1.0, start = 1.0 }\n")
    assert results[-1]["objects"].fields["total"] == 0
