"""Copies video into a clip, with a header that makes players show it as it was analysed."""

from __future__ import annotations

from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
from av.bitstream import BitStreamFilterContext

from edgesdk.capture.colour_tags import BT709_TAG, FULL_RANGE_TAG, MATRIX_TAGS, UNSPECIFIED_TAG
from edgesdk.capture.frames import default_colour_space
from edgesdk.capture.readers.geometry import (
    AS_STATED,
    TAG_KEY,
    recorded_geometry,
    stated_pixel_aspect,
)
from edgesdk.core.ring import ColourSpace
from edgesdk.history.video.clip_encoder import CLOCK
from edgesdk.history.video.frames import stated_rotation

_CODECS_WITH_PARAMETER_SETS = ("h264", "hevc")
_HD_ROWS = 720  # from which Chromium assumes BT.709


class CopiedStream:
    """Writes the packets of recorded files, which have one format, to PyAV's *output*."""

    def __init__(self, output: Any) -> None:
        self._output = output
        # Both are set if parameter sets are rewritten, whose filter writes the Annex B form.
        self._to_annex_b: BitStreamFilterContext | None = None
        self._rewriter: BitStreamFilterContext | None = None

    def begin(self, video: Any, path: Path) -> None:
        """Adds a stream like that of *video*, the open file *path*, unless there is one."""
        if self._output.streams:
            return

        source = video.streams.video[0]
        coded = source.codec_context
        stream = self._output.add_stream_from_template(source, opaque=True)
        stream.time_base = CLOCK

        geometry = recorded_geometry(video)
        width = geometry.scaled_width(coded.width, coded.height, stated_pixel_aspect(source))
        fields: dict[str, object] = {**_missing_colour_fields(coded)}
        if coded.width and (geometry.aspect != AS_STATED.aspect or source.sample_aspect_ratio):
            pixel_aspect = Fraction(width, coded.width)
            stream.codec_context.sample_aspect_ratio = pixel_aspect
            if pixel_aspect != 1 or (coded.sample_aspect_ratio or 1) != 1:
                fields["sample_aspect_ratio"] = pixel_aspect  # Firefox ignores the container's

        codec = coded.codec.canonical_name
        if fields and codec in _CODECS_WITH_PARAMETER_SETS:
            self._rewrite_parameter_sets(source, stream, fields)
        if codec == "hevc":
            stream.codec_context.codec_tag = "hvc1"  # Apple's players refuse the default, hev1
        if geometry.rotate:
            stream.set_display_rotation(stated_rotation(path) - geometry.rotate)
        if geometry != AS_STATED:
            # Clips of several nodes can be joined by stream copy only if this is equal.
            self._output.metadata[TAG_KEY] = f"applied {geometry.tag}"

    def _rewrite_parameter_sets(self, source: Any, stream: Any, fields: dict[str, object]) -> None:
        """Sets *fields* in the header, unless FFmpeg lacks the filters or refuses the header."""
        codec = source.codec_context.codec.canonical_name
        options = ":".join(f"{name}={value}" for name, value in fields.items())
        pixel_aspect = stream.codec_context.sample_aspect_ratio
        with suppress(av.error.FFmpegError):
            to_annex_b = BitStreamFilterContext(f"{codec}_mp4toannexb", source)
            self._rewriter = BitStreamFilterContext(f"{codec}_metadata={options}", source, stream)
            self._to_annex_b = to_annex_b
        if pixel_aspect:  # the filter has copied the source's
            stream.codec_context.sample_aspect_ratio = pixel_aspect

    def write(self, packet: Any, dts: int, pts: int, duration: int) -> None:
        """Writes a copy of *packet* with other times, which are ticks of :data:`CLOCK`."""
        for copy in self._copies(packet):
            copy.stream = self._output.streams[0]
            copy.time_base = CLOCK
            copy.dts = dts
            copy.pts = pts
            copy.duration = duration
            copy.is_keyframe = packet.is_keyframe
            self._output.mux_one(copy)

    def _copies(self, packet: Any) -> list[Any]:
        if self._rewriter is None or self._to_annex_b is None:
            return [av.Packet(bytes(packet))]

        # The rewriter is stricter than decoders, so a packet that it refuses is only converted.
        for bitstream_filter in self._rewriter, self._to_annex_b:
            padded_copy: Any = av.Packet(packet.size)
            padded_copy.update(bytes(packet))
            with suppress(av.error.FFmpegError):
                return list(bitstream_filter.filter(padded_copy))
        return []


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
