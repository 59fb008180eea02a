"""Passwords, invitations and sessions, for the portal and a node's web UI.

Only hashes of secrets are stored. Every account is created without a password, and its owner sets
one through a single-use link.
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

from edgesdk.errors import PortalError
from edgesdk.support.web.sqlite_file import SqliteFile
from edgesdk.support.web.throttle import SignInThrottle

SESSION_S = 14 * 86400
_MIN_PASSWORD_LENGTH = 10
_WRONG = "name or password is wrong"


class Passwords:
    """Signs the accounts of *database* in and out. Thread-safe.

    It needs the tables ``user (id, name, password, token, invitation)`` and ``session (id, user,
    expires)``.
    """

    def __init__(self, database: SqliteFile) -> None:
        self._database = database
        self._throttle = SignInThrottle()
        self._lock = threading.Lock()

    def names(self) -> list[str]:
        """Returns the names of all accounts."""
        return [row[0] for row in self._database.read.execute("SELECT name FROM user ORDER BY 1")]

    def invite(self, user: int) -> str:
        """Returns a single-use secret with which the account's owner sets a new password.

        The former password, its sessions and the account's token end at once: they may be stolen.
        """
        secret = secrets.token_urlsafe(24)
        self._change(user, "password = NULL, token = NULL, invitation = ?", hash_secret(secret))
        self._database.read.execute("DELETE FROM session WHERE user = ?", [user])
        return secret

    def offer_change(self, user: int) -> str:
        """Like :meth:`invite`, but the present password lasts until the secret is used."""
        secret = secrets.token_urlsafe(24)
        self._change(user, "invitation = ?", hash_secret(secret))
        return secret

    def invite_named(self, name: str) -> str:
        """Like :meth:`invite`, by account name. Raises PortalError if there is no such account."""
        user_row = self._database.read.execute(
            "SELECT id FROM user WHERE name = ?", [name]
        ).fetchone()
        if user_row is None:
            accounts = ", ".join(self.names())
            raise PortalError(f"there is no account {name!r}; accounts: {accounts}", status=404)
        return self.invite(user_row[0])

    def accept(self, secret: str, password: str) -> str:
        """Sets the password of the invited account, and ends its sessions, its token and the link.

        Returns the secret of a new session. Raises PortalError.
        """
        if len(password) < _MIN_PASSWORD_LENGTH:
            raise PortalError(
                f"the password is too short: expected at least {_MIN_PASSWORD_LENGTH} characters"
            )
        hashed = _scrypt(password, os.urandom(16))
        with self._database.write() as rows:
            # RETURNING needs SQLite 3.35. The transaction's write lock keeps the link single-use.
            user_row = rows.execute(
                "SELECT id FROM user WHERE invitation = ?", [hash_secret(secret)]
            ).fetchone()
            if user_row is None:
                raise PortalError(
                    "this link has already been used, or was replaced by a newer one", status=403
                )

            rows.execute(
                "UPDATE user SET password = ?, invitation = NULL, token = NULL WHERE id = ?",
                [hashed, user_row[0]],
            )
            rows.execute("DELETE FROM session WHERE user = ?", [user_row[0]])
        with self._lock:
            self._throttle.reset(user_row[0])
        return self._begin(user_row[0], hashed)

    def sign_in(self, name: str, password: str, client: str) -> str:
        """Checks the password and returns the secret of a new session.

        client: the client's address; empty if clients cannot be distinguished. Raises PortalError,
        with status 429 after too many wrong passwords (see :class:`SignInThrottle`).
        """
        name = name.strip()  # a phone's keyboard adds a blank, and no name has one
        user_row = self._database.read.execute(
            "SELECT id, password FROM user WHERE name = ?", [name]
        ).fetchone()
        with self._lock:
            account = user_row["id"] if user_row else name.lower()[:64]
            if not self._throttle.admit(account, client[:64], time.monotonic()):
                raise PortalError("too many wrong passwords: try again in an hour", status=429)

        stored_hash = user_row["password"] if user_row and user_row["password"] else _DUMMY_HASH
        # Hash for unknown names too, so that timing does not reveal which accounts exist.
        is_match = hmac.compare_digest(_scrypt(password, stored_hash[:16]), stored_hash)
        if not is_match or stored_hash is _DUMMY_HASH:
            raise PortalError(_WRONG, status=403)

        with self._lock:
            self._throttle.succeeded(user_row["id"], client[:64])
        return self._begin(user_row["id"], stored_hash)

    def session_row(self, secret: str) -> sqlite3.Row | None:
        """Returns the ``user`` row of a valid session, or None."""
        row: sqlite3.Row | None = self._database.read.execute(
            "SELECT user.* FROM session JOIN user ON user.id = user WHERE session.id = ? "
            "AND expires > ?",
            [hash_secret(secret), time.time()],
        ).fetchone()
        return row

    def end_session(self, secret: str) -> None:
        """Signs the session out; an unknown one is ignored."""
        self._database.read.execute("DELETE FROM session WHERE id = ?", [hash_secret(secret)])

    def _begin(self, user: int, password: bytes) -> str:
        """Starts a session, unless the hash *password* was replaced while it was being checked."""
        secret = secrets.token_urlsafe(32)
        now = time.time()
        with self._database.write() as rows:
            rows.execute("DELETE FROM session WHERE expires < ?", [now])
            cursor = rows.execute(
                "INSERT INTO session SELECT ?, id, ? FROM user WHERE id = ? AND password = ?",
                [hash_secret(secret), now + SESSION_S, user, password],
            )
        if not cursor.rowcount:
            raise PortalError(_WRONG, status=403)
        return secret

    def _change(self, user: int, assignments: str, value: object) -> None:
        query = f"UPDATE user SET {assignments} WHERE id = ?"  # noqa: S608 (callers pass a literal)
        cursor = self._database.read.execute(query, [value, user])
        if not cursor.rowcount:
            raise PortalError(f"there is no account {user}", status=404)


def check_name(name: str) -> None:
    """Raises PortalError unless *name* can name an account."""
    if not re.fullmatch(r"[^\s\x00-\x1f]{1,64}", name):
        raise PortalError(f"the name {name[:70]!r}: expected 1 to 64 characters without spaces")


def hash_secret(secret: str) -> bytes:
    """Hashes a random secret. A fast hash is enough, because the secret cannot be guessed."""
    return hashlib.sha256(secret.encode()).digest()


def _scrypt(password: str, salt: bytes) -> bytes:
    """Returns the 16 bytes of *salt*, followed by the hash."""
    return salt + hashlib.scrypt(password.encode(), salt=salt, n=1 << 14, r=8, p=1)


_DUMMY_HASH = secrets.token_bytes(16 + 64)  # a salt and a hash, which no password has
