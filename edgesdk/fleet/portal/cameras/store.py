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
from edgesdk.fleet.portal.cameras.tags import HAS_TAG_SQL, stored_tag, tag_names
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.jobs.rows import ACTIVE
from edgesdk.fleet.portal.lists.listed import CameraList, ListedCamera
from edgesdk.support.redaction import redact_url

__all__ = ["STATES", "Cameras", "without_addresses"]

STATES = ("new", "ok", "failed", "gone")
"""*new*: not checked yet; *gone*: no longer in its source list."""

_NEW, _OK, _FAILED, _GONE = range(4)
# The columns that an import writes: those of a ListedCamera, and those that describe its list.
_LISTED_COLUMNS = (
    *("name", "lat", "lon", "heading", "place", "country"),
    *("width", "height", "fps", "tags", "licence"),
)
_IMPORTED_COLUMNS = (*_LISTED_COLUMNS, "source", "source_key", "trusted")
_DAY = 86400.0
_POINTS_CACHE_S = 10.0
_RECHECK_S = (3600.0, 4 * 3600.0, _DAY)  # back-off between checks of a failed camera
_IDS_PER_QUERY = 500


_IDS = "(SELECT value FROM json_each(?))"  # takes the ids as one JSON array
_TEXT_SEARCH_SQL = "id IN (SELECT rowid FROM camera_text WHERE camera_text MATCH ?)"


class Cameras:
    """Reads and updates the camera database. With a *tag*, cameras that lack it are hidden, and so
    are those with doubtful tags. Thread-safe.
    """

    def __init__(self, database: Database, tag: str = "") -> None:
        self._database = database
        self._tag = tag
        # The cached result of `points` for each tag, with its time. Shared with the tagged views,
        # so that a camera that loses a tag leaves that tag's map at once.
        self._points: dict[str, tuple[float, bytes]] = {}

    @property
    def tag(self) -> str:
        """Returns the stored tag to which this view is restricted; empty if it has all cameras."""
        return self._tag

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

    def are_visible(self, cameras: Iterable[int], *, once_confirmed: bool = False) -> bool:
        """Returns whether none of *cameras* is hidden, now or *once_confirmed* as they are. A
        deleted one is judged by its last tags."""
        if not self._tag:
            return True
        camera_ids = set(cameras)
        (visible,) = self._database.read.execute(
            "SELECT count(*) FROM (SELECT id, tags, has_doubtful_tags FROM camera UNION ALL "
            f"SELECT id, tags, has_doubtful_tags FROM deleted_camera) WHERE id IN {_IDS} "
            f"AND {HAS_TAG_SQL} AND (? OR NOT has_doubtful_tags)",
            [json.dumps([*camera_ids]), self._tag, once_confirmed],
        ).fetchone()
        return bool(visible == len(camera_ids))

    def count(self) -> int:
        """Returns the number of visible cameras."""
        where, values = _where_clause({}, self._tag)
        query = f"SELECT count(*) FROM camera {where}"
        return int(self._database.read.execute(query, values).fetchone()[0])

    def store(
        self, source: str, camera_list: CameraList, *, trusted: bool, overwrite: bool = False
    ) -> dict[str, int]:
        """Replaces the cameras of *source* with *camera_list*. Cameras that are missing become
        ``gone``.

        trusted: an admin imported them, so they may be in a private network.
        overwrite: replace manual edits too.

        Returns the number of new, changed, unchanged and gone cameras.
        """
        with self._database.write() as connection:
            plan = self.merged(source, camera_list, overwrite=overwrite)
            new_cameras = list(enumerate(plan.new, _last_id(connection) + 1))
            _release_reused_keys(connection, plan, {camera.key for camera in camera_list.cameras})
            changed_count, readdressed_cameras = _update_matched(connection, plan, source, trusted)
            _insert_new(connection, new_cameras, source, trusted)
            connection.execute(
                "INSERT OR REPLACE INTO setting VALUES (?, ?)",
                [f"columns of {source}", json.dumps(camera_list.assigned)],
            )
            connection.executemany(
                "INSERT OR REPLACE INTO address (camera, uri, snapshot) VALUES (?, ?, ?)",
                (
                    (id_, camera.uri, camera.snapshot)
                    for id_, camera in [*new_cameras, *readdressed_cameras]
                ),
            )
            connection.executemany(
                f"UPDATE camera SET state = CASE state WHEN {_FAILED} THEN {_NEW} ELSE state END, "
                "cause = '', failures = 0, check_at = 0 WHERE id = ?",
                ((id_,) for id_, _ in readdressed_cameras),
            )
            connection.executemany(
                f"UPDATE camera SET state = {_GONE} WHERE id = ?",
                ((row["id"],) for row in plan.missing),
            )
            connection.executemany(
                f"UPDATE camera SET state = {_NEW}, check_at = 0 WHERE id = ?",
                ((row["id"],) for row, _, _ in plan.matched if row["state"] == _GONE),
            )
            connection.executemany(
                "UPDATE camera SET has_doubtful_tags = 0 WHERE id = ?",
                (
                    (row["id"],)
                    for row, _, edited in plan.matched
                    if row["has_doubtful_tags"] and camera_list.states_tags and "tags" not in edited
                ),
            )
            connection.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")

        self.refresh_points()
        return {
            "new": len(plan.new),
            "changed": changed_count,
            "unchanged": len(plan.matched) - changed_count,
            "gone": len(plan.missing),
        }

    def merged(self, source: str, camera_list: CameraList, *, overwrite: bool = False) -> ListMerge:
        """Returns what storing *camera_list* as *source* would change."""
        stored = self._database.read.execute(
            "SELECT camera.*, uri, snapshot FROM camera JOIN address ON camera = id "
            "WHERE source = ?",
            [source],
        )
        return merge(
            stored.fetchall(),
            camera_list.cameras,
            overwrite=overwrite,
            keeps_tags=not camera_list.states_tags,
        )

    def delete(self, cameras: Iterable[int]) -> int:
        """Deletes those of *cameras* that exist, with their addresses, and returns their number.
        Finished jobs keep their results. Raises PortalError if a running job uses one of them.
        """
        ids_parameter = [json.dumps([*cameras])]
        from_job_cameras = "FROM job, json_each(job.cameras) AS used WHERE"
        with self._database.write() as connection:
            running = connection.execute(
                f"SELECT job.id, used.value {from_job_cameras} state IN {ACTIVE} "
                f"AND used.value IN {_IDS}",
                ids_parameter,
            ).fetchone()
            if running:
                job, camera = running
                raise PortalError(
                    f"job {job} is using camera {camera}: stop the job first", status=409
                )

            connection.execute(
                "INSERT OR REPLACE INTO setting VALUES ('last_camera', ?)", [_last_id(connection)]
            )
            # Keep what the finished jobs still need.
            labels = connection.execute(
                "SELECT id, name, lat, lon, tags, uri, has_doubtful_tags FROM camera "
                "JOIN address ON camera = id "
                f"WHERE id IN {_IDS} AND id IN (SELECT used.value {from_job_cameras} NOT hidden)",
                ids_parameter,
            ).fetchall()
            connection.executemany(
                "INSERT INTO deleted_camera VALUES (?, ?, ?, ?, ?, ?, ?)",
                (
                    (
                        id_,
                        public_name(name, uri),
                        *facts,
                        uri.lower().startswith(LOCAL),
                        is_doubtful,
                    )
                    for id_, name, *facts, uri, is_doubtful in labels
                ),
            )

            query = f"DELETE FROM camera WHERE id IN {_IDS}"
            count = connection.execute(query, ids_parameter).rowcount
            connection.execute(
                "DELETE FROM owner WHERE kind = 'list' AND name NOT IN (SELECT source FROM camera)"
            )
            connection.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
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

    def assigned_columns(self, source: str) -> dict[str, str | None]:
        """Returns the columns that a user has assigned to fields when *source* was imported."""
        query = "SELECT value FROM setting WHERE name = ? AND ? IN (SELECT source FROM camera)"
        row = self._database.read.execute(query, [f"columns of {source}", source]).fetchone()
        return dict(json.loads(row[0])) if row else {}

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
        if not points or time.monotonic() > cached_at + _POINTS_CACHE_S:
            where, values = _where_clause({}, self._tag)
            query = f"SELECT lon, lat, id, state FROM camera {where} ORDER BY id"
            longitudes, latitudes, ids, states = self._database.numbers(query, values).T
            parts = [
                np.array([len(ids)], "<u4"),
                longitudes.astype("<f4"),
                latitudes.astype("<f4"),
                ids.astype("<u4"),
                states.astype("u1"),
            ]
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
        ids_sql = f"SELECT group_concat(id) FROM camera {where}"
        if where == f"WHERE {_TEXT_SEARCH_SQL}":  # the common case needs only the full-text index
            ids_sql = "SELECT group_concat(rowid) FROM camera_text WHERE camera_text MATCH ?"
        (text,) = self._database.read.execute(ids_sql, values).fetchone()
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
        connection = self._database.read
        where, values = _where_clause({}, self._tag)
        sources = connection.execute(
            f"SELECT source, count(*) FROM camera {where} GROUP BY source ORDER BY source", values
        )
        tags = connection.execute(
            f"SELECT tags, count(*) FROM camera {where} GROUP BY tags "
            "ORDER BY count(*) DESC LIMIT 200",
            values,
        )

        tag_counts: dict[str, int] = {}
        for text, count in tags:
            for tag in tag_names(text):
                tag_counts[tag] = tag_counts.get(tag, 0) + count
        frequent_tags = sorted(tag_counts, key=lambda tag: -tag_counts[tag])[:30]
        return {"sources": {row[0]: row[1] for row in sources}, "tags": sorted(frequent_tags)}

    def edit(self, camera: int, fields: Mapping[str, Any]) -> None:
        """Changes name, place, position or tags of a camera, and protects the changed fields from
        later imports. Raises PortalError if the camera does not exist."""
        with self._database.write() as connection:
            row = connection.execute("SELECT * FROM camera WHERE id = ?", [camera]).fetchone()
            if row is None:
                raise PortalError(f"there is no camera {camera}", status=404)

            new_values = {}
            edited = set(row["edited"].split())
            for name, columns in EDITABLE.items():
                for column in columns:
                    new_values[column] = fields.get(column, row[column])
                    if new_values[column] != row[column]:
                        edited.add(name)
            if (new_values["lat"] is None) != (new_values["lon"] is None):
                raise PortalError("a position needs both a latitude and a longitude")
            new_values["edited"] = " ".join(sorted(edited))
            new_values["has_doubtful_tags"] = row["has_doubtful_tags"] and "tags" not in fields

            assignments = ", ".join(f"{column} = ?" for column in new_values)
            connection.execute(
                f"UPDATE camera SET {assignments} WHERE id = ?", [*new_values.values(), camera]
            )
            connection.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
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
        for first in range(0, len(cameras), _IDS_PER_QUERY):
            batch = cameras[first : first + _IDS_PER_QUERY]
            rows = self._database.read.execute(
                "SELECT camera, uri, snapshot, trusted FROM address JOIN camera ON id = camera "
                f"WHERE camera IN ({', '.join('?' * len(batch))})",
                batch,
            )
            for camera, uri, snapshot, trusted in rows:
                addresses[camera] = uri, snapshot, bool(trusted)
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
        with self._database.write() as connection:
            row = connection.execute(
                "SELECT state, failures FROM camera WHERE id = ?", [camera]
            ).fetchone()
            if row is None:
                return

            if cause:
                state = _FAILED
                failures = row["failures"] + 1
                wait_s = _RECHECK_S[min(failures, len(_RECHECK_S)) - 1]
            else:
                state = _OK
                failures = 0
                wait_s = _DAY
            if row["state"] == _GONE:
                state = _GONE

            connection.execute(
                "UPDATE camera SET state = ?, cause = ?, failures = ?, check_at = ?, "
                "seen_at = coalesce(?, seen_at) WHERE id = ?",
                [
                    state,
                    without_addresses(cause)[:300],
                    failures,
                    now + wait_s,
                    None if cause else now,
                    camera,
                ],
            )


def _last_id(connection: sqlite3.Connection) -> int:
    """Returns the highest id that a camera has ever had, so that none is used twice."""
    (last_id,) = connection.execute(
        "SELECT max(coalesce((SELECT max(id) FROM camera), 0), "
        "coalesce((SELECT value FROM setting WHERE name = 'last_camera'), 0))"
    ).fetchone()
    return int(last_id)


def _release_reused_keys(connection: sqlite3.Connection, plan: ListMerge, keys: set[str]) -> None:
    """Renames the stored keys that the imported *keys* give to another camera, as a renumbered list
    does. Keys are unique."""
    rekeyed_rows = [row for row, camera, _ in plan.matched if row["source_key"] != camera.key]
    connection.executemany(
        "UPDATE camera SET source_key = source_key || ' #' || id WHERE id = ?",
        ((row["id"],) for row in [*rekeyed_rows, *plan.missing] if row["source_key"] in keys),
    )


def _update_matched(
    connection: sqlite3.Connection, plan: ListMerge, source: str, trusted: bool
) -> tuple[int, list[tuple[int, ListedCamera]]]:
    """Updates the stored cameras that are still listed, except for their addresses.

    Returns how many of them have changed, and those that have a new address, with their ids.
    """
    updates = []
    readdressed_cameras = []
    changed_count = 0
    for row, camera, edited in plan.matched:
        values = _values(camera, source, trusted)
        has_new_values = values != tuple(row[column] for column in _IMPORTED_COLUMNS)
        has_new_address = (row["uri"], row["snapshot"]) != (camera.uri, camera.snapshot)
        if has_new_values or edited != row["edited"]:
            updates.append((*values, edited, row["id"]))
        if has_new_address:
            readdressed_cameras.append((row["id"], camera))
        if has_new_values or has_new_address:
            changed_count += 1

    assignments = ", ".join(f"{column} = ?" for column in [*_IMPORTED_COLUMNS, "edited"])
    connection.executemany(f"UPDATE camera SET {assignments} WHERE id = ?", updates)
    return changed_count, readdressed_cameras


def _insert_new(
    connection: sqlite3.Connection,
    cameras_with_ids: Iterable[tuple[int, ListedCamera]],
    source: str,
    trusted: bool,
) -> None:
    columns = ", ".join(_IMPORTED_COLUMNS)
    placeholders = ", ?" * len(_IMPORTED_COLUMNS)
    connection.executemany(
        f"INSERT INTO camera (id, {columns}) VALUES (?{placeholders})",
        ((id_, *_values(camera, source, trusted)) for id_, camera in cameras_with_ids),
    )


def _values(camera: ListedCamera, source: str, trusted: bool) -> tuple[Any, ...]:
    """Returns the values of ``_IMPORTED_COLUMNS``."""
    return *(getattr(camera, name) for name in _LISTED_COLUMNS), source, camera.key, int(trusted)


def _where_clause(query: Mapping[str, str], required_tag: str) -> tuple[str, list[Any]]:
    """Returns the SQL ``WHERE`` clause for the filters in *query* and a user's *required_tag*, with
    its parameters. Raises PortalError."""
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
        operator = "AND" if west <= east else "OR"  # the second crosses the date line
        add(f"(lon >= ? {operator} lon <= ?)", west, east)

    if query.get("state"):
        if query["state"] not in STATES:
            raise PortalError(f"state {query['state']!r}: expected one of {', '.join(STATES)}")
        add("state = ?", STATES.index(query["state"]))
    if query.get("source"):
        add("+source = ?", query["source"])  # "+" disables the index, which is not selective
    for tag in filter(None, (query.get("tag"), required_tag)):
        # Cameras share few distinct values, which are searched instead of every camera's tags.
        distinct_tags = "(SELECT DISTINCT tags FROM camera LIMIT -1)"
        add(f"tags IN (SELECT tags FROM {distinct_tags} WHERE {HAS_TAG_SQL})", stored_tag(tag))
    if required_tag:
        add("NOT has_doubtful_tags")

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
        "tags": tag_names(row["tags"]),
        "licence": row["licence"],
        "source": row["source"],
        "state": STATES[row["state"]],
        "cause": camera_error(row["cause"], admin=admin),
        "seen_at": row["seen_at"],
        "address": visible_address,
        "edited": [name for name in EDITABLE if name in row["edited"].split()],
    }
