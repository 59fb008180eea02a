"""A server of Frigate's protocol as a device: what it answers, and what it fails to answer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from edgesdk.backends import zmq as backends_zmq

from edgesdk.errors import DeviceLost, InferFailed, ModelUnsupported
from edgesdk.inference import ModelFile, open_session
from edgesdk.inference.session import samples
from edgesdk.support.listen import free_port
from tests.backends.detection_server import CARD, DetectionServer, models


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[DetectionServer]:
    made = DetectionServer(f"tcp://127.0.0.1:{free_port()}")
    monkeypatch.setenv("EDGESDK_DEVICES", f"zmq:{made.address}")
    yield made
    made.close()


def test_a_server_that_misbehaves_costs_one_inference_and_no_later_one_gets_its_answer(
    server: DetectionServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backends_zmq, "_INFERENCE_TIMEOUT_S", 0.2)
    known = models(tmp_path)
    session = open_session(backends_zmq.backend(), known.file(known.cnn))
    (inputs,) = samples(session.describe().inputs, 1)
    server.fault = "silent"
    with pytest.raises(DeviceLost, match="did not respond within"):
        session.infer(inputs)
    server.fault = "ill-formed"
    with pytest.raises(InferFailed, match="7 bytes instead of 20 rows"):
        session.infer(inputs)
    for server.fault in ("nonsense", "no class", "corners swapped"):
        with pytest.raises(InferFailed, match="rows that are not valid boxes"):
            session.infer(inputs)
    server.fault = ""
    assert session.infer(inputs)["count"] == 1
    session.unload()


def test_a_server_that_restarted_gets_the_model_again(
    server: DetectionServer, tmp_path: Path
) -> None:
    known = models(tmp_path)
    open_session(backends_zmq.backend(), known.file(known.cnn)).unload()
    server.close()
    server.__init__(server.address)  # type: ignore[misc]
    session = open_session(backends_zmq.backend(), known.file(known.cnn))
    assert session.describe().device == server.address
    session.unload()


def test_an_unnamed_input_keeps_the_dtype_of_its_card(
    server: DetectionServer, tmp_path: Path
) -> None:
    known = models(tmp_path)
    named = known.file(known.cnn)
    (shape,) = named.inputs.values()
    unnamed = replace(named, inputs={"": shape}, dtypes={"": "uint8"})

    session = open_session(backends_zmq.backend(), unnamed)

    assert session.describe().inputs[0].dtype == "uint8"
    session.unload()


def test_a_model_that_the_protocol_has_no_word_for_is_refused(
    server: DetectionServer, tmp_path: Path
) -> None:
    known = models(tmp_path)
    model = ModelFile.of(known.cnn, **{**CARD, "decode": "classify"})
    with pytest.raises(ModelUnsupported, match="not support models of kind 'classify'"):
        open_session(backends_zmq.backend(), model)


def test_only_a_server_beyond_loopback_is_remote(monkeypatch: pytest.MonkeyPatch) -> None:
    here = ["tcp://127.0.0.1:5555", "tcp://localhost:5555", "tcp://[::1]:5555", "ipc:///run/a"]
    elsewhere = ["tcp://mac.invalid:5555", "tcp://192.0.2.1:5555"]
    monkeypatch.setenv("EDGESDK_DEVICES", ",".join(f"zmq:{one}" for one in here + elsewhere))
    devices = backends_zmq.backend().devices()  # which connects to none
    assert [device.name for device in devices if device.is_remote] == elsewhere
