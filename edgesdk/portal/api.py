"""The portal's HTTP API. A handler takes a :class:`Call` and returns a JSON document or a response.

The portal's pages use only this API. :data:`ROUTES` lists the role that each route requires.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from starlette.responses import Response, StreamingResponse

from edgesdk.errors import EdgeError, PortalError
from edgesdk.portal.accounts import Accounts, User
from edgesdk.portal.camera_errors import camera_error, without_addresses
from edgesdk.portal.camera_list import COLUMNS, CameraList, read_camera_list
from edgesdk.portal.cameras import Cameras
from edgesdk.portal.fetch import fetch
from edgesdk.portal.job_view import job_document, names_of
from edgesdk.portal.jobs import Jobs, NewJob
from edgesdk.portal.onvif import onvif_list
from edgesdk.portal.ownership import Owned, Ownership
from edgesdk.portal.programs import Programs
from edgesdk.portal.results import (
    Names,
    picture_bytes,
    pictures_of,
    pictures_zip,
    recent,
    results_csv,
    results_jsonl,
)
from edgesdk.portal.snapshots import Snapshots

__all__ = ["LIST_BYTES", "ROUTES", "Call", "Portal", "Route"]

LIST_BYTES = 128 << 20
_MISTAKES = 200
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
        return Ownership(self.accounts.database, self.cameras, self.programs)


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

    def job(self) -> sqlite3.Row:
        """Returns the database row of the job in the path.

        Raises PortalError if the job does not exist or is not visible to the user.
        """
        row = self.portal.jobs.row(self.path["id"])
        if not self.cameras.has(json.loads(row["cameras"])):
            raise PortalError(f"there is no job {row['id']}", status=404)
        return row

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
    most_bytes: int = 1 << 20
    changes: Callable[[Call], Owned | None] = lambda call: None


def _named_list(call: Call) -> Owned:
    source = " ".join(call.query.get("source", "").split())[:100]
    if not source:
        raise PortalError("the camera list needs a name: pass source=NAME")
    return Owned("list", source)


def _named_script(call: Call) -> Owned:
    return Owned("script", call.query.get("name", ""))


def _named_job(call: Call) -> Owned:
    return Owned("job", call.job()["id"])


def _new_job(call: Call) -> Owned:
    if not call.cameras.has(call.read(NewJob).cameras):
        raise PortalError("there are no such cameras", status=404)
    return Owned("job", None)


def _own_account(call: Call) -> Owned:
    return Owned("account", call.user.id)


def _portal(call: Call) -> Any:
    """Returns the current user, the available programs, and the sources and tags by which cameras
    can be filtered.
    """
    user = call.user
    programs = call.portal.programs.listed()
    return {
        "user": {"id": user.id, "name": user.name, "role": user.role, "most": user.most_cameras},
        "demo": call.portal.demo,
        "programs": [{"name": one.name, "words": one.words} for one in programs],
        **call.cameras.summary(),
    }


def _points(call: Call) -> Response:
    """Returns all visible cameras for the map, ordered by id, in little-endian binary: the count
    (uint32), then arrays of longitudes and latitudes (float32, NaN if unknown), ids (uint32) and
    states (uint8).
    """
    return Response(call.cameras.points(), media_type="application/octet-stream")


def _matches(call: Call) -> Response:
    """Returns the ids of all matching cameras in ascending order, as little-endian uint32. Takes
    the filters of ``/api/cameras``: ``q=``, ``bbox=``, ``state=``, ``source=``, ``tag=``,
    ``height=``, ``ids=`` and ``after=``.
    """
    return Response(call.cameras.matches(call.query), media_type="application/octet-stream")


def _cameras(call: Call) -> Any:
    """Lists cameras, ordered by id. Filter by ``q=`` (search words), ``bbox=``
    (west,south,east,north), ``state=``, ``source=`` (camera list), ``tag=``, ``height=`` (minimum,
    in pixels) or ``ids=`` (comma-separated). Page with ``after=`` (an id) and ``limit=`` (default
    60, at most 1000).
    """
    return {"cameras": call.cameras.find(call.query, admin=call.user.may("admin"))}


def _snapshot(call: Call) -> Response:
    """Returns a recent frame of the camera as a JPEG, or status 502 if the camera cannot be
    read.
    """
    camera = call.path["id"]
    if not call.cameras.has([camera]):
        raise PortalError(f"there is no camera {camera}", status=404)
    try:
        return Response(call.portal.snapshots.picture(camera), media_type="image/jpeg")
    except EdgeError as error:
        if isinstance(error, PortalError) and error.status == 404:
            raise
        words = camera_error(str(error), admin=call.user.may("admin"))
        raise PortalError(words, status=502) from None


class _Edited(msgspec.Struct, forbid_unknown_fields=True):
    name: str | msgspec.UnsetType = msgspec.UNSET
    place: str | msgspec.UnsetType = msgspec.UNSET
    tags: list[str] | msgspec.UnsetType = msgspec.UNSET
    lat: float | msgspec.UnsetType = msgspec.UNSET
    lon: float | msgspec.UnsetType = msgspec.UNSET


def _edit_camera(call: Call) -> Any:
    """Updates a camera. The JSON body may have ``name``, ``place``, ``tags``, ``lat`` and
    ``lon``.
    """
    fields = msgspec.to_builtins(call.read(_Edited))
    if "tags" in fields:
        fields["tags"] = " ".join(word for text in fields["tags"] for word in text.split())
    for name, most in (("lat", 90), ("lon", 180)):
        if not -most <= fields.get(name, 0) <= most:
            raise PortalError(f"{name} {fields[name]:g}: expected -{most} to {most}")
    call.cameras.edit(call.path["id"], fields)
    return {}


class _Login(msgspec.Struct, forbid_unknown_fields=True):
    user: str = ""
    password: str = ""


def _import(call: Call) -> Any:
    """Imports the camera list in the request body under the name ``source=``. Returns a preview of
    the changes and the invalid rows; nothing is saved without ``store=1``. ``url=`` downloads the
    list instead. ``onvif=1`` (admins only) discovers ONVIF cameras on the portal's network, with
    ``user`` and ``password`` in a JSON body. A parameter such as ``column.uri=`` names the column
    that holds a field.
    """
    query, admin = call.query, call.user.may("admin")
    target = _named_list(call)
    source = str(target.key)
    data = call.body
    if query.get("url"):
        data = fetch(query["url"], trusted=admin, most_bytes=LIST_BYTES)
    elif query.get("onvif") == "1":
        if not admin:
            raise PortalError(
                "only admins may discover cameras on the portal's network", status=403
            )
        login = call.read(_Login)
        data = onvif_list(login.user, login.password)
    columns = {name: query[f"column.{name}"] for name in COLUMNS if query.get(f"column.{name}")}
    listed = read_camera_list(data, columns=columns, local=admin)
    if call.user.tag:
        _confine(listed, call.user.tag, call.portal.accounts.tags())
    found = {
        "source": source,
        "cameras": len(listed.cameras),
        "columns": listed.columns,
        "mistakes": listed.mistakes[:_MISTAKES],
        "mistakes_in_all": len(listed.mistakes),
    }
    if query.get("store") != "1":
        names = ("row", "name", "lat", "lon", "place", "country", "tags")
        rows = [{name: getattr(one, name) for name in names} for one in listed.cameras[:20]]
        return {**found, "would": call.cameras.compare(source, listed), "preview": rows}
    if not listed.cameras:
        raise PortalError(f"the list has no valid row: {listed.mistakes[0]}")
    with call.portal.ownership.writing(call.user, target):
        return {**found, "stored": call.cameras.store(source, listed, trusted=admin)}


def _confine(listed: CameraList, tag: str, confining: set[str]) -> None:
    """Adds the author's *tag* to each camera, and removes tags that would expose the camera to
    other tag-restricted accounts.
    """
    for camera in listed.cameras:
        if f" {tag} " not in f" {camera.tags} ":
            camera.tags = f"{camera.tags} {tag}"
        kept = (one for one in camera.tags.split() if one not in confining or one in tag.split())
        camera.tags = " ".join(kept)


def _add_program(call: Call) -> Any:
    """Uploads the Python script in the request body as the program ``name=``."""
    target = _named_script(call)
    with call.portal.ownership.writing(call.user, target):
        call.portal.programs.add_script(str(target.key), call.body)
    return {}


def _estimate(call: Call) -> Any:
    """Estimates the resources and cost of a job without starting it. Takes the same JSON body as
    ``POST /api/jobs``.
    """
    return call.portal.jobs.estimate(call.read(NewJob))


def _jobs(call: Call) -> Any:
    """Lists the jobs that are visible to the user."""
    return {"jobs": call.portal.jobs.listed(call.cameras, admin=call.user.may("admin"))}


def _add_job(call: Call) -> Any:
    """Starts a job and returns its ``id``. The JSON body has ``program``, ``cameras`` (ids),
    ``fps`` and ``seconds``. With ``trial`` set to true, the job runs for 20 s on the first camera
    only.
    """
    return {"id": call.portal.jobs.add(call.read(NewJob), call.user)}


def _job(call: Call) -> Any:
    """Returns a job's state, progress and recent results. Admins also get the end of its log."""
    row = call.job()
    process = call.portal.jobs.process(row["id"])
    document = job_document(call.cameras, row, process, admin=call.user.may("admin"))
    if call.user.may("admin"):
        document["log"] = without_addresses(process.last_words())
    return document


def _stop_job(call: Call) -> Any:
    """Stops a job. Its results are retained."""
    call.portal.jobs.stop(call.path["id"])
    return {}


def _download(make: Callable[..., Iterator[bytes]], kind: str, name: str) -> Callable[[Call], Any]:
    def answer(call: Call) -> Response:
        """Downloads a job's output: ``results.csv`` is a table, ``results.jsonl`` has one JSON
        record per line, and ``pictures.zip`` contains the images that the program saved.
        """
        row = call.job()
        job = row["id"]
        reasons = call.cameras.reasons(json.loads(row["cameras"]), admin=call.user.may("admin"))
        pieces = make(call.portal.jobs.process(job).results, names_of(call.cameras, row), reasons)
        file = f"{re.sub(r'[^A-Za-z0-9_-]+', '-', row['program'])}-{job}-{name}"
        disposition = {"content-disposition": f'attachment; filename="{file}"'}
        return StreamingResponse(pieces, media_type=kind, headers=disposition)

    return answer


def _archive(file: Path, names: Names, reasons: object) -> Iterator[bytes]:
    return pictures_zip(file, names)


def _newest_picture(call: Call) -> Response:
    """Returns the image ``name`` from the job's latest result for a camera, as a JPEG."""
    results = call.portal.jobs.process(call.job()["id"]).results
    camera = f"c{call.path['camera']}"
    record = next((one for one in reversed(recent(results)) if one["camera"] == camera), None)
    picture = pictures_of(record).get(call.path["name"]) if record else None
    data = picture_bytes(results, picture) if picture else None
    if data is None:
        raise PortalError("there is no such image", status=404)
    return Response(data, media_type="image/jpeg")


class _Account(msgspec.Struct, forbid_unknown_fields=True):
    name: str = ""
    role: str | msgspec.UnsetType = msgspec.UNSET
    most_cameras: int | msgspec.UnsetType = msgspec.UNSET
    most_usd: float | msgspec.UnsetType | None = msgspec.UNSET
    tag: str | msgspec.UnsetType = msgspec.UNSET


def _users(call: Call) -> Any:
    """Lists all accounts with their roles and limits."""
    return {"users": call.portal.accounts.listed()}


def _add_user(call: Call) -> Any:
    """Creates an account and returns its ``invitation`` secret. The JSON body has ``name`` and,
    optionally, ``role`` (default ``viewer``), the limits ``most_cameras`` and ``most_usd``, and a
    ``tag`` that restricts the account to cameras with that tag.
    """
    given = {"role": "viewer", **msgspec.to_builtins(call.read(_Account))}
    return {"invitation": call.portal.accounts.add(**given)}


def _change_user(call: Call) -> Any:
    """Updates an account from the JSON body: ``role``, ``most_cameras``, ``most_usd``, ``tag``."""
    given = msgspec.to_builtins(call.read(_Account))
    del given["name"]  # clients may send the whole account back; it cannot be renamed
    call.portal.accounts.change(call.path["id"], **given)
    return {}


def _remove_user(call: Call) -> Any:
    """Deletes an account."""
    call.portal.accounts.remove(call.path["id"])
    return {}


def _invite_user(call: Call) -> Any:
    """Returns a new ``invitation`` secret, with which the account's user sets a new password."""
    return {"invitation": call.portal.accounts.invite(call.path["id"])}


def _revoke_token(call: Call) -> Any:
    """Revokes an account's API token."""
    call.portal.accounts.revoke_token(call.path["id"])
    return {}


def _account_id(call: Call) -> int:
    if call.user.id is None:
        raise PortalError("guests cannot have an API token: sign in first", status=403)
    return call.user.id


def _new_token(call: Call) -> Any:
    """Creates an API token for the current user, replacing the previous one. Send it as
    ``Authorization: Bearer TOKEN``.
    """
    return {"token": call.portal.accounts.new_token(_account_id(call))}


def _revoke_own_token(call: Call) -> Any:
    """Revokes the current user's API token."""
    call.portal.accounts.revoke_token(_account_id(call))
    return {}


class _Assignment(msgspec.Struct, forbid_unknown_fields=True):
    kind: Literal["list", "script"]
    name: str
    owner: Annotated[int, msgspec.Meta(ge=0, le=1 << 53)] | None


def _owners(call: Call) -> Any:
    """Lists the camera lists and scripts with their owners."""
    return {"owners": call.portal.ownership.listed()}


def _assign_owner(call: Call) -> Any:
    """Assigns the owner of a camera list or script. The JSON body has ``kind`` (``list`` or
    ``script``), ``name`` and ``owner`` (an account id, or null for none).
    """
    wanted = call.read(_Assignment)
    call.portal.ownership.assign(Owned(wanted.kind, wanted.name), wanted.owner)
    return {}


ROUTES: Iterable[Route] = (
    Route("GET", "/api/portal", "viewer", _portal),
    Route("GET", "/api/points", "viewer", _points),
    Route("GET", "/api/matches", "viewer", _matches),
    Route("GET", "/api/cameras", "viewer", _cameras),
    Route("GET", "/api/cameras/{id:int}/snapshot.jpg", "viewer", _snapshot),
    Route("POST", "/api/cameras/{id:int}", "admin", _edit_camera),
    Route("POST", "/api/imports", "author", _import, LIST_BYTES, changes=_named_list),
    Route("POST", "/api/programs", "author", _add_program, changes=_named_script),
    Route("POST", "/api/estimates", "runner", _estimate, changes=_new_job),
    Route("GET", "/api/jobs", "viewer", _jobs),
    Route("POST", "/api/jobs", "runner", _add_job, changes=_new_job),
    Route("GET", "/api/jobs/{id:int}", "viewer", _job),
    Route("POST", "/api/jobs/{id:int}/stop", "runner", _stop_job, changes=_named_job),
    Route("GET", "/api/jobs/{id:int}/results.csv", "viewer",
          _download(results_csv, "text/csv; charset=utf-8", "results.csv")),
    Route("GET", "/api/jobs/{id:int}/results.jsonl", "viewer",
          _download(results_jsonl, "application/x-ndjson", "results.jsonl")),
    Route("GET", "/api/jobs/{id:int}/pictures.zip", "viewer",
          _download(_archive, "application/zip", "pictures.zip")),
    Route("GET", "/api/jobs/{id:int}/newest/{camera:int}/{name}.jpg", "viewer", _newest_picture),
    Route("GET", "/api/users", "admin", _users),
    Route("POST", "/api/users", "admin", _add_user),
    Route("POST", "/api/users/{id:int}", "admin", _change_user),
    Route("DELETE", "/api/users/{id:int}", "admin", _remove_user),
    Route("POST", "/api/users/{id:int}/invitation", "admin", _invite_user),
    Route("DELETE", "/api/users/{id:int}/token", "admin", _revoke_token),
    Route("GET", "/api/owners", "admin", _owners),
    Route("POST", "/api/owners", "admin", _assign_owner),
    Route("POST", "/api/token", "viewer", _new_token, changes=_own_account),
    Route("DELETE", "/api/token", "viewer", _revoke_own_token, changes=_own_account),
)  # fmt: skip
