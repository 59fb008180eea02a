"""Test utilities for code built on edgesdk: small models, an emulated LAN, a conformance suite."""

import contextlib

with contextlib.suppress(ImportError):
    import pytest

    # A failed assertion in the suite shows its values, as in one's own tests.
    pytest.register_assert_rewrite("edgesdk.testing.conformance")
