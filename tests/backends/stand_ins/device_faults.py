"""Makes a mock device slow, crashing or wrong, as the file CHIP_FAULT says.

Owners report builds of minutes on a Jetson, a crash in Intel's compiler (openvino#38101), and
engines that detect nothing in float16 (DeepStream-Yolo#647).
"""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path
from typing import Any

import numpy as np

_SELF_TEST_SHAPE = (8, 14, 14)


def _fault() -> str:
    file = Path(os.environ.get("CHIP_FAULT", ""))
    return file.read_text() if file.is_file() else ""


def build(is_float16: bool = False) -> bool:
    """Returns whether a build succeeds. A slow one writes ``building`` into the file, and hangs."""
    if _fault() == "crash":
        signal.raise_signal(signal.SIGSEGV)
    if _fault() == "slow":
        Path(os.environ["CHIP_FAULT"]).write_text("building")
        threading.Event().wait()
    if _fault() == "unbuildable":
        return False
    return not (is_float16 and _fault() == "no-float16")


def computed(output: Any, is_float16: bool = False) -> Any:
    """Returns *output* as the device computes it. The self-test is too simple to go wrong."""
    if output.shape[1:] == _SELF_TEST_SHAPE:
        return output
    if is_float16 and _fault() == "overflow":
        return np.full_like(output, np.nan)
    return np.zeros_like(output) if _fault() == "blind" else output
