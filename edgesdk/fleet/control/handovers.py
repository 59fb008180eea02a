"""Plans handovers of operator state, and records unfinished ones for the next manager."""

from __future__ import annotations

import hashlib
import logging
from collections import Counter
from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from pathlib import Path

import msgspec

from edgesdk.errors import UsageError
from edgesdk.runtime.pipeline.operator_state import StateBundle
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder, mark_folder

log = logging.getLogger(__name__)

_FORMAT = 1


class HandoverPlan:
    """Decides which states a machine gets before its assignment (*early*) and after it (*late*).

    Late is better, because the old machine goes on until then while the new camera waits. But a
    camera cannot wait if it is already analysed. It also starts with the first state that arrives,
    so it cannot wait for states of several origins. Pure; streams are given by index.

    cameras: the camera of each stream that has a state to hand over.
    sources: those streams by the machine that has their state. The journal has that of the others.
    running_cameras: the cameras that the new machine already analyses.
    drained: the streams that come from a machine that is leaving.
    is_retry: whether a handover of one of the streams to this machine was begun before.
    """

    def __init__(
        self,
        cameras: Mapping[int, str],
        sources: Mapping[str, set[int]],
        running_cameras: AbstractSet[str],
        drained: AbstractSet[int],
        *,
        is_retry: bool,
    ) -> None:
        parked_streams = set(cameras).difference(*sources.values())
        origin_counts: Counter[str] = Counter()
        for streams in (*sources.values(), parked_streams):
            origin_counts.update({cameras[stream] for stream in streams})

        self.early: set[int] = set()
        self.late: set[int] = set()
        for stream, camera in cameras.items():
            if camera in running_cameras or origin_counts[camera] > 1:
                self.early.add(stream)
            else:
                self.late.add(stream)

        self.sources = sources
        self.waiting_cameras = {cameras[stream] for stream in self.late}
        self.awaits_drained_state = not drained.isdisjoint(self.late)
        self.is_retry = is_retry


class Handover(msgspec.Struct, frozen=True):
    """A stream between two machines.

    target: a machine that may have been assigned the stream, but has not received its state.
    state: what was taken from the previous machine.
    """

    stream: str
    target: str = ""
    state: StateBundle | None = None


class HandoverJournal:
    """The unfinished handovers by stream name, with one file each in *folder*, if there is one.

    A file that cannot be read or written is logged, and the fleet continues without it. Raises
    UsageError if a newer release wrote *folder*. Not thread-safe.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self.open: dict[str, Handover] = {}
        if folder is None:
            return
        check_folder(folder, _FORMAT)
        for file in folder.glob("*.msgpack"):
            try:
                handover = msgspec.msgpack.decode(file.read_bytes(), type=Handover)
            except (OSError, msgspec.MsgspecError) as error:
                log.warning("%s: a stream starts without its previous state: %s", file, error)
                continue
            self.open[handover.stream] = handover

    def state(self, stream: str) -> StateBundle | None:
        return self.open[stream].state if stream in self.open else None

    def record(self, stream: str, target: str = "", state: StateBundle | None = None) -> None:
        """Records the handover of *stream*. Without *state*, an earlier one is kept."""
        handover = Handover(stream, target, state or self.state(stream))
        if handover != self.open.get(stream):
            self.open[stream] = handover
            self._store(stream)

    def finish(self, stream: str) -> None:
        if self.open.pop(stream, None) is not None:
            self._store(stream)

    def clear(self) -> None:
        for stream in list(self.open):
            self.finish(stream)

    def _store(self, stream: str) -> None:
        if self._folder is None:
            return
        file = self._folder / f"{hashlib.sha256(stream.encode()).hexdigest()[:32]}.msgpack"
        try:
            if stream in self.open:
                mark_folder(self._folder, _FORMAT)
                write_atomically(file, msgspec.msgpack.encode(self.open[stream]), mode=0o600)
            else:
                file.unlink(missing_ok=True)
        except (OSError, UsageError) as error:
            log.warning("the handover of %s would not survive a restart: %s", stream, error)
