"""Test utilities for code built on edgesdk: scripted and small models, an emulated LAN and a
conformance suite."""

import contextlib

from edgesdk.testing.scripted import ScriptedClassifier, ScriptedDetector, ScriptedSignal

__all__ = ["ScriptedClassifier", "ScriptedDetector", "ScriptedSignal"]

with contextlib.suppress(ImportError):
    import pytest

    # A failed assertion in the suite shows its values, as in one's own tests.
    pytest.register_assert_rewrite("edgesdk.testing.conformance")
