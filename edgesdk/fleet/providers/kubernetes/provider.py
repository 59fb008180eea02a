"""A provider whose machines are Kubernetes Jobs, each with one agent pod and a Secret."""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.cluster.enrolment.lease import LEASE
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import EdgeError, ProviderError, UsageError
from edgesdk.fleet.providers.interface import Host, LaunchBackoff
from edgesdk.fleet.providers.kubernetes.api import (
    KubernetesApi,
    KubernetesError,
    Mirror,
    remedy_for,
    unknown_fields,
)
from edgesdk.fleet.providers.kubernetes.objects import (
    EXIT_S,
    FLEET_LABEL,
    Document,
    KubernetesSettings,
    MachineTemplate,
    PodShape,
)
from edgesdk.fleet.providers.kubernetes.pod_authority import PodAuthority
from edgesdk.fleet.providers.kubernetes.pod_leases import AskPod, PodLeases
from edgesdk.fleet.providers.kubernetes.pods import (
    JobFacts,
    PodFacts,
    host_of,
    job_facts,
    pod_facts,
    printable,
)
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.locks import locked_file

log = logging.getLogger(__name__)

_TICK_S = 1.0
_LEASE_INTERVAL_S = 5.0  # also how soon a SIGTERM is noticed that the API does not show
_WATCH_LAG_S = 10.0  # a new Job that the watch has not shown by then causes a new list
_EVENTS_INTERVAL_S = 5.0
_REQUEST_LIFETIME_S = 90.0  # the API server gives up on a request after a minute
_NO_ROOM_S = 60.0  # an outdated pod is deleted if its replacement finds no room for this long
_OUTDATED = "its image or settings have changed"


class _Launch(NamedTuple):
    """A machine whose Job and Secret may not exist yet, with its credentials."""

    name: str
    bundle: bytes


class _WarningEvent(NamedTuple):
    """A warning about the Job or the pod of *machine*. Events sort by time."""

    timestamp: str
    machine: str
    is_about_job: bool
    message: str


class KubernetesJobs:
    """Runs agents as Jobs in one namespace. Open it with
    :func:`~edgesdk.fleet.providers.sources.kubernetes_jobs`.

    The fleet is identified by its CA in *folder*, so a provider with the same folder adopts its
    pods and one with another folder does not see them. Pods outlive :meth:`close` by their lease.
    Pods with outdated *settings* or *shapes* are replaced a few at a time. While the API server is
    unreachable, :meth:`hosts` returns what it last knew.

    duration: the Jobs end by themselves this many seconds, plus the lease, after they are ready.
    report: receives messages from background threads.
    api, ask: replace the connections to the API server and to the agents.

    Raises ProviderError if the cluster is unreachable, and UsageError for invalid settings.
    """

    name = "kubernetes"
    spends = True
    owns = True

    def __init__(
        self,
        settings: KubernetesSettings,
        shapes: Mapping[str, PodShape],
        folder: Path,
        *,
        duration: float | None = None,
        report: Callable[[str], object] = log.info,
        api: KubernetesApi | None = None,
        ask: AskPod | None = None,
    ) -> None:
        self._settings = settings
        self._duration = duration
        self._report = report
        self.changed = threading.Event()
        self._closed = threading.Event()

        self._lock = threading.RLock()  # guards the tables below, and is not held during requests
        self._launching: dict[str, _Launch] = {}  # to retry, by type
        # Machines, by name.
        self._created: dict[str, tuple[str, float]] = {}  # type and time, until the watch shows it
        # When each unfinished launch was last attempted; infinity during an attempt.
        self._tried_s: dict[str, float] = {}
        self._last_hosts: dict[str, Host] = {}  # the last result of `hosts`
        self._had_pod: set[str] = set()
        self._stopped: set[str] = set()
        self._replaced_s: dict[str, float] = {}  # since when an outdated pod is leaving
        self._has_replaced = False
        self._deadline_lifted: set[str] = set()
        self._warnings: dict[str, str] = {}  # why a machine does not start, from events
        self._events_s = time.monotonic()  # when events were last read, or not needed
        self._backoff = LaunchBackoff()
        self._last_failure = ""

        with ExitStack() as resources:
            self._api = api or KubernetesApi(settings.kubeconfig, settings.namespace)
            resources.callback(self._api.close)
            _lock_folder(folder, resources)
            self._authority = PodAuthority(folder / "cluster")
            self.operator = Credentials.load(self._authority.operator_bundle)
            self.fleet = self.operator.fingerprint[:32]
            """The value of the label ``edgesdk/fleet``."""

            self._templates = {
                kind: _validate_template(MachineTemplate(settings, self.fleet, kind, shape))
                for kind, shape in shapes.items()
            }
            self._digests = {kind: template.digest() for kind, template in self._templates.items()}
            self._owner = self._service()
            self._leases = PodLeases(
                self._authority,
                ask or self._ask,
                min(_LEASE_INTERVAL_S, settings.lease_seconds / 5),
                self.changed.set,
            )

            labels = {FLEET_LABEL: self.fleet}
            self._jobs = Mirror(self._api, "Job", labels, job_facts, self.changed.set, report)
            resources.callback(self._jobs.close)
            self._pods = Mirror(self._api, "Pod", labels, pod_facts, self.changed.set, report)
            resources.callback(self._pods.close)
            self._resources = resources.pop_all()

        self._tried_s = dict.fromkeys(self._authority.unfinished, time.monotonic())
        self._reported_errors: dict[str, str] = {}  # the last one of each task
        # In separate threads, so that an API outage delays no lease.
        tasks = {"pod upkeep": self._maintain, "leases": lambda: self._leases.renew(self.hosts())}
        for name, work in tasks.items():
            step = partial(self._report_errors, name, work)
            loop = BackgroundLoop(name, step, _TICK_S, delay_s=_TICK_S)
            self._resources.callback(loop.stop)
            loop.start()

    def hosts(self) -> Mapping[str, Host]:
        with self._lock:
            listed_s = self._jobs.listed_s
            jobs, pods = self._objects()
            names = jobs.keys() | pods.keys()
            hidden = self._stopped | self._authority.unfinished
            hosts = {
                name: self._host(name, jobs.get(name), pods.get(name))
                for name in sorted(names - hidden)
            }

            # Add the new Jobs that the watch has not shown yet.
            for name, (kind, created_s) in list(self._created.items()):
                if name in jobs or listed_s > created_s:
                    del self._created[name]
                    continue
                if name not in hidden:
                    hosts.setdefault(name, Host(name, kind, "booting", boot_limit_s=math.inf))
                if time.monotonic() - created_s > _WATCH_LAG_S:
                    self._jobs.refresh()
                    self._pods.refresh()

            self._had_pod = (self._had_pod & names) | pods.keys()
            self._last_hosts = hosts
            return hosts

    def start(self, kind: str) -> str:
        """Creates the Job, and then its Secret.

        Until both exist, the launch is recorded as unfinished. The next call for this type
        continues it under the same name; failing that, its Job is deleted.
        """
        template = self._templates.get(kind)
        if template is None:
            raise ProviderError(f"kubernetes: there is no machine type {kind}")
        with self._lock:
            if self._backoff.waits(kind):
                raise ProviderError(self._last_failure)
            if kind not in self._launching:
                name = template.name(secrets.token_hex(4))
                self._launching[kind] = _Launch(name, self._authority.issue(name))
            name, bundle = self._launching[kind]
            self._tried_s[name] = math.inf

        try:
            job = self._api.create(template.job(name, self._owner)) or self._api.get("Job", name)
            self._api.create(template.secret(name, job["metadata"]["uid"], bundle))
            with self._lock:
                self._authority.confirm(name)
                self._created[name] = kind, time.monotonic()
                del self._launching[kind], self._tried_s[name]
        except EdgeError as error:
            with self._lock:
                self._tried_s[name] = time.monotonic()
                self._last_failure = str(error)
                if isinstance(error, KubernetesError) and error.is_refusal:
                    self._backoff.failed(kind)
            raise
        return name

    def stop(self, machine: str) -> None:
        """Releases the agent and deletes its Job. Its certificate is revoked once it has ended."""
        host = self._last_hosts.get(machine)
        if host is not None and host.live_address:
            self._leases.release(host)
        if host is not None or machine in self._created:  # never another fleet's Job
            self._delete(machine)

    def check_applications(self, addresses: Iterable[str]) -> None:
        scripts = sorted(Path(address).name for address in addresses if address.endswith(":script"))
        if scripts and not all(template.allows_scripts() for template in self._templates.values()):
            raise UsageError(
                f"{scripts[0]}: scripts run in a sandbox only, which the pods' default seccomp "
                "profile forbids. Copy deploy/seccomp/edgesdk-scripts.json into the kubelet's "
                "seccomp folder on each node, and name it in the chart's value seccompProfile, or "
                "as seccomp_profile in --kubernetes FILE"
            )

    def wait_until_stopped(self, within_s: float) -> bool:
        deadline_s = time.monotonic() + within_s
        with self._lock:
            self._launching.clear()
        while True:
            with self._lock:
                jobs, pods = self._objects()
                remaining = self._stopped | self._authority.unfinished
                if remaining.isdisjoint([*jobs, *pods, *self._created]):
                    self._revoke_ended()
                    return True
            self.hosts()
            if time.monotonic() > deadline_s or self._closed.wait(0.2):
                return False

    def close(self, within_s: float = 0.0) -> None:
        """Stops renewing the leases. The pods keep running until those end."""
        self._closed.set()
        self._resources.close()

    def _ask(self, host: Host, body: Any) -> Any:
        assert host.address is not None
        return request(
            self.operator, host.address, LEASE.verb, body, timeout=LEASE.timeout_s, expected=host.id
        )

    def _service(self) -> Document | None:
        """Returns the reference by which the headless Service owns the Jobs."""
        if (name := self._settings.service) is None:
            return None
        uid = self._api.get("Service", name)["metadata"]["uid"]
        return {"apiVersion": "v1", "kind": "Service", "name": name, "uid": uid}

    def _objects(self) -> tuple[dict[str, JobFacts], dict[str, PodFacts]]:
        jobs = self._jobs.values()
        pods = self._pods.values()
        return {job.machine: job for job in jobs}, {pod.machine: pod for pod in pods}

    def _is_outdated(self, job: JobFacts | None) -> bool:
        return job is not None and job.template != self._digests.get(job.kind)

    def _host(self, name: str, job: JobFacts | None, pod: PodFacts | None) -> Host:
        """Completes what the Job and the pod say with what was seen of the machine before."""
        host = host_of(job, pod, self._warnings.get(name, ""))
        previous = self._last_hosts.get(name)
        if previous is not None and previous.state == "gone":
            return previous
        if host.state == "booting":
            if pod is None and name in self._had_pod:
                host = Host(name, host.kind, "gone", None, "its pod no longer exists")
            elif self._is_outdated(job):
                return Host(name, host.kind, "gone", None, _OUTDATED)
            elif previous is not None and previous.live_address:
                host = previous  # a kubelet that restarts repeats the startup probe

        if previous is not None and previous.state == "booting":
            self._record_boot_outcome(host)
        if host.live_address is None:
            return host

        ends_s = min(self._leases.leaves_s(name), previous.ends_s if previous else math.inf)
        if pod is not None and pod.leaving:
            ends_s = min(ends_s, time.monotonic() + pod.grace_s - EXIT_S)
        if ends_s < math.inf:
            reason = host.reason or "its agent was told to stop"
            return replace(host, state="leaving", reason=reason, ends_s=ends_s)
        if name in self._replaced_s or host.kind not in self._templates:
            return replace(host, state="leaving", reason=_OUTDATED)
        return host

    def _record_boot_outcome(self, host: Host) -> None:
        """Updates the launch backoff for a *host* that was booting until now."""
        if host.state == "gone":
            self._backoff.failed(host.kind)
            self._last_failure = (
                f"kubernetes: the last pod of type {host.kind} failed: {host.reason}"
            )
        elif host.state == "ready":
            self._backoff.succeeded(host.kind)

    def _delete(self, name: str) -> None:
        self._api.delete("Job", name)
        with self._lock:
            self._stopped.add(name)

    def _report_errors(self, task: str, work: Callable[[], object]) -> None:
        try:
            work()
        except EdgeError as error:
            # The mirrors report an outage.
            is_outage = isinstance(error, KubernetesError) and not error.is_refusal
            if not is_outage and str(error) != self._reported_errors.get(task):
                self._reported_errors[task] = str(error)
                self._report(str(error))

    def _maintain(self) -> None:
        hosts = self.hosts()
        jobs, pods = self._objects()
        self._revoke_ended()
        for name, job in jobs.items():
            host = hosts.get(name)
            if host is None:
                if self._abandon(name):
                    self._delete(name)
            elif host.live_address:
                self._lift_deadline(job)
            elif host.reason == _OUTDATED:
                self._delete(name)
        self._replace_outdated(hosts, jobs, pods)
        self._read_warnings(hosts, pods)

    def _abandon(self, name: str) -> bool:
        """Gives up the launch *name* if it is unfinished and idle; returns whether it did."""
        with self._lock:
            if name in self._stopped or self._tried_s.get(name, math.inf) == math.inf:
                return False
            self._launching = {
                kind: launch for kind, launch in self._launching.items() if launch.name != name
            }
            return True

    def _revoke_ended(self) -> None:
        """Revokes the certificates of machines of which nothing is left, and forgets them."""
        with self._lock:
            jobs, pods = self._objects()
            now_s = time.monotonic()
            existing = {*jobs, *pods, *self._created}
            existing.update(launch.name for launch in self._launching.values())
            # A request that timed out may still create its Job.
            for name, tried_s in self._tried_s.items():
                if now_s - tried_s < _REQUEST_LIFETIME_S:
                    existing.add(name)

            if ended := self._authority.names() - existing:
                self._authority.revoke(ended)
            self._stopped &= existing
            self._deadline_lifted &= existing
            self._tried_s = {
                name: tried_s for name, tried_s in self._tried_s.items() if name in existing
            }

    def _lift_deadline(self, job: JobFacts) -> None:
        """Replaces the deadline for starting: from now on, the agent's lease ends the Job.

        A deadline that had to be renewed through the API would let an outage end the fleet.
        """
        if job.machine in self._deadline_lifted:
            return
        deadline = None
        if self._duration is not None:
            age_s = max(0.0, time.time() - job.created_utc_s)
            deadline = math.ceil(min(age_s + self._duration, 1e9) + self._settings.lease_seconds)
        if deadline != job.deadline_s:
            self._api.patch("Job", job.machine, {"spec": {"activeDeadlineSeconds": deadline}})
        self._deadline_lifted.add(job.machine)

    def _replace_outdated(
        self, hosts: Mapping[str, Host], jobs: Mapping[str, JobFacts], pods: Mapping[str, PodFacts]
    ) -> None:
        """Lets a tenth of the fleet leave at a time, as long as the new pods work."""
        now_s = time.monotonic()
        ready = [name for name, host in hosts.items() if host.state == "ready"]
        outdated = [name for name in ready if self._is_outdated(jobs.get(name))]
        # A pod that leaves without an end time does so because it is outdated.
        leaving_since_s = {
            name: self._replaced_s.get(name, now_s)
            for name, host in hosts.items()
            if host.state == "leaving" and host.ends_s == math.inf
        }

        new_pods_work = len(outdated) < len(ready) or not self._has_replaced
        is_any_leaving = any(host.state == "leaving" for host in hosts.values())
        if outdated and new_pods_work and not is_any_leaving:
            batch_size = max(1, len(ready) // 10)
            leaving_since_s = dict.fromkeys(outdated[:batch_size], now_s)
            self._has_replaced = True
            self.changed.set()
        with self._lock:
            self._replaced_s = leaving_since_s

        booting = [pods.get(name) for name, host in hosts.items() if host.state == "booting"]
        if self._launching or any(pod is None or not pod.scheduled for pod in booting):
            # The new pods may need what the old ones occupy. A deleted pod still hands over.
            for name, since_s in leaving_since_s.items():
                if now_s - since_s > _NO_ROOM_S:
                    self._api.delete("Job", name)

    def _read_warnings(self, hosts: Mapping[str, Host], pods: Mapping[str, PodFacts]) -> None:
        """Finds out why machines are not starting, where only events say so: a quota, an admission
        policy or a volume."""
        unexplained = {
            name
            for name, host in hosts.items()
            if host.state == "booting" and not (name in pods and pods[name].waiting)
        }
        if not unexplained:
            self._events_s = time.monotonic()
            self._warnings = {}
        if time.monotonic() - self._events_s < _EVENTS_INTERVAL_S:
            return

        self._events_s = time.monotonic()
        events, _ = self._api.list("Event", _read_event, fields={"type": "Warning"})
        warnings = {}
        for event in sorted(events.values()):
            # The Job's events matter until it has a pod, and the pod's from then on.
            is_relevant = event.is_about_job != (event.machine in pods)
            if event.machine in unexplained and event.message and is_relevant:
                warnings[event.machine] = event.message
        self._warnings = warnings


def _read_event(event: Document) -> _WarningEvent:
    subject = event["involvedObject"]
    is_about_job = subject.get("kind") == "Job"
    name = subject.get("name", "")
    machine = name if is_about_job else name.rpartition("-")[0]

    # Without the pod's name, which differs with each attempt to create it.
    message = printable(event.get("message")).rpartition(" is forbidden: ")[2]
    # The startup probe fails until the agent is up, and the pod's status covers scheduling.
    if event.get("reason") in ("Unhealthy", "FailedScheduling"):
        message = ""
    timestamp = event.get("lastTimestamp") or ""
    return _WarningEvent(timestamp, machine, is_about_job, message + remedy_for(message))


def _validate_template(template: MachineTemplate) -> MachineTemplate:
    """Raises UsageError if the user's settings make *template* invalid."""
    if unknown := unknown_fields(template.job("job")):
        raise UsageError(
            f"kubernetes: the Job of machine type {template.kind} would have unknown fields: "
            f"{', '.join(unknown)}; check the spelling of the pod, container and tolerations keys"
        )
    return template


def _lock_folder(folder: Path, resources: ExitStack) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        resources.enter_context(locked_file(folder / ".manager.lock", wait=False, mode=0o666))
    except BlockingIOError:
        raise UsageError(
            f"{folder}: another manager runs this fleet; stop it, or choose another --folder"
        ) from None
    except OSError as error:
        raise UsageError(f"{folder}: {error.strerror}") from None
