"""``where`` over stored detections, and which programs a node keeps."""

from __future__ import annotations

import hashlib
import io
import json
import os
import zipfile
from pathlib import Path

import pytest

from edgesdk.history.sql.query import CameraRow, ResultTables
from edgesdk.runtime.programs import ProgramStore, pack_program


def test_detected_classes_are_a_table_even_without_results(tmp_path: Path) -> None:
    sql = "SELECT name FROM cameras WHERE name IN (SELECT camera FROM detections WHERE label='car')"
    cameras = [CameraRow("door"), CameraRow("yard")]
    assert ResultTables([], cameras).query(sql).rows == []
    file = tmp_path / "results.jsonl"
    with file.open("w") as out:
        for camera, label in ("door", "person"), ("yard", "car"):
            found = {"type": "detections", "items": [{"label": label, "score": 0.9}]}
            record = {"app": "it's", "camera": camera, "captured": {"utc_ns": 1}}
            print(json.dumps({**record, "outputs": {"found": found}}), file=out)
    assert ResultTables([file], cameras).query(sql).rows == [("yard",)]


@pytest.mark.slow
def test_a_needed_program_is_never_evicted(tmp_path: Path) -> None:
    digests: list[str] = []
    store = ProgramStore(tmp_path, lambda: digests[:1])
    for number in range(66):
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            archive.writestr("app.py", str(number))
        digests.append(hashlib.sha256(packed.getvalue()).hexdigest())
        store.add(digests[-1], packed.getvalue())
        os.utime(tmp_path / digests[-1], (number, number))
    assert [digest for digest in digests if not store.has_program(digest)] == [digests[1]]
    assert len(list(tmp_path.glob(".*.zip"))) == 65


@pytest.mark.slow
def test_modules_that_are_imported_only_inside_functions_are_packed(tmp_path: Path) -> None:
    (tmp_path / "lib").mkdir()
    sources = {
        "app.py": "def step():\n    from lib import first",
        "lib/first.py": "from .second import value",
        "lib/second.py": "import json",
    }
    for name, text in {**sources, "unused.py": ""}.items():
        (tmp_path / name).write_text(text)
    packed = pack_program(f"{tmp_path}/app.py:step")
    assert zipfile.ZipFile(io.BytesIO(packed.data)).namelist() == list(sources)
