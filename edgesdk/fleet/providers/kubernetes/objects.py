"""Describes a machine to Kubernetes: a Job with one agent pod, and its Secret. Pure."""

from __future__ import annotations

import base64
import hashlib
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import tomlkit
from msgspec import Meta

from edgesdk.planner.plan_file import KubernetesEntry, MachineEntry
from edgesdk.planner.problem import Problem

AGENT_PORT = 7440
MONITORING_PORT = 9440
FLEET_LABEL = "edgesdk/fleet"
MACHINE_LABEL = "edgesdk/machine"
TYPE_ANNOTATION = "edgesdk/type"
TEMPLATE_ANNOTATION = "edgesdk/template"
EXIT_S = 5
"""The end of a pod's grace period, which its agent keeps for shutting down."""

_USER_ID = 1000
_FINISHED_JOB_TTL_S = 300  # a finished Job, for its logs
# The system keeps part of a node. More than half still gives each pod a node of its own.
_NODE_SHARE = 0.7
_SHM_BYTES = 1 << 30

_Label = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\Z",
        description="at most 63 lowercase letters, digits and '-'",
    ),
]
_Seconds = Annotated[int, Meta(ge=5, le=7 * 86400, description="whole seconds, 5 to 604800")]
Document = dict[str, Any]


class KubernetesSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How a fleet uses a Kubernetes cluster.

    Attributes:
        image: The agents' container image, built from ``examples/container/Containerfile``.
        namespace: Default: that of the kubeconfig's context, or of the manager's pod.
        kubeconfig: Default: ``$KUBECONFIG``, the pod's service account, then ``~/.kube/config``.
        name: The prefix of the Jobs' names.
        service: A headless Service. The Jobs are deleted with it.
        seed: The agents use the Service as their seed. It must select them, and no other fleet.
        lease_seconds: An agent exits after this long without its manager.
        grace_seconds: The time that a deleted or evicted pod has to hand over its streams.
        start_seconds: A pod may be pending for this long, such as for the node autoscaler.
        seccomp_profile: A profile in the kubelet's ``seccomp`` folder, instead of the runtime's
            default. Scripts need one.
        labels: Added to the Jobs and pods.
        pod: Fields of the PodSpec, such as ``imagePullSecrets`` and ``volumes``. Tables are merged
            with the defaults, and lists are appended to them.
        container: Fields of the agent's Container, such as ``env`` and ``volumeMounts``; likewise.
        agent: Tables of the agents' configuration file, such as ``node``; likewise.
    """

    image: Annotated[str, Meta(pattern=r"^\S*\Z", description="an image name")] = ""
    namespace: _Label | None = None
    kubeconfig: str | None = None
    name: _Label = "edgesdk"
    service: _Label | None = None
    seed: bool = True
    lease_seconds: _Seconds = 900
    grace_seconds: _Seconds = 120
    start_seconds: _Seconds = 1800
    seccomp_profile: str = ""
    labels: dict[str, str] = {}
    pod: Document = {}
    container: Document = {}
    agent: Document = {}


@dataclass(frozen=True, slots=True)
class PodShape:
    """A machine type as a pod: its resources, as Kubernetes quantities, and its placement."""

    requests: Mapping[str, str]
    limits: Mapping[str, str]
    shm_bytes: int
    placement: Document


def pod_shapes(
    problem: Problem, entries: Mapping[str, MachineEntry] | None = None
) -> dict[str, PodShape]:
    """Returns the pod of each machine type. *entries* are the plan file's ``[machines]``."""
    shapes = {}
    for machine in problem.machines:
        name = machine.name.partition("@")[0]
        entry = (entries or {}).get(machine.name) or (entries or {}).get(name)
        options = entry.kubernetes if entry else KubernetesEntry()

        selector = options.node_selector
        if selector is None and machine.microusd:  # a priced type is a cloud's instance type
            instance_type = entry.price.partition("/")[2] if entry and entry.price else name
            selector = {"node.kubernetes.io/instance-type": instance_type}
            if machine.region:
                selector["topology.kubernetes.io/region"] = machine.region
        placement = {
            "nodeSelector": selector,
            "tolerations": list(options.tolerations),
            "runtimeClassName": options.runtime_class,
        }

        is_whole_node = selector and "node.kubernetes.io/instance-type" in selector
        requested_share = _NODE_SHARE if is_whole_node else 1.0
        amounts = zip(problem.resources, machine.capacity, strict=True)
        capacity = {resource.name: amount / resource.scale for resource, amount in amounts}
        extended_resources = {resource: str(count) for resource, count in options.resources.items()}
        shapes[machine.name] = PodShape(
            requests=_quantities(capacity, requested_share) | extended_resources,
            limits=_quantities(capacity, 1.0) | extended_resources,
            # Frames count against the memory limit, so nothing is gained by a smaller size.
            shm_bytes=int(capacity.get("memory", 0) * 1e9) or _SHM_BYTES,
            placement={key: value for key, value in placement.items() if value},
        )
    return shapes


def _quantities(capacity: Mapping[str, float], share: float) -> dict[str, str]:
    """Converts cores and GB to millicores and MB."""
    return {
        name: f"{math.ceil(round(capacity[name] * share * 1000, 6))}{unit}"
        for name, unit in (("cpu", "m"), ("memory", "M"))
        if capacity.get(name)
    }


@dataclass(frozen=True, slots=True)
class MachineTemplate:
    """Builds the objects of the machines of type *kind* in the fleet with the id *fleet*."""

    settings: KubernetesSettings
    fleet: str
    kind: str
    shape: PodShape

    def name(self, suffix: str) -> str:
        """Returns a Job's name, which is short enough to be a node id and a label's value."""
        kind = re.sub(r"[^a-z0-9]+", "-", self.kind.lower())[:20].strip("-")
        return f"{self.settings.name[:28].rstrip('-')}-{kind}-{suffix}"

    def digest(self) -> str:
        """Returns a hash that changes when running pods must be replaced."""
        facts = self._pod(""), self._config("")
        return hashlib.sha256(msgspec.json.encode(facts, order="sorted")).hexdigest()[:16]

    def allows_scripts(self) -> bool:
        """Returns whether the agent's seccomp profile may let bubblewrap create namespaces."""
        pod = self._pod("")["spec"]
        context = pod["securityContext"] | pod["containers"][0]["securityContext"]
        return bool(context["seccompProfile"]["type"] != "RuntimeDefault")

    def job(self, name: str, owner: Document | None = None) -> Document:
        """Returns the Job. It ends by itself unless its deadline is lifted once its agent runs."""
        metadata = self._metadata(name)
        metadata["annotations"][TEMPLATE_ANNOTATION] = self.digest()
        metadata["name"] = name
        if owner:
            metadata["ownerReferences"] = [owner]
        return {
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": metadata,
            "spec": {
                "backoffLimit": 0,
                "activeDeadlineSeconds": self.settings.start_seconds,
                "ttlSecondsAfterFinished": _FINISHED_JOB_TTL_S,
                "template": self._pod(name),
            },
        }

    def secret(self, name: str, job_uid: str, bundle: bytes) -> Document:
        """Returns the Secret with the agent's *bundle* and configuration. The Job owns it."""
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": job_uid}
        files = {"node.bundle": bundle, "node.toml": self.config(name).encode()}
        return {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": self._metadata(name) | {"name": name, "ownerReferences": [owner]},
            "immutable": True,  # so the kubelet does not watch it
            "data": {file: base64.b64encode(data).decode() for file, data in files.items()},
        }

    def config(self, name: str) -> str:
        """Returns the agent's configuration file."""
        return tomlkit.dumps(self._config(name))

    def _metadata(self, name: str) -> Document:
        labels = {
            "app.kubernetes.io/name": "edgesdk",
            "app.kubernetes.io/component": "agent",
            **self.settings.labels,
            FLEET_LABEL: self.fleet,
            MACHINE_LABEL: name,
        }
        return {"labels": labels, "annotations": {TYPE_ANNOTATION: self.kind}}

    def _config(self, name: str) -> Document:
        service = self.settings.service if self.settings.seed else None
        defaults = {
            "schema": 1,
            "node": {
                "name": name,
                "state": "/data/state",
                "cache": "/data/cache",
                "programs": True,
            },
            "cluster": {
                "bundle": "/etc/edgesdk/node.bundle",
                "listen": f"0.0.0.0:{AGENT_PORT}",
                "seeds": [f"{service}:{AGENT_PORT}"] if service else [],
                "discovery": False,
            },
            "web": {"monitoring": f"0.0.0.0:{MONITORING_PORT}"},
        }
        return merged(defaults, self.settings.agent)

    def _container(self) -> Document:
        settings = self.settings
        shape = self.shape
        health = {"httpGet": {"path": "/healthz", "port": "monitoring"}, "timeoutSeconds": 5}
        defaults = {
            "name": "agent",
            "image": settings.image,
            "command": ["edgesdk"],
            "workingDir": "/data",
            "args": [
                *("agent", "--config", "/etc/edgesdk/node.toml"),
                *("--lease", str(settings.lease_seconds)),
                *("--drain", str(settings.grace_seconds - EXIT_S)),
            ],
            "env": [
                {"name": "HOME", "value": "/data"},
                {"name": "XDG_CACHE_HOME", "value": "/data/cache"},
            ],
            "ports": [
                {"name": "cluster", "containerPort": AGENT_PORT},
                {"name": "monitoring", "containerPort": MONITORING_PORT},
            ],
            "resources": {"requests": dict(shape.requests), "limits": dict(shape.limits)},
            "startupProbe": health | {"periodSeconds": 1, "failureThreshold": 300},
            "livenessProbe": health | {"periodSeconds": 10, "failureThreshold": 6},
            "readinessProbe": health | {"httpGet": {"path": "/readyz", "port": "monitoring"}},
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [
                {"name": "identity", "mountPath": "/etc/edgesdk", "readOnly": True},
                {"name": "data", "mountPath": "/data"},
                {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108
                {"name": "shm", "mountPath": "/dev/shm"},  # noqa: S108
            ],
        }
        return merged(defaults, settings.container)

    def _pod(self, name: str) -> Document:
        metadata = self._metadata(name)
        metadata["annotations"] |= {
            "prometheus.io/scrape": "true",
            "prometheus.io/port": str(MONITORING_PORT),
            # Its emptyDir volumes would keep the node autoscaler from removing the node.
            "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
        }
        shm = {"medium": "Memory", "sizeLimit": str(self.shape.shm_bytes)}
        seccomp = {"type": "RuntimeDefault"}
        if profile := self.settings.seccomp_profile:
            seccomp = {"type": "Localhost", "localhostProfile": profile}

        spec = {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": self.settings.grace_seconds,
            "automountServiceAccountToken": False,
            "enableServiceLinks": False,
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": _USER_ID,
                "runAsGroup": _USER_ID,
                "fsGroup": _USER_ID,
                "seccompProfile": seccomp,
            },
            "containers": [self._container()],
            "volumes": [
                {"name": "identity", "secret": {"secretName": name, "defaultMode": 0o440}},
                {"name": "data", "emptyDir": {}},
                {"name": "tmp", "emptyDir": {}},
                {"name": "shm", "emptyDir": shm},
            ],
        }
        spec = merged(merged(spec, self.settings.pod), self.shape.placement)
        return {"metadata": metadata, "spec": spec}


def merged(base: Document, extra: Document) -> Document:
    """Returns *base* with *extra*: tables are merged, lists appended and other values replaced."""
    result = dict(base)
    for key, value in extra.items():
        old = result.get(key)
        if isinstance(old, dict) and isinstance(value, dict):
            result[key] = merged(old, value)
        elif isinstance(old, list) and isinstance(value, list):
            result[key] = old + value
        else:
            result[key] = value
    return result
