"""Runs all checks of this machine: backends, accelerators and the system."""

from __future__ import annotations

import platform
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from edgesdk.errors import EdgeError
from edgesdk.inference import discover, get_backend
from edgesdk.inference.discovery import BackendEntry
from edgesdk.inference.host import cores, processor
from edgesdk.node.diagnostics.accelerators import check_accelerators
from edgesdk.node.diagnostics.conformance import check_conformance
from edgesdk.node.diagnostics.system import check_machine, interpreter
from edgesdk.node.diagnostics.trials import try_devices
from edgesdk.support.records import Check, CheckState

if TYPE_CHECKING:
    from edgesdk.models.validation.verify import VerifyResult

_ESSENTIAL_AREAS = ("core", "capture")
_TRIAL_FIELDS = (
    "backend",
    "device",
    "outcome",
    "detail",
    "milliseconds",
    "difference",
    "precision",
)


def examine(*, conformance: bool = False, needed_bytes: int | None = None) -> dict[str, Any]:
    """Runs all checks, which imports every inference runtime. Never raises EdgeError.

    With *conformance*, the conformance checks run on every device as well. *needed_bytes* is the
    memory of the configuration that the machine should run.
    """
    from edgesdk import __version__
    from edgesdk.config import NodeConfig
    from edgesdk.node.diagnostics.memory import check_memory
    from edgesdk.runtime.node_spec import cache_directory

    findings = [*check_machine(), check_memory(needed_bytes)]
    backends: list[dict[str, Any]] = []
    try:
        backends += map(_describe, discover())
    except EdgeError as error:
        step = "uninstall one of the two"
        findings.append(Check("backends", "broken", str(error), step, area="extras"))

    cache = cache_directory(NodeConfig())
    trials, accelerator_checks = _examine_accelerators(backends, cache)
    findings += accelerator_checks

    has_backend = any(backend["available"] for backend in backends)
    is_essential_broken = any(
        finding.area in _ESSENTIAL_AREAS and finding.state == "broken" for finding in findings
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
        "trials": [_describe_trial(trial) for trial in trials],
    }
    if conformance:
        document["conformance"] = [
            check_conformance(get_backend(backend["name"]), device.name, cache)
            for backend in backends
            for device in backend["devices"]
        ]
    return document


def _examine_accelerators(
    backends: list[dict[str, Any]], cache: Path
) -> tuple[list[VerifyResult], list[Check]]:
    """Tries the accelerators of *backends* with the models in *cache*.

    Returns the trials, and a check for each accelerator, whether or not a backend can use it.
    """
    accelerator_names = {}
    unavailable_reasons = {}
    for backend in backends:
        name = backend["name"]
        accelerator_names[name] = [
            device.name for device in backend["devices"] if device.kind != "cpu"
        ]
        if backend["reason"]:
            unavailable_reasons[name] = f"{backend['detail']}; next: {backend['next_step']}"

    trials = try_devices(accelerator_names, cache)
    checks = check_accelerators(
        Path("/"),
        unavailable_reasons,
        accelerator_names,
        trials,
        places=_devices_by_pci_address(backends, trials),
    )
    return trials, [msgspec.structs.replace(check, area="accelerators") for check in checks]


def _devices_by_pci_address(
    backends: list[dict[str, Any]], trials: list[VerifyResult]
) -> dict[str, tuple[str, str]]:
    """Returns the backend and device at each PCI address. Of several, one with a correct result
    wins."""
    agreeing = {(trial.backend, trial.device) for trial in trials if trial.outcome == "agrees"}
    devices: dict[str, tuple[str, str]] = {}
    for backend in backends:
        for device in backend["devices"]:
            route = backend["name"], device.name
            if device.pci and (route in agreeing or devices.get(device.pci) not in agreeing):
                devices[device.pci] = route
    return devices


def _describe_trial(trial: VerifyResult) -> dict[str, Any]:
    fields = {name: getattr(trial, name) for name in _TRIAL_FIELDS}
    return {"model": trial.file, **fields}


def _agreeing_devices(document: dict[str, Any]) -> set[tuple[str, str]]:
    """Returns the backend and device of each trial in *document* that gave a correct result."""
    return {
        (trial["backend"], trial["device"])
        for trial in document["trials"]
        if trial["outcome"] == "agrees"
    }


def backend_checks(document: dict[str, Any]) -> list[Check]:
    """Returns one check for each backend in *document*, a result of :func:`examine`.

    It is ``ok`` if a device gave a correct result: a CPU in the probe, or another one in a trial.
    """
    agreeing = _agreeing_devices(document)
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

    working = []
    unconfirmed = []
    for device in backend["devices"]:
        if device.kind == "cpu" or (name, device.name) in agreeing:
            working.append(f"{device.name} ({device.full_name})")
        else:
            unconfirmed.append(device.name)

    detail = version_list or backend["version"]
    state: CheckState = "limited" if unconfirmed else "missing"
    if working:
        state = "ok"
        detail += " on " + ", ".join(working)
    if unconfirmed:
        detail += f"; unconfirmed, see accelerators: {', '.join(unconfirmed)}"
    if backend["limit"]:
        return Check(name, "limited", detail, backend["limit"])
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
        has_agreeing_trial = (result["backend"], result["device"]) in _agreeing_devices(document)
        was_compared = any("the cpu" in check["name"] for check in result["checks"])
        is_confirmed = has_agreeing_trial or was_compared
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
