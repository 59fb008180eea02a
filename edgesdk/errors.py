"""Defines edgesdk's exceptions.

A message names the subject, its value and the remedy. The CLI prints it on one line (a ConfigError
on one line per error) and exits with :attr:`EdgeError.exit_code`, which a class inherits from its
base. docs/reference/exit-codes-and-json.md lists the exit codes.
"""

from __future__ import annotations

from typing import Literal, TypeVar

__all__ = [
    "AdmissionRefused",
    "BackendError",
    "BackendUnavailable",
    "BundleError",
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

_ErrorT = TypeVar("_ErrorT", bound=BaseException)


class EdgeError(Exception):
    """The base class of all edgesdk exceptions."""

    exit_code = 1

    def __reduce__(self) -> tuple[object, ...]:
        # The default calls the constructor with the message alone, which several subclasses refuse.
        # A multiprocessing.Pool waits for ever if it cannot unpickle its worker's exception.
        return Exception.__new__, (type(self), *self.args), vars(self)


class UsageError(EdgeError):
    """Reports a call, a command line or a value that is invalid on any machine."""

    exit_code = 2


class ConfigError(UsageError):
    """Reports errors in a configuration file, each with its file, line, field and value, and the
    expected value.
    """


class PortalError(UsageError):
    """Reports a request that the portal refuses; *status* is the HTTP status of the response."""

    def __init__(self, message: str, *, status: int = 400) -> None:
        super().__init__(message)
        self.status = status


class GraphError(UsageError):
    """Reports an error in an application, with the operator, the parameter and ``file:line``."""


class ProgramError(UsageError):
    """Reports a failed script, with its traceback, or a machine that cannot sandbox it."""


class ModelError(EdgeError):
    """Reports a fault of a model or its card; another model might work."""

    exit_code = 3


class CardError(ModelError):
    """Reports an error in a model card, with its file, line, field and value, and the expected
    value.
    """


class ModelNotFound(ModelError):
    """Reports a reference that matches no card, or a missing model file, and how to obtain it."""


class UnknownModel(GraphError, ModelNotFound):
    """Reports that an application names an unknown model; the message has ``file:line``."""

    exit_code = ModelNotFound.exit_code


class ModelInvalid(ModelError):
    """Reports a model file that the runtime cannot read, or whose outputs do not match its card."""


class ModelUnsupported(ModelError):
    """Reports that the runtime cannot run a model; *operators* lists the unsupported ones, if
    known.
    """

    def __init__(self, message: str, operators: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.operators = operators


class DigestMismatch(ModelError):
    """Reports data that does not match the SHA-256 in a card or catalogue."""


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
    """Reports that a runtime cannot be used on this machine; *reason* names the missing part."""

    def __init__(
        self, message: str, *, reason: Reason, backend: str = "", detail: str = ""
    ) -> None:
        super().__init__(message, backend=backend, detail=detail)
        self.reason: Reason = reason


class DeviceUnavailable(BackendError):
    """Reports a device that does not exist on this machine, or that the runtime cannot use."""


class DeviceBusy(BackendError):
    """Reports that another process uses the device."""

    retryable = True


class DeviceLost(BackendError):
    """Reports that a device disappeared while in use. It may recover."""

    retryable = True


class PrepareFailed(BackendError):
    """Reports a model that the runtime cannot compile or load; ``detail`` has its message."""


class InputMismatch(BackendError):
    """Reports an input with the wrong name, dtype or shape, before it reaches the runtime."""


class OutOfMemory(BackendError):
    """Reports that the machine or the device lacks memory for a model or an inference."""

    retryable = True


class DeadlineExceeded(BackendError):
    """Reports an inference that was abandoned because its deadline had passed."""


class Cancelled(BackendError):
    """Reports that a model preparation, an inference or a start was cancelled on request."""


class InferFailed(BackendError):
    """Reports that the runtime failed on valid inputs; ``detail`` is the runtime's message."""


class PeerFailed(BackendError):
    """Reports that a peer could not complete a request; *node* is the peer's name."""

    retryable = True

    def __init__(
        self, message: str, *, node: str, backend: str = "", device: str = "", detail: str = ""
    ) -> None:
        super().__init__(message, backend=backend, device=device, detail=detail)
        self.node = node


class WorkerCrashed(BackendError):
    """Reports a worker process that crashed; ``detail`` has its signal and last output."""

    retryable = True


CaptureCause = Literal["codec", "no jpeg", "not rtsp", "web page"]


class CaptureError(EdgeError):
    """Reports a source that cannot be opened, read or decoded. Credentials are redacted.

    *cause* is ``codec`` for an unsupported codec, ``no jpeg`` for a snapshot in another format,
    ``not rtsp`` for a server of another protocol, ``web page`` for HTML, and otherwise None.
    """

    exit_code = 5

    def __init__(self, *args: object, cause: CaptureCause | None = None) -> None:
        super().__init__(*args)
        self.cause = cause


class RingError(EdgeError):
    """Reports a failed call on a ring; *code* is the C library's negative return value."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


class RingBusy(RingError):
    """Reports that the ring already has a writer, or that its reader limit is reached."""


class RingInvalid(RingError):
    """Reports shared memory that is not a valid ring: damaged, foreign, or of another version."""


class RingStale(RingError):
    """Reports that the writer has moved to a larger segment: open the ring again."""


class AdmissionRefused(EdgeError):
    """Reports a deadline that the scheduler can never meet; *needed_ns* is the shortest feasible
    one.
    """

    def __init__(self, message: str, *, needed_ns: int) -> None:
        super().__init__(message)
        self.needed_ns = needed_ns


class WireError(EdgeError):
    """Reports data from a peer that is malformed, too large, or does not match the request."""


class MessageError(WireError):
    """Reports a malformed message: truncated, out of range, or of another protocol."""


class NetworkUnavailable(EdgeError):
    """Reports that a package registry cannot be reached, or closed the connection.

    *retry_after_s* is the wait that the server asked for, or 0, if the failure seems transient.
    """

    exit_code = 6
    retry_after_s: float | None = None


class SinkError(EdgeError):
    """Reports that results cannot be written, or that another process owns the destination."""

    exit_code = 7


class ClusterError(EdgeError):
    """Reports a fault of a cluster's certificates, members or messages."""

    exit_code = 8


class BundleError(ClusterError):
    """Reports an unusable bundle or administrator's folder, with the file and the remedy."""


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
    "old release",
]


class DamagedBundle(BundleError):
    """Reports a bundle file that is readable, but whose content is not a usable bundle."""


class JoinError(ClusterError):
    """Reports that a node could not join a cluster, with the cause and the remedy."""


class HistoryError(EdgeError):
    """Reports a recording or stored value that is damaged or missing."""


class PeerError(ClusterError):
    """Reports a node that does not respond correctly. *cause* is one of:

    - ``another cluster``: the certificates belong to different clusters.
    - ``expired``: a certificate has expired.
    - ``clock``: a certificate is not valid yet, so a clock is wrong.
    - ``removed``: a certificate is revoked.
    - ``role``: the caller's role does not permit the request.
    - ``identity``: a different node responds at that address.
    - ``not listening``: the machine refused the connection.
    - ``unreachable``: there is no route to the machine.
    - ``silent``: the request timed out.
    - ``refused``: the node rejected the request.
    - ``protocol``: the other side is not edgesdk.
    - ``old release``: the node's release is too old to work with this one.
    """

    def __init__(self, message: str, *, cause: Cause) -> None:
        super().__init__(message)
        self.cause: Cause = cause


class MalformedMessage(ClusterError):
    """Reports invalid bytes from a peer: truncated, oversized, of another version or forged."""


class PlanError(EdgeError):
    """Reports that no plan placing every stream was found, and what the best plan lacks."""

    exit_code = 9


class PlanInfeasible(PlanError):
    """Reports that no plan exists (proven); *shortages* lists each resource and its deficit."""

    def __init__(self, message: str, *, shortages: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.shortages = shortages or (message,)


class ProviderError(EdgeError):
    """Reports that a machine provider refused a request or is unreachable. The message names the
    provider and the machine.
    """

    exit_code = 9


def without_traceback(error: _ErrorT) -> _ErrorT:
    """Returns *error* without its traceback and causes, for an error that is kept.

    A traceback holds the local variables of every function in it, and usually the error's keeper.
    """
    error.__context__ = None
    error.__cause__ = None
    return error.with_traceback(None)
