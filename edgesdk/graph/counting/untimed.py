"""Withholds speeds and stays from frames whose times come from an assumed frame rate. Pure."""

from __future__ import annotations

from typing import Any

from edgesdk.values import Measurement


def without_speeds(crossings: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns a line's field ``crossings``, with null for each speed."""
    return [{**each, "speed": None} if "speed" in each else each for each in crossings]


def without_stays(measurement: Measurement) -> Measurement:
    """Returns the *measurement* of any counter, without its lengths of time."""
    fields = dict(measurement.fields)
    if measurement.kind == "dwell":
        inside = [each["track_id"] for each in fields["tracks"]]  # events and alarms need them
        fields.update(tracks=[], mean=None, max=None, inside=inside)
    elif measurement.kind == "zone_count":
        ended = [{"track_id": each["track_id"], "label": each["label"]} for each in fields["exits"]]
        fields.update(stays=[], exits=[], unmeasured=fields["unmeasured"] + ended)
    return Measurement(measurement.kind, fields)
