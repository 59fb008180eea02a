"""Decides who may change a camera list, a script, a job or an account, and records owners."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.accounts import Accounts, User
from edgesdk.fleet.portal.cameras.tags import tag_name
from edgesdk.fleet.portal.programs import Program, Programs

if TYPE_CHECKING:
    from edgesdk.fleet.portal.cameras.store import Cameras

__all__ = ["Owned", "Ownership"]


class Owned(NamedTuple):
    """Names what a request changes: a list or script by its name, a job or account by its id. A
    job that does not exist yet has the key None."""

    kind: Literal["list", "script", "job", "account"]
    key: str | int | None


class Ownership:
    """The authorisation rule for writes: an admin may change anything; other users may create
    resources and change only their own. Thread-safe.

    A resource has no owner if its account was removed or an earlier release stored it. It then
    belongs to the admins until one of them assigns it.
    """

    def __init__(self, accounts: Accounts, cameras: Cameras, programs: Programs) -> None:
        self._accounts = accounts
        self._database = accounts.database
        self._cameras = cameras
        self._programs = programs

    def check(self, user: User, target: Owned | None) -> None:
        """Raises PortalError (403) unless *user* may change *target*. Only admins may if it is
        None."""
        if user.has_role("admin"):
            return
        if target is None:
            raise PortalError(f"this requires the role admin; your role is {user.role}", status=403)
        if target.kind in ("list", "script"):
            self._check_named(user, target)
        elif target.kind == "job" and target.key is not None:
            query = "SELECT 1 FROM job WHERE id = ? AND user IS ?"
            if not self._database.read.execute(query, [target.key, user.id]).fetchone():
                raise PortalError(f"job {target.key} belongs to another account", status=403)
        elif target.kind == "account" and target.key != user.id:
            raise PortalError("only an admin may change another account", status=403)

    @contextmanager
    def writing(self, user: User, target: Owned) -> Iterator[None]:
        """Runs the block that stores a list or script, and makes *user* the owner of a new one.

        The check and the block are one transaction, so that two authors cannot both create a name.
        """
        with self._database.write() as rows:
            self.check(user, target)
            is_new = not self._exists(target)
            yield
            # An admin's import may add private addresses, so it takes the list over.
            if is_new or target.kind == "list":
                rows.execute("INSERT OR REPLACE INTO owner VALUES (?, ?, ?)", [*target, user.id])
        self._cameras.refresh_points()  # a reader may have cached them before the commit

    def assign(self, target: Owned, user: int | None) -> None:
        """Gives a list or script to the account *user*, or to the admins if that is None. Raises
        PortalError."""
        with self._database.write() as rows:
            if not self._exists(target):
                raise PortalError(f"there is no {target.kind} {target.key!r}", status=404)
            account_row = rows.execute("SELECT role FROM user WHERE id = ?", [user]).fetchone()
            if user is not None and account_row is None:
                raise PortalError(f"there is no account {user}", status=404)
            if account_row and account_row["role"] != "admin" and self._is_trusted(target):
                raise PortalError(
                    f"the list {target.key!r} was imported by an admin and may have private "
                    "addresses: let the author import it under another name"
                )
            # A row without an account is left only by the removal of that account.
            rows.execute("DELETE FROM owner WHERE kind = ? AND name = ?", target)
            if user is not None:
                rows.execute("INSERT INTO owner VALUES (?, ?, ?)", [*target, user])

    def programs_for(self, user: User) -> list[Program]:
        """Returns the programs that *user* may run. An account with a tag gets only the scripts of
        admins and of accounts with the same tag, because others may be another customer's."""

        def is_offered(program: Program) -> bool:
            if not program.script or not user.tag:
                return True
            query = "SELECT user FROM owner WHERE kind = 'script' AND name = ?"
            owner_row = self._database.read.execute(query, [program.name]).fetchone()
            owner = owner_row and self._accounts.of_id(owner_row[0])
            if owner is None:
                return owner_row is None  # the admins have it, unless a removed account had
            return owner.has_role("admin") or owner.tag == user.tag

        return list(filter(is_offered, self._programs.all_programs()))

    def may_delete(self, user: User, program: Program) -> bool:
        """Returns whether *program* is a script that *user* may delete."""
        if not program.script or not user.has_role("author"):
            return False
        return user.has_role("admin") or self._owner(Owned("script", program.name)) == user.id

    def describe_all(self) -> list[dict[str, Any]]:
        """Describes every list and script: ``kind``, ``name``, and the id of its ``owner``."""
        targets = [Owned("list", name) for name in self._cameras.summary()["sources"]]
        targets += [
            Owned("script", program.name)
            for program in self._programs.all_programs()
            if program.script
        ]
        return [
            {"kind": target.kind, "name": target.key, "owner": self._owner(target)}
            for target in targets
        ]

    def _check_named(self, user: User, target: Owned) -> None:
        if not self._exists(target):
            return
        subject = f"the {target.kind} {target.key!r}"
        owner = self._owner(target)
        if self._is_trusted(target):
            raise PortalError(f"{subject} belongs to an admin: choose another name", status=403)
        if owner is None or owner != user.id:
            raise PortalError(
                f"{subject} is not yours: choose another name, or ask an admin to assign it to you",
                status=403,
            )
        # An import sets tags, so it would bring back a camera that an admin has hidden.
        if target.kind == "list" and self._cameras.tagged(user.tag).hides_some_of(str(target.key)):
            raise PortalError(
                f"{subject} has cameras without your tag {tag_name(user.tag)!r}: choose another "
                "name",
                status=403,
            )

    def _exists(self, target: Owned) -> bool:
        if target.kind == "script":
            return any(
                program.script and program.name == target.key
                for program in self._programs.all_programs()
            )
        query = "SELECT 1 FROM camera WHERE source = ? LIMIT 1"
        return self._database.read.execute(query, [target.key]).fetchone() is not None

    def _is_trusted(self, target: Owned) -> bool:
        return target.kind == "list" and self._cameras.is_trusted(str(target.key))

    def _owner(self, target: Owned) -> int | None:
        query = "SELECT user FROM owner WHERE kind = ? AND name = ?"
        owner_row = self._database.read.execute(query, target).fetchone()
        return owner_row[0] if owner_row else None
