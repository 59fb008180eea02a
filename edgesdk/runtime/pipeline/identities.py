"""Shares identities between a node's cameras, for applications that use re-identification."""

from __future__ import annotations

import hashlib
import logging
import threading
import time
from collections.abc import Mapping
from pathlib import Path

import msgspec

from edgesdk.errors import UsageError
from edgesdk.graph.identity.directory import (
    CameraIdentities,
    IdentityDirectory,
    Person,
    PersonSighting,
)
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.graph.operators.identify import Identify, TrackSample
from edgesdk.graph.plan import PlannedOperator
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.runtime.privacy import CameraPrivacy
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder, mark_folder
from edgesdk.support.time_units import SECOND

log = logging.getLogger(__name__)

_FORMAT = 1
_TOLERATED_SKIPS = 5


class NodeIdentities:
    """Keeps one identity directory per application, shared by its cameras.

    A directory holds the people who were recently seen, and the travel times between the cameras.
    Used on the dispatcher.
    """

    def __init__(self, privacy: CameraPrivacy | None = None) -> None:
        self.directories: dict[str, IdentityDirectory] = {}
        self.in_use = threading.Event()
        """Set with the first directory."""
        self._files: dict[str, Path] = {}
        """Where the travel times of each directory of live cameras are saved, by its key."""
        self._privacy = privacy or CameraPrivacy()
        self._next_poll_ns = 0
        self._tolerated_skips = _TOLERATED_SKIPS

    def connect(self, graph: StageGraph, state: Path | None) -> None:
        """Connects the re-identification operators of *graph* to their shared directory.

        *state* is the folder for travel times, which hold no personal data. It is None for
        recordings, which may be from another site next time.
        """
        for stage in graph.stages.values():
            if not isinstance(stage.step, Identify):
                continue
            _, sample, embeddings = (graph.stages[index] for index in stage.inputs)
            key = _directory_key(stage.planned, embeddings.planned)
            if key not in self.directories:
                self._add_directory(key, stage.planned, state)

            assert isinstance(sample.step, TrackSample)
            identities = CameraIdentities(graph.camera, self.directories[key])
            sample.step.identities = identities
            stage.step.identities = identities

    def _add_directory(self, key: str, identify: PlannedOperator, state: Path | None) -> None:
        if state is not None:
            self._files[key] = state / "travel" / f"{key[:16]}.json"
        self.directories[key] = IdentityDirectory(
            _read_travel(self._files.get(key)),
            identify.params["memory_ns"],
            similarity=identify.params["similarity"],
            everywhere=identify.params["everywhere"],
        )
        self.in_use.set()

    def poll(self, now_ns: int) -> None:
        """Deletes expired people once per second, even if no camera delivers frames."""
        if now_ns < self._next_poll_ns:
            return
        self._next_poll_ns = now_ns + SECOND
        for key in self._files:  # only live cameras: recordings have their own timeline
            self.directories[key].forget(time.time_ns())

        skips = sum(directory.skipped_frames for directory in self.directories.values())
        if skips > self._tolerated_skips:
            self._tolerated_skips = 10 * skips
            log.warning(
                "identify had no time for the people in %d frames, so some have no identity; use a "
                "faster embedder, such as person-reid, or a longer deadline",
                skips,
            )

    def announce(self, key: str, now_ns: int) -> list[tuple[Person, PersonSighting]]:
        """Returns this node's new and changed sightings that may be shared with peers."""
        return [
            (person, sighting)
            for person, sighting in self.directories[key].announce(now_ns)
            if not any(map(self._privacy.is_restricted, person.cameras))
        ]

    def close(self) -> None:
        """Saves the learnt travel times. Any thread, once no camera runs."""
        for key, file in self._files.items():
            counts = self.directories[key].travel.export()
            try:
                mark_folder(file.parent, _FORMAT)
                write_atomically(file, msgspec.json.encode(counts))
            except (OSError, UsageError) as error:
                log.warning("travel times between cameras cannot be saved: %s", error)


def _read_travel(file: Path | None) -> TravelTimes:
    """Returns the travel times in *file*, or empty ones if it is absent or unusable."""
    if file is None:
        return TravelTimes()
    try:
        check_folder(file.parent, _FORMAT)
        data = file.read_bytes()
        return TravelTimes(msgspec.json.decode(data, type=dict[str, dict[str, dict[int, float]]]))
    except UsageError as error:
        log.error("stored travel times are not used: %s", error)
        return TravelTimes()
    except FileNotFoundError:
        return TravelTimes()
    except (OSError, msgspec.DecodeError) as error:
        log.warning(
            "%s cannot be read, so travel times between cameras will be learnt again: %s",
            file,
            error,
        )
        return TravelTimes()


def _directory_key(identify: PlannedOperator, embedder: PlannedOperator) -> str:
    """Returns the key of a directory.

    It is the same on every camera and node for one application, or one group of applications, with
    the same embedder and settings.
    """
    custom = embedder.custom
    if custom is None:
        embedder_id = embedder.card_digest
    else:
        embedder_id = f"{custom.name} {custom.version} {custom.source}"
    params: Mapping[str, object] = identify.params
    owner = params.get("group") or min(identify.applications)
    data = msgspec.json.encode([owner, embedder_id, dict(params)], order="sorted")
    return hashlib.sha256(data).hexdigest()
