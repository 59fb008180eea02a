"""The accounts that may sign in to a node's web UI from other computers."""

from __future__ import annotations

import os
import sqlite3
from pathlib import Path

from edgesdk.errors import PortalError, UsageError
from edgesdk.support.web.passwords import Passwords, check_name, hash_secret
from edgesdk.support.web.sqlite_file import SqliteFile

ACCOUNTS_FILE = "web.sqlite"
"""The database in a node's state directory."""

_SCHEMA = (
    """
CREATE TABLE user (
    id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL UNIQUE COLLATE NOCASE, password BLOB,
    token BLOB UNIQUE, invitation BLOB UNIQUE);
CREATE TABLE session (
    id BLOB PRIMARY KEY, user INTEGER NOT NULL REFERENCES user ON DELETE CASCADE,
    expires REAL NOT NULL);
CREATE TABLE setting (name TEXT PRIMARY KEY, value TEXT NOT NULL);
""",
    "ALTER TABLE user ADD COLUMN may_edit INTEGER NOT NULL DEFAULT 0;",
)


class NodeAccounts(Passwords):
    """Opens or creates the accounts of the node whose state directory is *state*.

    Changes apply at once, also from another process. Raises PortalError.
    """

    def __init__(self, state: Path) -> None:
        remedy = "make it writable, or move it away and create the accounts again"
        super().__init__(SqliteFile(state / ACCOUNTS_FILE, _SCHEMA, remedy=remedy))

    def add(self, name: str) -> str:
        """Creates the account unless it exists, and returns the secret of its single-use link."""
        check_name(name)
        self._database.read.execute("INSERT OR IGNORE INTO user (name) VALUES (?)", [name])
        secret = self.invite_named(name)
        # Using the link clears the invitation, but its holder may still need the account's name.
        query = "REPLACE INTO setting SELECT 'link ' || id, ? FROM user WHERE name = ?"
        self._database.read.execute(query, [hash_secret(secret).hex(), name])
        return secret

    def invited(self, secret: str) -> tuple[str, bool]:
        """Returns the account whose latest link has *secret*, and whether that is still unused.

        The name is empty for an unknown link.
        """
        digest = hash_secret(secret)
        row = self._database.read.execute(
            "SELECT user.name, invitation FROM user "
            "LEFT JOIN setting ON setting.name = 'link ' || id WHERE invitation = ? OR value = ?",
            [digest, digest.hex()],
        ).fetchone()
        return ("", False) if row is None else (row[0], row[1] == digest)

    def rights(self) -> dict[str, bool]:
        """Returns whether each account may edit, by its name."""
        rows = self._database.read.execute("SELECT name, may_edit FROM user ORDER BY 1")
        return {name: bool(may_edit) for name, may_edit in rows}

    def allow_edits(self, name: str, may_edit: bool) -> bool:
        """Gives the account the right to edit, or takes it away. Returns whether it exists."""
        query = "UPDATE user SET may_edit = ? WHERE name = ?"
        return self._database.read.execute(query, [may_edit, name]).rowcount > 0

    def remove(self, name: str) -> None:
        """Deletes the account and ends its sessions."""
        if not self._database.read.execute("DELETE FROM user WHERE name = ?", [name]).rowcount:
            raise self.unknown(name)

    def unknown(self, name: str) -> PortalError:
        """Returns the error for a *name* that no account has."""
        account_names = ", ".join(self.names()) or "none"
        return PortalError(f"there is no account {name!r}; accounts: {account_names}", status=404)

    def advertise(self, url: str, fingerprint: str) -> None:
        """Stores the web UI's address, and the SHA-256 of its certificate if that is self-signed.

        Raises PortalError.
        """
        try:
            values = [("url", url), ("fingerprint", fingerprint)]
            self._database.read.executemany("REPLACE INTO setting VALUES (?, ?)", values)
        except sqlite3.Error as error:
            raise PortalError(f"{ACCOUNTS_FILE} cannot be written: {error}") from None

    def advertised(self) -> tuple[str, str]:
        """Returns what :meth:`advertise` stored last."""
        settings = dict(map(tuple, self._database.read.execute("SELECT name, value FROM setting")))
        return settings.get("url", ""), settings.get("fingerprint", "")


def existing_accounts(state: Path) -> NodeAccounts:
    """Opens the accounts that a node has set up in *state*. Raises UsageError if none has."""
    if not os.path.exists(state / ACCOUNTS_FILE):
        raise UsageError(
            f'{state} has no readable {ACCOUNTS_FILE}: start the node with remote = "0.0.0.0:8443" '
            "under [web], and run this command as its user, with its --config or --state"
        )
    return NodeAccounts(state)
