"""What a handler receives, and how its route is declared."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.jobs.rows import is_of_others
from edgesdk.fleet.portal.ownership import Owned, Ownership

if TYPE_CHECKING:
    from edgesdk.fleet.portal.accounts import Accounts, User
    from edgesdk.fleet.portal.cameras.snapshots import Snapshots
    from edgesdk.fleet.portal.cameras.store import Cameras
    from edgesdk.fleet.portal.jobs.supervisor import Jobs
    from edgesdk.fleet.portal.programs import Programs


T = TypeVar("T")


@dataclass(frozen=True)
class Portal:
    """The components of a running portal. *demo* is true if its cameras are synthetic."""

    accounts: Accounts
    cameras: Cameras
    snapshots: Snapshots
    programs: Programs
    jobs: Jobs
    demo: bool = False

    @property
    def ownership(self) -> Ownership:
        """Returns the ownership policy that authorises writes."""
        return Ownership(self.accounts, self.cameras, self.programs)


@dataclass(frozen=True)
class Call:
    """A request by an authenticated *user*."""

    portal: Portal
    user: User
    path: Mapping[str, Any]
    query: Mapping[str, str]
    body: bytes

    @property
    def cameras(self) -> Cameras:
        """Returns the cameras that are visible to the user."""
        return self.portal.cameras.tagged(self.user.tag)

    def job(self, *, or_own: bool = False) -> sqlite3.Row:
        """Returns the database row of the job in the path.

        Raises PortalError if the job does not exist, is another customer's, or has a camera that
        the user cannot see. With *or_own*, a job that the user has started under the present tag
        may have such cameras.
        """
        row = self.portal.jobs.row(self.path["id"])
        is_own = (row["user"], row["tag"]) == (self.user.id, self.user.tag)
        is_allowed = (or_own and is_own) or self.sees_cameras_of(row)
        if row["hidden"] or not is_allowed or is_of_others(row, self.user.id, self.user.tag):
            raise PortalError(f"there is no job {row['id']}", status=404)
        return row

    def sees_cameras_of(self, job: sqlite3.Row) -> bool:
        """Returns whether all cameras of *job* are visible to the user."""
        return self.cameras.are_visible(json.loads(job["cameras"]))

    def read(self, kind: type[T]) -> T:
        """Returns the JSON body as *kind*. Raises PortalError."""
        try:
            return msgspec.json.decode(self.body, type=kind)
        except msgspec.DecodeError as error:
            raise PortalError(f"invalid request: {error}") from None


@dataclass(frozen=True)
class Route:
    """Serves the handler *answer* at *path* to users with at least *role*.

    changes: returns the resource that a request other than GET would modify. Its ownership is
        checked before *answer* is called. If it returns None, the route is restricted to admins,
        regardless of *role*.
    """

    method: str
    path: str
    role: str
    answer: Callable[[Call], Any]
    max_bytes: int = 1 << 20
    changes: Callable[[Call], Owned | None] = lambda call: None
