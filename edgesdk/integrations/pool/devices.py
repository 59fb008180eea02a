"""Judges whether the pool's devices serve its clients, and explains why some do not. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from edgesdk.models.card import ModelCard
    from edgesdk.support.snapshot import BoxView, PoolDevice

_ACCELERATORS = {"coral": "Coral", "hailo": "Hailo accelerator", "rknn": "Rockchip NPU"}
_MISMATCH = re.compile(r"\w[^:;]*; decoding '[^;]*")  # every backend repeats it
_DELIVERY_MS = 5.0  # the part of the answer limit that a device cannot use


def with_device_status(box: BoxView, model_limits: Mapping[str, float]) -> BoxView:
    """Returns *box* with ``in_use`` and ``problem`` of its devices set.

    *model_limits* has the clients' models, each with its answer limit in milliseconds, or 0 if it
    has none.
    """

    def judged(device: PoolDevice) -> PoolDevice:
        problems = []
        in_use = False
        for model, limit_ms in model_limits.items():
            inference_ms = device.inference_ms.get(model)
            if inference_ms is None:
                if model in device.unused:
                    problems.append(device.unused[model])
            elif _exceeds(inference_ms, limit_ms):
                problems.append(f"too slow: {_slow_model_warning(model, inference_ms, limit_ms)}")
            else:
                in_use = True
        # A device that is lost, or has no working runtime, has one reason for all models.
        problem = device.unused.get("") or next(iter(problems), "")
        return replace(device, in_use=in_use and not box.away, problem=problem)

    return replace(box, device_status=tuple(map(judged, box.device_status)))


def device_state(device: PoolDevice, model: str) -> str:
    """Describes a judged *device* in one line. *model* is the most requested one."""
    if not device.in_use:
        return f"not in use: {device.problem or 'no requested model is loaded yet'}"
    inference_ms = device.inference_ms.get(model)
    timing = ""
    if inference_ms is not None:
        timing = ", under 1 ms" if inference_ms < 1 else f", {inference_ms:.0f} ms"
    return f"in use{timing}" + (f"; for another model: {device.problem}" if device.problem else "")


def too_slow(boxes: Sequence[BoxView], model: str, limit_ms: float) -> str:
    """Returns a message if every device that runs *model* exceeds the answer limit."""
    running = [box for box in boxes if model in box.possible and not box.away]
    times = []
    for box in running:
        timed = [device for device in box.device_status if model in device.inference_ms]
        # A node whose devices have no timing yet may be fast enough.
        times.append(min((device.inference_ms[model] for device in timed), default=0))
    if not times or not _exceeds(min(times), limit_ms):
        return ""
    return f"every device is too slow: {_slow_model_warning(model, min(times), limit_ms)}"


def explain_failure(card: ModelCard, error: str, boxes: Sequence[BoxView]) -> str:
    """Returns the most relevant reason why *card*, which failed here with *error*, does not run."""
    backends = {name for variant in card.variants for name in variant.backends}
    if not backends <= _ACCELERATORS.keys():
        return with_remedy(card, error)
    for box in boxes:
        for device in box.device_status:
            if device.name.partition(":")[0] in backends and card.name in device.unused:
                return f"{card.name} fails on {box.name}, {device.name}: {device.unused[card.name]}"
    needed = " or ".join(_ACCELERATORS[name] for name in sorted(backends))
    return (
        f"{card.name} is compiled for a {needed}, and no node has one that works. Run edgesdk "
        "doctor on its machine, or add the model's file for a CPU: "
        f"edgesdk models variant {card.name} FILE"
    )


def with_remedy(card: ModelCard, error: str) -> str:
    """Returns *error*; or, if an upload's outputs do not fit its decoder, that and the remedy."""
    mismatch = _MISMATCH.search(error)
    if mismatch is None or not card.name.startswith("frigate-"):
        return error
    return (
        f"{card.name} is not of the configured type: {mismatch[0]}. Check model_type, width and "
        "height in Frigate's configuration, and restart Frigate"
    )


def _exceeds(inference_ms: float, limit_ms: float) -> bool:
    return 0 < limit_ms < inference_ms + _DELIVERY_MS


def _slow_model_warning(model: str, inference_ms: float, limit_ms: float) -> str:
    timeout = 100 * math.ceil(1.5 * inference_ms / 100)
    return (
        f"{model} takes {inference_ms:.0f} ms, and the answer limit is {limit_ms:.0f} ms. Use a "
        f"smaller model, or set request_timeout_ms: {timeout} in Frigate and run edgesdk serve "
        f"with --answer-limit {timeout - 15}ms"
    )
