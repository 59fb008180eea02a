"""``examples/backend.py`` passes the conformance suite of docs/project/write-a-backend.md."""

import runpy
from pathlib import Path
from unittest import mock

import pytest

from edgesdk.testing.conformance import BackendConformance

EXAMPLE = Path(__file__).parents[2] / "examples" / "backend.py"


@pytest.mark.slow
class TestOpenCv(BackendConformance):
    format = "onnx"

    def make_backend(self):
        with mock.patch("edgesdk.inference.register_backend"):  # not for the other tests
            return runpy.run_path(str(EXAMPLE))["OpenCvDnn"]()
