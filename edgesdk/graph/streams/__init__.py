"""Defines the streams from which an application is built.

A stream represents an operator's values, frame by frame. Streams are immutable: calling a method
adds an operator to the graph and returns a new stream, without computing anything. Coordinates are
in [0, 1] of the whole frame. Durations are ``"500ms"``, ``"2s"`` or a number of seconds.
"""

from edgesdk.graph.streams.base import (
    ClassificationStream,
    EmbeddingStream,
    MeasurementStream,
    RawStream,
    Stream,
)
from edgesdk.graph.streams.detections import DetectionStream, TrackStream
from edgesdk.graph.streams.frames import Camera, Frames

__all__ = [
    "Camera",
    "ClassificationStream",
    "DetectionStream",
    "EmbeddingStream",
    "Frames",
    "MeasurementStream",
    "RawStream",
    "Stream",
    "TrackStream",
]
