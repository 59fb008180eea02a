"""Calls the Kubernetes API through lightkube, and mirrors a fleet's objects.

Errors are handled by their ``reason``, as the Kubernetes API conventions specify under "Response
Status Kind": one status code covers several, and a proxy or a webhook may send any code.
Importing this module needs the ``kubernetes`` extra.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar

import httpx2
import msgspec
from lightkube import ApiError, Client, ConfigError
from lightkube.resources.batch_v1 import Job
from lightkube.resources.core_v1 import Event, Pod, Secret, Service
from lightkube.types import CascadeType, PatchType

from edgesdk.errors import ProviderError, UsageError
from edgesdk.fleet.providers.kubernetes.client import kubeconfig_files, open_client
from edgesdk.fleet.providers.kubernetes.objects import Document
from edgesdk.fleet.providers.kubernetes.pods import printable
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.backoff import Backoff

T = TypeVar("T")

_KINDS: dict[str, Any] = {kind.__name__: kind for kind in (Event, Job, Pod, Secret, Service)}
# For a response without a reason. 404 is left out: a proxy's must not pass for a Job that is gone.
_REASONS = {
    401: "Unauthorized",
    403: "Forbidden",
    408: "Timeout",
    409: "Conflict",
    410: "Gone",
    429: "TooManyRequests",
    500: "InternalError",
    502: "ServiceUnavailable",
    503: "ServiceUnavailable",
    504: "Timeout",
}
_TRANSIENT = ("TooManyRequests", "InternalError", "ServiceUnavailable", "ServerTimeout", "Timeout")
_EXPIRED = ("Expired", "Gone")
_MAX_ATTEMPTS = 4
_MAX_THROTTLE_WAIT_S = 10.0  # the longest that one call waits for a server that throttles it
_MAX_FAILURE_WAIT_S = 1.0  # the same for a server that fails
_MAX_RETRY_AFTER_S = 300.0
_RECONNECT_INTERVAL_S = 60.0  # token files rotate
_RESYNC_S = 300.0  # how long a watch is trusted before the objects are listed again
_STABLE_S = 10.0  # a watch that ends sooner is restarted with a backoff
_FAILURES = (httpx2.HTTPError, ConfigError, msgspec.MsgspecError, OSError, KeyError, ValueError)


class KubernetesError(ProviderError):
    """A failed API request. *status* is its HTTP status, or 0 if there was no response. *reason*
    is the server's, such as ``AlreadyExists``, or empty."""

    status = 0
    reason = ""

    @property
    def is_refusal(self) -> bool:
        """Returns whether the server rejected the request itself, so that a retry will not help."""
        return self.status > 0 and self.reason not in (*_TRANSIENT, "Conflict")


class _Outage(NamedTuple):
    """No request is sent before *until_s* on the monotonic clock, because of *error*."""

    until_s: float
    error: KubernetesError


def unknown_fields(document: Document) -> list[str]:
    """Returns the paths of the fields that Kubernetes would ignore. Raises UsageError for a value
    of the wrong type."""

    try:
        known_part = _KINDS[document["kind"]].from_dict(document).to_dict()
        return list(_dropped_paths(document, known_part, ""))
    except msgspec.ValidationError as error:
        raise UsageError(f"kubernetes: invalid {document['kind']}: {error}") from None


def _dropped_paths(original: Any, known_part: Any, path: str) -> Iterator[str]:
    """Yields the paths below *path* that *original* has and *known_part* lacks."""
    if isinstance(original, dict):
        for key, value in original.items():
            if key in known_part:
                yield from _dropped_paths(value, known_part[key], f"{path}.{key}")
            elif value is not None:
                yield f"{path}.{key}".removeprefix(".")
    elif isinstance(original, list):
        for index, (item, known_item) in enumerate(zip(original, known_part, strict=True)):
            yield from _dropped_paths(item, known_item, f"{path}[{index}]")


class KubernetesApi:
    """Requests to one namespace, with retries. Thread-safe.

    After a failure, calls fail at once until the server may be tried again, so that an outage does
    not hold up their caller. Methods raise KubernetesError.

    kubeconfig, namespace: see
    :class:`~edgesdk.fleet.providers.kubernetes.objects.KubernetesSettings`.
    timeout_s: of each request.
    page: the number of objects in a page of a list.
    """

    def __init__(
        self,
        kubeconfig: str | None = None,
        namespace: str | None = None,
        *,
        timeout_s: float = 5.0,
        page: int = 500,
    ) -> None:
        self._kubeconfig = kubeconfig
        self._namespace = namespace
        self._timeout_s = timeout_s
        self._page = page
        self._lock = threading.Lock()
        self._clients = [self.connect()]  # the one before the last may still be in use
        self._connected_s = time.monotonic()
        self.namespace: str = self._clients[0].namespace
        self._backoff = Backoff(random.random, first=0.2, cap=5.0)
        self._outage = _Outage(0.0, KubernetesError(""))

    def connect(self) -> Client:
        """Returns a new client with the current credentials, which the caller closes."""
        files = kubeconfig_files(self._kubeconfig)
        try:
            return open_client(files, self._namespace, self._timeout_s)
        except (*_FAILURES, httpx2.InvalidURL) as error:
            remedy = "set KUBECONFIG to a file with which kubectl reaches the cluster"
            if isinstance(error, PermissionError):  # as k3s installs its file
                remedy = "copy it to a file that this user can read, and set KUBECONFIG to that"
            source = ", ".join(files) or "the default kubeconfig"
            raise KubernetesError(
                f"kubernetes: cannot use {source}: {printable(error) or repr(error)}; {remedy}"
            ) from None

    def close(self) -> None:
        with self._lock:
            for client in self._clients:
                client.close()

    def get(self, kind: str, name: str) -> Document:
        result = self._call(f"get {kind} {name}", lambda client: client.get(_KINDS[kind], name))
        return dict(result.to_dict())

    def create(self, document: Document) -> Document | None:
        """Creates an object, and returns it; None if it exists, as after a lost response."""
        resource = _KINDS[document["kind"]].from_dict(document)
        action = f"create {document['kind']} {resource.metadata.name}"
        result = self._call(
            action, lambda client: client.create(resource), accept=("AlreadyExists",)
        )
        return None if result is None else dict(result.to_dict())

    def patch(self, kind: str, name: str, change: Document) -> None:
        """Applies a JSON merge patch, if the object exists."""
        self._call(
            f"patch {kind} {name}",
            lambda client: client.patch(_KINDS[kind], name, change, patch_type=PatchType.MERGE),
            accept=("NotFound",),
        )

    def delete(self, kind: str, name: str) -> None:
        """Deletes an object, if it exists, after the objects that it owns."""
        self._call(
            f"delete {kind} {name}",
            lambda client: client.delete(_KINDS[kind], name, cascade=CascadeType.FOREGROUND),
            accept=("NotFound",),
        )

    def list(
        self, kind: str, read: Callable[[Document], T], **selectors: Any
    ) -> tuple[dict[str, T], str]:
        """Returns what *read* makes of each object, by name, and the list's resource version.

        *selectors* are lightkube's ``labels`` and ``fields``.
        """

        def list_all(client: Client, page: int | None) -> tuple[dict[str, T], str]:
            listing = client.list(_KINDS[kind], chunk_size=page, **selectors)
            objects = {item.metadata.name: read(item.to_dict()) for item in listing}
            return objects, listing.resourceVersion

        action = f"list {kind}s"
        # The continue token may expire. A list in one piece cannot expire.
        result = self._call(action, lambda client: list_all(client, self._page), accept=_EXPIRED)
        return result or self._call(action, lambda client: list_all(client, None))  # type: ignore[no-any-return]

    def explained(self, action: str, error: Exception) -> KubernetesError:
        """Returns the error of the request *action*, with its remedy."""
        status = 0
        reason = ""
        remedy = ""
        if isinstance(error, ApiError):
            status = error.status.code or 0
            with suppress(AttributeError):  # an error in a watch has no response of its own
                status = error.response.status_code
            reason = printable(error.status.reason) or _REASONS.get(status, "")
            detail = f"{status} {printable(error.status.message) or reason}"
            remedy = remedy_for(detail) if reason == "Forbidden" else ""
            if reason == "NotFound" and "namespaces" in detail:
                remedy = "; create the namespace, or name another with --namespace"
            if reason == "Unauthorized":
                remedy = "; the credentials have expired or are invalid: renew the kubeconfig"
        elif isinstance(error, httpx2.TransportError):
            detail = f"the API server does not respond ({printable(error) or type(error).__name__})"
        else:
            detail = f"{type(error).__name__}: {printable(error)}"

        explained_error = KubernetesError(
            f"kubernetes: cannot {action} in namespace {self.namespace}: {detail}{remedy}"
        )
        explained_error.status = status
        explained_error.reason = reason
        return explained_error

    def _client(self, *, reconnect: bool) -> Client:
        with self._lock:
            if reconnect or time.monotonic() - self._connected_s > _RECONNECT_INTERVAL_S:
                self._connected_s = time.monotonic()
                with suppress(KubernetesError):  # the file is being replaced, or a plugin failed
                    self._clients.append(self.connect())
                while len(self._clients) > 2:
                    self._clients.pop(0).close()
            return self._clients[-1]

    def _call(
        self, action: str, request: Callable[[Client], Any], accept: Sequence[str] = ()
    ) -> Any:
        """Returns the result of *request*, or None if it fails for a reason in *accept*."""
        start_s = time.monotonic()
        previous_reason = ""
        for attempt in range(_MAX_ATTEMPTS):
            until_s, error = self._outage
            if until_s > time.monotonic():
                if until_s > start_s + _max_wait_s(error, attempt):
                    break
                time.sleep(max(0.0, until_s - time.monotonic()))

            was_unauthorized = previous_reason == "Unauthorized"
            try:
                result = request(self._client(reconnect=was_unauthorized))
            except (*_FAILURES, RuntimeError) as cause:  # RuntimeError: the client was closed
                error = self.explained(action, cause)
                if error.reason in accept:
                    return None
                may_have_stale_credentials = error.reason == "Unauthorized" and not was_unauthorized
                if error.reason in _TRANSIENT or isinstance(cause, httpx2.TransportError):
                    wait_s = _retry_after(cause) or self._backoff.next()
                    self._outage = _Outage(time.monotonic() + wait_s, error)
                # A Conflict is a concurrent change, such as to the namespace's ResourceQuota.
                elif error.reason != "Conflict" and not may_have_stale_credentials:
                    raise error from None
                previous_reason = error.reason
            else:
                self._backoff.reset()
                return result
        raise error.with_traceback(None)


def _max_wait_s(error: KubernetesError, attempt: int) -> float:
    """Returns for how long after its start a call waits for the outage that *error* caused.
    *attempt* counts from 0."""
    if error.reason == "TooManyRequests":
        return _MAX_THROTTLE_WAIT_S
    return _MAX_FAILURE_WAIT_S if attempt else 0.0


def remedy_for(message: str) -> str:
    """Returns the remedy for a refusal by admission or authorization, to append to it."""
    if "quota" in message:
        return "; raise the namespace's ResourceQuota, or plan for fewer or smaller machines"
    if "cannot" in message and "resource" in message:
        return "; grant the rules of the Role in deploy/helm/edgesdk/templates/rbac.yaml"
    return ""


def _retry_after(error: Exception) -> float:
    """Returns the seconds that the server requests before a retry; 0 if it states none."""
    if not isinstance(error, ApiError):
        return 0.0
    header = error.response.headers.get("Retry-After", "")
    status_seconds = getattr(error.status.details, "retryAfterSeconds", None) or 0
    return min(_MAX_RETRY_AFTER_S, float(header if header.isdecimal() else status_seconds))


class Mirror(Generic[T]):
    """A local copy of the objects of one *kind* that have *labels*, kept current by a watch.

    While the API server is unreachable, it keeps what it last saw. The constructor lists the
    objects, and raises KubernetesError. Thread-safe.

    read: reduces an object to what matters.
    changed: called on another thread when that changes.
    report: receives a message when the watch fails, and when it works again.
    """

    def __init__(
        self,
        api: KubernetesApi,
        kind: str,
        labels: Mapping[str, str],
        read: Callable[[Document], T],
        changed: Callable[[], object],
        report: Callable[[str], object],
    ) -> None:
        self._api = api
        self._kind = kind
        self._labels = dict(labels)
        self._read = read
        self._on_change = changed
        self._report = report
        self._lock = threading.Lock()
        self._objects: dict[str, T] = {}
        self._backoff = Backoff(random.random, first=0.5, cap=10.0)
        self._reported_reason: str | None = None
        self._stale = threading.Event()
        self.listed_s = 0.0
        """When the last complete list was requested, on the monotonic clock."""
        self._version: str | None = self._list()  # from which the next watch starts
        self._loop = BackgroundLoop(f"{kind} watch", self._watch, 0.0)
        self._loop.start()

    def values(self) -> list[T]:
        with self._lock:
            return list(self._objects.values())

    def refresh(self) -> None:
        """Lists the objects again soon, because the watch seems to have missed one."""
        self._stale.set()

    def close(self) -> None:
        self._loop.stop()
        self._stale.set()

    def _list(self) -> str:
        """Replaces the copy with a complete list, and returns its resource version."""
        request_s = time.monotonic()
        objects, version = self._api.list(self._kind, self._read, labels=self._labels)
        with self._lock:
            has_changed = objects != self._objects
            self._objects = objects
            self.listed_s = request_s
        if has_changed:
            self._on_change()
        return version

    def _watch(self) -> None:
        """Follows one watch to its end. All but the first begin with a new list."""
        start_s = loop_time()
        version, self._version = self._version, None
        try:
            if version is None:
                version = self._list()
                if self._reported_reason not in (None, "Forbidden"):
                    self._reported_reason = None
                    self._report(f"kubernetes: {self._kind}s can be listed again")
            self._follow(version)
        except KubernetesError as error:
            # A watch may break, or outlive its resource version, at any time.
            has_list_failed = version is None
            is_notable = has_list_failed or error.reason == "Forbidden"
            if is_notable and self._reported_reason != error.reason:
                self._reported_reason = error.reason
                self._report(f"{error}; the fleet keeps running")

        if loop_time() - start_s > _STABLE_S:
            self._backoff.reset()
        else:
            self._loop.sleep(self._backoff.next())

    def _follow(self, version: str) -> None:
        """Applies changes since *version* until a new list is due.

        The watch has a thread of its own, because it has no timeout and would not notice a
        connection that died silently.
        """
        stale = threading.Event()  # once it is set, this watch changes nothing
        self._stale = stale
        failures: list[Exception] = []

        def watch(client: Client) -> None:
            try:
                for action, resource in client.watch(
                    _KINDS[self._kind],
                    labels=dict(self._labels),
                    resource_version=version,
                    server_timeout=int(_RESYNC_S) + 30,
                ):
                    facts = None if action == "DELETED" else self._read(resource.to_dict())
                    self._apply(resource.metadata.name, facts, stale)
            except (*_FAILURES, RuntimeError) as error:
                failures.append(error)
            finally:
                stale.set()

        with self._api.connect() as client:
            threading.Thread(target=watch, args=(client,), name="watch", daemon=True).start()
            if not self._loop.is_stopped:
                stale.wait(_RESYNC_S)
            with self._lock:
                stale.set()
            if failures:
                raise self._api.explained(f"watch {self._kind}s", failures[0])

    def _apply(self, name: str, facts: T | None, stale: threading.Event) -> None:
        with self._lock:
            if stale.is_set() or self._objects.get(name) == facts:
                return
            if facts is None:
                del self._objects[name]
            else:
                self._objects[name] = facts
        self._on_change()
