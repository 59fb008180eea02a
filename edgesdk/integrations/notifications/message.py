"""Defines a notification, and words it. Pure."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Literal

import msgspec

from edgesdk.graph.events import FieldValue, field_text
from edgesdk.support.durations import format_seconds

_LISTED_EARLIER = 5


class Notification(msgspec.Struct, frozen=True, kw_only=True):
    """Holds one message, as a web server receives it. *title* is the camera's, or the node's name.

    *time* is local, with its UTC offset. *earlier* counts the notifications that it stands for
    besides its own. Only the event ``exceeded`` has a *place* and its *occupancy*. Only a rule with
    ``longer_than`` gives *seconds*. Only an application's own event, which is ``reported``, has an
    *output*, *tracks* and *fields*. *attributes* is absent if there are none.
    """

    id: str = msgspec.field(default_factory=lambda: secrets.token_hex(16))
    rule: str
    node: str
    time: datetime
    event: Literal[
        "appeared", "entered", "crossed", "reported", "problem", "resolved", "exceeded", "test"
    ]
    camera: str | None = None
    title: str
    message: str
    label: str | None = msgspec.field(default=None, name="class")
    zone: str | None = None
    line: str | None = None
    direction: str | None = None
    track_id: int | None = None
    origin: str | None = None
    speed: float | None = None
    speed_unit: str | None = None
    seconds: float | None = None
    earlier: int = 0
    jpeg: bytes | None = None
    place: str | msgspec.UnsetType = msgspec.UNSET
    occupancy: int | msgspec.UnsetType = msgspec.UNSET
    application: str | msgspec.UnsetType = msgspec.UNSET
    output: str | msgspec.UnsetType = msgspec.UNSET
    tracks: list[int] | msgspec.UnsetType = msgspec.UNSET
    fields: dict[str, FieldValue] | msgspec.UnsetType = msgspec.UNSET
    attributes: dict[str, str] | msgspec.UnsetType = msgspec.UNSET


def local_time(unix_s: float) -> datetime:
    return datetime.fromtimestamp(int(unix_s)).astimezone()


def event_message(attributes: Mapping[str, Any], time: datetime) -> str:
    """Returns a sentence for the *attributes* of an object's event."""
    subject = (attributes["class"] or "object").capitalize()
    if attributes["event_type"] == "reported":  # its label may have capitals of its own
        subject = attributes["class"][:1].upper() + attributes["class"][1:]
    if attributes.get("attributes"):
        subject += f" ({_listed(attributes['attributes'])})"
    if attributes["event_type"] == "reported":
        fields = f" ({_listed(attributes['fields'])})" if attributes["fields"] else ""
        return f"{subject} at {time:%H:%M:%S}{fields}"

    action = "detected"
    speed = ""
    if attributes["seconds"] is not None:
        action = f"in {attributes['zone']} for {_stay_text(attributes['seconds'])}"
    elif attributes["event_type"] == "entered":
        action = f"entered {attributes['zone']}"
    elif attributes["event_type"] == "crossed":
        action = f"crossed {attributes['line']} ({attributes['direction']})"
        if attributes["origin"] is not None:
            action += f" from {attributes['origin']}"
        if attributes["speed"] is not None:
            speed = f", at {attributes['speed']} {attributes['speed_unit']}"
    return f"{subject} {action} at {time:%H:%M:%S}{speed}"


def _listed(values: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}: {field_text(value)}" for name, value in values.items())


def _stay_text(seconds: float) -> str:
    """Returns ``8.2 s``, ``2 min 4 s`` or ``1 h 30 min``."""
    minutes, rest = divmod(int(seconds), 60)
    if not minutes:
        return format_seconds(seconds)
    parts = zip((*divmod(minutes, 60), rest), ("h", "min", "s"), strict=True)
    return " ".join(f"{number} {unit}" for number, unit in parts if number)


def summary_of(backlog: Sequence[Notification]) -> Notification:
    """Returns the newest of *backlog*, which then also lists the latest ones before it."""
    *earlier, newest = backlog
    if not earlier:
        return newest

    lines = [newest.message, f"{len(earlier)} earlier since {earlier[0].time:%Y-%m-%d %H:%M}:"]
    for notification in reversed(earlier[-_LISTED_EARLIER:]):
        lines.append(f"{notification.title}: {notification.message}")
    if len(earlier) > _LISTED_EARLIER:
        lines.append(f"and {len(earlier) - _LISTED_EARLIER} more")
    return msgspec.structs.replace(newest, message="\n".join(lines), earlier=len(earlier))
