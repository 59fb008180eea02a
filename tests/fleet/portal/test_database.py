"""The portal's database across versions."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.database import _SCHEMA, Database

VERSION_3 = """
INSERT INTO user (id, name, role, tag, password) VALUES
    (1, 'admin', 'admin', '', x'00'), (2, 'school', 'author', 'school', x'00'),
    (3, 'shop', 'author', 'shop', x'00'), (4, 'viewer', 'viewer', '', x'00');
INSERT INTO camera (name, source, source_key, tags, trusted) VALUES
    ('gate', 'schools', '1', 'school outdoor', 0), ('yard', 'schools', '2', 'school', 0),
    ('till', 'shops', '1', 'shop', 0), ('street', 'shared', '1', 'shop school', 0),
    ('a', 'mixed', '1', 'shop', 0), ('b', 'mixed', '2', 'school', 0),
    ('office', 'admins', '1', 'shop', 1);
PRAGMA user_version = 3;
"""


def test_version_3_opens_whole_and_unambiguous_lists_get_their_author(tmp_path: Path) -> None:
    file = tmp_path / "portal.sqlite"
    with closing(sqlite3.connect(file)) as old:
        old.executescript("".join(_SCHEMA[:3]) + VERSION_3)
        before = [old.execute(f"SELECT * FROM {table}").fetchall() for table in ("user", "camera")]
    read = Database(file).read
    after = [[*map(tuple, read.execute(f"SELECT * FROM {table}"))] for table in ("user", "camera")]
    assert after == [before[0], [(*row, "unknown", " " in row[10]) for row in before[1]]]
    assert dict(read.execute("SELECT name, user FROM owner")) == {"schools": 2, "shops": 3}
    assert read.execute("PRAGMA user_version").fetchone()[0] == len(_SCHEMA)


@pytest.mark.parametrize("state", ["rollback journal", "WAL", "WAL of a killed process"])
def test_a_newer_version_is_refused_and_left_untouched(tmp_path: Path, state: str) -> None:
    made, folder = tmp_path / "made", tmp_path / "a folder?#%"
    made.mkdir()
    with closing(sqlite3.connect(made / "portal.sqlite", isolation_level=None)) as newer:
        if "WAL" in state:
            newer.execute("PRAGMA journal_mode = WAL")
        newer.executescript(f"CREATE TABLE future (a); PRAGMA user_version = {len(_SCHEMA) + 1}")
        if "killed" in state:
            shutil.copytree(made, folder)
    if not folder.exists():
        made.rename(folder)

    def stored() -> dict[str, object]:
        files = [file for file in folder.iterdir() if not file.name.endswith("-shm")]
        return {file.name: (file.read_bytes(), file.stat().st_mtime_ns) for file in files}

    before = stored()
    with pytest.raises(PortalError, match=rf"version {len(_SCHEMA) + 1}, from a newer edgesdk"):
        Database(folder / "portal.sqlite")
    assert stored() == before
