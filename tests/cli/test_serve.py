"""The configuration and checks of ``edgesdk serve`` and ``join``, and a real run of ``serve``."""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Callable
from pathlib import Path

import cv2
import httpx
import numpy as np
import pytest

from edgesdk.cli import serve
from edgesdk.cli.serve import join_command
from edgesdk.cluster.enrolment.join import JoinToken
from edgesdk.config import load_config
from edgesdk.errors import EdgeError
from edgesdk.integrations.pool import local_node
from edgesdk.integrations.pool.setup import write_config
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for


@pytest.mark.slow
def test_settings_of_the_owner_stay_and_count_more(tmp_path: Path) -> None:
    ours = {"http": "127.0.0.1:32168", "frigate": ["tcp://127.0.0.1:5555"]}
    write_config(tmp_path, serve=ours)
    file = tmp_path / "node.toml"
    with file.open("a") as end:
        end.write('[serve]\nhttp = "127.0.0.1:99"  # mine\n# UI\n[web]\nlisten = "127.0.0.1:98"\n')
    for endpoint in ("tcp://127.0.0.1:1", "tcp://127.0.0.1:2"):
        write_config(tmp_path, serve=ours | {"frigate": [endpoint]})
        config = load_config(file)
        assert config.serve is not None
        assert config.serve.frigate == (endpoint,)
        assert (config.serve.http, config.web.listen) == ("127.0.0.1:99", "127.0.0.1:98")
    assert "# mine" in file.read_text()
    assert "# UI\n[web]" in file.read_text()


def test_a_port_in_use_costs_no_token_and_the_advice_selects_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file = tmp_path / "edgesdk" / "pool" / "node.toml"
    file.parent.mkdir(parents=True)
    with socket.create_server(("0.0.0.0", 0)) as other:
        port = other.getsockname()[1]
        # Nobody listens on port 98 either: the page of another edgesdk is not asked.
        ours = {"web": {"listen": "127.0.0.1:98"}, "cluster": {"listen": f"0.0.0.0:{port}"}}

        def refusal() -> str:
            with pytest.raises(EdgeError) as refused:
                join_command(str(JoinToken("127.0.0.1", 1, bytes(10), bytes(10))))
            return str(refused.value)

        write_config(file.parent, **ours)
        told = refusal()
        assert f"another program is using TCP port {port}" in told
        pasted = re.search(r"printf '(.*)' >> (.*)", told)
        assert pasted is not None
        assert pasted[2] == str(file)
        with file.open("a") as end:
            end.write(pasted[1].replace("\\n", "\n").replace(str(port + 10), str(port)))
        # Beside the table that this wrote itself it counts; a second one would be a mistake.
        assert f"in [cluster] of {file}" in refusal()
        with file.open("a") as end:
            end.write("[cluster]\n")
        assert f"{len(file.read_text().splitlines())}: [cluster] is defined twice" in refusal()


def test_model_and_tiles_are_checked_and_reach_the_configuration(
    in_process: Callable[..., tuple[int, str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Path] = []
    monkeypatch.setattr(serve, "run_agent", lambda file, **options: started.append(file))
    monkeypatch.setattr(serve, "check_port", lambda **options: None)
    monkeypatch.setattr(local_node, "_runs_already", lambda: False)
    assert "expected a detector" in in_process("serve", "--model", "text-angle")[2]
    assert "did you mean 'yolox-s'" in in_process("serve", "--model", "yoloxs")[2]
    assert in_process("serve", "--model", "yolox-s", "--tiles")[0] == 0
    (file,) = started
    served = load_config(file).serve
    assert served is not None
    assert (served.model, served.tiles) == ("yolox-s", True)


def test_options_that_the_users_file_overrides_are_named(in_process, monkeypatch) -> None:
    started = []
    monkeypatch.setattr(serve, "run_agent", lambda file, **options: started.append(file))
    monkeypatch.setattr(serve, "check_port", lambda **options: None)
    monkeypatch.setattr(local_node, "_runs_already", lambda: False)
    options = ["--model", "yolox-s", "--tiles", "--answer-limit", "300ms"]
    options += ["--detector-server", "mac.local", "--frigate-user", "1234"]
    assert "is ignored" not in in_process("serve", *options)[2]

    with started[0].open("a") as file:
        file.write('[serve]\nmodel = "yolox-nano"\ntiles = false\nanswer_limit = "200ms"\n')
        file.write("frigate_users = [99]\n[node]\ndevices = []\n")
    code, _, errors = in_process("serve", *options)
    assert code == 0
    assert re.findall(r"warning: (--\S+) is ignored", errors) == [
        option for option in options if option.startswith("--")
    ]


def test_frigates_timeout_and_detector_servers_reach_the_configuration(
    in_process: Callable[..., tuple[int, str, str]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    started: list[Path] = []
    monkeypatch.setattr(serve, "run_agent", lambda file, **options: started.append(file))
    monkeypatch.setattr(serve, "check_port", lambda **options: None)
    monkeypatch.setattr(local_node, "_runs_already", lambda: False)
    file = tmp_path / "config.yml"
    file.write_text("detectors: {pool: {type: zmq, request_timeout_ms: 500}}")
    assert "tcp://HOST:PORT" in in_process("serve", "--detector-server", "http://mac")[2]
    assert "pool itself" in in_process("serve", "--detector-server", "localhost")[2]
    options = ("--frigate-config", str(file), "--detector-server", "mac.local")
    assert in_process("serve", *options)[0] == 0
    config = load_config(started[0])
    assert config.serve is not None
    assert config.serve.answer_limit == 485_000_000
    assert config.node.devices == ("zmq:tcp://mac.local:5555",)
    shown = in_process("serve", *options, "--print-only", "--answer-limit", "785ms")[1]
    assert "request_timeout_ms: 800" in shown
    assert len(started) == 1


@pytest.mark.cold_start
def test_serve_answers_an_nvr_and_ends_on_sigterm(edgesdk, cards, tmp_path: Path) -> None:
    web, peers, http, frigate = (f"127.0.0.1:{free_port()}" for _ in range(4))
    file = tmp_path / "state" / "edgesdk" / "pool" / "node.toml"
    file.parent.mkdir(parents=True)
    file.write_text(f'[web]\nlisten = "{web}"\n[cluster]\nlisten = "{peers}"\ndiscovery = false\n')
    process = edgesdk(
        "serve", "--model", cards.cells, "--http", http, "--frigate", f"tcp://{frigate}"
    )
    image = np.zeros((64, 64, 3), np.uint8)
    image[:16, 48:] = 255
    files = {"image": cv2.imencode(".png", image)[1].tobytes()}

    def detect():
        assert process.poll() is None, process.communicate()[1]
        with contextlib.suppress(httpx.TransportError):
            url = f"http://{http}/v1/vision/detection"
            return httpx.post(url, files=files, trust_env=False).json().get("predictions")
        return None

    (prediction,) = wait_for(detect, "serve answers with a detection", every=0.2)
    assert prediction["label"] == "bright"
    assert [prediction[key] for key in ("x_min", "y_min", "x_max", "y_max")] == [48, 0, 64, 16]
    # The servers answer before the instructions are printed.
    assert any("edgesdk join" in line for line in process.stdout)
    process.terminate()
    errors = process.communicate(timeout=PATIENCE)[1]
    assert process.returncode == 0, errors
