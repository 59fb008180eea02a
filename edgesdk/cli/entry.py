"""The console script's entry point. Ctrl-C exits without a traceback, even during imports."""

from __future__ import annotations

import gc
import os
import signal
import sys


def main() -> None:
    """Runs the command; never returns."""
    _open_closed_streams()
    # When inference uses all cores, waking a second OpenCV thread takes longer than the work.
    os.environ.setdefault("OPENCV_FOR_THREADS_NUM", "1")
    # Idle BLAS threads otherwise busy-wait for a tenth of a second, beginning with their import.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
    command = "".join(sys.argv[1:2])
    if command == "agent":
        # An early SIGHUP must not kill the agent. It has not read its configuration yet.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if command in ("agent", "serve", "join"):
        # A node has no use for BLAS threads, and they busy-wait from the moment of import.
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
        # Imports create no garbage, and collecting costs a tenth of the start-up time.
        gc.disable()
    try:
        from edgesdk.cli.main import main as run
    except KeyboardInterrupt:
        sys.exit(130)
    run()


def _open_closed_streams() -> None:
    """Opens the null device for each standard stream that the caller closed (``>&-``). Otherwise a
    socket or results file could get that descriptor and receive printed output.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            while os.open(os.devnull, os.O_RDWR) < number:
                pass
            setattr(sys, name, open(number, "w" if number else "r", closefd=False))  # noqa: SIM115


if __name__ == "__main__":
    main()
