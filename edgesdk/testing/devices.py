"""An emulated accelerator that returns real results at a given speed and can inject faults."""

from __future__ import annotations

import threading
import time
from dataclasses import replace
from typing import Literal

from edgesdk.errors import DeviceLost, InferFailed
from edgesdk.inference import (
    Artifact,
    BaseBackend,
    CheckedSession,
    Device,
    LoadOptions,
    Probe,
    Session,
    Tensors,
    get_backend,
)

Fault = Literal["", "gone", "hangs", "fails"]


class StandInBackend(BaseBackend):
    """An emulated backend with one device that takes *seconds* per inference at any batch size.

    Results come from *behind*, a backend that works on this machine. Set *fault* at any time to
    ``gone`` (like an unplugged USB device), ``hangs`` (until *fault* changes) or ``fails``.
    """

    suffixes = (".onnx", ".tflite")
    comes_later = True

    def __init__(self, name: str, seconds: float, behind: str = "onnxruntime") -> None:
        self.name = name
        self.seconds = seconds
        self.inferences = 0
        self._real_backend = get_backend(behind)
        self._fault: Fault = ""
        self._changed = threading.Condition()

    @property
    def fault(self) -> Fault:
        return self._fault

    @fault.setter
    def fault(self, fault: Fault) -> None:
        with self._changed:
            self._fault = fault
            self._changed.notify_all()

    def probe(self) -> Probe:
        return Probe(True, "1")

    def devices(self) -> list[Device]:
        return [] if self.fault == "gone" else [Device("chip", "other", f"stand-in {self.name}")]

    def load(self, artifact: Artifact, device: str, options: LoadOptions) -> Session:
        self.require(device)
        single_batch = replace(options, batches=(1,), threads=1)
        return _StandInSession(self, self._real_backend.load(artifact, "CPU", single_batch))

    def wait(self) -> None:
        """Waits for the duration of one inference, or applies the current fault."""
        with self._changed:
            self._changed.wait_for(lambda: self._fault != "hangs")
        if self.fault == "gone":
            raise DeviceLost(f"{self.name} was unplugged", backend=self.name, device="chip")
        if self.fault == "fails":
            raise InferFailed(f"{self.name} failed", backend=self.name, device="chip")
        self.inferences += 1


class _StandInSession(CheckedSession):
    def __init__(self, backend: StandInBackend, real_session: Session) -> None:
        self._backend = backend
        self._real_session = real_session
        spec = real_session.describe()
        super().__init__(replace(spec, backend=backend.name, device="chip", evidence="stand-in"))

    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        end_time = time.monotonic() + self._backend.seconds
        self._backend.wait()
        outputs = self._real_session.infer(inputs)
        time.sleep(max(0.0, end_time - time.monotonic()))
        return outputs

    def _release(self) -> None:
        self._real_session.unload()
