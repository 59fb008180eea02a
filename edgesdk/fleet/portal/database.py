"""The portal's SQLite database of cameras, accounts and jobs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from edgesdk.support.web.sqlite_file import SqliteFile

__all__ = ["Database"]

# The initial schema, followed by one migration per version.
_SCHEMA = (
    """
CREATE TABLE camera (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL, lat REAL, lon REAL, heading REAL,
    place TEXT NOT NULL DEFAULT '', country TEXT NOT NULL DEFAULT '',
    width INTEGER NOT NULL DEFAULT 0, height INTEGER NOT NULL DEFAULT 0, fps REAL,
    tags TEXT NOT NULL DEFAULT '', licence TEXT NOT NULL DEFAULT '',
    source TEXT NOT NULL, source_key TEXT NOT NULL,
    trusted INTEGER NOT NULL DEFAULT 0,
    state INTEGER NOT NULL DEFAULT 0, cause TEXT NOT NULL DEFAULT '',
    seen_at REAL, failures INTEGER NOT NULL DEFAULT 0, check_at REAL NOT NULL DEFAULT 0,
    UNIQUE (source, source_key));
CREATE INDEX camera_check ON camera (check_at);
CREATE INDEX camera_state ON camera (state);
CREATE INDEX camera_tags ON camera (tags);
-- With their passwords; only what opens cameras reads it.
CREATE TABLE address (
    camera INTEGER PRIMARY KEY REFERENCES camera ON DELETE CASCADE,
    uri TEXT NOT NULL, snapshot TEXT NOT NULL DEFAULT '');
CREATE VIRTUAL TABLE camera_text USING fts5 (
    name, place, country, tags, source, content='camera', content_rowid='id',
    tokenize='unicode61 remove_diacritics 2');
CREATE TABLE user (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE COLLATE NOCASE, role TEXT NOT NULL,
    most_cameras INTEGER NOT NULL DEFAULT 100, password BLOB, token BLOB UNIQUE,
    invitation BLOB UNIQUE);
CREATE TABLE session (
    id BLOB PRIMARY KEY, user INTEGER NOT NULL REFERENCES user ON DELETE CASCADE,
    expires REAL NOT NULL);
CREATE TABLE job (
    id INTEGER PRIMARY KEY, user INTEGER REFERENCES user ON DELETE SET NULL,
    program TEXT NOT NULL, fps REAL NOT NULL, seconds REAL NOT NULL, cameras TEXT NOT NULL,
    trial INTEGER NOT NULL DEFAULT 0, state TEXT NOT NULL, reason TEXT NOT NULL DEFAULT '',
    created REAL NOT NULL, started REAL, ended REAL, starts INTEGER NOT NULL DEFAULT 0);
-- What a program needed here: cores a camera, core-seconds a frame, GB a camera, GB a machine.
CREATE TABLE need (
    program TEXT PRIMARY KEY, cameras INTEGER NOT NULL, camera_cpu REAL NOT NULL,
    frame_cpu REAL NOT NULL, camera_memory REAL NOT NULL, base_memory REAL NOT NULL);
""",
    """
ALTER TABLE job ADD COLUMN on_nodes INTEGER NOT NULL DEFAULT 0;
ALTER TABLE job ADD COLUMN usd_per_hour REAL NOT NULL DEFAULT 0;
ALTER TABLE user ADD COLUMN tag TEXT NOT NULL DEFAULT '';
ALTER TABLE user ADD COLUMN most_usd REAL;
""",
    # A cloud job's budget, replaced by its actual cost when it ends.
    "ALTER TABLE job ADD COLUMN rented_usd REAL;",
    # Who may change a camera list or a script. Earlier versions did not record it: a list that no
    # admin imported goes to the only author who sees all of its cameras, if there is exactly one.
    """
CREATE TABLE owner (
    kind TEXT NOT NULL, name TEXT NOT NULL, user INTEGER REFERENCES user ON DELETE SET NULL,
    PRIMARY KEY (kind, name));
INSERT INTO owner
SELECT 'list', list.source, min(user.id)
FROM (SELECT source FROM camera GROUP BY source HAVING NOT max(trusted)) AS list
JOIN user ON role = 'author' AND password IS NOT NULL AND (tag = '' OR NOT EXISTS (
    SELECT 1 FROM camera
    WHERE source = list.source AND NOT instr(' ' || tags || ' ', ' ' || tag || ' ')))
GROUP BY list.source HAVING count(*) = 1;
""",
    """
-- The fields that were edited manually, which an import keeps; see cameras/merge.py.
ALTER TABLE camera ADD COLUMN edited TEXT NOT NULL DEFAULT '';
UPDATE camera SET edited = 'unknown';
-- What the jobs that ran on a deleted camera still need: its label, and who may see them.
CREATE TABLE deleted_camera (
    id INTEGER PRIMARY KEY, name TEXT NOT NULL, lat REAL, lon REAL, tags TEXT NOT NULL,
    local INTEGER NOT NULL);
-- A job that a user deleted keeps its row, so that its id and its cost stay.
ALTER TABLE job ADD COLUMN hidden INTEGER NOT NULL DEFAULT 0;
-- Downloaded records of earlier jobs do not change: they keep the image paths of the job's folder.
ALTER TABLE job ADD COLUMN stored_paths INTEGER NOT NULL DEFAULT 0;
UPDATE job SET stored_paths = 1;
CREATE TABLE setting (name TEXT PRIMARY KEY, value NOT NULL);
""",
    # The values of a program's parameters, as JSON.
    "ALTER TABLE job ADD COLUMN params TEXT NOT NULL DEFAULT '{}';",
    # Earlier versions split a camera's tags at blanks. An account's tag with blanks shows that its
    # words are one tag, the longest first; see cameras/tags.py. If cameras also have each word
    # outside that phrase, such as "north" and "south", the words stay beside the joined tag.
    """
CREATE TEMP TABLE joined_tags (stored TEXT PRIMARY KEY, tags TEXT NOT NULL);
CREATE TEMP TABLE phrase AS
SELECT row_number() OVER (ORDER BY length(tag) DESC) AS step, ' ' || tag || ' ' AS words,
    replace(tag, ' ', char(31)) || ' ' AS joined, NOT EXISTS (
        SELECT 1 FROM json_each('[' || replace(json_quote(tag), ' ', '","') || ']')
        WHERE NOT EXISTS (SELECT 1 FROM camera WHERE instr(tags, value) AND
            instr(replace(' ' || tags || ' ', ' ' || tag || ' ', ' '), ' ' || value || ' '))
    ) AS is_list
FROM (SELECT DISTINCT tag FROM user WHERE instr(tag, ' '));
WITH RECURSIVE joining (step, stored, tags) AS (
    SELECT 0, tags, ' ' || tags || ' '
    FROM (SELECT tags FROM camera UNION SELECT tags FROM deleted_camera)
    UNION ALL
    SELECT phrase.step, stored,
        CASE WHEN is_list THEN tags || joined ELSE replace(tags, words, ' ' || joined) END
    FROM joining JOIN phrase ON phrase.step = (
        SELECT min(step) FROM phrase WHERE step > joining.step AND instr(tags, words)))
INSERT INTO joined_tags
SELECT stored, trim(tags)
FROM (SELECT stored, tags, max(step) FROM joining WHERE step GROUP BY stored);
DROP TABLE phrase;
UPDATE camera SET tags = (SELECT tags FROM joined_tags WHERE stored = camera.tags)
WHERE tags IN (SELECT stored FROM joined_tags);
UPDATE deleted_camera SET tags = (SELECT tags FROM joined_tags WHERE stored = deleted_camera.tags)
WHERE tags IN (SELECT stored FROM joined_tags);
DROP TABLE joined_tags;
-- Such a row now marks the script of a removed account, and the admins' scripts have none.
DELETE FROM owner WHERE kind = 'script' AND user IS NULL;
-- The tag that its owner had at its start.
ALTER TABLE job ADD COLUMN tag TEXT NOT NULL DEFAULT '';
""",
    # Several stored tags may be the words of one, and nothing says which release has stored them.
    """
ALTER TABLE camera ADD COLUMN has_doubtful_tags INTEGER NOT NULL DEFAULT 0;
ALTER TABLE deleted_camera ADD COLUMN has_doubtful_tags INTEGER NOT NULL DEFAULT 0;
UPDATE camera SET has_doubtful_tags = 1 WHERE instr(tags, ' ');
UPDATE deleted_camera SET has_doubtful_tags = 1 WHERE instr(tags, ' ');
CREATE INDEX camera_doubtful ON camera (tags) WHERE has_doubtful_tags;
UPDATE user SET tag = replace(tag, ' ', char(31));
UPDATE job SET tag = replace(tag, ' ', char(31));
""",
)


class Database(SqliteFile):
    """Opens or creates the portal's database *file*. Thread-safe.

    Migrates an older format. Raises PortalError if the file is not a portal database or has a newer
    format; such a file is left untouched.
    """

    def __init__(self, file: Path) -> None:
        super().__init__(file, _SCHEMA, remedy="choose another folder for the portal")

    def numbers(self, query: str, values: Sequence[object] = ()) -> NDArray[np.float64]:
        """Returns what *query* selects as an array [rows, columns]; NULL is NaN."""
        cursor = self.read.cursor()
        cursor.row_factory = None
        rows = cursor.execute(query, values).fetchall()
        return np.array(rows, np.float64).reshape(len(rows), len(cursor.description))
