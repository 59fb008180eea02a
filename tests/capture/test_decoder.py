"""``decode=auto``: a chip decodes while one works, by a stand-in for one; else software does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import av
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.readers import decoder
from edgesdk.capture.readers.decoder import INTERFACES, warn_of_unused_decoders
from edgesdk.capture.readers.ffmpeg import FFmpegReader

from .conftest import Cameras

FRAMES = 40


class Chip:
    """Decodes as software does, until the packet *dies_at*; *mute* ones give no picture."""

    def __init__(self, dies_at: int = 1000, *, mute: bool = False) -> None:
        self._software: Any = None
        self._left, self._mute = dies_at, mute

    def open(self, like: Any) -> Chip:
        self._software = av.CodecContext.create("h264", "r")
        self._software.extradata = like.extradata
        return self

    def decode(self, packet: Any) -> list[Any]:
        self._left -= 1
        if self._left < 0:
            raise av.error.ExternalError(1, "the chip is gone")
        return [] if self._mute else self._software.decode(packet)


@pytest.fixture
def chips(monkeypatch: pytest.MonkeyPatch) -> dict[str, Chip]:
    """The chips of this machine, by interface, in the order in which they are tried."""
    found: dict[str, Chip] = {}
    monkeypatch.setattr(
        "edgesdk.capture.readers.ffmpeg.interfaces_here",
        lambda: [decoder.Interface(name, "") for name in found],
    )
    monkeypatch.setattr(
        decoder.VideoDecoder,
        "_open_hardware_decoder",
        lambda self, interface: found[interface.name].open(self._software),
    )
    return found


def read(video: Path, decode: str = "auto") -> tuple[int, str]:
    """Returns how many pictures came, and what decoded the last."""
    reader = FFmpegReader(parse_source(f"{video}?decode={decode}&pace=fast"))
    count = sum(1 for _ in reader)
    reader.close()
    return count, reader.codec


@pytest.mark.slow
def test_a_working_hardware_decoder_is_used_and_named(videos: dict[str, Path], chips: Any) -> None:
    chips["cuda"] = Chip()
    assert read(videos["h264"]) == (FRAMES, "h264 (cuda)")
    assert read(videos["h264"], "software") == (FRAMES, "h264 (software)")


@pytest.mark.slow
def test_hardware_decoders_that_fail_at_the_start_lose_no_frame(
    videos: dict[str, Path], chips: Any
) -> None:
    chips |= {"cuda": Chip(dies_at=0), "vaapi": Chip(mute=True)}
    assert read(videos["h264"]) == (FRAMES, "h264 (software)")
    chips["v4l2m2m"] = Chip()
    assert read(videos["h264"]) == (FRAMES, "h264 (v4l2m2m)")


def test_a_lost_hardware_decoder_loses_frames_up_to_the_next_key_frame(
    tmp_path: Path, make_video: Any, chips: Any
) -> None:
    video = make_video(tmp_path / "keys.mp4", "libx264", options={"g": "10", "bf": "0"})
    chips["cuda"] = Chip(dies_at=15)
    count, codec = read(video)
    assert codec == "h264 (software)"
    assert FRAMES - 10 <= count < FRAMES


@pytest.mark.slow
def test_a_camera_reports_its_decoder(videos: dict[str, Path], cameras: Cameras) -> None:
    name = cameras.add(f"{videos['h264']}?decode=auto&pace=fast")
    assert len(cameras.read(name, visit=lambda frame: frame.sequence)) == FRAMES
    codec = cameras.wait_state(name, "ended").codec
    assert codec in {f"h264 ({n})" for n in ("software", *(i.name for i in decoder.INTERFACES))}


def test_an_interface_without_its_driver_is_not_tried(tmp_path: Path) -> None:
    (tmp_path / "dev/dri").mkdir(parents=True)
    assert decoder.interfaces_here(tmp_path) == []
    (tmp_path / "dev/dri/renderD128").touch()
    assert [one.name for one in decoder.interfaces_here(tmp_path)] == ["vaapi", "qsv"]


@pytest.mark.slow
def test_interfaces_that_are_not_here_open_nothing(videos: dict[str, Path]) -> None:
    with av.open(str(videos["h264"])) as container:
        context = container.streams.video[0].codec_context
        tried = decoder.VideoDecoder(context, lambda _: None, decoder.INTERFACES)
        count = sum(len(tried.decode(packet)) for packet in container.demux(video=0))
    assert count == FRAMES


def test_the_log_names_the_hardware_decoders_that_keep_rules_out(monkeypatch, caplog):
    monkeypatch.setattr("edgesdk.capture.readers.decoder.interfaces_here", lambda: INTERFACES)
    source = parse_source("rtsp://camera/live?edge.decode=auto")
    warn_of_unused_decoders("door", source, is_recorded=False)
    warn_of_unused_decoders("door", parse_source("rtsp://camera/live"), is_recorded=True)
    warn_of_unused_decoders("door", parse_source("v4l2:/dev/video0?decode=auto"), is_recorded=True)
    assert not caplog.text

    warn_of_unused_decoders("door", source, is_recorded=True)
    assert "qsv or rkmpp or v4l2m2m is not used: with keep" in caplog.text


@pytest.mark.parametrize(("version", "is_used"), [("17.1.0", False), ("18.0.0", True)])
def test_a_gpu_decodes_a_recorded_camera_only_with_a_pyav_that_keeps_its_places(
    version, is_used, monkeypatch, caplog
):
    cuda = INTERFACES[0]
    monkeypatch.setattr(av, "__version__", version)
    monkeypatch.setattr(decoder, "interfaces_here", lambda: [cuda])
    source = parse_source("rtsp://camera/live?edge.decode=auto")
    warn_of_unused_decoders("door", source, is_recorded=False)
    assert not caplog.text

    warn_of_unused_decoders("door", source, is_recorded=True)
    assert ("cuda is not used: with keep, PyAV 17.1.0" in caplog.text) != is_used
    assert bool(decoder.obstacle_to_recording(cuda)) != is_used
