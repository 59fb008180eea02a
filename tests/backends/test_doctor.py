"""`edgesdk doctor` and `edgesdk bench` on this machine, and on machines that are laid out in a
folder."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from edgesdk.fleet.profiling.bench import BenchDocument
from edgesdk.inference.host import processor
from edgesdk.models.validation.verify import VerifyResult
from edgesdk.node.diagnostics import accelerators as doctor_accelerators
from edgesdk.node.diagnostics.accelerators import check_accelerators
from edgesdk.node.diagnostics.system import check_machine
from edgesdk.support.records import Check
from edgesdk.testing import models


def named(findings: list[Check], name: str) -> Check:
    (found,) = [f for f in findings if f.name == name]
    return found


def put(path: Path, text: str = "") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.slow
def test_a_stopped_pool_gets_the_advice_to_serve_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    pool = tmp_path / "edgesdk" / "pool"
    put(pool / "node.toml", 'schema = 1\n[web]\nlisten = "127.0.0.1:1"\n')
    put(pool / "node.bundle")
    assert named(check_machine(), "pool").next_step == "edgesdk join"
    put(pool / "authority" / "ca.key")
    assert named(check_machine(), "pool").next_step == "edgesdk serve"


@pytest.mark.slow
def test_doctor_prints_one_document_of_working_components(in_process):
    code, out, errors = in_process("doctor", "--json")
    assert code == 0, errors
    document = json.loads(out)
    assert document["ready"]
    working = [b for b in document["backends"] if b["available"]]
    assert working
    assert all(backend["version"] for backend in working)
    assert "CPU" in [d["name"] for b in working for d in b["devices"]]
    findings = msgspec.convert(document["findings"], list[Check])
    assert named(findings, "frame ring").state == "ok"
    for finding in findings:
        assert finding.detail
        if finding.state == "missing" and finding.area != "accelerators":
            assert finding.next_step, finding.name


@pytest.mark.slow
def test_doctor_without_a_backend_exits_with_4_and_the_reason(in_process, monkeypatch):
    monkeypatch.setenv("EDGESDK_BACKENDS", "absent")
    code, out, _ = in_process("doctor", "--json")
    assert code == 4
    document = json.loads(out)
    assert not document["ready"]
    absent, *others = document["backends"]
    assert (absent["name"], absent["available"]) == ("absent", False)
    assert all("EDGESDK_BACKENDS" in b["detail"] for b in others)
    _, told, errors = in_process("doctor")
    assert "Models cannot run" in told
    assert "Traceback" not in errors


@pytest.mark.slow
def test_missing_shared_memory_gets_the_advice_to_mount_it(tmp_path):
    assert named(check_machine(tmp_path), "shared memory").state == "broken"
    (tmp_path / "dev/shm").mkdir(parents=True)
    assert named(check_machine(tmp_path), "shared memory").state == "ok"


def usb(root, vendor, product):
    stick = root / "sys/bus/usb/devices/2-1"
    for key, value in (("idVendor", vendor), ("idProduct", product), ("busnum", 2), ("devnum", 7)):
        put(stick / key, f"{value}\n")
    put(root / "dev/bus/usb/002/007")


@pytest.mark.parametrize(("vendor", "product"), [("1a6e", "089a"), ("18d1", "9302")])
def test_a_coral_stick_is_followed_from_its_port_to_an_inference(tmp_path, vendor, product):
    usb(tmp_path, vendor, product)
    lacking = {"coral": "libedgetpu cannot be loaded; next: install libedgetpu1-std"}
    (found,) = check_accelerators(tmp_path, lacking, {})
    assert found.detail == "USB 2-1: coral: libedgetpu cannot be loaded"
    assert found.next_step == "install libedgetpu1-std"
    aborts = {"coral": "its devices cannot be listed: SIGABRT; next: "}
    (found,) = check_accelerators(tmp_path, aborts, {"coral": []})
    assert ("SIGABRT" in found.detail, "reconnect it" in found.next_step) == (True, True)
    (found,) = check_accelerators(tmp_path, {}, {"coral": []})
    assert "does not list it" in found.detail
    (found,) = check_accelerators(tmp_path, {}, {"coral": ["usb:0"]})
    assert (found.state, found.level, "not tested" in found.detail) == ("limited", "loads", True)
    assert "edgesdk models verify" in found.next_step
    alone = VerifyResult("ssd_edgetpu.tflite", "coral", "runs", device="usb:0")
    (found,) = check_accelerators(tmp_path, {}, {"coral": ["usb:0"]}, [alone])
    assert (found.state, found.level) == ("limited", "ran")
    ran = {"device": "usb:0", "milliseconds": 7.25, "difference": 0.001}
    trial = VerifyResult("ssd_edgetpu.tflite", "coral", "agrees", **ran)
    (found,) = check_accelerators(tmp_path, {}, {"coral": ["usb:0"]}, [trial])
    assert found.detail.endswith(
        "coral:usb:0 runs ssd_edgetpu.tflite in 7.2 ms, with the same result as the CPU"
    )
    assert (found.state, found.level) == ("ok", "agrees")
    busy = VerifyResult("ssd_edgetpu.tflite", "coral", "failed", "does not open", device="usb:1")
    sticks = {"coral": ["usb:0", "usb:1"]}
    _, second = check_accelerators(tmp_path, {}, sticks, [trial, busy])
    assert (second.state, second.detail) == (
        "broken",
        "coral:usb:1: ssd_edgetpu.tflite: does not open",
    )
    (tmp_path / "dev/bus/usb/002/007").unlink()  # of a container that was given one address
    (found,) = check_accelerators(tmp_path, {}, {"coral": []})
    assert "--device /dev/bus/usb" in found.next_step


def test_a_missing_driver_or_runtime_is_reported(tmp_path):
    for number, vendor, kind in ((1, "0x8086", "0x120000"), (2, "0x1e60", "0x0b4000")):
        put(tmp_path / f"sys/bus/pci/devices/{number}/vendor", vendor)
        put(tmp_path / f"sys/bus/pci/devices/{number}/class", kind)
    put(tmp_path / "dev/h1x-0")
    put(tmp_path / "dev/nvidia0")
    put(tmp_path / "etc/nv_tegra_release", "# R36")
    put(tmp_path / "proc/device-tree/compatible", "radxa,rock-5b\0rockchip,rk3588\0")
    lacking = {"tensorrt": "no package; next: it comes with JetPack"}
    findings = list(check_accelerators(tmp_path, lacking, {"rknn": ["npu:0"]}))
    assert "no driver" in named(findings, "Intel NPU").detail
    assert "NPU driver" in named(findings, "Intel NPU").next_step
    assert "hailo does not list it" in named(findings, "Hailo").detail
    assert named(findings, "NVIDIA Jetson").next_step == "it comes with JetPack"
    assert "NVIDIA GPU" not in [finding.name for finding in findings]
    assert "no driver" in named(findings, "Rockchip NPU").detail
    for number, driver, level in ((128, "rockchip-drm", "present"), (129, "RKNPU", "loads")):
        put(tmp_path / f"dev/dri/renderD{number}")
        put(tmp_path / f"sys/drivers/{driver}/bind")
        put(tmp_path / f"sys/class/drm/renderD{number}/device/uevent")
        link = tmp_path / f"sys/class/drm/renderD{number}/device/driver"
        link.symlink_to(tmp_path / f"sys/drivers/{driver}")
        findings = list(check_accelerators(tmp_path, lacking, {"rknn": ["npu:0"]}))
        assert named(findings, "Rockchip NPU").level == level


@pytest.mark.parametrize(
    ("group", "step"), [("video", "to the group video"), ("root", "install the driver's udev rule")]
)
def test_missing_device_permissions_are_reported(tmp_path, monkeypatch, group, step):
    put(tmp_path / "dev/hailo0")
    monkeypatch.setattr("os.access", lambda path, mode: False)
    monkeypatch.setattr(doctor_accelerators, "_group", lambda node: group)
    (found,) = check_accelerators(tmp_path, {}, {"hailo": ["0"]})
    assert found.detail.endswith("no permission for /dev/hailo0")
    assert step in found.next_step


def test_a_gpu_is_found_by_its_address_whichever_runtime_lists_it(tmp_path):
    gpu = tmp_path / "sys/bus/pci/devices/0000:01:00.0"
    put(gpu / "vendor", "0x10de")
    put(gpu / "class", "0x030000")
    put(tmp_path / "dev/nvidia0")
    (found,) = check_accelerators(tmp_path, {}, {"onnxruntime": []})
    assert "pip install" in found.next_step
    places = {"0000:01:00.0": ("tensorrt", "gpu:0")}
    (found,) = check_accelerators(tmp_path, {}, {"onnxruntime": []}, places=places)
    assert (found.level, "tensorrt:gpu:0" in found.detail) == ("loads", True)


def test_another_gpus_result_is_not_credited_to_the_intel_gpu(tmp_path):
    gpu = tmp_path / "sys/bus/pci/devices/0000:00:02.0"
    put(gpu / "vendor", "0x8086")
    put(gpu / "class", "0x030000")
    put(tmp_path / "dev/dri/renderD128")
    places = {"0000:01:00.0": ("openvino", "GPU")}
    trial = VerifyResult("self-test.onnx", "openvino", "agrees", device="GPU")
    intel, _ = check_accelerators(tmp_path, {}, {"openvino": ["GPU"]}, [trial], places=places)
    assert (intel.name, intel.state) == ("Intel GPU", "limited")


@pytest.mark.parametrize(("driver", "names"), [("intel_vpu", ["Intel NPU"]), ("amdxdna", [])])
def test_an_npu_is_told_by_its_driver(tmp_path, driver, names):
    put(tmp_path / "dev/accel/accel0")
    put(tmp_path / "sys/bus/pci/drivers" / driver / "bind")
    device = tmp_path / "sys/class/accel/accel0/device"
    device.mkdir(parents=True)
    (device / "driver").symlink_to(tmp_path / "sys/bus/pci/drivers" / driver)
    assert [check.name for check in check_accelerators(tmp_path, {}, {})] == names


def test_boards_and_cameras_are_seen(tmp_path):
    put(tmp_path / "dev/video0")
    put(tmp_path / "proc/device-tree/model", "NVIDIA Jetson Orin Nano\0")
    assert named(check_machine(tmp_path), "V4L2").detail.startswith("/dev/video0")
    assert processor(tmp_path) == "NVIDIA Jetson Orin Nano"


def test_the_unrelated_pycoral_package_is_recognised(tmp_path, monkeypatch):
    info = tmp_path / "pycoral-0.2.0.dist-info"
    info.mkdir()
    summary = "Simple CLI for Allen Coral Atlas"
    (info / "METADATA").write_text(
        f"Metadata-Version: 2.1\nName: pycoral\nVersion: 0.2.0\nSummary: {summary}\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    assert "not Google's" in named(check_machine(), "pycoral").detail


def test_a_clock_without_a_battery_is_noticed():
    clock = named(check_machine(now=12.0), "clock")
    assert clock.state == "broken"
    assert "NTP" in clock.next_step


@pytest.mark.slow
def test_bench_measures_a_file_on_every_backend_that_reads_it(in_process, tmp_path):
    path = tmp_path / "cnn.onnx"
    path.write_bytes(models.onnx_cnn())
    few = ("--seconds", "0.02", "--threads", "1", "--batches", "1,2")
    code, out, errors = in_process("bench", path, "--json", *few)
    assert code == 0, errors
    document = msgspec.json.decode(out, type=BenchDocument)
    assert {(r.backend, r.batch) for r in document.models} == {
        ("openvino", 1),
        ("openvino", 2),
        ("onnxruntime", 1),
        ("onnxruntime", 2),
    }
    for row in document.models:
        assert 0 < row.p50_ms <= row.p99_ms
        assert row.rounds >= 5
        assert (row.threads, row.executed_on) == (1, "CPU")


@pytest.mark.slow
def test_bench_reports_failed_measurements_and_exits_with_4(in_process, tmp_path):
    path = tmp_path / "broken.onnx"
    path.write_bytes(models.onnx_cnn()[:500])
    code, out, _ = in_process("bench", path, "--json", "--seconds", "0.02")
    assert code == 4
    document = msgspec.json.decode(out, type=BenchDocument)
    assert not document.models
    assert {f.error for f in document.failures} == {"ModelInvalid"}


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (["--batches", "1,x"], 2, "--batches '1,x'"),
        (["--batches", "0"], 2, "1 to 256"),
        (["--precision", "quick"], 2, "exact or fast"),
        (["absent.onnx"], 3, "absent.onnx"),
        (["no-such-model"], 3, "no-such-model"),
    ],
)
def test_bench_refuses_invalid_targets_in_one_line(in_process, words, code, says):
    ended, _, errors = in_process("bench", *words)
    assert ended == code
    assert says in errors
    assert errors.count("\n") == 1
