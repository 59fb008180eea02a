"""A signal stops a process, whichever of its threads the kernel delivers it to."""

import _thread
import ctypes
import signal
import sys
import threading
from pathlib import Path

import pytest

from edgesdk.cli.interrupts import Interrupts
from tests.capture.conftest import cameras, videos  # noqa: F401
from tests.waiting import PATIENCE, wait_for


def status_of(task: Path) -> dict[str, str]:
    return dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines())


def terminate_through_another_thread(pid: int) -> None:
    """Sends SIGTERM to the oldest other thread that accepts it, once the main thread sleeps."""
    tasks = Path(f"/proc/{pid}/task")
    wait_for(lambda: status_of(tasks / str(pid))["State"].startswith("S"))

    for thread_id in sorted(int(task.name) for task in tasks.iterdir()):
        blocked_signals = int(status_of(tasks / str(thread_id))["SigBlk"], 16)
        if thread_id != pid and not blocked_signals & 1 << (signal.SIGTERM - 1):
            assert ctypes.CDLL(None).tgkill(pid, thread_id, signal.SIGTERM) == 0
            return
    pytest.fail("the process has no other thread")


@pytest.mark.parametrize("timeout", [None, 1e9])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_another_thread_ends_the_main_threads_wait(number, timeout):
    main_thread = threading.get_ident()

    def signal_this_thread():
        wait_for(lambda: sys._current_frames()[main_thread].f_code.co_name == "wait")
        signal.pthread_kill(threading.get_ident(), number)

    with Interrupts() as interrupts:
        _thread.start_new_thread(signal_this_thread, ())  # Thread.start would wait too
        assert interrupts.requested.wait(timeout)


def test_the_main_thread_never_holds_the_lock_that_the_handler_needs():
    interrupts = Interrupts()
    interrupts.requested._cond = None
    assert not interrupts.requested.wait(0.001)


def test_any_thread_can_set_and_await_the_request():
    requested = Interrupts().requested
    waiter = threading.Thread(target=requested.wait, daemon=True)
    waiter.start()
    threading.Thread(target=requested.set).start()

    assert requested.wait()
    waiter.join(PATIENCE)
    assert not waiter.is_alive()


@pytest.mark.slow
def test_the_portal_stops(edgesdk):
    portal = edgesdk("portal", "site", "--listen", "127.0.0.1:0")
    assert portal.stdout.readline().startswith("the portal")
    assert "single-use link" in portal.stdout.readline()

    terminate_through_another_thread(portal.pid)
    assert portal.wait(PATIENCE) == 0


@pytest.mark.slow
def test_a_capture_worker_stops_while_it_waits_for_the_agent(cameras, videos):  # noqa: F811
    name = cameras.add(f"{videos['h264']}?pace=fast")  # no frame is acknowledged
    pid = cameras.wait(name, lambda status: status.frames > 0).pid

    terminate_through_another_thread(pid)
    cameras.wait(name, lambda status: status.pid not in (None, 0, pid))
