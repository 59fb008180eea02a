"""Describes what a node's configuration is made from, and a change to that."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.config import Config
from edgesdk.runtime.management.assignment import DeployedApplication, NodeAssignment

if TYPE_CHECKING:
    from edgesdk.runtime.models.manager import Progress
    from edgesdk.runtime.pipeline.operator_state import States

FILE = "file"
"""The subject of a change that has read the configuration file."""


class FileVersion(NamedTuple):
    """Holds a node's own *config*, as it was read once from the file or the object *origin*.

    *content* is the file's bytes, if it is a regular one. *takeover* is what
    ``edgesdk cluster take-over`` had noted about it.
    """

    config: Config
    origin: Path | Config | None = None
    content: bytes | None = None
    takeover: Any = None


@dataclass(frozen=True)
class Inputs:
    """Holds the sources of a configuration. *shared* is the last revision of the shared cameras
    that has come from a peer since the start."""

    file: FileVersion
    shared: Any = None
    assignment: NodeAssignment = field(default_factory=NodeAssignment)
    deployed: Mapping[str, DeployedApplication] = field(default_factory=dict)


class Composition(NamedTuple):
    """Holds a *config* without assignments and deployments. *commit* does what must happen outside
    the node when that takes effect. It runs on the dispatcher, and must not block or raise."""

    config: Config
    commit: Callable[[], None] = lambda: None


class ConfigSupply:
    """Reads and completes a node's own configuration. This one only calls *load*."""

    def __init__(self, load: Callable[[], Config]) -> None:
        self._load = load

    def read(self, origin: Path | Config | None = None) -> FileVersion:
        """Reads *origin*, by default the first one. Raises EdgeError."""
        return FileVersion(self._load())

    def compose(self, inputs: Inputs, applied: Inputs) -> Composition:
        """Returns the file with the shared cameras, and changes nothing. Raises EdgeError."""
        return Composition(inputs.file.config)


@dataclass(frozen=True)
class Change:
    """Describes a change to what a node runs.

    Attributes:
        subject: A later change with the same subject replaces this one while it waits. Empty for
            one that nothing replaces.
        edit: Returns the new inputs. It is called again whenever the old ones have changed.
        config: The whole configuration to run, in place of the one from the inputs.
        recomposes: The file, the shared cameras or the result of a query may be different.
        amends_file: It was written to the file. So a waiting version of that needs the same *edit*,
            and a later version replaces it.
        rereads: The applications whose code is loaded again; None for all.
        states, awaiting, progress, cancel: As for ``Node.apply``.
    """

    subject: str = ""
    edit: Callable[[Inputs], Inputs] = lambda inputs: inputs
    config: Config | None = None
    recomposes: bool = False
    amends_file: bool = False
    rereads: Collection[str] | None = ()
    lifts_quarantine: bool = False
    states: States = field(default_factory=dict)
    awaiting: Mapping[str, int] = field(default_factory=dict)
    progress: Progress = lambda step, part: None
    cancel: threading.Event | None = None
