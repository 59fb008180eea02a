"""A custom sink that writes results to a SQLite database.

    edgesdk run own_sink.py:people --camera street=file:street.mp4 --duration 20

Any function that takes one record is a sink. It runs on a dedicated thread, and records wait for it
in a bounded outbox. If it raises an exception, the same record is delivered again.
"""

import sqlite3

import edgesdk as edge


def keep(record: dict) -> None:
    """Adds the people of one frame; a record that comes twice, after a crash, counts once."""
    if record["outputs"] is None:
        return  # the frame was dropped, or failed: "state" and "reason" say so
    with sqlite3.connect("people.db") as database:
        database.execute(
            "CREATE TABLE IF NOT EXISTS people (id TEXT PRIMARY KEY, camera, at_ns, now)"
        )
        database.execute(
            "INSERT OR IGNORE INTO people VALUES (?, ?, ?, ?)",
            (
                record["id"],
                record["camera"],
                record["captured"]["utc_ns"],
                record["outputs"]["people"]["now"],
            ),
        )


@edge.app(deadline="1s")
def people(camera: edge.Camera):
    """People in view, kept in people.db."""
    tracks = camera.sample(fps=5).detect("person-ssdlite", score=0.4, regions="auto").track()
    return {"people": tracks.count().to_callback(keep, name="people")}
