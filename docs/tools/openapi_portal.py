"""Declares the bodies of the portal's HTTP API, in the notation of openapi_bodies.py."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from edgesdk.fleet.portal.accounts import ROLES, User
from edgesdk.fleet.portal.cameras.store import STATES
from edgesdk.fleet.portal.jobs.estimate import JobEstimate
from edgesdk.fleet.portal.jobs.supervisor import NewJob
from edgesdk.fleet.portal.map_tiles import MapTiles
from edgesdk.fleet.portal.routes import accounts, cameras, imports
from edgesdk.support.web import sign_in

UnixTime = Annotated[float, Meta(description="Seconds since the Unix epoch.")]


class Empty(Struct, forbid_unknown_fields=True):
    pass


class Error(Struct):
    error: str


class CurrentUser(Struct):
    """`id` is null for a guest. `most` is the limit on cameras across all running jobs."""

    id: int | None
    name: str
    role: Annotated[str, Meta(extra_json_schema={"enum": list(ROLES)})]
    most: int


class ProgramName(Struct):
    name: str


class Program(ProgramName):
    """`words` is the program's description. `parameters` has the default of each as JSON text."""

    words: str
    parameters: dict[str, str]
    may_delete: bool


class DoubtfulTags(Struct):
    tags: list[str]
    cameras: int


class PortalOverview(Struct):
    """`sources` has the number of cameras in each camera list."""

    user: CurrentUser
    demo: bool
    programs: list[Program]
    tiles: MapTiles
    doubtful_tags: list[DoubtfulTags]
    sources: dict[str, int]
    tags: list[str]


class CameraDescription(Struct):
    name: str
    address: str
    lat: float | None
    lon: float | None
    place: str
    country: str
    width: int
    height: int


class Camera(CameraDescription):
    """`cause` is the reason for a failure. `edited` names the manually edited fields."""

    id: int
    heading: float | None
    fps: float | None
    tags: list[str]
    licence: str
    source: str
    state: Annotated[str, Meta(extra_json_schema={"enum": list(STATES)})]
    cause: str
    seen_at: UnixTime | None
    edited: list[str]


class CameraList(Struct):
    cameras: list[Camera]


class DeletedCount(Struct):
    deleted: int


class PreviewRow(CameraDescription):
    """`tags` is `tag_list`, joined by spaces."""

    row: int
    tags: str
    tag_list: list[str]
    snapshot: str


class PreviewCounts(Struct):
    new: int
    known: int
    gone: int


class StoredCounts(Struct):
    new: int
    changed: int
    unchanged: int
    gone: int


class ImportReport(Struct):
    """With `store=1` it has `stored`, otherwise `would`, `edits_kept` and `preview`. Long lists of
    messages are truncated; the fields that end in `_in_all` have their full lengths.
    """

    source: str
    cameras: int
    columns: dict[str, str]
    notes: list[str]
    examples: dict[str, list[str]]
    format: str
    encoding: str
    encoding_guessed: bool
    encodings: dict[str, str]
    sheets: list[str]
    mistakes: list[str]
    mistakes_in_all: int
    warnings: list[str]
    warnings_in_all: int
    unplaced: list[str]
    unplaced_in_all: int
    would: PreviewCounts | UnsetType = UNSET
    edits_kept: int | UnsetType = UNSET
    preview: list[PreviewRow] | UnsetType = UNSET
    stored: StoredCounts | UnsetType = UNSET


class JobId(Struct):
    id: int


class JobSummary(JobId):
    """`rented_usd` is a cloud job's budget, and its actual cost once it has ended."""

    program: str
    fps: float
    seconds: float
    state: str
    reason: str
    created: UnixTime
    started: UnixTime | None
    ended: UnixTime | None
    kept_until: UnixTime | None
    owner: str | None
    rented_usd: float | None
    params: dict[str, Any]
    trial: bool
    on_nodes: bool
    cameras: int


class JobList(Struct):
    jobs: list[JobSummary]


class FrameCounts(Struct):
    ok: int
    late: int
    dropped: int
    failed: int


class TimeSeries(Struct):
    """The first numeric output, as the means of up to 60 intervals that span `seconds`."""

    name: str
    seconds: float
    values: list[float | None]


class JobCamera(Struct):
    """`at`, `numbers` and `pictures` (image names) describe the camera's latest result."""

    id: int
    state: str
    reason: str
    ok: int
    at: UnixTime | None
    numbers: dict[str, float | bool | str] | None
    pictures: list[str]
    name: str | UnsetType = UNSET
    lat: float | UnsetType | None = UNSET
    lon: float | UnsetType | None = UNSET


class Job(JobSummary):
    """`eta` is the fraction of the requested frame rate that the job has achieved, and `bytes` the
    size of the results. `shown` has up to 300 cameras, failing ones first.
    """

    frames: FrameCounts
    eta: float | None
    has_images: bool
    bytes: int
    camera_ids: list[int]
    series: TimeSeries | None
    shown: list[JobCamera]
    log: str
    may_change: bool


class UserStatus(User, frozen=True, kw_only=True):
    """`active` is true once the user has set a password. `cameras` is the number that it sees."""

    active: bool
    has_token: bool
    cameras: int


class UserList(Struct):
    users: list[UserStatus]


class Invitation(Struct):
    invitation: str


class Ownership(Struct):
    kind: Literal["list", "script"]
    name: str
    owner: int | None


class OwnerList(Struct):
    owners: list[Ownership]


class Token(Struct):
    token: str


ERRORS = {414: "text/plain", 421: "text/plain", "default": Error}
REQUESTS: dict[str, Any] = {
    "POST /api/login": sign_in._SignIn,
    "POST /api/invitation": sign_in._Acceptance,
    "DELETE /api/cameras": cameras._Selection,
    "POST /api/cameras/{id}": cameras._Edited,
    "POST /api/tags": cameras._Confirmation,
    "POST /api/tiles": MapTiles,
    "POST /api/imports": ["application/octet-stream", imports._Login],
    "POST /api/programs": "application/octet-stream",
    "POST /api/estimates": NewJob,
    "POST /api/jobs": NewJob,
    "POST /api/users": accounts._Account,
    "POST /api/users/{id}": accounts._Account,
    "POST /api/owners": accounts._Assignment,
}
RESPONSES: dict[str, dict[int, Any]] = {
    "POST /api/login": {200: Empty},
    "POST /api/invitation": {200: Empty},
    "POST /api/logout": {200: Empty},
    "GET /api/portal": {200: PortalOverview},
    "GET /api/points": {200: "application/octet-stream"},
    "GET /api/matches": {200: "application/octet-stream"},
    "GET /api/cameras": {200: CameraList},
    "DELETE /api/cameras": {200: DeletedCount},
    "GET /api/cameras/{id}/snapshot.jpg": {200: "image/jpeg"},
    "POST /api/cameras/{id}": {200: Empty},
    "DELETE /api/cameras/{id}": {200: Empty},
    "POST /api/tags": {200: Empty},
    "POST /api/tiles": {200: Empty},
    "POST /api/imports": {200: ImportReport},
    "DELETE /api/imports": {200: DeletedCount},
    "POST /api/programs": {200: ProgramName},
    "DELETE /api/programs": {200: Empty},
    "POST /api/estimates": {200: JobEstimate},
    "GET /api/jobs": {200: JobList},
    "POST /api/jobs": {200: JobId},
    "GET /api/jobs/{id}": {200: Job},
    "DELETE /api/jobs/{id}": {200: Empty},
    "POST /api/jobs/{id}/stop": {200: Empty},
    "GET /api/jobs/{id}/results.csv": {200: "text/csv"},
    "GET /api/jobs/{id}/results.jsonl": {200: "application/x-ndjson"},
    "GET /api/jobs/{id}/pictures.zip": {200: "application/zip"},
    "GET /api/jobs/{id}/newest/{camera}/{name}.jpg": {200: "image/jpeg"},
    "GET /api/users": {200: UserList},
    "POST /api/users": {200: Invitation},
    "POST /api/users/{id}": {200: Empty},
    "DELETE /api/users/{id}": {200: Empty},
    "POST /api/users/{id}/invitation": {200: Invitation},
    "DELETE /api/users/{id}/token": {200: Empty},
    "GET /api/owners": {200: OwnerList},
    "POST /api/owners": {200: Empty},
    "POST /api/token": {200: Token},
    "DELETE /api/token": {200: Empty},
}
