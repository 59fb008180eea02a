"""Accounts, roles, passwords, sessions and API tokens.

Only hashes of secrets are stored. Every account, including the first admin, is created without a
password, and its owner sets one through a single-use link.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import secrets
import sqlite3
import threading
import time
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from edgesdk.errors import PortalError
from edgesdk.portal.database import Database
from edgesdk.portal.throttle import SignInThrottle

__all__ = ["GUEST", "ROLES", "Accounts", "User"]

ROLES = ("viewer", "runner", "author", "admin")
"""Each role includes the previous ones. A *viewer* reads, a *runner* starts jobs, an *author*
imports public cameras and uploads scripts, and an *admin* can do everything.
"""

_SESSION_S = 14 * 86400
_LEAST_PASSWORD = 10
_WRONG = "name or password is wrong"


class User(msgspec.Struct, frozen=True):
    """An authenticated user.

    most_cameras: the limit on cameras across all running jobs.
    most_usd: the limit on job costs per 30 days, at cloud prices; None for no limit.
    tag: restricts the user to cameras with this tag; empty for all cameras.
    """

    id: int | None
    name: str
    role: str
    most_cameras: int
    most_usd: float | None = None
    tag: str = ""

    def may(self, role: str) -> bool:
        return ROLES.index(self.role) >= ROLES.index(role)


GUEST = User(None, "guest", "runner", 100)
"""The user of a demo portal who has not signed in."""


class Accounts:
    """Reads and changes accounts. Thread-safe."""

    def __init__(self, database: Database, *, guest: User | None = None) -> None:
        self._database = database
        self._guest = guest
        self._throttle = SignInThrottle()
        self._lock = threading.Lock()

    @property
    def database(self) -> Database:
        """Returns the database that holds the accounts."""
        return self._database

    def invite_first(self) -> str:
        """Returns the first admin's invitation secret, or an empty string if an admin exists."""
        query = "SELECT 1 FROM user WHERE role = 'admin' AND password IS NOT NULL"
        if self._database.read.execute(query).fetchone():
            return ""
        found = self._database.read.execute("SELECT id FROM user WHERE name = 'admin'").fetchone()
        return self.invite(found[0]) if found else self.add("admin", "admin")

    def add(
        self,
        name: str,
        role: str,
        *,
        most_cameras: int = 100,
        most_usd: float | None = None,
        tag: str = "",
    ) -> str:
        """Creates an account and returns the secret of its link. Raises PortalError."""
        _check_name(name)
        settings = _checked(role=role, most_cameras=most_cameras, most_usd=most_usd, tag=tag)
        try:
            done = self._database.read.execute(
                "INSERT INTO user (name, role, most_cameras, most_usd, tag) "
                "VALUES (:name, :role, :most_cameras, :most_usd, :tag)",
                {"name": name, **settings},
            )
        except sqlite3.IntegrityError:
            raise PortalError(f"the account {name!r} already exists") from None
        return self.invite(done.lastrowid or 0)

    def invite(self, user: int) -> str:
        """Returns a single-use secret with which the account's owner sets a new password."""
        secret = secrets.token_urlsafe(24)
        self._change(user, "invitation = ?", _hash(secret))
        return secret

    def invite_named(self, name: str) -> str:
        """Like :meth:`invite`, by account name. Raises PortalError if there is no such account."""
        found = self._database.read.execute("SELECT id FROM user WHERE name = ?", [name]).fetchone()
        if found is None:
            known = ", ".join(user["name"] for user in self.listed())
            raise PortalError(f"there is no account {name!r}; accounts: {known}", status=404)
        return self.invite(found[0])

    def accept(self, secret: str, password: str) -> str:
        """Sets the password of the invited account, and ends its sessions, its token and the link.

        Returns the secret of a new session. Raises PortalError.
        """
        if len(password) < _LEAST_PASSWORD:
            raise PortalError(
                f"the password is too short: expected at least {_LEAST_PASSWORD} characters"
            )
        hashed = _scrypt(password, os.urandom(16))
        with self._database.write() as rows:
            found = rows.execute(
                "UPDATE user SET password = ?, invitation = NULL, token = NULL "
                "WHERE invitation = ? RETURNING id",
                [hashed, _hash(secret)],
            ).fetchone()
            if found is None:
                raise PortalError(
                    "this link has already been used, or was replaced by a newer one", status=403
                )
            rows.execute("DELETE FROM session WHERE user = ?", [found[0]])
        with self._lock:
            self._throttle.reset(found[0])
        return self._begin(found[0], hashed)

    def sign_in(self, name: str, password: str, client: str) -> str:
        """Checks the password and returns the secret of a new session.

        client: the client's address; empty if clients cannot be distinguished. Raises PortalError,
        with status 429 after too many wrong passwords (see :class:`SignInThrottle`).
        """
        found = self._database.read.execute(
            "SELECT id, password FROM user WHERE name = ?", [name]
        ).fetchone()
        with self._lock:
            account = found["id"] if found else name.lower()[:64]
            if not self._throttle.admit(account, client[:64], time.monotonic()):
                raise PortalError("too many wrong passwords: try again in an hour", status=429)
        known = found["password"] if found and found["password"] else _NOBODY
        # Hash for unknown names too, so that timing does not reveal which accounts exist.
        if not hmac.compare_digest(_scrypt(password, known[:16]), known) or known is _NOBODY:
            raise PortalError(_WRONG, status=403)
        with self._lock:
            self._throttle.succeeded(found["id"], client[:64])
        return self._begin(found["id"], known)

    def of_session(self, secret: str) -> User | None:
        """Returns the session's user. Without a valid session, returns the guest or None."""
        row = self._database.read.execute(
            "SELECT user.* FROM session JOIN user ON user.id = user WHERE session.id = ? "
            "AND expires > ?",
            [_hash(secret), time.time()],
        ).fetchone()
        return _user(row) if row else self._guest

    def of_token(self, token: str) -> User | None:
        """Returns the user of an API token, or None."""
        row = self._database.read.execute("SELECT * FROM user WHERE token = ?", [_hash(token)])
        found = row.fetchone()
        return _user(found) if found else None

    def end_session(self, secret: str) -> None:
        self._database.read.execute("DELETE FROM session WHERE id = ?", [_hash(secret)])

    def new_token(self, user: int) -> str:
        """Creates an API token, replacing the previous one."""
        token = secrets.token_urlsafe(32)
        self._change(user, "token = ?", _hash(token))
        return token

    def revoke_token(self, user: int) -> None:
        """Ends the account's token, if it has one. Raises PortalError for an unknown account."""
        self._change(user, "token = ?", None)

    def tags(self) -> set[str]:
        """Returns the tags to which accounts are confined."""
        rows = self._database.read.execute("SELECT tag FROM user WHERE role != 'admin'")
        return {word for (tag,) in rows for word in tag.split()}

    def listed(self) -> list[dict[str, Any]]:
        """Describes all accounts, without secrets."""
        rows = self._database.read.execute("SELECT * FROM user ORDER BY name")
        return [
            {
                **msgspec.structs.asdict(_user(row)),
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
        most_cameras: int | UnsetType = UNSET,
        most_usd: float | UnsetType | None = UNSET,
        tag: str | UnsetType = UNSET,
    ) -> None:
        """Changes the settings that are given and keeps the others.

        The tag of an account that becomes an admin applies again if it loses that role. Raises
        PortalError, also where no admin would be left.
        """
        given = {"role": role, "most_cameras": most_cameras, "most_usd": most_usd, "tag": tag}
        with self._database.write() as rows:
            row = rows.execute("SELECT role FROM user WHERE id = ?", [user]).fetchone()
            if row is None:
                raise PortalError(f"there is no account {user}", status=404)
            changes = {name: value for name, value in given.items() if value is not UNSET}
            settings = _checked(**{"role": row["role"], **changes})
            names = ", ".join(f"{name} = :{name}" for name in settings)
            done = rows.execute(f"UPDATE user SET {names} WHERE id = :id", {**settings, "id": user})
            _check_left(rows, done.rowcount, user)

    def remove(self, user: int) -> None:
        """Deletes an account and its sessions; its jobs stay. Raises PortalError."""
        with self._database.write() as rows:
            done = rows.execute("DELETE FROM user WHERE id = ?", [user])
            _check_left(rows, done.rowcount, user)

    def _begin(self, user: int, password: bytes) -> str:
        """Starts a session, unless the hash *password* was replaced while it was being checked."""
        secret = secrets.token_urlsafe(32)
        now = time.time()
        with self._database.write() as rows:
            rows.execute("DELETE FROM session WHERE expires < ?", [now])
            done = rows.execute(
                "INSERT INTO session SELECT ?, id, ? FROM user WHERE id = ? AND password = ?",
                [_hash(secret), now + _SESSION_S, user, password],
            )
        if not done.rowcount:
            raise PortalError(_WRONG, status=403)
        return secret

    def _change(self, user: int, what: str, value: object) -> None:
        done = self._database.read.execute(f"UPDATE user SET {what} WHERE id = ?", [value, user])
        if not done.rowcount:
            raise PortalError(f"there is no account {user}", status=404)


def _check_name(name: str) -> None:
    if not re.fullmatch(r"[^\s\x00-\x1f]{1,64}", name):
        raise PortalError(f"the name {name[:70]!r}: expected 1 to 64 characters without spaces")


def _checked(**settings: Any) -> dict[str, Any]:
    """Returns an account's *settings*, which include its role, as they are stored."""
    role, most_usd = settings["role"], settings.get("most_usd")
    if role not in ROLES:
        raise PortalError(f"the role {role[:20]!r}: expected one of {', '.join(ROLES)}")
    if not 0 <= settings.get("most_cameras", 0) <= 1_000_000:
        raise PortalError(f"most_cameras {settings['most_cameras']}: expected 0 to 1000000")
    if most_usd is not None and not 0 <= most_usd < 1e9:
        raise PortalError(
            f"most_usd {most_usd:g}: expected an amount in US dollars, or null for no limit"
        )
    if "tag" in settings:
        settings["tag"] = settings["tag"].strip()
    if role == "admin" and settings.get("tag"):
        raise PortalError("an admin sees all cameras: leave the tag out")
    return settings


def _check_left(rows: sqlite3.Connection, changed: int, user: int) -> None:
    if not changed:
        raise PortalError(f"there is no account {user}", status=404)
    left = "SELECT 1 FROM user WHERE role = 'admin' AND password IS NOT NULL"
    if not rows.execute(left).fetchone():
        raise PortalError("this would leave the portal without an admin: add another admin first")


def _user(row: sqlite3.Row) -> User:
    user = User(*(row[name] for name in User.__struct_fields__))
    return msgspec.structs.replace(user, tag="") if user.may("admin") else user


def _hash(secret: str) -> bytes:
    """Hashes a random secret. A fast hash is enough, because the secret cannot be guessed."""
    return hashlib.sha256(secret.encode()).digest()


def _scrypt(password: str, salt: bytes) -> bytes:
    return salt + hashlib.scrypt(password.encode(), salt=salt, n=1 << 14, r=8, p=1)


_NOBODY = _scrypt(secrets.token_hex(), bytes(16))
