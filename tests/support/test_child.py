"""A child's reply is separate from whatever else it writes."""

import os

import pytest

from edgesdk.support.child import Child, ChildFailure, ChildTimeout

FUNCTIONS = """
import os, time
from edgesdk.errors import UsageError
from edgesdk.support.child import send_reply, wait_for_close

print("importing")

def noisy(request):
    for descriptor in (1, 2):
        os.write(descriptor, bytes(1 << 20))
    return request * 100_000

def refuse(request):
    raise UsageError("not this")

def crash(request):
    os.abort()

def leave(request):
    raise SystemExit

def niceness(request):
    return b"%d" % os.nice(0)

def count(request):
    send_reply(b"1")
    send_reply(b"2")
    wait_for_close()
    open(request, "w").close()

def hang(request):
    time.sleep(1000)  # until the time limit kills it
"""


@pytest.fixture
def child(tmp_path):
    (tmp_path / "functions.py").write_text(FUNCTIONS)
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    environment = {"PYTHONPATH": path.rstrip(os.pathsep)}
    return lambda name, **limits: Child(f"functions:{name}", environment, **limits)


def test_stray_output_does_not_reach_the_reply(child):
    assert child("noisy").call(b"reply", 120) == b"reply" * 100_000


@pytest.mark.parametrize(("name", "message"), [("refuse", "^not this$"), ("crash", "was killed")])
def test_a_failure_has_its_reason(child, name, message):
    with pytest.raises(ChildFailure, match=message):
        child(name).call(b"", 120)


def test_a_child_is_killed_at_its_time_limit(child):
    with pytest.raises(ChildTimeout):
        child("hang").call(b"", 0.1)


def test_a_reply_beyond_the_limit_is_not_read(child):
    with pytest.raises(ChildFailure, match="500000 bytes, more than the limit of 1000"):
        child("noisy", max_reply_bytes=1000).call(b"reply", 120)


def test_an_exit_without_a_reply_is_a_failure(child):
    with pytest.raises(ChildFailure, match="exited with code 0"):
        child("leave").call(b"", 120)


@pytest.mark.slow
def test_a_child_runs_at_its_priority(child):
    assert int(child("niceness", priority="low").call(b"", 300)) == min(os.nice(0) + 10, 19)


@pytest.mark.slow
def test_a_child_sends_several_replies_and_ends_when_the_channel_closes(child, tmp_path):
    process = child("count")
    process.send(bytes(tmp_path / "ended"))
    assert [process.receive(), process.receive()] == [b"1", b"2"]
    process.close()
    assert (tmp_path / "ended").exists()
    assert not process.is_running
