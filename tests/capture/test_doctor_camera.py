"""``edgesdk doctor URI``: the step in which the way to a camera ends, and what to try."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from edgesdk.capture import onvif
from edgesdk.cli.doctor import examine_camera
from edgesdk.node.diagnostics.camera import CameraDoctorDocument
from edgesdk.node.diagnostics.vendors import VendorPaths

from .conftest import Server
from .onvif_camera import onvif_camera
from .test_odd_cameras import camera


def examine(uri: str, capsys: pytest.CaptureFixture[str]) -> CameraDoctorDocument:
    code = 0
    try:
        examine_camera(uri, as_json=True)
    except Exception as end:
        code = end.exit_code  # type: ignore[attr-defined]  # typer.Exit
    out = capsys.readouterr().out
    assert "s3cret" not in out
    assert "admin" not in out
    document = msgspec.json.decode(out, type=CameraDoctorDocument)
    assert code == (0 if document.ready else 5)
    return document


def states(document: CameraDoctorDocument) -> dict[str, str]:
    return {step.name: step.state for step in document.steps}


@pytest.fixture(autouse=True)
def no_onvif(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of this machine's own servers none is asked."""
    monkeypatch.setattr(onvif.ask_onvif, "__kwdefaults__", {"timeout": 2.0, "ports": ()})
    monkeypatch.setattr("edgesdk.node.diagnostics.camera.open_ports", lambda host, ports: [])


@pytest.mark.slow
def test_a_working_camera_is_reported_as_working(
    lasting_server: Server, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.node.diagnostics.camera.WATCH_SECONDS", 0.3)
    found = examine(f"http://admin:s3cret@127.0.0.1:{lasting_server.port}/stream", capsys)
    assert found.ready
    assert states(found) == dict.fromkeys(("connection", "login", "stream", "pictures"), "ok")


@pytest.mark.slow
def test_each_failure_has_its_step(
    camera_server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    place = f"127.0.0.1:{camera_server.port}"
    assert states(examine("rtsp://admin:s3cret@no-such-host.invalid/", capsys)) == {
        "name": "broken"
    }
    closed = examine(f"rtsp://admin:s3cret@{place}/live", capsys)
    assert states(closed) == {"connection": "broken", "onvif": "missing"}
    assert "enable RTSP" in closed.steps[0].next_step
    camera_server.start("--user", "admin", "--password", "another")
    wrong = examine(f"http://admin:s3cret@{place}/stream", capsys)
    assert states(wrong) == {"connection": "ok", "login": "broken"}


@pytest.mark.slow
def test_where_the_path_is_wrong_the_addresses_of_known_makes_are_tried(
    rtsp: Server,
    videos: dict[str, Path],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shutil.copy(videos["h264"], tmp_path / "main.mp4")
    known = {"Known": VendorPaths("/main.mp4"), "Other": VendorPaths("/none.mp4")}
    monkeypatch.setattr("edgesdk.node.diagnostics.vendors.PATHS", {"rtsp": known})
    rtsp.start()
    found = examine(f"rtsp://admin:s3cret@127.0.0.1:{rtsp.port}/wrong.mp4", capsys)
    assert states(found)["stream"] == "broken"
    assert found.working == [f"rtsp://127.0.0.1:{rtsp.port}/main.mp4"]
    assert set(found.addresses) == {"Known", "Other"}


def test_a_server_that_is_no_camera_is_asked_for_no_other_path(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with camera(lambda connection, *_: connection.sendall(b"SSH-2.0-OpenSSH_9.2\r\n")) as place:
        found = examine(f"rtsp://{place}/live", capsys)
    assert "did not answer in RTSP" in found.steps[1].detail
    assert "another port" in found.steps[1].next_step
    assert found.addresses == {}


@pytest.mark.parametrize("strict", [False, True], ids=["clock is wrong", "login for the time"])
def test_a_camera_names_its_streams_by_onvif(strict: bool) -> None:
    stream = "rtsp://admin:s3cret@192.168.1.64:554/Streaming/Channels/101"
    with onvif_camera("admin", "s3:cret", stream, strict=strict) as port:
        url = "rtsp://{}@127.0.0.1/live"
        found = onvif.ask_onvif(url.format("admin:s3%3Acret"), ports=(port,))
        refused = onvif.ask_onvif(url.format("admin:wrong"), ports=(port,))
    assert found is not None
    assert (found.make, found.model, found.problem) == ("Hikvision", "DS-2CD", "")
    assert found.streams == (
        onvif.OnvifStream(
            name="mainStream",
            uri="rtsp://192.168.1.64:554/Streaming/Channels/101",
            codec="H264",
            width=1920,
            height=1080,
        ),
    )
    assert refused is not None
    assert "wrong user name or password" in refused.problem


@pytest.mark.slow
def test_the_page_of_a_camera_and_one_that_is_silent_have_advice_that_fits(
    lasting_server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    place = f"http://127.0.0.1:{lasting_server.port}"
    assert "another path" in examine(f"{place}/page", capsys).steps[-2].next_step
    silent = examine(f"{place}/silence?edge.timeout=200ms", capsys)
    assert "edge.transport" not in silent.steps[1].next_step
