"""Lists what a machine needs to run an application: its source files, models and parameters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from edgesdk.deployment.packing import PackedApplication, ParamsChoice, pack_application
from edgesdk.deployment.pinning import DeployedModels, pin_models
from edgesdk.models.remote import Progress


class ApplicationManifest(NamedTuple):
    """Holds the *packed* source files and parameters of an application, and its *models*."""

    packed: PackedApplication
    models: DeployedModels

    @property
    def has_custom_models(self) -> bool:
        """Returns whether it pins a model that is not from the catalogue."""
        return any(pin.custom for pin in self.models.pins)


def manifest_of(
    address: str,
    cameras: Sequence[str],
    params: ParamsChoice,
    progress: Progress,
    *,
    pull: bool,
    is_self_contained: bool = True,
    choices: Mapping[str, str] | None = None,
) -> ApplicationManifest:
    """Returns the manifest of an application.

    Args:
        address: The application, as ``FILE.py:NAME`` or ``package.module:NAME``.
        cameras: The names of the cameras for which its graph is built.
        params: The values of its parameters.
        progress: Called while a model is downloaded.
        pull: Download the model files that this machine lacks.
        is_self_contained: A relative model path in its code must be in its own folder. Otherwise it
            is looked up as ``edgesdk run`` does, like one in a parameter.
        choices: The names of the models to pin, by requirement.

    Raises:
        EdgeError: It cannot be loaded or packed, or a model is missing or damaged.
    """
    packed = pack_application(address, cameras, params, is_self_contained=is_self_contained)
    uses = [replace(use, chosen=(choices or {}).get(use.reference, "")) for use in packed.models]
    models = pin_models(uses, packed.file, progress, pull=pull)
    return ApplicationManifest(replace(packed, models=uses), models)
