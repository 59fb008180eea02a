"""A child's reply is separate from whatever else it writes."""

import os

import pytest

from edgesdk.support.child import Child, ChildFailure, ChildTimeout

FUNCTIONS = """
import os, time
from edgesdk.errors import UsageError

print("importing")

def noisy(request):
    for descriptor in (1, 2):
        os.write(descriptor, bytes(1 << 20))
    return request * 100_000

def refuse(request):
    raise UsageError("not this")

def crash(request):
    os.abort()

def hang(request):
    time.sleep(1000)  # until the time limit kills it
"""


@pytest.fixture
def child(tmp_path):
    (tmp_path / "functions.py").write_text(FUNCTIONS)
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    return lambda name: Child(f"functions:{name}", {"PYTHONPATH": path.rstrip(os.pathsep)})


def test_stray_output_does_not_reach_the_reply(child):
    assert child("noisy").call(b"reply", 120) == b"reply" * 100_000


@pytest.mark.parametrize(("name", "message"), [("refuse", "^not this$"), ("crash", "was killed")])
def test_a_failure_has_its_reason(child, name, message):
    with pytest.raises(ChildFailure, match=message):
        child(name).call(b"", 120)


def test_a_child_is_killed_at_its_time_limit(child):
    with pytest.raises(ChildTimeout):
        child("hang").call(b"", 0.1)
