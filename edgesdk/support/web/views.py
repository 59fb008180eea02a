"""Defines what the web UI needs of a node, its history and its cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Protocol

from edgesdk.support.images.preview import PeerImage, Preview, PreviewStyle
from edgesdk.support.snapshot import NodeSnapshot


class TallyView(Protocol):
    """Defines the web UI's interface to a node's tallies. Methods raise EdgeError and OSError."""

    def listing(self) -> Mapping[str, Any]:
        """Returns the ``tallies`` by id, ``notes`` on unreadable ones, and the ``time_zone``."""

    def save(self, tally_id: str, tally: object) -> object:
        """Stores an untrusted *tally*, and returns it with its next revision."""

    def delete(self, tally_id: str) -> None:
        """Deletes a tally."""

    def csv(self, tally_id: str) -> Iterable[bytes]:
        """Returns a tally as the chunks of a CSV file."""

    def compare(self, tally_id: str) -> object:
        """Returns the audit of a camera's stored counts against a tally."""


class HistoryView(Protocol):
    """Defines the history interface of the web UI. Thread-safe; calls may take seconds.

    Times are UTC in nanoseconds, and return values are JSON-compatible. A UsageError's message is
    suitable for the user.
    """

    @property
    def has_history(self) -> bool:
        """Returns whether this node stores results itself; its peers may do so anyway."""
        ...

    def call(self, operation: str, body: Mapping[str, Any], node: str = "") -> Any:
        """Runs an *operation* of :mod:`edgesdk.history.view_requests` on *node*, by default
        this one. Raises EdgeError."""
        ...

    def events(self, body: Mapping[str, Any]) -> Any:
        """Returns a page of the cluster's events for the untrusted filters in *body*."""

    def search(self, body: Mapping[str, Any]) -> object:
        """Returns the cluster's tracks that best match a description."""

    def counts(self, body: Mapping[str, Any], *, waits: bool = True) -> object:
        """Returns the cluster's counts. Unless it *waits*, it gives up early on a silent peer."""

    def counts_csv(self, body: Mapping[str, Any]) -> Iterable[bytes]:
        """Returns the cluster's counts as the chunks of a CSV file."""

    def places(self, node: str, correction: object = None) -> object:
        """Returns the state of the places of *node*, after applying a *correction* of one."""

    def learning(self) -> Mapping[str, Any]:
        """Returns the marks and model updates of all cameras, by node."""

    def tallies(self) -> TallyView:
        """Returns this node's tallies."""

    def step(self, node: str, camera: str, from_ms: int, to_ms: int) -> float | None:
        """Returns the time of the frame at which a player's step ends, in milliseconds since 1970;
        None without video."""

    def query_csv(self, sql: str) -> Iterable[bytes]:
        """Returns the result of :meth:`query` as the chunks of a CSV file."""

    def timeline(self, start_ns: int, end_ns: int) -> Mapping[str, Any]:
        """Returns each camera's recorded periods, and its detection counts per time step."""
        ...

    def image(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the frame nearest to *utc_ns* as a JPEG, or None if there is no recording."""
        ...

    def frame_outputs(self, camera: str, utc_ns: int) -> Mapping[str, Any] | None:
        """Returns each operator's output for the frame nearest to *utc_ns*."""
        ...

    def judge(self, body: bytes) -> None:
        """Stores a user's annotation of a detection, given as JSON."""
        ...

    def export(self) -> bytes:
        """Returns all annotations and their images as a ZIP archive in COCO format."""
        ...

    def query(self, sql: str) -> Mapping[str, Any]:
        """Runs one SELECT over stored results and returns ``columns`` and ``rows``."""
        ...


class PeerCameraView(Protocol):
    """Defines the web UI's interface to the cameras that peers run. Thread-safe.

    A camera's *key* is ``NAME@NODE``, or its name if this node shares it.
    """

    def cameras(self) -> Any:
        """Returns their status, and the nodes that did not answer. It may take seconds."""

    def preview_keys(self) -> list[str]:
        """Returns the keys in the last result of :meth:`cameras`."""

    def node_of(self, key: str) -> str:
        """Returns the peer that runs the camera; empty if none does."""

    def image(self, key: str, style: PreviewStyle) -> PeerImage | None:
        """Returns the newest image that has arrived, and requests the next. Never blocks."""


class ClusterView(Protocol):
    """Defines the cluster interface of the web UI. Thread-safe; calls may take seconds.

    Return values are JSON-compatible. An EdgeError's message is suitable for the user.
    """

    @property
    def peer_cameras(self) -> PeerCameraView | None:
        """Returns the peers' cameras; None outside a cluster."""

    def activity(self) -> Any:
        """Returns the last hour of this node and its peers, and the nodes that did not answer."""

    def diagnosis(self, node: str, camera: str, *, start: bool) -> Any:
        """Returns the state of a camera's connection test; *start* begins a new one."""


class WatchEditing(Protocol):
    """Defines how the web UI edits a camera's ``watch``. Thread-safe; calls may take a minute.

    Return values are JSON-compatible. An EdgeError's message is suitable for the user.
    """

    def settings(self, camera: str) -> Any:
        """Returns the editable parameters, their revision, and why they cannot be saved."""

    def paths(self, camera: str, request: bytes) -> Any:
        """Returns the camera's latest paths, and what the shape in the JSON *request* would count
        of them. Raises UsageError if it is invalid."""

    def save(self, camera: str, request: bytes, account: str) -> Any:
        """Applies the JSON *request* of *account*, and returns the new settings.

        Raises UsageError if it is invalid, and another EdgeError if it cannot be saved now.
        """


class NodeView(Protocol):
    """Defines the node interface of the web UI. Every method may be called from any thread."""

    def snapshot(self) -> NodeSnapshot:
        """Returns the current counters, in well under a millisecond and without slow waits."""

    def preview(self, camera: str, *, small: bool = False) -> Preview:
        """Opens a live preview of *camera*, which may show its sub-stream if it is *small*. Raises
        KeyError for an unknown camera."""
