"""Lists and confirms the cameras whose stored tags may be the words of one tag.

Releases up to 0.10 stored ``Acme Rivals`` as two tags, which showed the camera to the customer
``Acme``. So accounts with a tag see no such camera until an admin has confirmed what was meant.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import Any

from edgesdk.fleet.portal.cameras.tags import stored_tag, tag_names
from edgesdk.fleet.portal.database import Database

_MAX_LISTED = 200


def doubtful_tags(database: Database, account_tags: Set[str]) -> list[dict[str, Any]]:
    """Returns the most frequent doubtful ``tags`` that include one of *account_tags*, each with its
    number of ``cameras``. Deleted cameras count, because their jobs are hidden too."""
    rows = database.read.execute(
        "SELECT tags, count(*) FROM (SELECT tags FROM camera WHERE has_doubtful_tags UNION ALL "
        "SELECT tags FROM deleted_camera WHERE has_doubtful_tags) GROUP BY tags ORDER BY 2 DESC"
    )
    groups = [{"tags": tag_names(tags), "cameras": count} for tags, count in rows]
    return [group for group in groups if not account_tags.isdisjoint(group["tags"])][:_MAX_LISTED]


def confirm_tags(database: Database, names: Sequence[str] | None, *, are_separate: bool) -> None:
    """Confirms the doubtful tags *names*, or all of them. Unless they *are_separate*, each camera's
    become one tag."""
    stored = None if names is None else " ".join(map(stored_tag, names))
    with database.write() as connection:
        for table in ("camera", "deleted_camera"):
            connection.execute(
                f"UPDATE {table} SET has_doubtful_tags = 0, tags = replace(tags, ' ', :blank) "
                "WHERE has_doubtful_tags AND tags = coalesce(:tags, tags)",
                {"blank": " " if are_separate else stored_tag(" "), "tags": stored},
            )
