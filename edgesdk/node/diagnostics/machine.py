"""Runs all checks of this machine: backends, accelerators and the system."""

from __future__ import annotations

import platform
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from edgesdk.errors import EdgeError
from edgesdk.inference import discover, get_backend
from edgesdk.inference.discovery import BackendEntry
from edgesdk.inference.host import cores, processor
from edgesdk.node.diagnostics.accelerators import check_accelerators, try_devices
from edgesdk.node.diagnostics.conformance import check_conformance
from edgesdk.node.diagnostics.system import check_machine, interpreter
from edgesdk.support.records import Check, CheckState

_TRIAL_FIELDS = (
    "backend",
    "device",
    "outcome",
    "detail",
    "milliseconds",
    "difference",
    "precision",
)


def examine(*, conformance: bool = False) -> dict[str, Any]:
    """Runs all checks, which imports every inference runtime. Never raises EdgeError.

    With *conformance*, the conformance checks run on every device as well.
    """
    from edgesdk import __version__
    from edgesdk.config import NodeConfig
    from edgesdk.runtime.node_spec import cache_directory

    findings = check_machine()
    backends: list[dict[str, Any]] = []
    try:
        backends += map(_describe, discover())
    except EdgeError as error:
        step = "uninstall one of the two"
        findings.append(Check("backends", "broken", str(error), step, area="extras"))

    has_backend = any(backend["available"] for backend in backends)
    devices = {b["name"]: [d.name for d in b["devices"] if d.kind != "cpu"] for b in backends}
    cache = cache_directory(NodeConfig())
    trials = try_devices(devices, cache)
    unavailable = {
        b["name"]: f"{b['detail']}; next: {b['next_step']}" for b in backends if b["reason"]
    }
    agreeing = {(t.backend, t.device) for t in trials if t.outcome == "agrees"}
    located = [(d.pci, (b["name"], d.name)) for b in backends for d in b["devices"] if d.pci]
    # Of several backends for one PCI address, one with a correct result sorts last and wins.
    device_by_pci = dict(sorted(located, key=lambda entry: entry[1] in agreeing))
    checks = check_accelerators(Path("/"), unavailable, devices, trials, places=device_by_pci)
    findings += [msgspec.structs.replace(finding, area="accelerators") for finding in checks]

    is_essential_broken = any(
        f.area in ("core", "capture") and f.state == "broken" for f in findings
    )
    document = {
        "schema": 1,
        "command": "doctor",
        "edgesdk": __version__,
        "python": interpreter(),
        "system": platform.platform(),
        "numpy": np.__version__,
        "processor": processor(),
        "cores": cores(),
        "ready": has_backend and not is_essential_broken,  # a model can run on frames here
        "backends": backends,
        "findings": findings,
        "trials": [{"model": t.file, **{k: getattr(t, k) for k in _TRIAL_FIELDS}} for t in trials],
    }
    if conformance:
        document["conformance"] = [
            check_conformance(get_backend(backend["name"]), device.name, cache)
            for backend in backends
            for device in backend["devices"]
        ]
    return document


def backend_checks(document: dict[str, Any]) -> list[Check]:
    """Returns one check for each backend in *document*, a result of :func:`examine`.

    It is ``ok`` if a device gave a correct result: a CPU in the probe, or another one in a trial.
    """
    agreeing = {(t["backend"], t["device"]) for t in document["trials"] if t["outcome"] == "agrees"}
    return [_backend_check(backend, agreeing) for backend in document["backends"]]


def _backend_check(backend: dict[str, Any], agreeing: set[tuple[str, str]]) -> Check:
    """*agreeing* has the backend and device of each trial that gave a correct result."""
    name = backend["name"]
    versions = [f"{part} {version}" for part, version in backend["versions"].items()]
    version_list = ", ".join(versions) if len(versions) > 1 else ""
    if not backend["devices"]:
        detail = backend["detail"] or "no device found"
        if version_list:
            detail = f"{version_list}: {detail}"
        return Check(name, "missing", detail, backend["next_step"])

    working = [d for d in backend["devices"] if d.kind == "cpu" or (name, d.name) in agreeing]
    unconfirmed = ", ".join(d.name for d in backend["devices"] if d not in working)
    detail = version_list or backend["version"]
    state: CheckState = "limited" if unconfirmed else "missing"
    if working:
        state = "ok"
        detail += " on " + ", ".join(f"{d.name} ({d.full_name})" for d in working)
    if unconfirmed:
        detail += f"; unconfirmed, see accelerators: {unconfirmed}"
    return Check(name, state, detail, backend["warning"] if unconfirmed else "")


def conformance_checks(document: dict[str, Any]) -> list[Check]:
    """Returns one check for each device that :func:`examine` ran the conformance checks on."""
    checks = []
    for result in document.get("conformance", ()):
        name = f"{result['backend']}:{result['device']}"
        count = len(result["checks"])
        if result["outcome"] != "passed":
            state: CheckState = "broken" if result["checks"] else "limited"
            checks.append(Check(name, state, f"{result['outcome']}: {result['detail']}"))
            continue

        # Consistent results may still be wrong ones.
        is_confirmed = any("the cpu" in check["name"] for check in result["checks"]) or any(
            (t["backend"], t["device"], t["outcome"])
            == (result["backend"], result["device"], "agrees")
            for t in document["trials"]
        )
        detail = f"{count} checks passed with {result['model']}"
        if not is_confirmed:
            detail += "; agreement with the CPU is not confirmed"
        checks.append(Check(name, "ok" if is_confirmed else "limited", detail))
    return checks


def _describe(entry: BackendEntry) -> dict[str, Any]:
    """Describes a backend, its devices, and why it is not available."""
    description = {
        "name": entry.name,
        "origin": entry.origin,
        **asdict(entry.probe()),
        "devices": [],
    }
    if description["available"] and entry.backend is not None:
        try:
            description["devices"] = list(entry.backend.devices())
        except Exception as error:
            description |= {"detail": f"its devices cannot be listed: {error}", "reason": "driver"}
    return description
