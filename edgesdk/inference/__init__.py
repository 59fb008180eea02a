"""Defines the protocol between edgesdk and an inference runtime, and finds installed backends.

A *backend* adapts one runtime. It implements ``Backend`` and is registered in the entry-point group
``edgesdk.backends``. A loaded model is a ``Session``. To write a backend, derive from
``BaseBackend`` and ``CheckedSession``, and run ``edgesdk.testing.conformance`` on it.

This package imports no runtime.
"""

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
