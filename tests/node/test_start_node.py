"""One configuration gives the same node from Python, ``run`` and ``agent``."""

from __future__ import annotations

import json
import logging
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

import edgesdk
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.config import Config, load_config, parse_config
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.runtime import Node
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for

APP = """
import edgesdk as edge

@edge.operator(version=1)
def one(frame) -> edge.Measurement:
    return edge.Measurement("one", {"n": 1})

@edge.app(deadline="30s")
def ones(camera):
    return {"n": camera.apply(one)}
"""
SOURCE = "synthetic:?fps=25"


@pytest.fixture
def app(tmp_path: Path) -> edgesdk.Application:
    (tmp_path / "app.py").write_text(APP)
    return edgesdk.load_application(f"{tmp_path}/app.py:ones")


def settings(folder: Path, more: str = "") -> Config:
    return parse_config(f'[node]\nstate = "state"\n{more}', directory=folder)


def whole_file(folder: Path, port: int) -> Path:
    Authority.create(folder / "ca", "site").add("gate", out=folder / "node.bundle")
    (folder / "node.toml").write_text(f"""
        node = {{name = "gate", state = "state"}}
        results.out = "out.jsonl"
        web.listen = "127.0.0.1:{port}"
        cluster = {{bundle = "node.bundle", listen = "127.0.0.1:{port + 1}", discovery = false}}
        serve.frigate = ["tcp://127.0.0.1:{port + 2}"]
        history.path = "history"
        cameras.door = {{uri = "{SOURCE}", place = "front", keep = "1d"}}
        cameras.yard = {{uri = "{SOURCE}", place = "back"}}
        apps.ones = {{app = "app.py:ones", where = "SELECT name FROM cameras WHERE place='front'"}}
    """)
    return folder / "node.toml"


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def started(way: str, file: Path) -> Iterator[None]:
    if way == "start_node":
        with edgesdk.start_node(file):
            yield
        return
    command = [sys.executable, "-m", "edgesdk.cli.entry", way, "--config", str(file)]
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()
        assert process.wait(PATIENCE) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "way", ["start_node", "run", pytest.param("agent", marks=pytest.mark.cold_start)]
)
def test_every_table_is_applied(way: str, app: edgesdk.Application, tmp_path: Path) -> None:
    pytest.importorskip("duckdb")
    port, out = free_port(3), tmp_path / "out.jsonl"
    with started(way, whole_file(tmp_path, port)):
        wait_for(lambda: listens(port) and out.exists() and out.read_text().count("\n") > 5)
        assert httpx.get(f"http://127.0.0.1:{port}/healthz", trust_env=False).status_code == 200
        assert listens(port + 2)
        operator = Credentials.load(tmp_path / "ca" / "operator.bundle")
        address = "127.0.0.1", port + 1
        assert request(operator, address, "status", timeout=PATIENCE)["node"] == "gate"
        assert request(operator, address, "reload", timeout=PATIENCE)["apps_added"] == []
    assert {json.loads(line)["camera"] for line in out.read_text().splitlines()} == {"door"}
    assert list((tmp_path / "history" / "door").glob("????-??-??/*/*"))
    assert not any(map(listens, range(port, port + 3)))


def test_node_warns_about_ignored_settings(app, tmp_path: Path, caplog) -> None:
    Node(config=load_config(whole_file(tmp_path, 1)))
    assert "[cluster], [serve], [web], [history], cameras.door.keep, apps.ones.where" in caplog.text


@pytest.mark.slow
def test_two_nodes_on_threads_yield_all_records_silently(app, tmp_path: Path, capfd) -> None:
    def run(name: str) -> list[int]:
        with edgesdk.start_node(settings(tmp_path / name), [app], {"c": SOURCE}, frames=5) as node:
            assert node.wait(PATIENCE)  # every record precedes the first call
            return [record["sequence"] for record in node.results()]

    before = signal.getsignal(signal.SIGTERM), list(logging.getLogger("edgesdk").handlers)
    with ThreadPoolExecutor(2) as pool:
        for found in pool.map(run, "ab"):
            assert len(found) == 5
            assert found == sorted(found)
    assert before == (signal.getsignal(signal.SIGTERM), logging.getLogger("edgesdk").handlers)
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
def test_unread_results_are_bounded(app, tmp_path: Path) -> None:
    config = settings(tmp_path, "[outbox]\nrecords = 2")
    with edgesdk.start_node(config, [app], {"c": SOURCE}, frames=6) as node:
        assert node.wait(PATIENCE)
    assert (len(list(node.results())), node.results_discarded) == (2, 4)


@pytest.mark.slow
def test_an_idle_node_is_reloaded_and_closed_from_another_thread(app, tmp_path: Path) -> None:
    with edgesdk.start_node(settings(tmp_path), [app]) as node:
        assert not node.wait(0.1)
        with pytest.raises(EdgeError, match="missing"):
            node.reload(settings(tmp_path, '[cameras.c]\nuri = "missing.mp4"'))
        assert not node.reload()
        more = f'[cameras.c]\nuri = "{SOURCE}"\n[web]\nlisten = "127.0.0.1:0"'
        assert node.reload(settings(tmp_path, more)).cameras_added == ["c"]
        assert node.url
        assert next(node.results())["camera"] == "c"
        threading.Thread(target=node.stop).start()
        assert {record["camera"] for record in node.results()} <= {"c"}
    with pytest.raises(UsageError, match="closed"):
        node.reload()


@pytest.mark.slow
def test_a_failed_start_leaves_nothing_behind(app, tmp_path: Path) -> None:
    pytest.importorskip("duckdb")
    port = free_port(3)
    file, threads = whole_file(tmp_path, port), set(threading.enumerate())
    with socket.create_server(("127.0.0.1", port)), pytest.raises(UsageError, match="listen"):
        edgesdk.start_node(file)
    remaining = set(threading.enumerate()) - threads
    wait_for(lambda: set(threading.enumerate()) <= threads, f"the end of {remaining}")
    edgesdk.start_node(file).close()


@pytest.mark.slow
def test_check_lists_every_error_and_writes_nothing(app, tmp_path: Path) -> None:
    pytest.importorskip("duckdb")
    file = whole_file(tmp_path, 1)
    assert edgesdk.check_node(file).applications == {"ones": ["door"]}
    text = file.read_text().replace("node.bundle", "ca/operator.bundle")
    text = text.replace("WHERE place", "WHERE plaice").replace(SOURCE, "gone.mp4", 1)
    file.write_text(text + 'apps.other.app = "app.py:nothing"')
    with pytest.raises(ConfigError) as refused:
        edgesdk.check_node(file)
    keys = [line.partition(":")[0] for line in str(refused.value).splitlines()]
    assert keys == ["cameras.door", "apps.ones", "apps.other", "cluster.bundle"]
    assert not {"state", "history", "out.jsonl"} & {path.name for path in tmp_path.iterdir()}


def test_check_names_downloads_without_touching_the_cache(tmp_path: Path) -> None:
    report = edgesdk.check_node(
        settings(tmp_path, 'cache = "cache"\n[serve]\nhttp = "127.0.0.1:1"')
    )
    assert report.downloads == report.models != []
    assert not list(tmp_path.iterdir())
