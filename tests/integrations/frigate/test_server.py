"""Frigate gets what its zmq detector reads (frigate/detectors/plugins/zmq_ipc.py)."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnx
import pytest
import zmq
from onnx import TensorProto, helper

from edgesdk.config import Config, Duration, NodeConfig, ServeConfig
from edgesdk.errors import ModelInvalid
from edgesdk.integrations.frigate.models import FrigateModels
from edgesdk.integrations.frigate.server import FrigateServer
from edgesdk.integrations.frigate.unix_socket import restrict_socket
from edgesdk.integrations.frigate.variants import add_variant, remove_variants
from edgesdk.integrations.servers import IntegrationServers
from edgesdk.models import ModelRegistry
from edgesdk.models.card import load_card
from edgesdk.runtime import Node
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.support.listen import free_port
from tests.backends import chips
from tests.waiting import wait_for

SIDE, BOXES = 96, 189


class Client:
    """What Frigate's detector process does."""

    def __init__(self, endpoint: str) -> None:
        self._socket: Any = zmq.Context.instance().socket(zmq.REQ)
        self._socket.setsockopt(zmq.RCVTIMEO, 30_000)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.connect(endpoint)

    def ask(self, header: dict[str, Any], *frames: bytes) -> list[bytes]:
        self._socket.send_multipart([json.dumps(header).encode(), *frames])
        answer: list[bytes] = self._socket.recv_multipart()
        return answer

    def upload(self, name: str, data: bytes) -> bool:
        """Makes a handshake, and returns whether the model was confirmed."""
        (reply,) = self.ask({"model_request": True, "model_name": name})
        if not json.loads(reply)["model_available"]:
            (reply,) = self.ask({"model_data": True, "model_name": name}, data)
        return bool(json.loads(reply)["model_loaded"])

    def send_model(self, path: Path) -> None:
        assert self.upload(path.name, path.read_bytes())

    def send(self, tensor: np.ndarray[Any, Any]) -> None:
        shape = {"shape": list(tensor.shape), "dtype": tensor.dtype.name}
        header = json.dumps({**shape, "model_type": "yologeneric"}).encode()
        self._socket.send_multipart([header, tensor.tobytes()])

    def receive(self) -> Any:
        return np.frombuffer(self._socket.recv(), np.float32).reshape(20, 6)

    def detect(self, tensor: np.ndarray[Any, Any]) -> Any:
        self.send(tensor)
        return self.receive()

    def close(self) -> None:
        self._socket.close()


def yolo(label: int, producer: str = "") -> bytes:
    """Returns a YOLO that finds *label* in the middle, with the image's red level as its score."""
    found = np.zeros((1, 84, BOXES), np.float32)
    found[0, :4, 0] = [48, 48, 24, 12]
    where = np.zeros((1, 84, BOXES), np.float32)
    where[0, 4 + label, 0] = 1
    nodes = [
        helper.make_node("Slice", ["images", "from", "to", "axis"], ["red"]),
        helper.make_node("ReduceMean", ["red"], ["score"], keepdims=0),
        helper.make_node("Mul", ["where", "score"], ["scores"]),
        helper.make_node("Add", ["scores", "found"], ["output0"]),
    ]
    constants = {
        "from": np.array([0]),
        "to": np.array([1]),
        "axis": np.array([1]),
        "where": where,
        "found": found,
    }
    graph = helper.make_graph(
        nodes,
        "yolo",
        [helper.make_tensor_value_info("images", TensorProto.FLOAT, [1, 3, SIDE, SIDE])],
        [helper.make_tensor_value_info("output0", TensorProto.FLOAT, list(found.shape))],
        [onnx.numpy_helper.from_array(value, name) for name, value in constants.items()],
    )
    made = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    made.producer_name = producer
    return bytes(made.SerializeToString())


@pytest.fixture
def model(tmp_path: Path) -> Path:
    path = tmp_path / "yolo.onnx"
    path.write_bytes(yolo(2))
    return path


class Served(NamedTuple):
    endpoint: str
    servers: IntegrationServers
    node: Node

    def blind(self) -> str:
        self.servers.pool.poll()
        return self.servers.pool.view().blind


@contextmanager
def serving(folder: Path, address: str, limit_ns: int = 10**10) -> Iterator[Served]:
    """Runs a pool whose answer limit a busy machine does not reach."""
    own = NodeConfig(
        state=str(folder / "state"), cache=str(folder / "cache"), backends=("onnxruntime",)
    )
    with Node(config=Config(node=own), standing=True) as node:
        serve = ServeConfig(frigate=(address,), answer_limit=Duration(limit_ns))
        with closing(IntegrationServers(node, serve)) as servers:
            yield Served(address, servers, node)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.integrations.frigate.server._UNKNOWN_MODEL_NS", 0)
    monkeypatch.setattr("edgesdk.integrations.frigate.bindings._REVIEW_S", 0.05)


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    address = f"tcp://127.0.0.1:{free_port()}"
    with serving(tmp_path, address) as started:
        yield started


@pytest.fixture
def endpoint(served: Served) -> str:
    return served.endpoint


def red(strength: float) -> np.ndarray[Any, Any]:
    picture = np.zeros((1, 3, SIDE, SIDE), np.float32)
    picture[0, 0] = np.float32(round(255 * strength)) / np.float32(255)
    picture[0, 2] = 1.0
    return picture


@pytest.mark.slow
def test_frigate_sends_its_model_and_gets_boxes(endpoint: str, model: Path) -> None:
    client = Client(endpoint)
    client.send_model(model)
    rows = client.detect(red(0.8))  # a confirmed model answers the first request
    assert rows[0] == pytest.approx([2, 0.8, 42 / 96, 36 / 96, 54 / 96, 60 / 96], abs=0.01)
    assert not rows[1:].any()
    client.close()


def test_whatever_comes_the_answer_has_the_shape_that_frigate_reads(endpoint: str) -> None:
    client = Client(endpoint)
    nothing = bytes(480)
    assert not client.detect(red(0.8)).any()  # no model was sent yet
    assert client.ask({"shape": [1, 3, 9999999, 1], "dtype": "float32"}, b"") == [nothing]
    assert client.ask({"shape": [1, 3, 64, 64], "dtype": "O"}, b"x") == [nothing]
    assert client.ask({"shape": "?"}) == [nothing]
    header = {"shape": [1, 3, 64, 64], "dtype": "float32", "model_type": "yologeneric"}
    assert client.ask(header, b"short") == [nothing]
    client.close()


@pytest.mark.slow
def test_status_surfaces_report_clients_and_their_answers(
    served: Served, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(served.endpoint)
    assert not client.detect(red(0.8)).any()
    client.send_model(model)
    wait_for(lambda: client.detect(red(0.8))[0, 1] > 0, "the model to be loaded")
    served.servers.pool.poll()
    pool = served.servers.pool.view()
    (asked,) = pool.clients
    assert asked.name == "frigate/1"
    assert asked.answered == 1
    assert pool.nothing["no model"] == 1
    assert pool.possible > 0
    assert pool.blind == ""
    client.close()
    monkeypatch.setattr("edgesdk.integrations.detection._GONE_NS", 0)  # an hour later
    served.servers.pool.poll()
    later = served.servers.pool.view()
    assert (later.clients, later.nothing) == ((), pool.nothing)


@pytest.mark.slow
def test_damaged_models_are_refused_with_the_reason_and_not_kept(
    served: Served, model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Frigate asks for nothing after that, so that no request shows it."""
    client = Client(served.endpoint)
    for name, data in (("half.onnx", model.read_bytes()[:200]), ("coral.tflite", bytes(1000))):
        client.ask({"model_request": True, "model_name": name})
        for _ in range(2):  # it has several detectors
            (said,) = client.ask({"model_data": True, "model_name": name}, data)
            assert json.loads(said) == {"model_saved": False, "model_loaded": False}
        served.servers.pool.poll()
        blind = served.servers.pool.view().blind
        assert f"restarted: Frigate's model {name} is damaged" in blind
        assert sum(blind in message for message in caplog.messages) == 1
    assert not list((tmp_path / "cache" / "frigate").iterdir())
    client.send_model(model)
    served.servers.pool.poll()
    assert served.servers.pool.view().blind == ""
    client.close()


@pytest.mark.slow
def test_a_model_that_runs_nowhere_is_refused_with_the_cause(
    served: Served, model: Path, tmp_path: Path
) -> None:
    client = Client(served.endpoint)
    broken = onnx.load(model)
    broken.graph.node[0].op_type = "NoSuchOperator"
    assert not client.upload("broken.onnx", broken.SerializeToString())
    assert "NoSuchOperator" in served.blind()
    assert not client.detect(red(0.8)).any()
    client.close()
    again = Client(served.endpoint)
    again.send_model(model)
    wait_for(lambda: not served.blind(), "the earlier error to be cleared")
    assert served.servers.detection.problems() == []
    again.close()


def label_of(client: Client) -> int | None:
    """Returns the class that the client's model finds, or None for an empty response."""
    label, score = client.detect(red(0.8))[0, :2]
    return int(label) if score else None


@pytest.mark.slow
def test_each_detector_keeps_its_own_file_and_replaced_files_are_deleted(
    served: Served, tmp_path: Path
) -> None:
    def uploads() -> int:
        return len(list((tmp_path / "cache" / "frigate").glob("*/model.onnx")))

    first, second = Client(served.endpoint), Client(served.endpoint)
    assert first.upload("yolo.onnx", yolo(2))
    assert second.upload("yolo.onnx", yolo(16))
    assert (label_of(first), label_of(second), uploads()) == (2, 16, 2)
    assert first.upload("yolo.onnx", yolo(5))
    assert (label_of(first), label_of(second), uploads()) == (5, 16, 2)
    assert len(served.node.model_manager.models) == 2
    first.close()
    second.close()


@pytest.mark.slow
@pytest.mark.parametrize("labels", [(2,), (2, 16)])
def test_after_a_restart_a_detector_without_handshake_gets_its_model_or_none(
    labels: tuple[int, ...], tmp_path: Path
) -> None:
    address = f"ipc://{tmp_path}/socket"
    with serving(tmp_path, address):
        clients = [Client(address) for _ in labels]
        for client, label in zip(clients, labels, strict=True):
            assert client.upload(f"{label}.onnx", yolo(label))
    for client in clients:
        client.close()
    with serving(tmp_path, address) as again, closing(Client(address)) as client:
        if len(labels) == 1:
            assert wait_for(lambda: label_of(client), "the model to be loaded") == 2
        else:
            assert label_of(client) is None
            assert again.servers.detection.clients()[0].nothing == {"no model": 1}


@pytest.mark.slow
def test_a_detector_that_stays_away_after_an_outage_raises_an_alarm(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("edgesdk.integrations.frigate.outage.GRACE_S", 0)
    address = f"ipc://{tmp_path}/socket"
    with serving(tmp_path, address), closing(Client(address)) as client:
        client.send_model(model)
    with serving(tmp_path, address) as again:
        assert "restart Frigate" in wait_for(again.blind, "the alarm")
        assert again.servers.pool.view().missing == ("yolo.onnx",)
        assert "restart Frigate" in caplog.text
        with closing(Client(address)) as client:  # connected, and waiting for motion
            wait_for(lambda: not again.blind(), "a short outage to be harmless")
            # A detector that has given up still delivers its queued handshake, but no upload.
            client.ask({"model_request": True, "model_name": model.name})
            wait_for(again.blind, "the alarm")
            client.send_model(model)
            wait_for(lambda: not again.blind(), "the alarm to end")


@pytest.mark.slow
def test_a_device_that_exceeds_the_answer_limit_is_reported(tmp_path: Path, model: Path) -> None:
    address = f"ipc://{tmp_path}/socket"
    with serving(tmp_path, address, 10**6) as slow, closing(Client(address)) as client:
        client.send_model(model)
        assert "every device is too slow" in slow.blind()
        (device,) = [
            one for one in slow.servers.pool.view().boxes[0].device_status if one.inference_ms
        ]
        assert not device.in_use
        assert "--answer-limit" in device.problem


@pytest.mark.slow
def test_a_model_of_the_registry_needs_no_upload(served: Served, model: Path) -> None:
    image = {"shape": [1, 3, SIDE, SIDE], "scale": 255}
    card = {"schema": 1, "name": "mine", "task": "detect", "decode": {"kind": "yolo-v8"}}
    card |= {"inputs": [image], "variants": [{"file": model.name, "backend": "onnxruntime"}]}
    model.with_suffix(".json").write_text(json.dumps(card))
    served.node.registry.add(model.with_suffix(".json"))
    with closing(Client(served.endpoint)) as client:
        (reply,) = client.ask({"model_request": True, "model_name": "mine.edgesdk"})
        assert json.loads(reply) == {"model_available": True, "model_loaded": True}
        for side in (SIDE, 64):  # another size is resized
            rows = client.detect(np.full((1, side, side, 3), 204, np.uint8))
            assert rows[0, :3] == pytest.approx([2, 0.8, 42 / 96], abs=0.01)


@pytest.mark.slow
def test_an_added_variant_is_verified_and_makes_the_model_run(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy machine needs more than the default 30 ms to prepare the first request's card.
    monkeypatch.setattr("edgesdk.integrations.frigate.server._CARD_WAIT_S", 30)
    registry, twin = served.node.registry, tmp_path / "twin.onnx"
    with closing(Client(served.endpoint)) as client:
        assert client.upload("yolo.onnx", yolo(2))
        twin.write_bytes(yolo(16))
        with pytest.raises(ModelInvalid, match=r"was not added.*differs"):
            add_variant(registry, "yolo.onnx", twin)
        twin.write_bytes(yolo(2, producer="another exporter"))
        card, _, compared = add_variant(registry, "yolo.onnx", twin)
        assert compared
        wait_for(lambda: list(served.node.model_manager.models) == [card.digest], "the new card")
        assert label_of(client) == 2
        assert remove_variants(registry, card.name) == 1

        assert not client.upload("yolo.hef", chips.hef(b"", 3))
        assert "compiled for a Hailo accelerator" in served.blind()
        assert not add_variant(registry, "yolo.hef", twin).compared
        assert client.upload("yolo.hef", chips.hef(b"", 3))
        assert label_of(client) == 2


def test_a_model_that_cannot_be_stored_is_named_as_the_cause(
    served: Served, model: Path, tmp_path: Path
) -> None:
    (tmp_path / "cache").mkdir(exist_ok=True)
    (tmp_path / "cache" / "frigate").write_text("no folder, as on a disk that is full")
    client = Client(served.endpoint)
    (said,) = client.ask({"model_data": True, "model_name": model.name}, model.read_bytes())
    assert json.loads(said) == {"model_saved": False, "model_loaded": False}
    served.servers.pool.poll()
    assert "cannot write" in served.servers.pool.view().blind
    client.close()


@pytest.mark.slow
def test_a_detector_that_connects_anew_after_a_late_answer_keeps_its_name(
    served: Served, model: Path, tmp_path: Path
) -> None:
    service = served.servers.detection
    endpoint = f"ipc://{tmp_path}/zmq_detector"
    models = FrigateModels(ModelRegistry(tmp_path / "kept"))
    # No answer is in time here.
    server = FrigateServer(service, models, [endpoint], answer_s=1e-6)
    server.start()
    for _ in range(3):
        client = Client(endpoint)
        client.send_model(model)
        client.detect(red(0.8))
        client.close()
        wait_for(lambda: not server._clients, "the connection to close")
    assert [client.name for client in service.clients()] == ["frigate/1"]
    slow, other = Client(endpoint), Client(endpoint)
    for client in (slow, other, slow, other):  # neither has gone: each has a share of its own
        client.send_model(model)
        client.detect(red(0.8))
    assert [client.name for client in service.clients()] == ["frigate/1", "frigate/2"]
    slow.close()
    other.close()
    server.close()


@pytest.mark.slow
def test_an_expired_request_is_answered_without_processing(
    served: Served, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a machine that is busy with other things; the client has been counting all the time."""
    service, endpoint = served.servers.detection, f"ipc://{tmp_path}/zmq_detector"
    models = FrigateModels(ModelRegistry(tmp_path / "kept"))
    server = FrigateServer(service, models, [endpoint], answer_s=0.05)
    first, second = Client(endpoint), Client(endpoint)
    looked_at = []

    def detect(*picture: Any, client: str, deadline_ns: int, **terms: Any) -> None:
        looked_at.append(client)
        second.send(red(0.8))
        assert server._sockets[0].poll(5000)
        wait_for(lambda: time.monotonic_ns() > deadline_ns, "the answer to be due")

    monkeypatch.setattr(service, "detect", detect)
    server.start()
    first.send_model(model)
    assert not first.detect(red(0.8)).any()
    assert not second.receive().any()
    assert looked_at == ["frigate/1"]
    assert service.clients()[-1].nothing == {"busy": 1}
    first.close()
    second.close()
    server.close()


@pytest.mark.slow
def test_such_a_server_is_a_device_of_another_node(
    endpoint: str, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The server shares this process: it must load the model before it is declared a device.
    with closing(Client(endpoint)) as client:
        digest = hashlib.sha256(model.read_bytes()).hexdigest()
        assert client.upload(f"yolo-{digest[:12]}.onnx", model.read_bytes())
    monkeypatch.setenv("EDGESDK_DEVICES", f"zmq:{endpoint}")
    image = {"name": "images", "shape": [1, 3, SIDE, SIDE], "dtype": "float32", "scale": 255}
    variant = {"file": "yolo.onnx", "backend": "onnxruntime"}
    card = {"schema": 1, "name": "yolo", "task": "detect", "licence": "MIT", "variants": [variant]}
    card |= {"inputs": [image], "decode": {"kind": "yolo-v8"}}
    model.with_suffix(".json").write_text(json.dumps(card))
    loader = ModelLoader(backends=["zmq"])
    there = loader.load(load_card(model.with_suffix(".json")))
    assert there.runs_on == f"zmq:{endpoint}"
    picture = np.zeros((200, 100, 3), np.uint8)
    picture[..., 2] = 230
    inputs, geometries = there.encode([ImageRegion(picture, "BGR")])

    def found() -> Any:  # it answers with nothing while it loads the model
        (value,) = there.decode(there.infer(inputs), geometries, ())
        return value if len(value) else None

    cars = wait_for(found, "a car")
    assert cars.scores[0] == pytest.approx(230 / 255, abs=0.01)
    assert np.allclose(cars.boxes[0], [37.5, 87.5, 62.5, 112.5], atol=1)
    loader.close()


def connects_as(user, folder):
    """Connects from within *folder*, as a container does that has mounted it."""
    program = (
        f"import os, socket; os.setgroups([]); os.setgid({user}); os.setuid({user}); "
        "os._exit(socket.socket(socket.AF_UNIX).connect_ex('zmq_detector'))"
    )
    return subprocess.run([sys.executable, "-S", "-c", program], cwd=folder).returncode == 0


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open a socket as another user")
@pytest.mark.parametrize("has_acl", [True, False])
@pytest.mark.parametrize("mode", [0o755, 0o700])
def test_a_socket_admits_frigates_user_and_no_other(tmp_path, monkeypatch, mode, has_acl):
    def unsupported(*arguments):
        raise OSError(errno.ENOTSUP, "Operation not supported")

    folder = tmp_path / "socket"
    folder.mkdir()
    folder.chmod(mode)
    if not has_acl:
        monkeypatch.setattr(os, "setxattr", unsupported)
    for _ in range(2):  # a restart finds the folder's earlier list
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(folder / "zmq_detector"))
            listener.listen()
            restrict_socket(folder / "zmq_detector", [1000])
            assert [connects_as(user, folder) for user in (0, 1000, 1001)] == [True, True, False]
        (folder / "zmq_detector").unlink()


def test_a_socket_file_is_for_the_owner_of_its_folder_alone(tmp_path: Path) -> None:
    """Who may write there is who made it: Frigate's container, or its user."""
    folder = tmp_path / "socket"
    folder.mkdir()
    if os.geteuid() == 0:
        os.chown(folder, 1234, 1234)
    service: Any = None  # nobody asks
    models = FrigateModels(ModelRegistry(tmp_path / "cache"))
    server = FrigateServer(service, models, [f"ipc://{folder}/zmq_detector"])
    server.start()
    found = (folder / "zmq_detector").stat()
    server.close()
    assert found.st_mode & 0o777 == 0o600
    assert found.st_uid == folder.stat().st_uid
