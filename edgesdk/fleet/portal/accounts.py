"""The portal's accounts: roles, limits and API tokens."""

from __future__ import annotations

import secrets
import sqlite3
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.cameras.tags import account_tag, tag_name
from edgesdk.fleet.portal.database import Database
from edgesdk.support.web.passwords import Passwords, check_name, hash_secret

__all__ = ["GUEST", "ROLES", "Accounts", "User"]

ROLES = ("viewer", "runner", "author", "admin")
"""Each role includes the previous ones. A *viewer* reads, a *runner* starts jobs, an *author*
imports public cameras and uploads scripts, and an *admin* can do everything.
"""

NO_CAMERA_LIMIT = 1_000_000
"""The highest ``most_cameras``, which stands for no limit."""


class User(msgspec.Struct, frozen=True):
    """An authenticated user.

    most_cameras: the limit on cameras across all running jobs.
    most_usd: the limit on job costs per 30 days, at cloud prices; None for no limit.
    tag: restricts the user to cameras with this tag, in its stored form; empty for all cameras.
    """

    id: int | None
    name: str
    role: str
    most_cameras: int
    most_usd: float | None = None
    tag: str = ""

    def has_role(self, role: str) -> bool:
        return ROLES.index(self.role) >= ROLES.index(role)


GUEST = User(None, "guest", "runner", 100)
"""The user of a demo portal who has not signed in."""


class Accounts(Passwords):
    """Reads and changes accounts. Thread-safe."""

    _database: Database

    def __init__(self, database: Database, *, guest: User | None = None) -> None:
        super().__init__(database)
        self._guest = guest

    @property
    def database(self) -> Database:
        """Returns the database that holds the accounts."""
        return self._database

    def invite_first(self) -> str:
        """Returns the first admin's invitation secret, or an empty string if an admin exists."""
        query = "SELECT 1 FROM user WHERE role = 'admin' AND password IS NOT NULL"
        if self._database.read.execute(query).fetchone():
            return ""
        user_row = self._database.read.execute(
            "SELECT id FROM user WHERE name = 'admin'"
        ).fetchone()
        return self.invite(user_row[0]) if user_row else self.add("admin", "admin")

    def add(
        self,
        name: str,
        role: str,
        *,
        most_cameras: int | None = 100,
        most_usd: float | None = None,
        tag: str = "",
    ) -> str:
        """Creates an account and returns the secret of its link. Raises PortalError."""
        check_name(name)
        settings = self._validate_settings(
            role=role, most_cameras=most_cameras, most_usd=most_usd, tag=tag
        )
        try:
            with self._database.write() as connection:
                user = _last_id(connection) + 1
                connection.execute(
                    "INSERT INTO user (id, name, role, most_cameras, most_usd, tag) "
                    "VALUES (:id, :name, :role, :most_cameras, :most_usd, :tag)",
                    {"id": user, "name": name, **settings},
                )
        except sqlite3.IntegrityError:
            raise PortalError(f"the account {name!r} already exists") from None
        return self.invite(user)

    def of_session(self, secret: str) -> User | None:
        """Returns the session's user. Without a valid session, returns the guest or None."""
        row = self.session_row(secret)
        return _user(row) if row else self._guest

    def of_id(self, user: int | None) -> User | None:
        """Returns the account *user*, or None."""
        user_row = self._database.read.execute("SELECT * FROM user WHERE id = ?", [user]).fetchone()
        return _user(user_row) if user_row else None

    def of_token(self, token: str) -> User | None:
        """Returns the user of an API token, or None."""
        query = "SELECT * FROM user WHERE token = ?"
        user_row = self._database.read.execute(query, [hash_secret(token)]).fetchone()
        return _user(user_row) if user_row else None

    def new_token(self, user: int) -> str:
        """Creates an API token, replacing the previous one."""
        token = secrets.token_urlsafe(32)
        self._change(user, "token = ?", hash_secret(token))
        return token

    def revoke_token(self, user: int) -> None:
        """Ends the account's token, if it has one. Raises PortalError for an unknown account."""
        self._change(user, "token = ?", None)

    def tags(self) -> set[str]:
        """Returns the names of the cameras' tags that give a confined account access."""
        rows = self._database.read.execute("SELECT tag FROM user WHERE role != 'admin'")
        return {tag_name(tag) for (tag,) in rows if tag}

    def describe_all(self) -> list[dict[str, Any]]:
        """Describes all accounts, without secrets."""
        rows = self._database.read.execute("SELECT * FROM user ORDER BY name")
        return [
            {
                **msgspec.structs.asdict(_user(row)),
                "tag": tag_name(_user(row).tag),
                "active": bool(row["password"]),
                "has_token": bool(row["token"]),
            }
            for row in rows
        ]

    def change(
        self,
        user: int,
        *,
        role: str | UnsetType = UNSET,
        most_cameras: int | UnsetType | None = UNSET,
        most_usd: float | UnsetType | None = UNSET,
        tag: str | UnsetType = UNSET,
    ) -> None:
        """Changes the settings that are given and keeps the others.

        The tag of an account that becomes an admin applies again if it loses that role. Raises
        PortalError, also where no admin would be left.
        """
        requested = {"role": role, "most_cameras": most_cameras, "most_usd": most_usd, "tag": tag}
        with self._database.write() as connection:
            row = connection.execute("SELECT role, tag FROM user WHERE id = ?", [user]).fetchone()
            if row is None:
                raise PortalError(f"there is no account {user}", status=404)

            changes = {name: value for name, value in requested.items() if value is not UNSET}
            if tag and tag == tag_name(row["tag"]) and "admin" not in (role, row["role"]):
                del changes["tag"]  # clients may send the whole account back
            settings = self._validate_settings(**{"role": row["role"], **changes})
            assignments = ", ".join(f"{name} = :{name}" for name in settings)
            cursor = connection.execute(
                f"UPDATE user SET {assignments} WHERE id = :id", {**settings, "id": user}
            )
            _check_change(connection, cursor.rowcount, user)

    def remove(self, user: int) -> None:
        """Deletes an account and its sessions; its jobs stay. Raises PortalError."""
        with self._database.write() as connection:
            connection.execute(
                "INSERT OR REPLACE INTO setting VALUES ('last_user', ?)", [_last_id(connection)]
            )
            cursor = connection.execute("DELETE FROM user WHERE id = ?", [user])
            _check_change(connection, cursor.rowcount, user)

    def _validate_settings(self, **settings: Any) -> dict[str, Any]:
        """Returns an account's *settings*, which include its role, as they are stored."""
        role = settings["role"]
        most_usd = settings.get("most_usd")
        if role not in ROLES:
            raise PortalError(f"the role {role[:20]!r}: expected one of {', '.join(ROLES)}")
        if settings.get("most_cameras", 0) is None:
            settings["most_cameras"] = NO_CAMERA_LIMIT
        if not 0 <= settings.get("most_cameras", 0) <= NO_CAMERA_LIMIT:
            raise PortalError(
                f"most_cameras {settings['most_cameras']}: expected 0 to {NO_CAMERA_LIMIT}"
            )
        if most_usd is not None and not 0 <= most_usd < 1e9:
            raise PortalError(
                f"most_usd {most_usd:g}: expected an amount in US dollars, or null for no limit"
            )
        if role == "admin" and settings.get("tag", "").strip():
            raise PortalError("an admin sees all cameras: leave the tag out")
        if settings.get("tag"):
            rows = self._database.read.execute("SELECT DISTINCT tags FROM camera")
            settings["tag"] = account_tag(settings["tag"], [tags for (tags,) in rows])
        return settings


def _last_id(connection: sqlite3.Connection) -> int:
    """Returns the highest id that an account has ever had, so that none is used twice."""
    (last_id,) = connection.execute(
        "SELECT max(coalesce((SELECT max(id) FROM user), 0), "
        "coalesce((SELECT value FROM setting WHERE name = 'last_user'), 0))"
    ).fetchone()
    return int(last_id)


def _check_change(connection: sqlite3.Connection, changed_rows: int, user: int) -> None:
    """Raises PortalError if a change of the account *user* found no row, or left no admin."""
    if not changed_rows:
        raise PortalError(f"there is no account {user}", status=404)
    any_admin = "SELECT 1 FROM user WHERE role = 'admin' AND password IS NOT NULL"
    if not connection.execute(any_admin).fetchone():
        raise PortalError("this would leave the portal without an admin: add another admin first")


def _user(row: sqlite3.Row) -> User:
    user = User(*(row[name] for name in User.__struct_fields__))
    return msgspec.structs.replace(user, tag="") if user.has_role("admin") else user
