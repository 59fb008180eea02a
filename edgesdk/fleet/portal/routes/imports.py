"""Routes that preview, import and delete camera lists."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.cameras.addresses import public_text
from edgesdk.fleet.portal.cameras.fetch import fetch
from edgesdk.fleet.portal.cameras.merge import ListMerge
from edgesdk.fleet.portal.cameras.onvif import onvif_list, unusable_devices
from edgesdk.fleet.portal.cameras.tags import is_swallowed, stored_tag, tag_name, tag_names
from edgesdk.fleet.portal.lists.reader import COLUMNS, CameraList, ListedCamera, read_camera_list
from edgesdk.fleet.portal.ownership import Owned
from edgesdk.fleet.portal.routes.call import Call, Route
from edgesdk.support.durations import format_count
from edgesdk.support.tables.encoding import ENCODINGS
from edgesdk.support.tables.limits import MAX_BYTES

_MAX_REPORTED_ROWS = 200
_PREVIEW_ROWS = 20
_SWALLOWED = "it becomes part of a longer tag; if that is not intended, put commas between tags"
_UNTAGGED = (
    "the list does not give them that tag; if that is not intended, check the column of tags"
)


def _named_list(call: Call) -> Owned:
    source = " ".join(call.query.get("source", "").split())[:100]
    if not source:
        raise PortalError("the camera list needs a name: pass source=NAME")
    return Owned("list", source)


class _Login(msgspec.Struct, forbid_unknown_fields=True):
    user: str = ""
    password: str = ""


def _import(call: Call) -> Any:
    """Imports the camera list in the request body under the name ``source=``. Returns a preview of
    the changes, the rows that are skipped (``mistakes``), that have an ignored value (``warnings``)
    or no position (``unplaced``), and ``notes`` on how the list was read. Nothing is saved without
    ``store=1``. ``url=`` downloads the list instead. ``onvif=1`` (admins only) discovers ONVIF
    cameras on the portal's network, with ``user`` and ``password`` in a JSON body. A parameter such
    as ``column.uri=`` names the column that holds a field, and ``unset=`` lists fields to leave
    empty, separated by commas. Later imports of the list remember both. A list without a column of
    tags keeps the stored ones, unless ``unset=`` names them. ``encoding=`` and ``sheet=`` replace
    the detected ones, and ``base=`` resolves relative addresses. ``swap=1`` exchanges latitude and
    longitude. ``overwrite=1`` (admins only) replaces manual edits.
    """
    query = call.query
    is_admin = call.user.has_role("admin")
    target = _named_list(call)
    source = str(target.key)
    overwrite = query.get("overwrite") == "1"
    if overwrite and not is_admin:
        raise PortalError("only admins may replace manual edits", status=403)

    camera_list = _read_list(call, source)
    if not is_admin:
        _avoid_playlists(camera_list)
    if call.user.tag:
        _confine(camera_list, call.user.tag, call.portal.accounts.tags())

    report = {"source": source, **_report(camera_list)}
    if query.get("store") != "1":
        plan = call.cameras.merged(source, camera_list, overwrite=overwrite)
        accounts = call.portal.accounts.describe_all()
        tags = {account["tag"] for account in accounts if account["tag"]}
        report["notes"] = [*_access_notes(plan, tags), *report["notes"]]
        if not camera_list.states_tags and any(row["tags"] for row, _, _ in plan.matched):
            report["notes"].append("The list has no column of tags, so the stored tags are kept.")
        elif tags and any(row["has_doubtful_tags"] for row, _, _ in plan.matched):
            report["notes"].append("This confirms the cameras' tags, so their accounts see them.")
        rows = [_preview_row(camera) for camera in camera_list.cameras[:_PREVIEW_ROWS]]
        return {**report, "would": plan.counts(), "edits_kept": plan.kept, "preview": rows}

    if not camera_list.cameras:
        raise PortalError(f"the list has no valid row: {camera_list.mistakes[0]}")
    with call.portal.ownership.writing(call.user, target):
        stored = call.cameras.store(source, camera_list, trusted=is_admin, overwrite=overwrite)
        return {**report, "stored": stored}


def _read_list(call: Call, source: str) -> CameraList:
    query = call.query
    is_admin = call.user.has_role("admin")
    data = call.body
    device_problems = {}
    if query.get("url"):
        data = fetch(query["url"], trusted=is_admin, max_bytes=MAX_BYTES)
    elif query.get("onvif") == "1":
        if not is_admin:
            raise PortalError(
                "only admins may discover cameras on the portal's network", status=403
            )
        login = call.read(_Login)
        data = onvif_list(login.user, login.password)
        device_problems = unusable_devices(data)

    # A field that maps to None is left empty.
    columns: dict[str, str | None] = dict.fromkeys(filter(None, query.get("unset", "").split(",")))
    columns |= {name: query[f"column.{name}"] for name in COLUMNS if query.get(f"column.{name}")}
    camera_list = read_camera_list(
        data,
        columns=columns,
        remembered=call.cameras.assigned_columns(source),
        local=is_admin,
        encoding=query.get("encoding", ""),
        sheet=query.get("sheet", ""),
        base=query.get("base") or query.get("url", ""),
        swap=query.get("swap") == "1",
    )

    for index, message in enumerate(camera_list.mistakes):
        if (row := message.partition(":")[0]) in device_problems:
            camera_list.mistakes[index] = f"{row}: {device_problems[row]}"
    return camera_list


def _report(camera_list: CameraList) -> dict[str, Any]:
    names = ("columns", "notes", "examples", "format", "encoding", "encoding_guessed", "sheets")
    report = {name: getattr(camera_list, name) for name in names}
    for name in ("mistakes", "warnings", "unplaced"):
        report[name] = getattr(camera_list, name)[:_MAX_REPORTED_ROWS]
        report[f"{name}_in_all"] = len(getattr(camera_list, name))
    return {"cameras": len(camera_list.cameras), **report, "encodings": ENCODINGS}


def _access_notes(plan: ListMerge, account_tags: set[str]) -> list[str]:
    """Warns of the cameras that accounts would lose."""
    changes = Counter(
        (stored["tags"], camera.tags)
        for stored, camera, _ in plan.matched
        if stored["tags"] != camera.tags
    )
    losses: Counter[tuple[str, str]] = Counter()
    for (before, after), count in changes.items():
        for tag in account_tags.intersection(tag_names(before)).difference(tag_names(after)):
            losses[tag, _SWALLOWED if is_swallowed(tag, after) else _UNTAGGED] += count
    return [
        f"accounts with the tag {tag!r} will lose {format_count(count, 'camera')} and their jobs, "
        f"because {cause}"
        for (tag, cause), count in sorted(losses.items())
    ]


def _preview_row(camera: ListedCamera) -> dict[str, Any]:
    names = ("row", "name", "lat", "lon", "place", "country", "width", "height")
    return {
        **{name: getattr(camera, name) for name in names},
        "tags": tag_name(camera.tags),
        "tag_list": tag_names(camera.tags),
        "address": public_text(camera.uri),
        "snapshot": public_text(camera.snapshot),
    }


def _avoid_playlists(camera_list: CameraList) -> None:
    """Gives an author's cameras their image in place of a playlist, which would never be opened."""
    for camera in camera_list.cameras:
        if camera.uri.partition("?")[0].lower().endswith(".m3u8"):
            result = "its image is used" if camera.snapshot else "it will not connect"
            camera_list.warnings.append(
                f"row {camera.row}: playlists (HLS) work only in an admin's list, so {result}"
            )
            camera.uri = camera.snapshot or camera.uri
            camera.snapshot = ""


def _confine(camera_list: CameraList, tag: str, restricting_tags: set[str]) -> None:
    """Adds the author's *tag* to each camera, and removes the other *restricting_tags*, which would
    expose the camera to other tag-restricted accounts.
    """
    own_tag = tag_name(tag)
    for camera in camera_list.cameras:
        names = dict.fromkeys([*tag_names(camera.tags), own_tag])
        allowed = [name for name in names if name == own_tag or name not in restricting_tags]
        camera.tags = " ".join(map(stored_tag, allowed))


def _delete_list(call: Call) -> Any:
    """Deletes the camera list ``source=`` with all its cameras, and returns the number ``deleted``.
    Answers 409 while a job is using one of them.
    """
    target = _named_list(call)
    with call.portal.accounts.database.write():  # the list must not change after the check
        call.portal.ownership.check(call.user, target)
        deleted = call.cameras.delete(call.cameras.of_source(str(target.key)))
    call.cameras.refresh_points()  # a reader may have cached them before the commit
    if not deleted:
        raise PortalError(f"there is no list {target.key!r}", status=404)
    return {"deleted": deleted}


ROUTES = (
    Route("POST", "/api/imports", "author", _import, MAX_BYTES, changes=_named_list),
    Route("DELETE", "/api/imports", "author", _delete_list, changes=_named_list),
)  # fmt: skip
