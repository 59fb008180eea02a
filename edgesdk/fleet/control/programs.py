"""Deploys programs and their models to machines before their streams are assigned."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from edgesdk.cluster.addresses import Address
from edgesdk.cluster.models.pinned import upload_model
from edgesdk.deployment.manifest import ApplicationManifest, manifest_of
from edgesdk.deployment.packing import ParamsChoice
from edgesdk.deployment.pinning import pin_models
from edgesdk.deployment.records import converted, encode_params, pins_by_key
from edgesdk.errors import PeerError
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.providers.interface import Ask
from edgesdk.runtime.programs import upload_program
from edgesdk.support.toml.places import LocatedTable

_TIMEOUTS_S = {
    "assign": 30.0,  # loads the models before it returns
    "deploy.model": 60.0,  # its last chunk verifies the whole model
    "scripts.end": 30.0,  # waits for a script's last frame, and then for its exit
    "status": 3.0,
}
_DEFAULT_TIMEOUT_S = 6.0


def timeout_of(verb: str) -> float:
    """Returns the seconds for which a manager waits for a machine's response to *verb*."""
    return _TIMEOUTS_S.get(verb, _DEFAULT_TIMEOUT_S)


class ProgramSender:
    """Deploys the applications of stream classes to machines. One thread at a time may send.

    *report* receives warnings, such as for a machine that does not accept programs. Machines that
    *share_files* with this one get only models.
    """

    def __init__(
        self,
        ask: Ask,
        report: Callable[[str], None] = lambda message: None,
        *,
        share_files: bool = False,
    ) -> None:
        self._ask = ask
        self._report = report
        self._share_files = share_files
        self._manifests: dict[str, ApplicationManifest] = {}
        self._refused: set[Address] = set()  # the machines that do not accept programs

    def pack(self, streams: Sequence[ManagedStream]) -> None:
        """Packs the classes of *streams* that are not packed yet, and reports the files that are
        left out. Raises EdgeError."""
        for stream in streams:
            # A parameter's model path is relative to the plan, which the machines do not have.
            is_needed = bool(stream.params) or not self._share_files
            if is_needed and stream.class_name not in self._manifests:
                cameras = [peer.camera for peer in streams if peer.class_name == stream.class_name]
                self._manifests[stream.class_name] = self._manifest_of(stream, cameras)

    def forget(self, class_name: str) -> None:
        """Frees the packed application of a class."""
        self._manifests.pop(class_name, None)

    def send(self, machine: Address, stream: ManagedStream) -> dict[str, Any]:
        """Deploys the application of *stream* to *machine*, and returns the keys by which its entry
        in an assignment finds it there.

        If that machine does not allow programs, there are none, and the files must already exist
        there. Raises EdgeError if the machine does not respond or the application cannot be packed.
        """
        self.pack([stream])
        manifest = self._manifests.get(stream.class_name)
        if manifest is None:
            return {}

        try:
            return self._upload(machine, manifest)
        except PeerError as error:
            if error.cause != "refused":
                raise
            if machine not in self._refused:
                self._refused.add(machine)
                self._report(f"{error}; {stream.app} must already be installed on that machine")
            return {}

    def _manifest_of(self, stream: ManagedStream, cameras: Sequence[str]) -> ApplicationManifest:
        file = stream.params.file if isinstance(stream.params, LocatedTable) else ""
        choice = ParamsChoice(encode_params(stream.params or {}), file=file)
        manifest = manifest_of(
            stream.app,
            cameras,
            choice,
            _no_progress,
            pull=False,
            is_self_contained=False,
            choices=dict(stream.models),
        )
        packed = manifest.packed
        if not self._share_files:
            for path, reason in packed.program.left_out.items():
                self._report(f"{stream.app}: {path} is not uploaded: {reason}")
        if not manifest.has_custom_models:
            return manifest  # each machine downloads the catalogue's models from their publishers

        models = pin_models(packed.models, packed.file, _no_progress, pull=True)
        for reference, warning in models.warnings.items():
            self._report(f"{stream.app}: the model {reference!r} is {warning}")
        return ApplicationManifest(packed, models)

    def _upload(self, machine: Address, manifest: ApplicationManifest) -> dict[str, Any]:
        """Uploads a program and its models; returns the keys that :meth:`send` returns."""

        def put(verb: str, chunk: object) -> int:
            return converted(self._ask(machine, verb, chunk), int)

        keys: dict[str, Any] = {}
        program = manifest.packed.program
        if program.data and not self._share_files:
            upload_program(program, partial(put, "program.put"))
            keys["app"] = program.address
        if manifest.has_custom_models:
            for pin, model in manifest.models.streams.items():
                upload_model(pin, model, partial(put, "deploy.model"), lambda done, total: None)
            keys["model_pins"] = list(pins_by_key(manifest.models.pins).items())
        return keys


def _no_progress(step: str, done: int, total: int | None) -> None: ...
