"""Routes that search, show, edit and delete cameras, and configure the map."""

from __future__ import annotations

from typing import Any

import msgspec
from starlette.responses import Response

from edgesdk.errors import EdgeError, PortalError
from edgesdk.fleet.portal.cameras.doubtful_tags import confirm_tags, doubtful_tags
from edgesdk.fleet.portal.cameras.errors import camera_error
from edgesdk.fleet.portal.cameras.tags import stored_tags
from edgesdk.fleet.portal.map_tiles import MapTiles, load_tiles, save_tiles
from edgesdk.fleet.portal.routes.call import Call, Route


def _portal(call: Call) -> Any:
    """Returns the current user, the available programs, the map's tile server, and the sources and
    tags by which cameras can be filtered. Admins also get the ``doubtful_tags`` that hide cameras
    from accounts.
    """
    user = call.user
    accounts = call.portal.accounts
    account_tags = accounts.tags() if user.has_role("admin") else set()
    ownership = call.portal.ownership
    return {
        "user": {"id": user.id, "name": user.name, "role": user.role, "most": user.most_cameras},
        "demo": call.portal.demo,
        "programs": [
            {
                "name": program.name,
                "words": program.description,
                "parameters": program.parameters(),
                "may_delete": ownership.may_delete(user, program),
            }
            for program in ownership.programs_for(user)
        ],
        "tiles": load_tiles(accounts.database),
        "doubtful_tags": doubtful_tags(accounts.database, account_tags) if account_tags else [],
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
    return {"cameras": call.cameras.find(call.query, admin=call.user.has_role("admin"))}


def _snapshot(call: Call) -> Response:
    """Returns a recent frame of the camera as a JPEG, or status 502 if the camera cannot be
    read.
    """
    camera = call.path["id"]
    if not call.cameras.are_visible([camera]) or not call.cameras.addresses([camera]):
        raise PortalError(f"there is no camera {camera}", status=404)
    try:
        return Response(call.portal.snapshots.jpeg(camera), media_type="image/jpeg")
    except EdgeError as error:
        if isinstance(error, PortalError) and error.status == 404:
            raise
        message = camera_error(str(error), admin=call.user.has_role("admin"))
        raise PortalError(message, status=502) from None


class _Edited(msgspec.Struct, forbid_unknown_fields=True):
    name: str | msgspec.UnsetType = msgspec.UNSET
    place: str | msgspec.UnsetType = msgspec.UNSET
    tags: list[str] | msgspec.UnsetType = msgspec.UNSET
    lat: float | msgspec.UnsetType | None = msgspec.UNSET
    lon: float | msgspec.UnsetType | None = msgspec.UNSET


def _edit_camera(call: Call) -> Any:
    """Updates a camera. The JSON body may have ``name``, ``place``, ``tags``, ``lat`` and
    ``lon``; null for both removes the position. Later imports keep the fields that change.
    """
    fields = msgspec.to_builtins(call.read(_Edited))
    if "tags" in fields:
        fields["tags"] = stored_tags(",".join(fields["tags"]))
    for name, limit in (("lat", 90), ("lon", 180)):
        if not -limit <= (fields.get(name) or 0) <= limit:
            raise PortalError(f"{name} {fields[name]:g}: expected -{limit} to {limit}")
    call.cameras.edit(call.path["id"], fields)
    return {}


class _Confirmation(msgspec.Struct, forbid_unknown_fields=True):
    are_separate: bool
    tags: list[str] | None = None


def _confirm_tags(call: Call) -> Any:
    """Confirms the doubtful ``tags`` in the JSON body, as ``/api/portal`` lists them, or without
    that key all of them. ``are_separate`` is false if they are the words of one tag.
    """
    body = call.read(_Confirmation)
    confirm_tags(call.portal.accounts.database, body.tags, are_separate=body.are_separate)
    call.cameras.refresh_points()
    return {}


def _delete_camera(call: Call) -> Any:
    """Deletes a camera. Answers 409 while a job is using it."""
    if not call.cameras.delete([call.path["id"]]):
        raise PortalError(f"there is no camera {call.path['id']}", status=404)
    return {}


class _Selection(msgspec.Struct, forbid_unknown_fields=True):
    cameras: list[int]


def _delete_cameras(call: Call) -> Any:
    """Deletes the ``cameras`` (ids) in the JSON body, and returns the number ``deleted``. Answers
    409, and deletes none, while a job is using one of them.
    """
    return {"deleted": call.cameras.delete(call.read(_Selection).cameras)}


def _set_tiles(call: Call) -> Any:
    """Sets the map's tile server from the JSON body: ``url``, with ``{z}``, ``{x}`` and ``{y}``,
    and ``attribution``. An empty ``url`` restores the offline outline.
    """
    save_tiles(call.portal.accounts.database, call.read(MapTiles))
    return {}


ROUTES = (
    Route("GET", "/api/portal", "viewer", _portal),
    Route("GET", "/api/points", "viewer", _points),
    Route("GET", "/api/matches", "viewer", _matches),
    Route("GET", "/api/cameras", "viewer", _cameras),
    Route("GET", "/api/cameras/{id:int}/snapshot.jpg", "viewer", _snapshot),
    Route("POST", "/api/cameras/{id:int}", "admin", _edit_camera),
    Route("DELETE", "/api/cameras/{id:int}", "admin", _delete_camera),
    Route("DELETE", "/api/cameras", "admin", _delete_cameras, 16 << 20),
    Route("POST", "/api/tags", "admin", _confirm_tags),
    Route("POST", "/api/tiles", "admin", _set_tiles),
)  # fmt: skip
