"""Reports how far each accelerator works.

The levels are: it is present, its runtime loads, an inference ran, and the result agrees with the
CPU. Only the last is ``ok``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.inference.bus import Accelerator, find_accelerators
from edgesdk.node.diagnostics.trials import best_trial
from edgesdk.support.records import Check

if TYPE_CHECKING:
    from edgesdk.models.validation.verify import VerifyResult

_HAS_RUN = ("agrees", "runs", "disagrees")


def check_accelerators(
    root: Path,
    unavailable: Mapping[str, str],
    devices: Mapping[str, Sequence[str]],
    trials: Sequence[VerifyResult] = (),
    *,
    places: Mapping[str, tuple[str, str]] | None = None,
) -> Iterator[Check]:
    """Checks each accelerator found under *root*, and each other one of *devices*.

    For the arguments, see :func:`edgesdk.inference.bus.find_accelerators`.
    """
    reported: set[tuple[str, str]] = set()
    for accelerator in find_accelerators(root, unavailable, devices, places or {}):
        best = best_trial(t for t in trials if (t.backend, t.device) in accelerator.routes)
        if accelerator.obstacle and (best is None or best.outcome not in _HAS_RUN):
            reported.update(accelerator.routes)
            yield _blocked_check(accelerator)
        else:
            route = accelerator.routes[0] if best is None else (best.backend, best.device)
            reported.add(route)
            yield _trial_check(accelerator.name, f"{accelerator.where}: ", route, best)
    # Some devices are known only to the runtime: a second one of a type, one in a container without
    # bus access, or a remote server.
    for backend, names in devices.items():
        for device in names:
            if (route := (backend, device)) not in reported:
                best = best_trial(t for t in trials if (t.backend, t.device) == route)
                yield _trial_check(f"{backend} device", "", route, best)


def _blocked_check(accelerator: Accelerator) -> Check:
    step = accelerator.remedy
    if accelerator.closed is not None:
        group = _group(accelerator.closed)
        step = f"add this user to the group {group}"
        if group == "root":  # no group has been granted access
            owner = "libedgetpu's" if accelerator.backend == "coral" else "the driver's"
            step = f"install {owner} udev rule and join the group that it grants access to"
    detail = f"{accelerator.where}: {accelerator.obstacle}"
    if accelerator.routes and accelerator.closed is None:
        detail += f", so {':'.join(accelerator.routes[0])} cannot run"
    return Check(accelerator.name, "limited", detail, step, level="present")


def _trial_check(
    name: str, location_prefix: str, route: tuple[str, str], trial: VerifyResult | None
) -> Check:
    """Reports *trial*, the test inference on the backend and device in *route*."""
    device = ":".join(route)
    if trial is None:
        detail = f"{location_prefix}{device} is not tested: no installed model has a variant for it"
        step = (
            f"add a model with variants for {route[0]} and for the CPU (edgesdk models add FILE), "
            "then run edgesdk models verify NAME or edgesdk doctor"
        )
        return Check(name, "limited", detail, step, level="loads")

    if trial.outcome == "unavailable":
        detail = f"{location_prefix}{device}: {trial.detail}"
        if not location_prefix:  # only the runtime lists it, and it may not exist
            return Check(name, "missing", detail)
        return Check(name, "broken", detail, level="present")

    failure = f"{device}: {trial.file}: {trial.detail}"
    if trial.comparison == "lossy":
        from edgesdk.models.comparison.reports import LOSSY_REMEDY

        return Check(name, "limited", failure, LOSSY_REMEDY, level="ran")
    if trial.outcome == "disagrees":
        step = "nodes do not run this model on it; if the model is converted correctly, run "
        step += "edgesdk doctor --report, and attach its file to a bug report"
        return Check(name, "broken", failure, step, level="ran")
    if trial.outcome not in _HAS_RUN:
        step = "unless a remedy is named above, check its power and that no other program uses it"
        return Check(name, "broken", failure, step, level="loads")

    timing = "" if trial.milliseconds is None else f" in {trial.milliseconds:.1f} ms"
    summary = f"{location_prefix}{device} runs {trial.file}{timing}"
    if trial.outcome == "agrees":
        evidence = f"; {trial.detail}" if trial.detail else ", with the same result as the CPU"
        return Check(name, "ok", summary + evidence, level="agrees")
    detail = f"{summary}; agreement with the CPU is not confirmed"
    step = trial.detail or "add a variant for the CPU"
    if trial.comparison:
        step += "; to check it now, run edgesdk models verify NAME PHOTO_OR_CAMERA"
    return Check(name, "limited", detail, step, level="ran")


def _group(node: Path) -> str:
    """Returns the group that *node* belongs to."""
    import grp

    try:
        return grp.getgrgid(node.stat().st_gid).gr_name
    except (KeyError, OSError):
        return "root"
