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
from edgesdk.graph.identity.directory import CameraIdentities, IdentityDirectory, Person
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


class NodeIdentities:
    """Keeps one identity directory per application, shared by its cameras. Used on the
    dispatcher.
    """

    def __init__(self, privacy: CameraPrivacy | None = None) -> None:
        self.directories: dict[str, IdentityDirectory] = {}
        self.in_use = threading.Event()
        """Set with the first directory."""
        self._files: dict[str, Path] = {}
        self._privacy = privacy or CameraPrivacy()
        self._next_ns = 0

    def connect(self, graph: StageGraph, state: Path | None) -> None:
        """Connects the re-identification operators of *graph* to their shared directory.

        *state* is the folder for travel times, which hold no personal data. It is None for
        recordings, which may be from another site next time.
        """
        for stage in graph.stages.values():
            if not isinstance(stage.step, Identify):
                continue
            _, sample, embeddings = (graph.stages[index] for index in stage.inputs)
            key = _key(stage.planned, embeddings.planned)
            params = stage.planned.params
            directory = self.directories.get(key)
            if directory is None:
                if state is not None:
                    self._files[key] = state / "travel" / f"{key[:16]}.json"
                directory = self.directories[key] = IdentityDirectory(
                    _read_travel(self._files.get(key)),
                    params["memory_ns"],
                    similarity=params["similarity"],
                    everywhere=params["everywhere"],
                )
                self.in_use.set()
            assert isinstance(sample.step, TrackSample)
            sample.step.identities = stage.step.identities = CameraIdentities(
                graph.camera, directory
            )

    def poll(self, now_ns: int) -> None:
        """Deletes expired people once per second, even if no camera delivers frames."""
        if now_ns < self._next_ns:
            return
        self._next_ns = now_ns + SECOND
        for key in self._files:  # recordings have their own timeline
            self.directories[key].forget(time.time_ns())

    def departed(self, key: str, now_ns: int) -> list[Person]:
        """Returns the people who have just left this node's views and may be shared with peers."""
        return [
            person
            for person in self.directories[key].departed(now_ns)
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


def _key(identify: PlannedOperator, embedder: PlannedOperator) -> str:
    """Returns the key of a shared directory: one application's cameras, on any node, with the same
    embedder.
    """
    own = embedder.custom
    embedder_id = embedder.card_digest if own is None else f"{own.name} {own.version} {own.source}"
    params: Mapping[str, object] = identify.params
    text = msgspec.json.encode(
        [min(identify.applications), embedder_id, dict(params)], order="sorted"
    )
    return hashlib.sha256(text).hexdigest()
