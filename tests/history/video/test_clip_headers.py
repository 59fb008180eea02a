"""Clips state their shape and colours in the parameter sets, where browsers look for them."""

import re

import av
import numpy as np
import pytest

from edgesdk.capture.readers.geometry import TAG_KEY, CameraGeometry
from edgesdk.capture.recording.encoders import H264Encoder
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.core.yuv import YuvImage
from edgesdk.history.video.clips import segment_of_clip, write_clip

FRAMES = 6


def record(file, encoder="libx264", aspect="stated", matrix=2):
    with av.open(str(file), "w") as video:
        video.metadata[TAG_KEY] = CameraGeometry(aspect=aspect).tag
        parameters = {
            "x264-params": "repeat-headers=1",
            "x265-params": "log-level=none:repeat-headers=1",
        }
        stream = video.add_stream(encoder, 5, {"g": "3", **parameters}, width=64, height=72)
        stream.codec_context.colorspace = matrix
        for index in range(FRAMES):
            image = np.full((72, 64, 3), 30 * index, np.uint8)
            video.mux(stream.encode(av.VideoFrame.from_ndarray(image)))
        video.mux(stream.encode(None))
    return file


def clip_of(recording, **options):
    clip = recording.with_name("clip.mp4")
    write_clip([segment_of_clip(recording, [(0, 1e12)])], clip, **options)
    return clip


def decode_without_container(file):
    with av.open(str(file)) as video:
        stream = video.streams.video[0]
        decoder = av.CodecContext.create(stream.codec_context.name, "r")
        decoder.extradata = stream.codec_context.extradata
        frames = [frame for packet in video.demux(stream) for frame in decoder.decode(packet)]
    return decoder, [frame.to_ndarray().tobytes() for frame in frames]


def colours_of(decoder):
    return decoder.colorspace, decoder.color_primaries, decoder.color_trc


@pytest.mark.parametrize("encoder", ["libx264", "libx265"])
def test_a_widened_clip_has_its_aspect_in_the_stream_and_the_same_pixels(tmp_path, encoder):
    recording = record(tmp_path / "camera.mp4", encoder, aspect="16:9")

    decoder, images = decode_without_container(clip_of(recording))
    assert decoder.sample_aspect_ratio == 2
    assert len(images) == FRAMES
    assert images == decode_without_container(recording)[1]


@pytest.mark.parametrize("codecs", [["h264"], []], ids=["copied", "encoded"])
def test_a_clip_completes_a_description_that_has_only_the_matrix(tmp_path, codecs):
    clip = clip_of(record(tmp_path / "camera.mp4", matrix=6), codecs=codecs)
    assert colours_of(decode_without_container(clip)[0]) == (6, 1, 1)


def test_a_stream_that_needs_no_correction_keeps_its_header(tmp_path):
    recording = record(tmp_path / "camera.mp4")
    decoder, _ = decode_without_container(clip_of(recording))
    assert decoder.extradata == decode_without_container(recording)[0].extradata


def test_a_raw_camera_is_recorded_in_limited_range_with_a_whole_description():
    chroma = np.full((16, 16), 128, np.uint8)
    luma = np.full((32, 32), 255, np.uint8)
    white = YuvImage(luma, chroma, chroma, ColourSpace.BT709, ColourRange.FULL)
    packet = H264Encoder(white).encode(white, is_rgb=False, as_keyframe=True)

    decoder = av.CodecContext.create("h264", "r")
    (frame,) = decoder.decode(packet) + decoder.decode(None)
    assert colours_of(decoder) == (1, 1, 1)
    assert frame.to_ndarray()[:32].mean() == pytest.approx(235, abs=2)


def test_an_h265_clip_keeps_the_parameter_sets_within_its_packets(tmp_path):
    def picture_parameter_sets(file):
        with av.open(str(file)) as video:
            return [re.findall(rb"(?s)\0\0\0.\x44\x01", bytes(packet)) for packet in video.demux()]

    recording = record(tmp_path / "camera.mp4", "libx265", aspect="16:9")
    assert any(picture_parameter_sets(recording))
    assert picture_parameter_sets(clip_of(recording)) == picture_parameter_sets(recording)
