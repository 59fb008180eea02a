"""The test network reports its own failures."""

import os

import pytest

from edgesdk.testing import lan


def test_a_call_raises_the_error_of_setns(monkeypatch):
    with open(os.devnull) as no_namespace:
        monkeypatch.setattr(lan, "open", lambda path: no_namespace, raising=False)
        with pytest.raises(OSError, match="setns"):
            lan.Lan(1).call(pytest.fail)
