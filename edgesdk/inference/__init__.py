"""Defines the protocol between edgesdk and a runtime, and finds installed backends.

A *backend* adapts one runtime. It is an object that the entry-point group ``edgesdk.backends``
names, and it follows ``Backend``; a loaded model is a ``Session``. Whoever writes one derives them
from ``BaseBackend`` and ``CheckedSession``, and runs ``edgesdk.testing.conformance`` on them.

This package imports no runtime.
"""

from typing import TYPE_CHECKING

from edgesdk import deprecated
from edgesdk.inference.backend import (
    API,
    Artifact,
    ArtifactStore,
    Backend,
    BaseBackend,
    Caps,
    Device,
    IOSpec,
    LoadOptions,
    Probe,
    Session,
    Stats,
    Support,
    Tensors,
    TensorSpec,
    Ticket,
    open_session,
)
from edgesdk.inference.discovery import BackendEntry, discover, get_backend, register_backend
from edgesdk.inference.model_file import ModelFile
from edgesdk.inference.quantisation import Quantisation
from edgesdk.inference.session import CheckedSession

__all__ = [
    "API",
    "ArtefactStore",
    "Artifact",
    "ArtifactStore",
    "Backend",
    "BackendEntry",
    "BaseBackend",
    "Caps",
    "CheckedSession",
    "Device",
    "IOSpec",
    "LoadOptions",
    "ModelFile",
    "Probe",
    "Quantisation",
    "Session",
    "Stats",
    "Support",
    "TensorSpec",
    "Tensors",
    "Ticket",
    "discover",
    "get_backend",
    "open_session",
    "register_backend",
]


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        return deprecated.module_attribute(__name__, name)
