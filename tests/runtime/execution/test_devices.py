"""Devices of one node that differ work together; one that is lost costs nobody a frame."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import CameraConfig, Config, NodeConfig
from edgesdk.core.sched import Batch, Scheduler
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.replay.configured import present_settings
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.inference import Device, discovery, register_backend
from edgesdk.inference.backend import zeros
from edgesdk.models.card import load_card
from edgesdk.runtime import Node
from edgesdk.runtime.execution.executor import Executor
from edgesdk.runtime.models import manager as model_manager
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.testing.devices import Fault, StandInBackend
from tests.waiting import PATIENCE

Records = Callable[[Path], list[dict[str, Any]]]
MS = 1_000_000
SCENE = "synthetic:?width=128&height=96&fps=50&frames={frames}&seed=3"


@pytest.fixture
def chips(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[StandInBackend, StandInBackend]]:
    monkeypatch.setattr(discovery, "_registered", {})
    made = StandInBackend("quick", 0.005), StandInBackend("slow", 0.03)
    for chip in made:
        register_backend(chip)
    yield made
    for chip in made:
        chip.fault = ""


@pytest.fixture
def detecting(cards: Any, tmp_path: Path) -> Any:
    """An application whose model has a variant for each chip."""
    card = Path(cards.cells)
    text = card.read_text().replace('backend = "onnxruntime"', 'backend = ["quick", "slow"]')
    (tmp_path / "cells.toml").write_text(text)
    (tmp_path / "cells.onnx").write_bytes(card.with_suffix(".onnx").read_bytes())

    @edge.app(deadline="2s")
    def detecting(camera: edge.Camera) -> object:
        return camera.detect(str(tmp_path / "cells.toml"))

    return detecting


@pytest.mark.slow
def test_a_file_is_worked_off_by_both_devices_and_each_result_names_its_own(
    chips: Any, detecting: Any, tmp_path: Path, records: Records
) -> None:
    out = tmp_path / "out.jsonl"
    with Node([detecting], {"cam": SCENE.format(frames=60) + "&pace=fast"}, out=out) as node:
        assert node.wait(PATIENCE)
    found = records(out)
    assert [r["state"] for r in found] == ["ok"] * 60
    made_by = [made["backend"] for r in found for made in r["provenance"]]
    assert set(made_by) == {"quick", "slow"}
    assert made_by.count("quick") > made_by.count("slow")


@pytest.mark.slow
def test_a_gpu_that_two_backends_offer_is_one_device_run_by_the_faster(
    chips: Any, detecting: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for chip in chips:
        gpu = Device("chip", "gpu", pci="0000:01:00.0")
        monkeypatch.setattr(chip, "devices", lambda gpu=gpu: [gpu])
    loader = ModelLoader()
    (found,) = loader.load(load_card(tmp_path / "cells.toml")).instances
    assert (found.runs_on, found.spec.backend) == ("GPU 0000:01:00.0", "quick")
    loader.close()


@pytest.mark.slow
def test_a_present_device_that_takes_no_model_is_reported(
    chips: Any, detecting: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    chips[1].fault = "fails"
    with Node([detecting], {"cam": SCENE.format(frames=2)}) as node:
        assert node.wait(PATIENCE)
    assert "does not run on slow:chip: slow: slow failed" in caplog.text


@pytest.mark.slow
def test_the_pool_learns_the_capacity_of_a_model_that_runs_only_on_the_second_device(
    chips: Any, detecting: Any, tmp_path: Path, wait_for: Any
) -> None:
    card = tmp_path / "only-slow.toml"
    card.write_text(
        (tmp_path / "cells.toml")
        .read_text()
        .replace('["quick", "slow"]', '"slow"')
        .replace('name = "cells"', 'name = "only-slow"')
    )
    with Node([detecting], {"cam": SCENE.format(frames=100_000)}) as node:
        node.model_manager.load_soon(load_card(card))
        assert wait_for(lambda: node.inference.box().possible.get("only-slow"), "its capacity") > 0

        def reasons() -> dict[str, str]:
            devices = node.inference.box().device_status
            return {d.name: d.unused["only-slow"] for d in devices if "only-slow" in d.unused}

        assert "no variant for this device" in wait_for(reasons, "the devices")["quick:chip"]


@pytest.mark.slow
def test_a_device_that_comes_later_is_taken_up(
    chips: Any, detecting: Any, wait_for: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    quick, slow = chips
    monkeypatch.setattr(model_manager, "SEEK_S", 0.2)
    quick.fault = "gone"
    with Node([detecting], {"cam": SCENE.format(frames=100_000)}):
        wait_for(lambda: slow.inferences > 5, "work for the only device")
        quick.fault = ""
        wait_for(lambda: quick.inferences > 10, "work for the device that came")


@pytest.mark.slow
def test_an_application_that_wants_exact_results_has_them_from_one_device(
    chips: Any, detecting: Any, tmp_path: Path, records: Records
) -> None:
    out = tmp_path / "out.jsonl"
    detecting.exact = True
    with Node([detecting], {"cam": SCENE.format(frames=30) + "&pace=fast"}, out=out) as node:
        assert node.wait(PATIENCE)
    assert {made["backend"] for r in records(out) for made in r["provenance"]} == {"quick"}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["gone", "hangs", "fails"])
def test_a_device_that_is_lost_under_load_costs_no_frame_and_comes_back_by_itself(
    chips: Any, detecting: Any, wait_for: Any, fault: Fault, caplog: pytest.LogCaptureFixture
) -> None:
    quick, slow = chips
    why: list[str] = []
    note: Callable[[dict[str, Any]], object] = lambda record: why.append(record["reason"])  # noqa: E731
    with Node([detecting], {"cam": SCENE.format(frames=100_000)}, on_result=note) as node:
        wait_for(lambda: quick.inferences > 20, "work for the quick device")
        quick.fault = fault
        wait_for(lambda: "device quick:chip is lost" in caplog.text, "that this is said")
        before = slow.inferences
        wait_for(lambda: slow.inferences > before + 5, "the other one to do its work")

        def running() -> list[str]:
            return [one.name for one in node.inference.box().device_status if one.inference_ms]

        wait_for(lambda: running() == ["slow:chip"], "the pool's status to show the loss")
        quick.fault = ""
        before = quick.inferences
        wait_for(lambda: quick.inferences > before + 5, "work for the device that is back")
    frames = node.summary().applications["detecting"].cameras["cam"].frames
    assert frames.passed == frames.ok + frames.late + frames.dropped + frames.failed
    assert frames.failed == 0, set(why)
    assert "device quick:chip recovered" in caplog.text


@pytest.mark.slow
def test_an_inference_whose_session_is_renewed_meanwhile_runs_on_the_new_one(
    chips: Any, detecting: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loader = ModelLoader()
    session: Any = loader.load(load_card(tmp_path / "cells.toml")).instances[0].session
    old, infer = session._session, session._session.infer

    def late(inputs: Any) -> Any:
        session.renew()
        old.unload()
        return infer(inputs)

    monkeypatch.setattr(old, "infer", late)
    assert session.infer(zeros(session.describe(), 1))
    loader.close()


@pytest.mark.slow
def test_the_backlog_is_divided_among_the_devices_and_not_the_watchdog(
    chips: Any, detecting: Any, tmp_path: Path
) -> None:
    loader = ModelLoader()
    model = loader.load(load_card(tmp_path / "cells.toml"))
    executor = Executor("chips", lambda outcomes: None, devices=2)
    executor.add_model(model)
    executor.start()

    now_ns = time.monotonic_ns()
    release_ns = now_ns + 60_000 * MS
    deadline_ns = release_ns + 60_000 * MS
    assert executor.reserve(model, 1, release_ns=release_ns, deadline_ns=deadline_ns, now_ns=now_ns)

    assert executor.backlog_ns(now_ns) == executor.cost_ns(model, 1) // 2
    assert executor.stop(PATIENCE)
    loader.close()


def test_a_slow_device_leaves_a_job_to_one_that_ends_it_sooner_until_jobs_are_lost() -> None:
    sched = Scheduler(devices=2)
    model = sched.add_model([10], devices=[0])
    assert sched.set_device(model, 1, [100])
    stream = sched.add_stream(sched.add_app(), model, period_ns=0, deadline_ns=1000)
    sched.submit(stream, 1, deadline_ns=1000, now_ns=0)
    assert sched.next(1, 0) is None, "device 0 is idle and ten times as quick"
    assert sched.next(0, 0).jobs == (1,)  # type: ignore[union-attr]
    sched.submit(stream, 2, deadline_ns=1001, now_ns=1)
    assert sched.next(1, 1) is None, "device 0 will be free in time"
    sched.submit(stream, 3, deadline_ns=1002, now_ns=2)
    assert sched.drops() == [(2, "queue")]
    assert sched.next(1, 2).jobs == (3,), "work is being lost"  # type: ignore[union-attr]
    assert sched.set_device(model, 0, None)
    assert not sched.set_device(model, 1, None), "it has no other device"


def test_two_devices_together_give_the_results_of_each_alone() -> None:
    alone = frames_done([10]) + frames_done([35])
    assert frames_done([10, 35]) >= 0.95 * alone


def test_a_device_that_is_back_serves_at_once_all_that_it_served_before() -> None:
    lost: Any = {"cameras": 1, "every_ms": 20, "away_ms": (2000, 6000)}
    assert frames_done([12, 60], after_ms=7000, **lost) == 150


def frames_done(
    costs_ms: list[int],
    cameras: int = 4,
    every_ms: int = 5,
    away_ms: tuple[int, int] = (-1, -1),
    after_ms: int = 0,
) -> int:
    """Frames that end within ten seconds of virtual time, but *after_ms*. Device 0 is lost and
    returns at *away_ms*."""
    sched = Scheduler(devices=len(costs_ms))
    model = sched.add_model([costs_ms[0] * MS], devices=[0])
    for device, cost in enumerate(costs_ms):
        sched.set_device(model, device, [cost * MS])
    app = sched.add_app()
    streams = [
        sched.add_stream(app, model, period_ns=0, deadline_ns=300 * MS) for _ in range(cameras)
    ]
    running: dict[int, tuple[int, Batch]] = {}
    done = 0
    for now in range(0, 10_000 * MS, MS):
        if now // MS in away_ms:
            gone = now // MS == away_ms[0]
            sched.set_device(model, 0, None if gone else [costs_ms[0] * MS])
        if now % (every_ms * MS) == 0:
            frame = now // (every_ms * MS)
            sched.submit(streams[frame % cameras], frame, deadline_ns=now + 300 * MS, now_ns=now)
        for device, cost in enumerate(costs_ms):
            ends, batch = running.get(device, (now + 1, None))
            if batch is not None and ends <= now:
                sched.done(batch.id, now, took_ns=cost * MS)
                done += len(running.pop(device)[1].jobs) * (now >= after_ms * MS)
            if device not in running:
                found = sched.next(device, now)
                if isinstance(found, Batch):
                    running[device] = now + cost * MS, found
        sched.drops()
    return done


@pytest.fixture
def remote_chip(chips: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Puts the quick chip on another machine, as a zmq server is."""
    devices = [replace(device, is_remote=True) for device in chips[0].devices()]
    monkeypatch.setattr(chips[0], "devices", lambda: devices)


@pytest.mark.slow
@pytest.mark.parametrize("backends", [("quick", "slow"), ("quick",)])
def test_a_remote_device_gets_no_frames_that_stay_on_the_node(
    remote_chip: None, detecting: Any, tmp_path: Path, records: Records, backends: Any
) -> None:
    uri = SCENE.format(frames=20) + "&pace=fast"
    cameras = {"street": CameraConfig(uri=uri), "office": CameraConfig(uri=uri, frames="node")}
    config = Config(node=NodeConfig(backends=backends), cameras=cameras)
    with Node([detecting], config=config, out=tmp_path / "out.jsonl") as node:
        assert node.wait(PATIENCE)

    used: dict[str, set[str]] = {"street": set(), "office": set()}
    for record in records(tmp_path / "out.jsonl"):
        if record["camera"] == "street" or "slow" in backends:
            assert record["state"] == "ok"
            used[record["camera"]] |= {one["backend"] for one in record["provenance"]}
        else:
            assert 'frames = "node", but only quick' in record["reason"]
    assert "quick" in used["street"]
    assert used["office"] == set(backends) - {"quick"}


@pytest.mark.slow
def test_a_replay_keeps_such_a_cameras_frames_on_the_node(
    remote_chip, detecting, tmp_path, records
):
    film = tmp_path / "film.mp4"
    with av.open(film, "w") as output:
        stream = output.add_stream("libx264", rate=10, width=128, height=96)
        for number in range(20):
            image = np.full((96, 128, 3), 10 * number, np.uint8)
            output.mux(stream.encode(av.VideoFrame.from_ndarray(image, "bgr24")))
        output.mux(stream.encode())
    cameras = {"office": CameraConfig(uri=f"{film}?pace=fast", frames="node")}
    config = Config(node=NodeConfig(state=str(tmp_path / "state")), cameras=cameras)
    forever = 1 << 62
    history = LiveHistory(tmp_path / "past", {"office": forever}, forever, 0)
    sampling = edge.app(name="sampling")(lambda camera: detecting.function(camera.sample(fps=1)))
    with Node([sampling], config=config, history=history) as node:
        assert node.wait(PATIENCE)

    archive, out = Archive(tmp_path / "past"), tmp_path / "out.jsonl"
    present = present_settings(config, archive)
    with replay_node(archive, [detecting], [], 0, forever, out=out, present=present) as node, node:
        assert node.wait(PATIENCE)
    assert [[made["backend"] for made in r["provenance"]] for r in records(out)] == [["slow"]] * 20


@pytest.mark.slow
def test_work_on_such_a_cameras_recordings_loads_no_remote_device(
    remote_chip: None, detecting: Any, tmp_path: Path
) -> None:
    with discovery.excluding_remote_devices(True):
        loader = ModelLoader()
        model = loader.load(load_card(tmp_path / "cells.toml"))
    assert [instance.spec.backend for instance in model.instances] == ["slow"]
    loader.close()
