"""A mock accelerator whose builds last as long as a test wants."""

import threading

import pytest

from edgesdk.errors import BackendError, Cancelled
from edgesdk.inference import discovery, register_backend
from edgesdk.runtime.models.builds import wait_limits
from edgesdk.testing.devices import StandInBackend


class MockCompiler(StandInBackend):
    """Builds until the test lets it finish."""

    comes_later = False

    def __init__(self):
        super().__init__("compiler", 0.0)
        self.may_finish = threading.Event()
        self.was_cancelled = threading.Event()
        self.failure = ""

    def prepare(self, model, device, options, progress=None, cancel=None):
        while not self.may_finish.wait(0.01):
            if cancel.is_set():
                self.was_cancelled.set()
                raise Cancelled("cancelled")
        if self.failure:
            raise BackendError(self.failure)
        return super().prepare(model, device, options, progress, cancel)


@pytest.fixture
def compiler(monkeypatch):
    monkeypatch.setattr(discovery, "_registered", {})
    monkeypatch.setattr(wait_limits, "START_WAIT_S", 0.0)
    monkeypatch.setattr(wait_limits, "RELOAD_WAIT_S", 0.0)
    backend = MockCompiler()
    register_backend(backend)
    yield backend
    backend.may_finish.set()
