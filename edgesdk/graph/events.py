"""Defines the events that an application's own operators report, and their limits."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from edgesdk.values import JsonValue, plain

FieldValue = bool | int | float | str

ATTRIBUTES = "attributes"
"""The column of tracks, and the key of counted objects, that has their attributes."""
MAX_PER_FRAME = 100
MAX_TRACKS = 16
MAX_FIELDS = 16
MAX_NAME_LENGTH = 64
MAX_TEXT_LENGTH = 200
_MAX_INTEGER = 1 << 53  # browsers and spreadsheets round larger ones


@dataclass(frozen=True)
class Event:
    """Says that something has happened. An operator returns a list of them for each frame.

    Raises ValueError for anything beyond the limits below. NumPy's numbers are accepted.

    Attributes:
        label: What has happened, in 1 to 64 characters.
        tracks: The ids of up to 16 tracks that took part.
        fields: Up to 16 finite numbers, booleans, or texts of up to 200 characters, by names of up
            to 64 characters.
        attributes: Texts by name, within the same limits. An output adds those of its *tracks*.

    Examples:
        >>> edge.Event("close call", tracks=[3, 4], fields={"metres": 1.2}).tracks
        (3, 4)
    """

    label: str
    tracks: Sequence[int] = ()
    fields: Mapping[str, FieldValue] = field(default_factory=dict)
    attributes: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        object.__setattr__(self, "label", _checked_name("label", plain(self.label)))
        object.__setattr__(self, "tracks", _checked_tracks(self.tracks))
        object.__setattr__(self, "fields", _checked_table("fields", self.fields))
        object.__setattr__(self, "attributes", _checked_table("attributes", self.attributes))
        for name, value in self.attributes.items():
            if not isinstance(value, str):
                raise _refusal(f"attributes[{name!r}]", value, "a text; give numbers as fields")

    def to_json(self) -> JsonValue:
        """Returns ``label``, ``tracks``, ``fields`` and ``attributes``."""
        tables = {"fields": dict(self.fields), "attributes": dict(self.attributes)}
        return {"label": self.label, "tracks": list(self.tracks), **tables}


def events_in(value: Any) -> list[Event]:
    """Returns an operator's *value* as a list. Raises ValueError unless it has only events."""
    if not isinstance(value, list | tuple):
        raise ValueError(f"returned {value!r:.60}; expected a list of edge.Event, or [] for none")
    if len(value) > MAX_PER_FRAME:
        raise ValueError(
            f"returned {len(value)} events for one frame, and the limit is {MAX_PER_FRAME}; report "
            "each occurrence once, or put their number into a field"
        )
    for item in value:
        if not isinstance(item, Event):
            raise ValueError(f"returned a list with {item!r:.60}; expected only edge.Event")
    return list(value)


def field_text(value: FieldValue) -> str:
    """Returns the value of a field as a message shows it."""
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:.6g}" if isinstance(value, float) and abs(value) < 1e5 else str(value)


def valid_attributes(value: Any) -> dict[str, str]:
    """Returns *value* if it is a table of attributes within the limits, and else an empty one."""
    if not isinstance(value, dict) or len(value) > MAX_FIELDS:
        return {}
    is_valid = all(_is_name(name) and _is_text(text) for name, text in value.items())
    return value if is_valid else {}


def _is_text(value: object) -> bool:
    if not isinstance(value, str) or len(value) > MAX_TEXT_LENGTH:
        return False
    return value.isascii() or value == value.encode(errors="replace").decode()  # no surrogates


def _is_name(value: object) -> bool:
    if not isinstance(value, str) or len(value) > MAX_NAME_LENGTH:
        return False
    return bool(value.strip()) and "".join(value.split()).isprintable()


def _checked_name(subject: str, value: Any) -> str:
    if not _is_name(value) or len(value.splitlines()) > 1:
        raise _refusal(subject, value, f"one line of 1 to {MAX_NAME_LENGTH} printable characters")
    return str(value)


def _checked_tracks(tracks: Any) -> tuple[int, ...]:
    expected = f"a list of up to {MAX_TRACKS} track ids, such as [3, 4]"
    if not isinstance(tracks, Iterable) or isinstance(tracks, str | bytes):
        raise _refusal("tracks", tracks, expected)
    ids = tuple(map(plain, tracks))
    if len(ids) > MAX_TRACKS or not all(type(one) is int and _is_number(one) for one in ids):
        raise _refusal("tracks", ids, expected)
    return ids


def _checked_table(subject: str, table: Any) -> dict[str, Any]:
    if not isinstance(table, Mapping) or len(table) > MAX_FIELDS:
        raise _refusal(subject, table, f"a dict with up to {MAX_FIELDS} entries")
    checked = {}
    for name, given in table.items():
        value = plain(given)
        if not _is_number(value) and not _is_text(value):
            expected = (
                f"a finite number below 2**53, a boolean, or a text of up to {MAX_TEXT_LENGTH} "
                "characters; leave out a value that is unknown"
            )
            raise _refusal(f"{subject}[{name!r:.60}]", given, expected)
        checked[_checked_name(f"a name in {subject}", plain(name))] = value
    return checked


def _is_number(value: object) -> bool:
    if isinstance(value, int):
        return abs(value) < _MAX_INTEGER
    return isinstance(value, float) and math.isfinite(value)


def _refusal(subject: str, value: object, expected: str) -> ValueError:
    return ValueError(f"Event: {subject} is {value!r:.60}; expected {expected}")
