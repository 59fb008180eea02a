"""The result of reading a camera list."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class ListedCamera:
    """One row of a list. *key* identifies the camera when the list is imported again."""

    row: int
    key: str
    uri: str
    name: str
    snapshot: str = ""
    lat: float | None = None
    lon: float | None = None
    heading: float | None = None
    place: str = ""
    country: str = ""
    width: int = 0
    height: int = 0
    fps: float | None = None
    tags: str = ""  # in their stored form
    licence: str = ""


@dataclass(slots=True)
class CameraList:
    """A parsed list. No message or example in it contains a password.

    columns: the list's column used for each field.
    assigned: those that a user has chosen; None leaves a field empty.
    states_tags: false if it says nothing about tags, so that the stored ones stay.
    mistakes: one message per error; these rows are skipped.
    warnings: one message per value that is ignored in an imported row.
    unplaced: one message per imported row that has no position.
    notes: how the list as a whole was interpreted.
    examples: the first values of each column.
    encoding: of a text file; *encoding_guessed* if the file does not state it.
    sheets: the visible worksheets of a workbook.
    """

    cameras: list[ListedCamera] = field(default_factory=list)
    columns: dict[str, str] = field(default_factory=dict)
    assigned: dict[str, str | None] = field(default_factory=dict)
    states_tags: bool = True
    mistakes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    unplaced: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    examples: dict[str, list[str]] = field(default_factory=dict)
    format: str = ""
    encoding: str = ""
    encoding_guessed: bool = False
    sheets: list[str] = field(default_factory=list)
