import functools

import pytest
from edgesdk.backends.openvino import OpenVino

_self_test_once = functools.cache(OpenVino().attempt)


@pytest.fixture(autouse=True)
def shared_self_test_of_openvino(monkeypatch):
    """Every lookup of a backend would repeat this self-test, which compiles a model."""
    monkeypatch.setattr(OpenVino, "attempt", lambda backend: _self_test_once())
