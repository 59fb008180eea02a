"""The reports of the deployment commands, and the requests that they are made from."""

from __future__ import annotations

from enum import Enum
from typing import Annotated, Any, Literal

import msgspec

from edgesdk.deployment.records import MALFORMED, SignedRecord, Where
from edgesdk.history.sql.query import CameraRow
from edgesdk.support.node_requests import LONG_REQUEST_S, NodeRequest

MAX_WATCH_S = 3600.0

SUPERSEDED = "a later command has changed"
"""Begins a node's refusal of a record that is not later than its own. Commands match this text."""


class ApplicationStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one application on one node.

    Attributes:
        origin: ``deploy``, ``manage`` (an assignment) or ``configuration``.
        version: The SHA-256 of the program that runs; empty for a file on the node.
        state: See docs/operation/deployment.md.
        ok: Frames with a result since the node started; *failed* counts those that failed.
        error: The latest error, or why the node does not run the version that it should.
        models: The digest of each model's card that it runs on this node's cameras, by name.
    """

    app: str
    node: str
    origin: str
    version: str = ""
    state: str
    cameras: list[str] = []
    ok: int = 0
    failed: int = 0
    error: str = ""
    models: dict[str, str] = {}


class ApplicationsReport(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk apps --json``.

    Attributes:
        missing: By node, why it did not answer.
        notes: By application, what an administrator should do about it.
        exposed: Always empty.
    """

    schema: Literal[1] = 1
    command: Literal["apps"] = "apps"
    applications: list[ApplicationStatus]
    missing: dict[str, str] = {}
    notes: dict[str, str] = {}
    exposed: dict[str, list[str]] = {}


class ClusterCamera(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a camera. Its video properties are None if it has delivered no frame."""

    name: str
    node: str
    place: str
    width: int | None
    height: int | None
    fps: float | None
    codec: str | None


class CamerasReport(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk cameras --json``. *missing* tells why a node did not answer."""

    schema: Literal[1] = 1
    command: Literal["cameras"] = "cameras"
    cameras: list[ClusterCamera]
    missing: dict[str, str] = {}


class OutcomeState(str, Enum):
    """What a command did on a node. Each state equals its text, and prints as that."""

    UPDATED = "updated"
    UNCHANGED = "unchanged"
    REMOVED = "removed"
    FAILED = "failed"
    NOT_ATTEMPTED = "not attempted"
    OFFLINE = "offline"
    REFUSED = "refused"
    TOO_OLD = "too old"

    def __str__(self) -> str:
        return self.value


PASSED = (OutcomeState.UPDATED, OutcomeState.UNCHANGED)
"""The states of a node that runs the version of a rollout."""
SKIPPED = (OutcomeState.REFUSED, OutcomeState.TOO_OLD)
"""The states of a running node that cannot take it."""


class NodeOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """Tells what a command did on one node.

    Attributes:
        version: The version that the node runs afterwards; empty if none, or if it is unknown.
        verified: The version produced results here, and no frame failed.
    """

    node: str
    state: OutcomeState
    version: str = ""
    cameras: list[str] = []
    verified: bool = False
    detail: str = ""

    def __str__(self) -> str:
        version_text = ""
        if self.version:
            version_text = f"runs {self.version[:12]}"
            if self.cameras or self.state in PASSED:
                version_text += f" on {', '.join(self.cameras) or 'no camera'}"
        return f"{self.node}: {'; '.join(filter(None, (self.state, version_text, self.detail)))}"


class DeploymentReport(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk deploy --json`` and ``edgesdk undeploy --json``.

    Attributes:
        version: The version that was rolled out; empty if the application was removed.
        cameras: The patterns of its cameras, and *where* their query.
        complete: False if the rollout stopped at a failure.
        summary: The result and the next step, as a sentence.
        files: The size in bytes of each uploaded file, by its path in the program.
        left_out: Why a file or folder was not uploaded, by its path.
        models: The digest of each pinned model's card, by its name.
        model_warnings: Why a model is not pinned or not uploaded, by its reference.
        dry_run: Nothing was uploaded, and no node was contacted.
        params: The values of the application's parameters.
    """

    schema: Literal[1] = 1
    command: Literal["deploy", "deploy --rollback", "undeploy"]
    app: str
    version: str = ""
    cameras: list[str] = []
    where: str = ""
    complete: bool
    nodes: list[NodeOutcome]
    summary: str
    files: dict[str, int] = {}
    left_out: dict[str, str] = {}
    models: dict[str, str] = {}
    model_warnings: dict[str, str] = {}
    dry_run: bool = False
    params: dict[str, Any] = {}


class NodeInventory(msgspec.Struct, frozen=True, kw_only=True):
    """The response to ``deploy.status``.

    Attributes:
        programs: The node accepts programs.
        pins_models: Always true, like *takes_params*. Release 0.10 requires both.
        camera_nodes: The ``nodes`` of each shared camera.
    """

    programs: bool
    applications: list[ApplicationStatus]
    records: list[SignedRecord]
    pins_models: bool = True
    takes_params: bool = True
    camera_nodes: dict[str, list[str]] = {}


class TrialRequest(msgspec.Struct, frozen=True):
    """The body of ``deploy.try``: a record for this node, and the longest time to watch it.

    A command without *shows_builds* is too old, and would take a :class:`TrialProgress` for a
    failure.
    """

    record: SignedRecord
    watch_s: Annotated[float, msgspec.Meta(ge=0, le=MAX_WATCH_S)]
    shows_builds: bool = False


class TrialProgress(msgspec.Struct, frozen=True):
    """The response to ``deploy.try`` while the trial waits for the *build* of a model."""

    build: str


class CameraQuestion(msgspec.Struct, frozen=True, kw_only=True):
    """The body of ``cameras.list`` and ``cameras.select``.

    Attributes:
        video: Measure video properties.
        deployable: List no cameras unless the node accepts programs.
        cameras: The cluster's cameras, which *where* sees.
    """

    video: bool = False
    deployable: bool = False
    where: Where = ""
    cameras: list[CameraRow] = []


INVENTORY = NodeRequest[None, NodeInventory]("deploy.status", NodeInventory, LONG_REQUEST_S)
# Its caller reads the reply, because msgspec cannot tell two untagged structs apart.
TRIAL = NodeRequest[TrialRequest, Any](
    "deploy.try", Any, timeout_s=20.0, body_type=TrialRequest, malformed=MALFORMED
)
PUBLISH = NodeRequest[SignedRecord, Any](
    "deploy.publish", Any, LONG_REQUEST_S, body_type=SignedRecord, malformed=MALFORMED
)
LIST_CAMERAS = NodeRequest[CameraQuestion, list[CameraRow]](
    "cameras.list", list[CameraRow], LONG_REQUEST_S, body_type=CameraQuestion, malformed=MALFORMED
)
SELECT_CAMERAS = NodeRequest[CameraQuestion, list[str]](
    "cameras.select", list[str], LONG_REQUEST_S, body_type=CameraQuestion, malformed=MALFORMED
)
