"""The lifetime of a worker process."""

from __future__ import annotations

import socket
import subprocess
import sys

from edgesdk.inference import worker_process

MAIN = "import sys; from edgesdk.inference.worker_process import main; main(int(sys.argv[1]))"


def test_a_worker_exits_with_its_parent_even_during_a_call() -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        command = [sys.executable, "-c", MAIN, str(theirs.fileno())]
        worker = subprocess.Popen(command, pass_fds=[theirs.fileno()])
    try:
        with ours:  # a parent that is killed closes it too
            worker_process.send(ours, ("time:sleep", (3600,)))
        assert worker.wait(30) == 0
    finally:
        worker.kill()
        worker.wait()
