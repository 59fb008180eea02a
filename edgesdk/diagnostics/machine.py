"""Runs all checks of this machine: backends, accelerators and the system."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.diagnostics.accelerators import check_accelerators, try_devices
from edgesdk.diagnostics.system import check_machine, interpreter
from edgesdk.errors import EdgeError
from edgesdk.inference import discover
from edgesdk.inference.discovery import BackendEntry
from edgesdk.inference.host import cores, processor
from edgesdk.records import Check


def examine() -> dict[str, Any]:
    """Runs all checks, which imports every inference runtime. Never raises EdgeError."""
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
    working = any(backend["available"] for backend in backends)
    devices = {b["name"]: [d.name for d in b["devices"] if d.kind != "cpu"] for b in backends}
    trials = try_devices(devices, cache_directory(NodeConfig())) if any(devices.values()) else []
    away = {b["name"]: f"{b['detail']}; next: {b['next_step']}" for b in backends if b["reason"]}
    places = {d.pci: (b["name"], d.name) for b in backends for d in b["devices"] if d.pci}
    found = check_accelerators(Path("/"), away, devices, trials, places=places)
    findings += [msgspec.structs.replace(one, area="accelerators") for one in found]
    vital = any(f.area in ("core", "capture") and f.state == "broken" for f in findings)
    kept = ("backend", "device", "outcome", "detail", "milliseconds", "difference", "precision")
    return {
        "schema": 1,
        "command": "doctor",
        "edgesdk": __version__,
        "python": interpreter(),
        "processor": processor(),
        "cores": cores(),
        "ready": working and not vital,  # a model can run on frames here
        "backends": backends,
        "findings": findings,
        "trials": [{"model": t.file, **{k: getattr(t, k) for k in kept}} for t in trials],
    }


def _describe(entry: BackendEntry) -> dict[str, Any]:
    """Describes a backend, its devices, and why it is not available."""
    found = {"name": entry.name, "origin": entry.origin, **asdict(entry.probe()), "devices": []}
    if found["available"] and entry.backend is not None:
        try:
            found["devices"] = list(entry.backend.devices())
        except Exception as error:
            found |= {"detail": f"its devices cannot be listed: {error}", "reason": "driver"}
    return found
