"""Stores user annotations of recorded frames: right, wrong or missing."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec.structs import replace

from edgesdk.capture.recording.files import hour_folder
from edgesdk.support.locks import locked_folder

VERDICTS_FILE = "verdicts"
MAX_NAME = 100
_Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME)]
_Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """Annotates a detection as right or wrong, or marks a missing one. The *verdict* ``none``
    removes the annotation of its box.

    *box* is x1, y1, x2, y2 in [0, 1] of the frame. *operator* is the detector, or empty for a
    missing detection. The frame is identified as in results.

    *correct_label* is the real class of a wrong detection that does show an object. The annotations
    that one step made on several frames of a track have the same *event*.
    """

    camera: _Name
    utc_ns: int
    incarnation: int
    sequence: int
    verdict: Literal["right", "wrong", "missing", "none"]
    label: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME)]
    box: tuple[_Share, _Share, _Share, _Share]
    operator: _Name = ""
    correct_label: _Name = ""
    event: _Name = ""


def keep_verdict(root: Path, verdict: Verdict) -> None:
    """Appends *verdict* to its hour's annotations; a later one on the same box overrides it. Raises
    OSError.
    """
    folder = hour_folder(root / verdict.camera, verdict.utc_ns)
    with locked_folder(folder), (folder / VERDICTS_FILE).open("ab") as file:
        file.write(msgspec.json.encode(verdict) + b"\n")


def remove_verdicts(root: Path, camera: str, verdicts: Iterable[Verdict]) -> None:
    """Removes *verdicts* from the folder *camera*, which may have been renamed. Raises OSError.

    The removal is recorded, because an update must tell it from a mark that has expired.
    """
    for verdict in verdicts:
        keep_verdict(root, replace(verdict, camera=camera, verdict="none", correct_label=""))


def read_verdicts(files: Iterable[Path], *, with_removed: bool = False) -> list[Verdict]:
    """Returns the latest annotation of each box in *files*, unless that has been removed."""
    latest: dict[Any, Verdict] = {}
    for file in files:
        for line in file.read_bytes().splitlines():
            try:
                annotation = msgspec.json.decode(line, type=Verdict)
            except msgspec.MsgspecError:
                continue  # half a line of a killed process
            frame = file.parent, annotation.incarnation, annotation.sequence
            latest[frame, annotation.box] = annotation
    return [one for one in latest.values() if with_removed or one.verdict != "none"]
