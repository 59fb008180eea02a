"""Lists every deprecated name with its replacement, and keeps those names working.

To find an alias in the source, search for its key in :data:`DEPRECATED`, or for imports of this
module. docs/reference/deprecated-names.md has the same table for users.
"""

from __future__ import annotations

import dis
import functools
import importlib
import inspect
import sys
import warnings
from collections.abc import Callable
from operator import attrgetter
from types import FrameType
from typing import Any, ParamSpec, TypeVar

import msgspec

from edgesdk.support import aliases
from edgesdk.support.moved_modules import MOVED_MODULES

DEPRECATED = {
    # Names in modules: the replacement is where the object is now.
    "edgesdk.Plan": "edgesdk.ExecutionPlan",
    "edgesdk.errors.CacheInvalid": "edgesdk.errors.BackendError",
    "edgesdk.inference.ArtefactStore": "edgesdk.inference.ArtifactStore",
    "edgesdk.models.Entry": "edgesdk.models.RegisteredModel",
    "edgesdk.sinks.CallbackSink": "edgesdk.sinks.callback.CallbackSink",
    "edgesdk.sinks.JsonLinesSink": "edgesdk.sinks.jsonl.JsonLinesSink",
    "edgesdk.sinks.MqttSink": "edgesdk.sinks.mqtt.MqttSink",
    "edgesdk.sinks.WebhookSink": "edgesdk.sinks.webhook.WebhookSink",
    "edgesdk.testing.conformance.Subject": "edgesdk.testing.conformance.ConformanceModels",
    "edgesdk.testing.conformance.onnx_subject": "edgesdk.testing.conformance.onnx_models",
    "edgesdk.testing.conformance.tflite_subject": "edgesdk.testing.conformance.tflite_models",
    # Attributes, methods and arguments.
    "BackendConformance.make_subject": "BackendConformance.make_models",
    "BackendConformance.subject": "BackendConformance.models",
    "CameraStatus.decode_errors": "CameraStatus.damaged",
    "Caps.async_native": "Caps.concurrent",
    "Codec.bind": "Codec(card, variant, spec)",
    "Layout.fits": "Layout.tile",
    "ModelCard.facts_of": "Session.describe()",
    "ModelCard.labels_said": "ModelCard.labels",
    "ModelCard.said_inputs": "ModelCard.inputs_of",
    "Node(device=)": "Config.emulated",
    "Node(placer=)": "Node(member=)",
    "Node.duplicates": "Node.inference.duplicates",
    "Node.inferences": "Node.inference.inferences",
    "Node.install": "Node.apply",
    "Node.membership": "Node.host.membership",
    "Node.offloaded": "Node.inference.offloaded",
    "Node.outlets": "Node.result_streams",
    "Node.pool": "Node.host.pool",
    "Node.publish_error": "Node.host.publish_error",
    "Node.residency": "Node.model_manager",
    "Node.resume": "Node.apply",
    "Node.running": "Node.apply",
    "Node.wiring": "Node.executor_pool",
    "Problem.relief": "Problem without it",
    "Profiler(most=)": "Profiler(max_cameras=)",
    "Profiler(told=)": "Profiler(on_progress=)",
    "Quantisation.axis": "Quantisation(scale, zero_point)",
    "Quantisation.scales": "Quantisation.scale",
    "Quantisation.zero_points": "Quantisation.zero_point",
    "RegionPlanner.finish(found=)": "RegionPlanner.finish(region_detections=)",
    "ResolutionProfile.together(found=)": "ResolutionProfile.together(resolutions=)",
    "Scheduler.offer": "Scheduler.reserve",
    "Sink(receiver=)": "Sink(writer=)",
    "merge(area=)": "merge(layout=)",
    "merge(found=)": "merge(region_detections=)",
    "solve(seed=)": "solve without it",
    # Commands and flags.
    "edgesdk cluster top": "edgesdk top --bundle FILE",
    "edgesdk plan --paper": "python benchmarks/paper_tables.py",
    "edgesdk sim --day": "python benchmarks/manager_day.py",
    "edgesdk sim --plot": "python benchmarks/cluster_figures.py",
    "edgesdk sim --policy": "python benchmarks/cluster_figures.py --policies",
    "edgesdk sim --timing": "python benchmarks/balancer_decision.py",
    "edgesdk sim --trace": "edgesdk.sim.trace.read_trace",
    "edgesdk sim --write-trace": "edgesdk.sim.trace.write_trace",
    "edgesdk sim --zones": "edgesdk.sim.fleet_day_policies.day_report",
}

MOVED = {f"edgesdk.{old}": aliases.new_paths(f"edgesdk.{old}") for old in MOVED_MODULES}
"""For each module that has lost names, or has moved as a whole, the modules that have them now."""

P = ParamSpec("P")
T = TypeVar("T")


def message(name: str) -> str:
    """Returns the warning for *name*, a key of :data:`DEPRECATED`."""
    return f"{name} is deprecated; use {DEPRECATED[name]}"


def warn(name: str) -> None:
    """Issues a DeprecationWarning for *name* at the nearest caller outside edgesdk."""
    frame, level = aliases.outside_caller()
    if not _imports_all(frame):  # `from edgesdk import *` fetches the aliases without using them
        warnings.warn(message(name), DeprecationWarning, stacklevel=level)


def warn_on_command_line(name: str) -> None:
    """Prints the warning for the command or flag *name* to standard error."""
    print(f"warning: {message(name)}", file=sys.stderr)


def _imports_all(frame: FrameType) -> bool:
    following = [
        instruction
        for instruction in dis.get_instructions(frame.f_code)
        if instruction.offset >= frame.f_lasti
    ]
    # An instruction of its own until Python 3.11, an intrinsic function since.
    return any(
        instruction.opname == "IMPORT_STAR" or instruction.argrepr == "INTRINSIC_IMPORT_STAR"
        for instruction in following[:2]
    )


def module_attribute(module: str, name: str) -> Any:
    """Returns the replacement of a deprecated *name*, for the ``__getattr__`` of *module*.

    Raises AttributeError for any other name.
    """
    old = f"{module}.{name}"
    if old not in DEPRECATED:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    warn(old)
    home, _, new = DEPRECATED[old].rpartition(".")
    return getattr(importlib.import_module(home), new)


def attribute(name: str) -> Any:
    """Returns a read-only property for ``Class.old`` that returns the value of its replacement."""
    replacement = attrgetter(DEPRECATED[name].partition(".")[2])

    def read(self: object) -> Any:
        warn(name)
        return replacement(self)

    return property(read, doc=f"Deprecated: use ``{DEPRECATED[name]}``.")


def keyword(name: str, old: str, new: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Lets a function take its argument *new* as *old* too; *name*: the key of the warning."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            rename(kwargs, name, old, new)
            return function(*args, **kwargs)

        return call

    return decorate


def rename(arguments: dict[str, Any], name: str, old: str, new: str) -> None:
    """Renames the keyword *old* in *arguments* to *new*. Raises TypeError if both are given."""
    if old in arguments:
        if new in arguments:
            raise TypeError(f"both {old} and {new} were given: {message(name)}")
        warn(name)
        arguments[new] = arguments.pop(old)


class RenamedFields(msgspec.StructMeta):
    """Lets a struct's constructor take the former names of its fields as keywords.

    A struct cannot define ``__init__``, and a second field would change its encoding.
    """

    def _renames_of(cls) -> dict[str, str]:
        prefix = f"{cls.__name__}."
        return {
            old.removeprefix(prefix): new.removeprefix(prefix)
            for old, new in DEPRECATED.items()
            if old.startswith(prefix)
        }

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        for old, new in cls._renames_of().items():
            rename(kwargs, f"{cls.__name__}.{old}", old, new)
        return super().__call__(*args, **kwargs)

    @property
    def __signature__(cls) -> inspect.Signature:
        signature: inspect.Signature = vars(msgspec.StructMeta)["__signature__"].__get__(cls)
        former_parameters = [
            signature.parameters[new].replace(name=old) for old, new in cls._renames_of().items()
        ]
        return signature.replace(parameters=[*signature.parameters.values(), *former_parameters])
