"""Signals from a real broker, on a node with a mock camera, and in its recordings."""

import json
import shutil
import socket
import subprocess
from contextlib import closing, suppress

import pytest
from paho.mqtt import publish

from edgesdk import start_node
from edgesdk.config import parse_config
from edgesdk.errors import ConfigError
from edgesdk.integrations import signals
from edgesdk.site.edits.entries import CameraEntry, decode_entry, encode_entry
from edgesdk.support.listen import free_port
from tests.integrations.home_assistant.mock_camera import PORCH, MockCamera
from tests.node.shop import write_shop
from tests.waiting import wait_for

APPLICATION = """
import edgesdk as edge

@edge.operator(version=1)
def is_red(phase):
    return None if phase is None else phase == "red"

@edge.app
def app(camera, *, model: str):
    phase = camera.signal("phase")
    tracks = camera.sample(fps=5).detect(model).track()
    zone = tracks.zone_count(polygon=[(0, 0), (1, 0), (1, 1), (0, 1)], when=phase.apply(is_red))
    return {"phase": phase, "at_red": zone}
"""
SIGNAL = '[cameras.door.signals.phase]\nmqtt = "{url}"\ntopic = "{topic}"\n'


class Mosquitto:
    def __init__(self):
        self.port = free_port()
        self._program = shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin")
        if self._program is None:
            pytest.skip("mosquitto is not installed")

    def start(self):
        command = [self._program, "-p", str(self.port)]
        self._process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        wait_for(self._accepts, "the broker")

    def _accepts(self):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
            return True

    def send(self, payload):
        publish.single("light", payload, qos=1, retain=True, hostname="127.0.0.1", port=self.port)

    def close(self):
        self._process.kill()
        self._process.wait()


@pytest.fixture
def broker():
    with closing(Mosquitto()) as made:
        made.start()
        yield made


@pytest.fixture
def camera():
    with closing(MockCamera()) as made:
        yield made


def write_node(folder, camera, broker, setting=""):
    (folder / "app.py").write_text(APPLICATION)
    signal = SIGNAL.format(url=f"mqtt://user:hunter2@127.0.0.1:{broker.port}", topic="light")
    file = write_shop(folder, camera, tables=f"{setting}\n{signal}")
    text = file.read_text().replace("edgesdk.programs:watch", "app.py:app")
    file.write_text(text.replace("title =", 'keep = "1d"\ntitle ='))
    return file


class Results:
    """Collects the *outputs* of a node by sequence number."""

    def __init__(self, node):
        self._records = node.results()
        self.outputs = {}

    def until(self, is_reached, count=1):
        for record in self._records:
            if record["outputs"]:
                self.outputs[record["sequence"]] = record["outputs"]
                count -= bool(is_reached(record["outputs"]))
            if not count:
                return


def problems_of(node):
    return [one.text for one in node.node.snapshot().problems() if one.kind == "signal"]


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["", 'isolation = "process"'])
def test_recordings_have_the_live_values_without_the_broker(
    tmp_path, camera, broker, setting, in_process, monkeypatch
):
    monkeypatch.setattr(signals, "_LOSS_S", 0)
    file = write_node(tmp_path, camera, broker, setting)
    with start_node(file) as node:
        live = Results(node)
        live.until(lambda outputs: outputs["phase"] is None, count=8)
        broker.send("red\n")
        live.until(lambda outputs: outputs["phase"] == "red")
        node.reload()
        camera.people = [PORCH]
        live.until(lambda outputs: outputs["at_red"]["total"] == 1)

        broker.close()
        live.until(lambda outputs: outputs["phase"] is None, count=10)
        (problem,) = wait_for(lambda: [one for one in problems_of(node) if "127.0.0.1" in one])
        assert "hunter2" not in problem

    out = tmp_path / "replay.jsonl"
    code, _, errors = in_process("run", "--config", str(file), "--from", "1h", "--out", str(out))
    assert code == 0, errors
    replayed = {one["sequence"]: one["outputs"] for one in map(json.loads, out.open())}
    phases = {n: replayed[n]["phase"] for n in live.outputs if n in replayed}
    assert set(phases.values()) == {None, "red"}
    assert phases == {n: live.outputs[n]["phase"] for n in phases}

    options = "--from", "yesterday", "--json", "--recompute"
    (counter,) = json.loads(in_process("counts", "--config", str(file), *options)[1])["counters"]
    assert counter["total"]["in"] == 1


@pytest.mark.slow
def test_an_oversize_message_is_a_problem_and_a_lost_broker_returns(
    tmp_path, camera, broker, caplog
):
    broker.send("green")
    with start_node(write_node(tmp_path, camera, broker)) as node:
        live = Results(node)
        live.until(lambda outputs: outputs["phase"] == "green")
        broker.send("x" * 1001)
        live.until(lambda outputs: outputs["phase"] is None)
        (problem,) = wait_for(lambda: problems_of(node))
        assert "has 1001 bytes, and the limit is 1000" in problem
        assert problem in caplog.text

        broker.close()
        broker.start()
        broker.send("1")
        live.until(lambda outputs: outputs["phase"] == "1")
        wait_for(lambda: not problems_of(node), "the end of the problem")


@pytest.mark.slow
def test_a_short_run_says_why_it_has_not_counted(tmp_path, camera, broker, caplog):
    broker.close()
    camera.people = [PORCH]
    with start_node(write_node(tmp_path, camera, broker)) as node:
        Results(node).until(lambda outputs: outputs["at_red"]["unknown"])
        (frames,) = node.node.snapshot().frames_of("door").values()
    assert frames.unknown_conditions == 1
    assert "camera door: the signal phase is unknown: " in caplog.text


def config_with(url="mqtt://host", topic="light"):
    return parse_config('[cameras.door]\nuri = "rtsp://a"\n' + SIGNAL.format(url=url, topic=topic))


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"url": "http://user:hunter2@host"}, "signals.phase.mqtt is .* expected mqtt://"),
        ({"topic": "light/#"}, "a topic without"),
    ],
)
def test_a_signal_that_cannot_work_is_refused(keys, error):
    with pytest.raises(ConfigError, match=error) as raised:
        config_with(**keys)
    assert "hunter2" not in str(raised.value)


def test_a_shared_camera_takes_its_signals_along():
    entry = CameraEntry(camera=config_with().cameras["door"])
    assert decode_entry({"a": encode_entry(entry)}, "a").camera.signals["phase"].topic == "light"
