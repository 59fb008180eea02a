"""Reads a machine's state from its Job and its pod. Pure."""

from __future__ import annotations

import math
from datetime import datetime
from typing import NamedTuple

from edgesdk.fleet.providers.interface import Host
from edgesdk.fleet.providers.kubernetes.objects import (
    AGENT_PORT,
    MACHINE_LABEL,
    TEMPLATE_ANNOTATION,
    TYPE_ANNOTATION,
    Document,
)
from edgesdk.support.redaction import redact

_FORCED_GRACE_S = 2  # a shorter grace period leaves no time for a handover
_NORMAL_WAITING_REASONS = ("ContainerCreating", "PodInitializing")


class JobFacts(NamedTuple):
    """A Job's state. *ended* says why it is over, and is empty while it is active.

    template: the digest of the template from which it was made.
    """

    machine: str
    kind: str
    template: str = ""
    created_utc_s: float = 0.0
    deadline_s: int | None = None
    ended: str = ""


class PodFacts(NamedTuple):
    """A pod's state. *waiting*, *leaving* and *ended* are reasons, and empty if they do not apply.

    started: the agent has passed its startup probe.
    grace_s: the grace period of its deletion.
    """

    machine: str
    kind: str
    ip: str = ""
    scheduled: bool = False
    started: bool = False
    waiting: str = ""
    leaving: str = ""
    grace_s: float = math.inf
    ended: str = ""


def printable(text: object) -> str:
    """Returns a message from the cluster as one bounded line without credentials."""
    line = "".join(filter(str.isprintable, " ".join(str(text or "").split())))
    return redact(line)[:600]


def _reason(status: Document) -> str:
    return printable(": ".join(filter(None, (status.get("reason"), status.get("message")))))


def _identity(metadata: Document) -> tuple[str, str]:
    machine = metadata.get("labels", {}).get(MACHINE_LABEL, metadata["name"])
    return machine, metadata.get("annotations", {}).get(TYPE_ANNOTATION, "")


def job_facts(job: Document) -> JobFacts:
    metadata = job["metadata"]
    ended = "its Job was deleted" if metadata.get("deletionTimestamp") else ""
    for condition in job.get("status", {}).get("conditions", ()):
        if condition["status"] == "True" and condition["type"] != "Suspended":
            ended = f"its Job has ended ({_reason(condition) or condition['type']})"
    created = datetime.fromisoformat(metadata["creationTimestamp"].replace("Z", "+00:00"))
    return JobFacts(
        *_identity(metadata),
        template=metadata.get("annotations", {}).get(TEMPLATE_ANNOTATION, ""),
        created_utc_s=created.timestamp(),
        deadline_s=job["spec"].get("activeDeadlineSeconds"),
        ended=ended,
    )


def pod_facts(pod: Document) -> PodFacts:
    metadata = pod["metadata"]
    status = pod.get("status", {})
    conditions = {condition["type"]: condition for condition in status.get("conditions", ())}
    containers = {container["name"]: container for container in status.get("containerStatuses", ())}
    agent = containers.get("agent", {})
    state = agent.get("state", {})

    waiting = ""
    scheduling = conditions.get("PodScheduled", {})
    if scheduling.get("status") == "False":
        waiting = _reason(scheduling)
    elif state.get("waiting", {}).get("reason") not in (None, *_NORMAL_WAITING_REASONS):
        waiting = _reason(state["waiting"])

    leaving = ""
    grace_s = math.inf
    if metadata.get("deletionTimestamp"):
        leaving = "its pod was deleted"
        grace_s = metadata.get("deletionGracePeriodSeconds", 0)
        if (disruption := conditions.get("DisruptionTarget", {})).get("status") == "True":
            leaving = _reason(disruption)

    ended = ""
    if "terminated" in state:
        ended = _exit_reason(state["terminated"], _reason(status))
    elif status.get("phase") in ("Failed", "Succeeded"):
        ended = f"its pod has ended ({_reason(status) or status['phase']})"
    elif grace_s <= _FORCED_GRACE_S:
        ended = "its pod was deleted by force"

    return PodFacts(
        *_identity(metadata),
        ip=_ipv4(status),
        scheduled=bool(pod.get("spec", {}).get("nodeName")),
        started=bool(agent.get("started")),
        waiting=waiting,
        leaving=leaving,
        grace_s=grace_s,
        ended=ended,
    )


def _ipv4(status: Document) -> str:
    """Returns the pod's IPv4 address, on which agents listen. It need not be a dual-stack pod's
    first address."""
    addresses = [status.get("podIP", ""), *(entry["ip"] for entry in status.get("podIPs", ()))]
    return next((address for address in addresses if "." in address), "")


def _exit_reason(terminated: Document, cause: str) -> str:
    message = f"its agent exited with code {terminated['exitCode']}"
    if terminated.get("reason") == "OOMKilled":
        return f"{message} at its memory limit: raise the memory in the machine type's capacity"
    lines = str(terminated.get("message", "")).strip().splitlines()
    if terminated["exitCode"] > 128:  # a signal: the log's last line is not the cause
        lines = []
    detail = cause or printable(lines[-1] if lines else "")
    return f"{message}: {detail}" if detail else message


def host_of(job: JobFacts | None, pod: PodFacts | None, warning: str = "") -> Host:
    """Returns the machine that consists of *job* and *pod*, of which one may be missing.

    *warning* is the latest warning event of either. A booting machine has no time limit here: its
    Job's deadline ends it.
    """
    facts = pod or job
    assert facts is not None
    name = facts.machine
    kind = facts.kind
    address = (pod.ip, AGENT_PORT) if pod and pod.ip else None
    if pod and pod.ended:
        return Host(name, kind, "gone", None, pod.ended)
    if pod and pod.started and address:
        return Host(name, kind, "leaving" if pod.leaving else "ready", address, pod.leaving)

    waiting = (pod.waiting if pod else "") or warning
    job_ended = job.ended if job else ""
    pod_leaving = pod.leaving if pod else ""
    ended = job_ended or pod_leaving
    if ended:
        return Host(name, kind, "gone", None, f"{ended}; {waiting}" if waiting else ended)
    if pod and pod.started:
        waiting = "the pod has no IPv4 address, which edgesdk needs"
    return Host(name, kind, "booting", address, waiting, boot_limit_s=math.inf)
