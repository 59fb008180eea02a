"""Defines every error that edgesdk raises on purpose.

Messages name the thing, its value, and the way out. The command line prints them on one line (a
ConfigError on one for each mistake) and ends with :attr:`EdgeError.exit_code`, which a class
inherits from its base; docs/contract.md lists the codes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

__all__ = [
    "AdmissionRefused",
    "BackendError",
    "BackendUnavailable",
    "BundleError",
    "CacheInvalid",  # noqa: F822  # deprecated: see __getattr__
    "Cancelled",
    "CaptureError",
    "CardError",
    "ClusterError",
    "ConfigError",
    "DeadlineExceeded",
    "DeviceBusy",
    "DeviceLost",
    "DeviceUnavailable",
    "DigestMismatch",
    "EdgeError",
    "GraphError",
    "HistoryError",
    "InferFailed",
    "InputMismatch",
    "JoinError",
    "MessageError",
    "ModelError",
    "ModelInvalid",
    "ModelNotFound",
    "ModelUnsupported",
    "NetworkUnavailable",
    "OutOfMemory",
    "PeerError",
    "PeerFailed",
    "PlanError",
    "PlanInfeasible",
    "PortalError",
    "PrepareFailed",
    "ProgramError",
    "ProviderError",
    "RingBusy",
    "RingError",
    "RingInvalid",
    "RingStale",
    "SinkError",
    "UnknownModel",
    "UsageError",
    "WireError",
    "WorkerCrashed",
]


class EdgeError(Exception):
    """Reports whatever edgesdk raises on purpose: ``except EdgeError`` catches all of it."""

    exit_code = 1


class UsageError(EdgeError):
    """Reports a call, a command line or a value that is invalid on any machine."""

    exit_code = 2


class ConfigError(UsageError):
    """Reports mistakes in a configuration file, each with file, line, field, value, expectation."""


class PortalError(UsageError):
    """Reports what the portal refuses, and why; *status* is the answer's HTTP status."""

    def __init__(self, message: str, *, status: int = 400) -> None:
        super().__init__(message)
        self.status = status


class GraphError(UsageError):
    """Reports a mistake in an application, with operator, parameter and ``file:line``."""


class ProgramError(UsageError):
    """Reports a script that failed, with its traceback, or a machine that cannot confine it."""


class ModelError(EdgeError):
    """Reports a fault of a model or its card; another model might work."""

    exit_code = 3


class CardError(ModelError):
    """Reports a mistake in a card; the message has file, line, field, value and expectation."""


class ModelNotFound(ModelError):
    """Reports that no card matches a reference, or that a file is missing; says how to get it."""


class UnknownModel(GraphError, ModelNotFound):
    """Reports that an application names an unknown model; the message has ``file:line``."""

    exit_code = ModelNotFound.exit_code


class ModelInvalid(ModelError):
    """Reports a file that the runtime cannot read, or whose outputs are not what the card says."""


class ModelUnsupported(ModelError):
    """Reports that the runtime cannot run this model; *operators*: those it lacks, if it says."""

    def __init__(self, message: str, operators: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.operators = operators


class DigestMismatch(ModelError):
    """Reports bytes that differ from the SHA-256 that a card or a catalogue names."""


class BackendError(EdgeError):
    """Reports a failed runtime or device; *retryable*: the same call may succeed later."""

    exit_code = 4
    retryable = False

    def __init__(
        self, message: str, *, backend: str = "", device: str = "", detail: str = ""
    ) -> None:
        super().__init__(message)
        self.backend = backend
        self.device = device
        self.detail = detail


Reason = Literal["package", "library", "abi", "driver", "permission", "version"]


class BackendUnavailable(BackendError):
    """Reports that the runtime cannot be used on this machine; *reason* says what is missing."""

    def __init__(
        self, message: str, *, reason: Reason, backend: str = "", detail: str = ""
    ) -> None:
        super().__init__(message, backend=backend, detail=detail)
        self.reason: Reason = reason


class DeviceUnavailable(BackendError):
    """Reports that the device does not exist here, or that this runtime cannot use it."""


class DeviceBusy(BackendError):
    """Reports that another process uses the device."""

    retryable = True


class DeviceLost(BackendError):
    """Reports that the device disappeared while it was in use; it may come back."""

    retryable = True


class PrepareFailed(BackendError):
    """Reports a model that the runtime cannot compile or load; *detail* has its words."""


class InputMismatch(BackendError):
    """Reports an input of the wrong name, dtype or shape; checked before the runtime gets it."""


class OutOfMemory(BackendError):
    """Reports that the machine or the device lacks memory for a model or an inference."""

    retryable = True


class DeadlineExceeded(BackendError):
    """Reports an inference that was given up because its deadline had passed."""


class Cancelled(BackendError):
    """Reports that something was stopped on request: a preparation, an inference, a start."""


class InferFailed(BackendError):
    """Reports that the runtime failed on valid inputs; *detail* has its words."""


class PeerFailed(BackendError):
    """Reports that another node could not do what it was asked; *node* is its name."""

    retryable = True

    def __init__(
        self, message: str, *, node: str, backend: str = "", device: str = "", detail: str = ""
    ) -> None:
        super().__init__(message, backend=backend, device=device, detail=detail)
        self.node = node


class WorkerCrashed(BackendError):
    """Reports a worker process that ended unexpectedly; *detail* has its signal and last words."""

    retryable = True


class CaptureError(EdgeError):
    """Reports a source that cannot be opened, read or decoded; its credentials are hidden."""

    exit_code = 5


class RingError(EdgeError):
    """Reports a failed call on a ring; *code* is what the C library returned (negative)."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


class RingBusy(RingError):
    """Reports that another process writes the ring, or that it has no room for one more reader."""


class RingInvalid(RingError):
    """Reports shared memory that is no valid ring: damaged, foreign, or of another version."""


class RingStale(RingError):
    """Reports that the writer has moved to a larger segment: open the ring again."""


class AdmissionRefused(EdgeError):
    """Reports a deadline that the scheduler can never keep; *needed_ns*: the shortest possible."""

    def __init__(self, message: str, *, needed_ns: int) -> None:
        super().__init__(message)
        self.needed_ns = needed_ns


class WireError(EdgeError):
    """Reports data from another node that are malformed, too large, or not what was asked for."""


class MessageError(WireError):
    """Reports a malformed message: cut short, out of range, or of another protocol."""


class NetworkUnavailable(EdgeError):
    """Reports that a package registry cannot be reached, or closed the connection."""

    exit_code = 6


class SinkError(EdgeError):
    """Reports that results cannot be written, or not by this process."""

    exit_code = 7


class ClusterError(EdgeError):
    """Reports a fault of a cluster's certificates, members or messages."""

    exit_code = 8


class BundleError(ClusterError):
    """Reports an unusable bundle or operator's folder, by file, and what to do."""


Cause = Literal[
    "another cluster",
    "expired",
    "clock",
    "removed",
    "role",
    "identity",
    "not listening",
    "unreachable",
    "silent",
    "refused",
    "protocol",
]


class JoinError(ClusterError):
    """Reports that a box could not join a cluster; the message says why and what to do."""


class HistoryError(EdgeError):
    """Reports something of the past that is damaged, or gone."""


class PeerError(ClusterError):
    """Reports a node that does not answer as it should.

    *cause*: ``another cluster`` (certificates of two clusters met), ``expired``, ``clock`` (a
    certificate is not valid yet: a clock is wrong), ``removed`` (revoked), ``role`` (not allowed to
    ask this), ``identity`` (another node answers there), ``not listening`` (the machine says so),
    ``unreachable`` (no way there), ``silent`` (no answer in time), ``refused`` (it answered that it
    will not), ``protocol`` (no edgesdk).
    """

    def __init__(self, message: str, *, cause: Cause) -> None:
        super().__init__(message)
        self.cause: Cause = cause


class MalformedMessage(ClusterError):
    """Reports invalid bytes from a peer: truncated, oversized, of another version or forged."""


class PlanError(EdgeError):
    """Reports that no plan was found that places every stream, and what the best one lacks."""

    exit_code = 9


class PlanInfeasible(PlanError):
    """Reports that no plan exists, proven; *shortages*: what is short, and by how much."""

    def __init__(self, message: str, *, shortages: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.shortages = shortages or (message,)


class ProviderError(EdgeError):
    """Reports that a source of machines refuses, or cannot be reached; names it and the machine."""

    exit_code = 9


class _CacheInvalid(BackendError):
    """Deprecated, and never raised by edgesdk: a damaged cache entry is rebuilt."""

    retryable = True


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        if name == "__path__":  # asked by each ``from edgesdk.errors import``
            raise AttributeError(name)
        from edgesdk import deprecated  # late, since every command's start would pay for it

        if name != "CacheInvalid":
            return deprecated.module_attribute(__name__, name)
        # Not its replacement: `except CacheInvalid` would then catch every backend error.
        deprecated.warn("edgesdk.errors.CacheInvalid")
        return _CacheInvalid
