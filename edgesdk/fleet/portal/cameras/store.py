"""Stores and searches cameras, and encodes their positions for the map."""

from __future__ import annotations

import json
import re
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.cameras.addresses import public_name, public_origin
from edgesdk.fleet.portal.cameras.errors import LOCAL, Reasons, camera_error, without_addresses
from edgesdk.fleet.portal.cameras.merge import EDITABLE, ListMerge, merge
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.jobs.rows import ACTIVE
from edgesdk.fleet.portal.lists.listed import CameraList, ListedCamera
from edgesdk.support.redaction import redact_url

__all__ = ["STATES", "Cameras", "without_addresses"]

STATES = ("new", "ok", "failed", "gone")
"""*new*: not checked yet; *gone*: no longer in its source list."""

_NEW, _OK, _FAILED, _GONE = range(4)
_COLUMNS = (
    "name lat lon heading place country width height fps tags licence source source_key trusted"
)
_DAY = 86400.0
_STATES_S = 10.0
_RECHECK_S = (3600.0, 4 * 3600.0, _DAY)  # back-off between checks of a failed camera


_IDS = "(SELECT value FROM json_each(?))"
_TEXT_SEARCH_SQL = "id IN (SELECT rowid FROM camera_text WHERE camera_text MATCH ?)"


class Cameras:
    """Reads and updates the camera database. With a *tag*, cameras that lack it are hidden.
    Thread-safe.
    """

    def __init__(self, database: Database, tag: str = "") -> None:
        self._database = database
        self._tag = tag
        # When the points of each tag were made, and these. Shared with the tagged views, so that a
        # camera that loses a tag leaves that tag's map at once.
        self._points: dict[str, tuple[float, bytes]] = {}

    def tagged(self, tag: str) -> Cameras:
        """Returns a view that is restricted to cameras with *tag*."""
        if not tag:
            return self
        view = Cameras(self._database, tag)
        view._points = self._points
        return view

    def hides_some_of(self, source: str) -> bool:
        """Returns whether a camera of the list *source* is hidden."""
        return not self.are_visible(self.of_source(source))

    def are_visible(self, cameras: Iterable[int]) -> bool:
        """Returns whether none of *cameras* is hidden. A deleted one is judged by its last tags."""
        if not self._tag:
            return True
        camera_ids = set(cameras)
        (visible,) = self._database.read.execute(
            "SELECT count(*) FROM (SELECT id, tags FROM camera UNION ALL "
            f"SELECT id, tags FROM deleted_camera) WHERE id IN {_IDS} "
            "AND instr(' ' || tags || ' ', ?)",
            [json.dumps([*camera_ids]), f" {self._tag} "],
        ).fetchone()
        return bool(visible == len(camera_ids))

    def store(
        self, source: str, camera_list: CameraList, *, trusted: bool, overwrite: bool = False
    ) -> dict[str, int]:
        """Replaces the cameras of *source* with *camera_list*. Cameras that are missing become
        *gone*.

        trusted: an admin imported them, so they may be in a private network.
        overwrite: replace manual edits too.

        Returns the number of new, changed, unchanged and gone cameras.
        """
        names = _COLUMNS.split()
        with self._database.write() as rows:
            plan = self.merged(source, camera_list, overwrite=overwrite)
            new = list(enumerate(plan.new, _last_id(rows) + 1))
            updates, moved, changed = [], [], 0
            for row, camera, edited in plan.matched:
                values = _values(camera, source, trusted)
                differs = values != tuple(row[name] for name in names)
                if differs or edited != row["edited"]:
                    updates.append((*values, edited, row["id"]))
                if has_moved := (row["uri"], row["snapshot"]) != (camera.uri, camera.snapshot):
                    moved.append((row["id"], camera))
                changed += differs or has_moved
            # Keys are unique, and a renumbered list gives one camera's key to another.
            keys = {camera.key for camera in camera_list.cameras}
            freed = [row for row, camera, _ in plan.matched if row["source_key"] != camera.key]
            rows.executemany(
                "UPDATE camera SET source_key = source_key || ' #' || id WHERE id = ?",
                ((row["id"],) for row in [*freed, *plan.missing] if row["source_key"] in keys),
            )
            assignments = ", ".join(f"{name} = ?" for name in [*names, "edited"])
            rows.executemany(f"UPDATE camera SET {assignments} WHERE id = ?", updates)
            rows.executemany(
                f"INSERT INTO camera (id, {', '.join(names)}) VALUES (?{', ?' * len(names)})",
                ((id_, *_values(camera, source, trusted)) for id_, camera in new),
            )
            rows.executemany(
                "INSERT OR REPLACE INTO address (camera, uri, snapshot) VALUES (?, ?, ?)",
                ((id_, camera.uri, camera.snapshot) for id_, camera in [*new, *moved]),
            )
            rows.executemany(
                f"UPDATE camera SET state = {_GONE} WHERE id = ?",
                ((row["id"],) for row in plan.missing),
            )
            rows.executemany(
                f"UPDATE camera SET state = {_NEW}, check_at = 0 WHERE id = ?",
                ((row["id"],) for row, _, _ in plan.matched if row["state"] == _GONE),
            )
            rows.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
        self.refresh_points()
        return {
            "new": len(new),
            "changed": changed,
            "unchanged": len(plan.matched) - changed,
            "gone": len(plan.missing),
        }

    def merged(self, source: str, camera_list: CameraList, *, overwrite: bool = False) -> ListMerge:
        """Returns what storing *camera_list* as *source* would change."""
        stored = self._database.read.execute(
            "SELECT camera.*, uri, snapshot FROM camera JOIN address ON camera = id "
            "WHERE source = ?",
            [source],
        )
        return merge(stored.fetchall(), camera_list.cameras, overwrite=overwrite)

    def delete(self, cameras: Iterable[int]) -> int:
        """Deletes those of *cameras* that exist, with their addresses, and returns their number.
        Finished jobs keep their results. Raises PortalError if a running job uses one of them.
        """
        ids = [json.dumps([*cameras])]
        used = "FROM job, json_each(job.cameras) AS used WHERE"
        with self._database.write() as rows:
            running = rows.execute(
                f"SELECT job.id, used.value {used} state IN {ACTIVE} AND used.value IN {_IDS}", ids
            ).fetchone()
            if running:
                raise PortalError(
                    f"job {running[0]} is using camera {running[1]}: stop the job first", status=409
                )
            rows.execute(
                "INSERT OR REPLACE INTO setting VALUES ('last_camera', ?)", [_last_id(rows)]
            )
            labels = rows.execute(
                "SELECT id, name, lat, lon, tags, uri FROM camera JOIN address ON camera = id "
                f"WHERE id IN {_IDS} AND id IN (SELECT used.value {used} NOT hidden)",
                ids,
            ).fetchall()
            rows.executemany(
                "INSERT INTO deleted_camera VALUES (?, ?, ?, ?, ?, ?)",
                (
                    (id_, public_name(name, uri), lat, lon, tags, uri.lower().startswith(LOCAL))
                    for id_, name, lat, lon, tags, uri in labels
                ),
            )
            count = rows.execute(f"DELETE FROM camera WHERE id IN {_IDS}", ids).rowcount
            rows.execute(
                "DELETE FROM owner WHERE kind = 'list' AND name NOT IN (SELECT source FROM camera)"
            )
            rows.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
        self.refresh_points()
        return count

    def of_source(self, source: str) -> list[int]:
        """Returns the ids of all cameras of the list *source*."""
        rows = self._database.read.execute("SELECT id FROM camera WHERE source = ?", [source])
        return [row[0] for row in rows]

    def deleted(self, cameras: Sequence[int]) -> list[sqlite3.Row]:
        """Returns ``id``, ``name``, ``lat``, ``lon`` and ``local`` of a job's deleted cameras."""
        query = f"SELECT * FROM deleted_camera WHERE id IN {_IDS}"
        return self._database.read.execute(query, [json.dumps(cameras)]).fetchall()

    def is_trusted(self, source: str) -> bool:
        """Returns whether an admin has stored cameras of *source*."""
        query = "SELECT 1 FROM camera WHERE source = ? AND trusted LIMIT 1"
        return self._database.read.execute(query, [source]).fetchone() is not None

    def compare(self, source: str, camera_list: CameraList) -> dict[str, int]:
        """Returns how many cameras an import would add, and how many would be gone."""
        return self.merged(source, camera_list).counts()

    def points(self) -> bytes:
        """Returns all cameras for the map, ordered by id: their number, then longitudes, latitudes
        (float32, NaN where unknown), ids (uint32) and states (uint8, see :data:`STATES`), each as
        one array, little endian."""
        cached_at, points = self._points.get(self._tag, (0.0, b""))
        if not points or time.monotonic() > cached_at + _STATES_S:
            where, values = _where_clause({}, self._tag)
            query = f"SELECT lon, lat, id, state FROM camera {where} ORDER BY id"
            table = self._database.numbers(query, values)
            parts = [np.array([len(table)], "<u4")]
            parts += [table[:, 0].astype("<f4"), table[:, 1].astype("<f4")]
            parts += [table[:, 2].astype("<u4"), table[:, 3].astype("u1")]
            points = b"".join(part.tobytes() for part in parts)
            self._points[self._tag] = time.monotonic(), points
        return points

    def refresh_points(self) -> None:
        """Makes the next :meth:`points` of every view read the database."""
        self._points.clear()

    def matches(self, query: Mapping[str, str]) -> bytes:
        """Returns the ids of the cameras that *query* finds, ascending, uint32 little endian."""
        where, values = _where_clause(query, self._tag)
        # Fetch the ids as one string: 100,000 rows would take three times as long in Python.
        joined = f"SELECT group_concat(id) FROM camera {where}"
        if where == f"WHERE {_TEXT_SEARCH_SQL}":  # the common case needs only the full-text index
            joined = "SELECT group_concat(rowid) FROM camera_text WHERE camera_text MATCH ?"
        (text,) = self._database.read.execute(joined, values).fetchone()
        return np.sort(np.fromstring(text or "", "<u4", sep=",")).tobytes()

    def find(self, query: Mapping[str, str], *, admin: bool = False) -> list[dict[str, Any]]:
        """Returns the cameras that match *query*, ordered by id: 60, or ``limit`` (at most 1000).

        The filters are ``q`` (words), ``bbox`` (west,south,east,north; may cross the date line),
        ``state``, ``source``, ``tag``, ``height`` (minimum), ``ids`` and ``after`` (an id). Raises
        PortalError.
        """
        where, values = _where_clause(query, self._tag)
        limit = min(1000, _integer(query.get("limit", "60"), "limit"))
        rows = self._database.read.execute(
            f"SELECT * FROM camera {where} ORDER BY id LIMIT ?", [*values, limit]
        ).fetchall()
        addresses = self._addresses([row["id"] for row in rows]) if rows else {}
        return [_describe_camera(row, addresses[row["id"]][0], admin=admin) for row in rows]

    def summary(self) -> dict[str, Any]:
        """Returns the filter choices: the sources and the most frequent tags."""
        read = self._database.read
        where, values = _where_clause({}, self._tag)
        sources = read.execute(
            f"SELECT source, count(*) FROM camera {where} GROUP BY source ORDER BY source", values
        )
        tags = read.execute(
            f"SELECT tags, count(*) FROM camera {where} GROUP BY tags "
            "ORDER BY count(*) DESC LIMIT 200",
            values,
        )
        counted: dict[str, int] = {}
        for text, count in tags:
            for tag in text.split():
                counted[tag] = counted.get(tag, 0) + count
        frequent_tags = sorted(counted, key=lambda tag: -counted[tag])[:30]
        return {"sources": {row[0]: row[1] for row in sources}, "tags": sorted(frequent_tags)}

    def edit(self, camera: int, fields: Mapping[str, Any]) -> None:
        """Changes name, place, position or tags of a camera, and protects the changed fields from
        later imports. Raises PortalError if the camera does not exist."""
        with self._database.write() as rows:
            row = rows.execute("SELECT * FROM camera WHERE id = ?", [camera]).fetchone()
            if row is None:
                raise PortalError(f"there is no camera {camera}", status=404)
            now = {c: fields.get(c, row[c]) for columns in EDITABLE.values() for c in columns}
            if (now["lat"] is None) != (now["lon"] is None):
                raise PortalError("a position needs both a latitude and a longitude")
            changed = {
                name for name, columns in EDITABLE.items() if any(now[c] != row[c] for c in columns)
            }
            now["edited"] = " ".join(sorted(changed.union(row["edited"].split())))
            text = ", ".join(f"{column} = ?" for column in now)
            rows.execute(f"UPDATE camera SET {text} WHERE id = ?", [*now.values(), camera])
            rows.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
        self.refresh_points()

    def addresses(self, cameras: Sequence[int]) -> dict[int, tuple[str, str, bool]]:
        """Returns the stream URL, snapshot URL (may be empty) and trusted flag of each camera that
        exists. The URLs contain passwords, so use them only to open cameras.
        """
        return self._addresses(cameras)

    def reasons(self, cameras: Sequence[int], *, admin: bool) -> Reasons:
        """Returns the filter for the error messages of a job on *cameras*."""

        def addresses() -> Iterator[str]:
            for uri, snapshot, _ in self._addresses(cameras).values():
                yield from (uri, snapshot)

        # The path of a deleted file or device is no longer known, so any reason may name it.
        strict = any(row["local"] for row in self.deleted(cameras))
        return Reasons(addresses(), admin=admin, strict=strict)

    def _addresses(self, cameras: Sequence[int]) -> dict[int, tuple[str, str, bool]]:
        addresses: dict[int, tuple[str, str, bool]] = {}
        for first in range(0, len(cameras), 500):
            batch = cameras[first : first + 500]
            rows = self._database.read.execute(
                "SELECT camera, uri, snapshot, trusted FROM address JOIN camera ON id = camera "
                f"WHERE camera IN ({', '.join('?' * len(batch))})",
                batch,
            )
            addresses.update({row[0]: (row[1], row[2], bool(row[3])) for row in rows})
        return addresses

    def due(self, limit: int) -> list[int]:
        """Returns the cameras that are due for a health check, the most overdue first."""
        rows = self._database.read.execute(
            f"SELECT id FROM camera WHERE check_at < ? AND state != {_GONE} "
            "ORDER BY check_at LIMIT ?",
            [time.time(), limit],
        )
        return [row[0] for row in rows]

    def record_check(self, camera: int, cause: str = "") -> None:
        """Records a health check. *cause* is the error, or empty if a frame arrived."""
        now = time.time()
        with self._database.write() as rows:
            row = rows.execute(
                "SELECT state, failures FROM camera WHERE id = ?", [camera]
            ).fetchone()
            if row is None:
                return
            failures = row["failures"] + 1 if cause else 0
            wait = _RECHECK_S[min(failures, len(_RECHECK_S)) - 1] if cause else _DAY
            state = _GONE if row["state"] == _GONE else _FAILED if cause else _OK
            rows.execute(
                "UPDATE camera SET state = ?, cause = ?, failures = ?, check_at = ?, "
                "seen_at = coalesce(?, seen_at) WHERE id = ?",
                [
                    state,
                    without_addresses(cause)[:300],
                    failures,
                    now + wait,
                    None if cause else now,
                    camera,
                ],
            )


def _last_id(rows: sqlite3.Connection) -> int:
    """Returns the highest id that a camera has ever had, so that none is used twice."""
    (last_id,) = rows.execute(
        "SELECT max(coalesce((SELECT max(id) FROM camera), 0), "
        "coalesce((SELECT value FROM setting WHERE name = 'last_camera'), 0))"
    ).fetchone()
    return int(last_id)


def _values(camera: ListedCamera, source: str, trusted: bool) -> tuple[Any, ...]:
    own = _COLUMNS.split()[:-3]
    return *(getattr(camera, name) for name in own), source, camera.key, int(trusted)


def _where_clause(query: Mapping[str, str], only: str) -> tuple[str, list[Any]]:
    terms: list[str] = []
    values: list[Any] = []

    def add(term: str, *parameters: Any) -> None:
        terms.append(term)
        values.extend(parameters)

    search_terms = re.findall(r"\w+", query.get("q", "")[:200])
    if search_terms:
        text = " ".join(f'"{term}"*' for term in search_terms)
        add(_TEXT_SEARCH_SQL, text)
    if query.get("bbox"):
        west, south, east, north = _box(query["bbox"])
        add("lat BETWEEN ? AND ?", south, north)
        joint = "AND" if west <= east else "OR"  # over the date line
        add(f"(lon >= ? {joint} lon <= ?)", west, east)
    if query.get("state"):
        if query["state"] not in STATES:
            raise PortalError(f"state {query['state']!r}: expected one of {', '.join(STATES)}")
        add("state = ?", STATES.index(query["state"]))
    if query.get("source"):
        add("+source = ?", query["source"])  # "+" disables the index, which is not selective
    for tag in filter(None, (query.get("tag"), only)):
        # avoids searching every camera's tags
        texts = "(SELECT DISTINCT tags FROM camera LIMIT -1)"
        tags_sql = f"SELECT tags FROM {texts} WHERE instr(' ' || tags || ' ', ?)"
        add(f"tags IN ({tags_sql})", f" {tag} ")
    if query.get("height"):
        add("height >= ?", _integer(query["height"], "height"))
    if query.get("after"):
        add("id > ?", _integer(query["after"], "after"))
    if "ids" in query:
        ids = [_integer(text, "ids") for text in query["ids"].split(",") if text][:1000]
        add(f"id IN ({', '.join('?' * len(ids))})", *ids)
    return (f"WHERE {' AND '.join(terms)}" if terms else ""), values


def _box(text: str) -> list[float]:
    try:
        box = [float(part) for part in text.split(",")]
    except ValueError:
        box = []
    if len(box) != 4 or not all(-360 <= edge <= 360 for edge in box):
        raise PortalError(f"bbox {text[:60]!r}: expected west,south,east,north in degrees")
    return box


def _integer(text: str, name: str) -> int:
    if not re.fullmatch(r"\d{1,9}", text):
        raise PortalError(f"{name} {text[:20]!r}: expected a whole number")
    return int(text)


def _describe_camera(row: sqlite3.Row, uri: str, *, admin: bool) -> dict[str, Any]:
    """Describes a camera for its viewers. Only admins see more of its address than the host."""
    # A query can hold credentials under any name.
    visible_address = redact_url(uri).partition("?")[0] if admin else public_origin(uri)
    names = ("id", "lat", "lon", "heading", "place", "country", "width", "height", "fps")
    return {
        **{name: row[name] for name in names},
        "name": public_name(row["name"], uri),  # earlier releases stored it unfiltered
        "tags": row["tags"].split(),
        "licence": row["licence"],
        "source": row["source"],
        "state": STATES[row["state"]],
        "cause": camera_error(row["cause"], admin=admin),
        "seen_at": row["seen_at"],
        "address": visible_address,
        "edited": [name for name in EDITABLE if name in row["edited"].split()],
    }
