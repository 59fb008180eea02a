"""Copies video into a clip, with a header that makes players show it as it was analysed."""

from __future__ import annotations

import io
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
from av.bitstream import BitStreamFilterContext

from edgesdk.capture.colours.conversion import default_colour_space
from edgesdk.capture.colours.tags import BT709_TAG, FULL_RANGE_TAG, MATRIX_TAGS, UNSPECIFIED_TAG
from edgesdk.capture.readers.geometry import AS_STATED, TAG_KEY, stated_pixel_aspect
from edgesdk.capture.recording.stored_geometry import recorded_geometry
from edgesdk.core.ring import ColourSpace
from edgesdk.history.video.frames import stated_rotation

# MP4 precedes each NAL unit with its length, in this many bytes.
_HEADER_LENGTH_BYTES = 2
_PACKET_LENGTH_BYTES = 4
_START_CODE = b"\0\0\1"
_HD_ROWS = 720  # from which Chromium assumes BT.709


class CopiedStream:
    """Writes the packets of recorded files, which have one format, to PyAV's *output*."""

    def __init__(self, output: Any, time_base: Fraction) -> None:
        self._time_base = time_base
        self._output = output
        self._rewritten_sets: dict[bytes, bytes] = {}

    def begin(self, video: Any, path: Path) -> None:
        """Adds a stream like that of *video*, the open file *path*, unless there is one."""
        if self._output.streams:
            return

        source = video.streams.video[0]
        coded = source.codec_context
        stream = self._output.add_stream_from_template(source, opaque=True)
        stream.time_base = self._time_base

        geometry = recorded_geometry(video)
        width = geometry.scaled_width(coded.width, coded.height, stated_pixel_aspect(source))
        fields: dict[str, object] = {**_missing_colour_fields(coded)}
        if coded.width and (geometry.aspect != AS_STATED.aspect or source.sample_aspect_ratio):
            pixel_aspect = Fraction(width, coded.width)
            stream.codec_context.sample_aspect_ratio = pixel_aspect
            if pixel_aspect != 1 or (coded.sample_aspect_ratio or 1) != 1:
                fields["sample_aspect_ratio"] = pixel_aspect  # Firefox ignores the container's

        self._rewritten_sets = _rewritten_parameter_sets(source, fields)
        if self._rewritten_sets:
            stream.codec_context.extradata = self._rewrite(coded.extradata, _HEADER_LENGTH_BYTES)
        if coded.codec.canonical_name == "hevc":
            stream.codec_context.codec_tag = "hvc1"  # Apple's players refuse the default, hev1
        if geometry.rotate:
            stream.set_display_rotation(stated_rotation(path) - geometry.rotate)
        if geometry != AS_STATED:
            # Clips of several nodes can be joined by stream copy only if this is equal.
            self._output.metadata[TAG_KEY] = f"applied {geometry.tag}"

    def write(self, packet: Any, dts: int, pts: int, duration: int) -> None:
        """Writes a copy of *packet* with other times, which are in its time base."""
        copy: Any = av.Packet(self._rewrite(bytes(packet), _PACKET_LENGTH_BYTES))
        copy.stream = self._output.streams[0]
        copy.time_base = self._time_base
        copy.dts = dts
        copy.pts = pts
        copy.duration = duration
        copy.is_keyframe = packet.is_keyframe
        self._output.mux_one(copy)

    def _rewrite(self, data: bytes, length_bytes: int) -> bytes:
        for old_set, new_set in self._rewritten_sets.items():
            old_length = len(old_set).to_bytes(length_bytes, "big")
            new_length = len(new_set).to_bytes(length_bytes, "big")
            data = data.replace(old_length + old_set, new_length + new_set)
        return data


def _rewritten_parameter_sets(source: Any, fields: dict[str, object]) -> dict[bytes, bytes]:
    """Maps each parameter set of *source* that *fields* change to its new bytes.

    Only the header goes through FFmpeg's filter. It refuses packets that decoders accept, and the
    muxer would remove the parameter sets that an H.265 camera changes from its output.
    """
    codec = source.codec_context.codec.canonical_name
    if not fields or codec not in ("h264", "hevc"):
        return {}

    options = ":".join(f"{name}={value}" for name, value in fields.items())
    with suppress(av.error.FFmpegError, ValueError):  # the clip then keeps the camera's header
        old_sets = _header_after(f"{codec}_mp4toannexb", source)
        new_sets = _header_after(f"{codec}_metadata={options}", source)
        return {old: new for old, new in zip(old_sets, new_sets, strict=True) if old != new}
    return {}


def _header_after(bitstream_filter: str, source: Any) -> list[bytes]:
    """Returns the NAL units of the header that a filter with Annex B output gives *source*."""
    with av.open(io.BytesIO(), "w", format="mp4") as scratch:
        stream = scratch.add_stream_from_template(source, opaque=True)
        BitStreamFilterContext(bitstream_filter, source, stream)
        header: bytes = stream.codec_context.extradata or b""
    return [unit.rstrip(b"\0") for unit in header.split(_START_CODE)[1:]]


def _missing_colour_fields(coded: Any) -> dict[str, int]:
    """Returns what completes a partial description of the colours, which Chromium would ignore."""
    is_hd_default = coded.colorspace == MATRIX_TAGS[ColourSpace.BT709] and coded.height >= _HD_ROWS
    needs_no_matrix = is_hd_default or coded.colorspace == UNSPECIFIED_TAG
    if needs_no_matrix and coded.color_range != FULL_RANGE_TAG:
        return {}

    fields = {}
    if coded.colorspace == UNSPECIFIED_TAG:
        fields["matrix_coefficients"] = MATRIX_TAGS[default_colour_space(coded.width, coded.height)]
    if coded.color_primaries == UNSPECIFIED_TAG:
        fields["colour_primaries"] = BT709_TAG
    if coded.color_trc == UNSPECIFIED_TAG:
        fields["transfer_characteristics"] = BT709_TAG
    return fields
