"""Defines what runs beside a node: its services, and the host that owns them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.config import Config
    from edgesdk.history.places.report import PlaceReport, PlaceStatus
    from edgesdk.sinks import Sink
    from edgesdk.support.problems import NodeProblem
    from edgesdk.support.snapshot import (
        AbsentNode,
        ListedNodeView,
        MembershipView,
        OwnerPeriod,
        PoolView,
        SharedCameraView,
    )
    from edgesdk.support.verbs import Verb


class NodeService(ABC):
    """A part of a whole node, such as its web UI. It is constructed before the node starts.

    The calls of :meth:`start`, :meth:`reload` and :meth:`close` exclude each other.
    """

    outlives_node = False
    """Whether it is closed after the node has stopped, instead of before."""

    @abstractmethod
    def start(self) -> None:
        """Starts it on the running node. An EdgeError ends the node's start."""

    @abstractmethod
    def reload(self) -> None:
        """Applies the node's new configuration. An EdgeError is logged; the reload stands."""

    @abstractmethod
    def close(self) -> None:
        """Stops it, also if it has not started."""

    def work_changed(self) -> None:  # noqa: B027
        """Is called after every change to what the node runs, also an assignment or a deployment.
        Is called on any thread, and must not block."""

    def verbs(self) -> Mapping[str, Verb]:
        """Returns the requests that it answers for the cluster."""
        return {}

    def problems(self) -> Iterable[NodeProblem]:
        """Returns what needs the owner at present. Is called on any thread, and must not block."""
        return ()

    def peer_joined(self, peer: Peer) -> None:  # noqa: B027
        """Is called on the transport's thread for each peer that connects. Must not block."""

    def peer_left(self, peer: Peer) -> None:  # noqa: B027
        """Is called in the same way for each peer that leaves, falls silent or is removed."""


class CountCopier(Protocol):
    """Copies the counts of shared cameras; see ``history.counts.exchange``."""

    def catching_up(self, timeout_s: float) -> set[str]: ...

    def answer(self, caller: str, body: Any) -> Any: ...


class NodePlaces(Protocol):
    """Gives the figures of places; see ``site.places``. Only the first method never raises."""

    def last_statuses(self) -> Mapping[str, PlaceStatus]:
        """Returns the occupancy of this node's places, without waiting."""

    def statuses(self, node: str = "", correction: Any = None) -> list[PlaceStatus]:
        """Returns that on *node*, by default this one, after an untrusted OccupancyCorrection."""

    def reports(
        self, today: tuple[int, int], steps: Sequence[tuple[int, int]]
    ) -> list[PlaceReport]:
        """Returns the figures of this node's places in periods of Unix seconds."""

    def forget(self, camera: str, span_us: tuple[int, int], *, dry_run: bool) -> int:
        """Deletes the counts that peers have sent of *camera*, and returns their number."""


class NodeHost:
    """What a node needs from the layer above it. These are the answers for a node without services.

    Methods are called from any thread, and must not block.
    """

    def sinks(self, config: Config) -> Sequence[Sink]:
        """Returns further sinks for all records. It is called once, with the first *config*."""
        return ()

    def swept(self) -> None:
        """Is called after each sweep of the dispatcher, and after its failure."""

    def work_changed(self) -> None:
        """Is called after each committed change."""

    def reloaded(self) -> None:
        """Is called next if the change is not an assignment or a deployment. It may block."""

    def served_pool(self) -> PoolView | None:
        """Returns the status of the detector pool that this node serves."""
        return None

    def pool(self) -> PoolView | None:
        """Returns the status of the detector pool that this node serves, or has joined."""
        return self.served_pool()

    def membership(self) -> MembershipView | None:
        """Returns the status of the node's membership, if it has ``[cluster]``."""
        return None

    def shared_cameras(self) -> Mapping[str, SharedCameraView]:
        """Returns who runs each camera that has ``nodes``."""
        return {}

    def listed_nodes(self) -> Mapping[str, ListedNodeView]:
        """Returns whether each node of those cameras could run them."""
        return {}

    def absent_nodes(self, names: Iterable[str]) -> list[AbsentNode]:
        """Describes the peers *names*, which do not answer, except optional ones long gone."""
        return []

    def owner_periods(self) -> Sequence[OwnerPeriod]:
        """Returns who has run those cameras when."""
        return ()

    def count_exchange(self) -> CountCopier | None:
        """Returns what copies their counts, if the node has a history and is in a cluster."""
        return None

    def places(self) -> NodePlaces | None:
        """Returns what computes the occupancy of places, unless this is a trial run."""
        return None

    def search_events(self, query: Mapping[str, Any]) -> object:
        """Answers an untrusted TextQuery for the whole site. It blocks, and raises EdgeError."""
        raise UsageError("only edgesdk agent searches events")

    def problems(self) -> Sequence[NodeProblem]:
        """Returns the problems of the services, and of the node's membership."""
        return ()

    def doubtful_cameras(self) -> Collection[str]:
        """Returns the cameras that have not run for long enough to show that they work."""
        return ()

    def publish_error(self) -> str:
        """Returns why publishing to Home Assistant fails; empty if it does not."""
        return ""
