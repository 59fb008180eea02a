"""Stores and searches cameras, and encodes their positions for the map."""

from __future__ import annotations

import re
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from edgesdk.errors import PortalError
from edgesdk.portal.camera_errors import Reasons, camera_error, without_addresses
from edgesdk.portal.camera_list import CameraList, ListedCamera, public_name, public_origin
from edgesdk.portal.database import Database
from edgesdk.redaction import redact_url

__all__ = ["STATES", "Cameras", "without_addresses"]

STATES = ("new", "ok", "failed", "gone")
"""*new*: not checked yet; *gone*: no longer in its source list."""

_NEW, _OK, _FAILED, _GONE = range(4)
_COLUMNS = (
    "name lat lon heading place country width height fps tags licence source source_key trusted"
)
_DAY = 86400.0
_STATES_S = 10.0
_AGAIN = (3600.0, 4 * 3600.0, _DAY)  # back-off between checks of a failed camera


_WORDS = "id IN (SELECT rowid FROM camera_text WHERE camera_text MATCH ?)"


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
        rows = self._database.read.execute("SELECT id FROM camera WHERE source = ?", [source])
        return not self.has(row[0] for row in rows.fetchall())

    def has(self, cameras: Iterable[int]) -> bool:
        """Returns whether none of *cameras* is hidden."""
        return not self._tag or set(cameras) <= set(np.frombuffer(self.matches({}), "<u4").tolist())

    def store(self, source: str, listed: CameraList, *, trusted: bool) -> dict[str, int]:
        """Replaces the cameras of *source* with *listed*. Cameras that are missing become *gone*.

        trusted: an admin imported them, so they may be in a private network. Returns the number of
        new, changed, unchanged and gone cameras.
        """
        with self._database.write() as rows:
            before = self._stored(rows, source)
            fresh = [c for c in listed.cameras if c.key not in before]
            known = [c for c in listed.cameras if c.key in before]
            changed = [c for c in known if before[c.key][1] != _values(c, source, trusted)]
            moved = [c for c in known if before[c.key][2] != (c.uri, c.snapshot)]
            names = _COLUMNS.split()
            rows.executemany(
                f"INSERT INTO camera ({', '.join(names)}) VALUES ({', '.join('?' * len(names))})",
                [_values(c, source, trusted) for c in fresh],
            )
            rows.executemany(
                f"UPDATE camera SET {', '.join(f'{n} = ?' for n in names)} WHERE id = ?",
                [(*_values(c, source, trusted), before[c.key][0]) for c in changed],
            )
            ids = {key: entry[0] for key, entry in self._stored(rows, source).items()}
            rows.executemany(
                "INSERT OR REPLACE INTO address (camera, uri, snapshot) VALUES (?, ?, ?)",
                [(ids[c.key], c.uri, c.snapshot) for c in [*fresh, *moved]],
            )
            back = {c.key for c in known}
            gone = [(ids[key],) for key in before.keys() - back]
            rows.executemany(f"UPDATE camera SET state = {_GONE} WHERE id = ?", gone)
            again = [(ids[key],) for key in back]
            rows.executemany(
                f"UPDATE camera SET state = {_NEW}, check_at = 0 WHERE id = ? AND state = {_GONE}",
                again,
            )
            rows.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
        self.refresh_points()
        counted = {c.key for c in changed} | {c.key for c in moved}
        return {
            "new": len(fresh),
            "changed": len(counted),
            "unchanged": len(known) - len(counted),
            "gone": len(gone),
        }

    def is_trusted(self, source: str) -> bool:
        """Returns whether an admin has stored cameras of *source*."""
        query = "SELECT 1 FROM camera WHERE source = ? AND trusted LIMIT 1"
        return self._database.read.execute(query, [source]).fetchone() is not None

    def compare(self, source: str, listed: CameraList) -> dict[str, int]:
        """Returns how many cameras an import would add, and how many would be gone."""
        rows = self._database.read.execute(
            "SELECT source_key FROM camera WHERE source = ?", [source]
        )
        before = {row[0] for row in rows}
        now = {camera.key for camera in listed.cameras}
        return {"new": len(now - before), "known": len(now & before), "gone": len(before - now)}

    def points(self) -> bytes:
        """Returns all cameras for the map, ordered by id: their number, then longitudes, latitudes
        (float32, NaN where unknown), ids (uint32) and states (uint8, see :data:`STATES`), each as
        one array, little endian."""
        made_at, points = self._points.get(self._tag, (0.0, b""))
        if not points or time.monotonic() > made_at + _STATES_S:
            where, values = _where({}, self._tag)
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
        where, values = _where(query, self._tag)
        # Fetch the ids as one string: 100,000 rows would take three times as long in Python.
        joined = f"SELECT group_concat(id) FROM camera {where}"
        if where == f"WHERE {_WORDS}":  # the common case needs only the full-text index
            joined = "SELECT group_concat(rowid) FROM camera_text WHERE camera_text MATCH ?"
        (text,) = self._database.read.execute(joined, values).fetchone()
        return np.sort(np.fromstring(text or "", "<u4", sep=",")).tobytes()

    def find(self, query: Mapping[str, str], *, admin: bool = False) -> list[dict[str, Any]]:
        """Returns the cameras that match *query*, ordered by id: 60, or ``limit`` (at most 1000).

        The filters are ``q`` (words), ``bbox`` (west,south,east,north; may cross the date line),
        ``state``, ``source``, ``tag``, ``height`` (minimum), ``ids`` and ``after`` (an id). Raises
        PortalError.
        """
        where, values = _where(query, self._tag)
        limit = min(1000, _integer(query.get("limit", "60"), "limit"))
        rows = self._database.read.execute(
            f"SELECT * FROM camera {where} ORDER BY id LIMIT ?", [*values, limit]
        ).fetchall()
        addresses = self._addresses([row["id"] for row in rows]) if rows else {}
        return [_described(row, addresses[row["id"]][0], admin=admin) for row in rows]

    def summary(self) -> dict[str, Any]:
        """Returns the filter choices: the sources and the most frequent tags."""
        read = self._database.read
        where, values = _where({}, self._tag)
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
        most = sorted(counted, key=lambda tag: -counted[tag])[:30]
        return {"sources": {row[0]: row[1] for row in sources}, "tags": sorted(most)}

    def edit(self, camera: int, fields: Mapping[str, Any]) -> None:
        """Changes name, place, position or tags of a camera. Raises PortalError where there is
        none."""
        allowed = {
            key: fields[key] for key in ("name", "place", "lat", "lon", "tags") if key in fields
        }
        with self._database.write() as rows:
            if not allowed:
                return
            text = ", ".join(f"{key} = ?" for key in allowed)
            done = rows.execute(
                f"UPDATE camera SET {text} WHERE id = ?", [*allowed.values(), camera]
            )
            if not done.rowcount:
                raise PortalError(f"there is no camera {camera}", status=404)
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

        return Reasons(addresses(), admin=admin)

    def _addresses(self, cameras: Sequence[int]) -> dict[int, tuple[str, str, bool]]:
        found: dict[int, tuple[str, str, bool]] = {}
        for first in range(0, len(cameras), 500):
            some = cameras[first : first + 500]
            rows = self._database.read.execute(
                "SELECT camera, uri, snapshot, trusted FROM address JOIN camera ON id = camera "
                f"WHERE camera IN ({', '.join('?' * len(some))})",
                some,
            )
            found.update({row[0]: (row[1], row[2], bool(row[3])) for row in rows})
        return found

    def due(self, most: int) -> list[int]:
        """Returns the cameras that are due for a health check, the most overdue first."""
        rows = self._database.read.execute(
            f"SELECT id FROM camera WHERE check_at < ? AND state != {_GONE} "
            "ORDER BY check_at LIMIT ?",
            [time.time(), most],
        )
        return [row[0] for row in rows]

    def saw(self, camera: int, cause: str = "") -> None:
        """Records a health check. *cause* is the error, or empty if a frame arrived."""
        now = time.time()
        with self._database.write() as rows:
            row = rows.execute(
                "SELECT state, failures FROM camera WHERE id = ?", [camera]
            ).fetchone()
            if row is None:
                return
            failures = row["failures"] + 1 if cause else 0
            wait = _AGAIN[min(failures, len(_AGAIN)) - 1] if cause else _DAY
            state = _FAILED if cause else _OK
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

    @staticmethod
    def _stored(
        rows: sqlite3.Connection, source: str
    ) -> dict[str, tuple[int, tuple[Any, ...], tuple[str, str]]]:
        found = rows.execute(
            f"SELECT id, uri, snapshot, {', '.join(_COLUMNS.split())} FROM camera "
            "LEFT JOIN address ON camera = id WHERE source = ?",
            [source],
        )
        return {row["source_key"]: (row[0], tuple(row)[3:], (row[1], row[2])) for row in found}


def _values(camera: ListedCamera, source: str, trusted: bool) -> tuple[Any, ...]:
    own = _COLUMNS.split()[:-3]
    return *(getattr(camera, name) for name in own), source, camera.key, int(trusted)


def _where(query: Mapping[str, str], only: str) -> tuple[str, list[Any]]:
    terms: list[str] = []
    values: list[Any] = []

    def add(term: str, *given: Any) -> None:
        terms.append(term)
        values.extend(given)

    words = re.findall(r"\w+", query.get("q", "")[:200])
    if words:
        text = " ".join(f'"{word}"*' for word in words)
        add(_WORDS, text)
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
        found = f"SELECT tags FROM {texts} WHERE instr(' ' || tags || ' ', ?)"
        add(f"tags IN ({found})", f" {tag} ")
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


def _described(row: sqlite3.Row, uri: str, *, admin: bool) -> dict[str, Any]:
    """Describes a camera for its viewers. Only admins see more of its address than the host."""
    # A query can hold credentials under any name.
    shown = redact_url(uri).partition("?")[0] if admin else public_origin(uri)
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
        "address": shown,
    }
