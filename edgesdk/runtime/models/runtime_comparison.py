"""Examines a model's runtimes in a child process, so that the node imports only the best.

A runtime cannot be unloaded, and one that has lost would keep up to 100 MB until the next start.
"""

from __future__ import annotations

import importlib.util
import logging
import pickle
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from edgesdk.errors import EdgeError
from edgesdk.inference import discover
from edgesdk.inference.backend import device_errors
from edgesdk.inference.discovery import CPU_RUNTIMES, accelerator_files, all_declared_devices
from edgesdk.models.card import ModelCard
from edgesdk.support.child import Child, ChildFailure, ChildTimeout

log = logging.getLogger(__name__)

_CANCEL_POLL_S = 0.1
_LISTING_TIMEOUT_S = 20.0


def may_spare_an_import(card: ModelCard, has_accelerator: Callable[[str], bool]) -> bool:
    """Returns whether several runtimes compete for *card* on the CPU alone, and one of them is not
    imported yet. *has_accelerator* is :func:`may_have_accelerator`, or a cache of it."""
    backends: set[str] = set()
    for variant in filter(card.is_present, card.variants):
        backends.update(variant.backends)

    has_accelerator_variant = not backends <= CPU_RUNTIMES.keys()
    if has_accelerator_variant or _has_evident_accelerator():
        return False

    backends &= {entry.name for entry in discover() if entry.backend is not None}
    # The second question is last, because it may start a process for each backend.
    return _has_unimported_rival(backends) and not any(map(has_accelerator, backends))


def _has_evident_accelerator() -> bool:
    """Returns whether the configuration or a device file shows an accelerator."""
    if all_declared_devices():
        return True
    # Every display driver creates a file in /dev/dri, and only a runtime can tell if it is of use.
    return any(file.parent.name != "dri" for file in accelerator_files())


def _has_unimported_rival(backends: set[str]) -> bool:
    """Returns whether several of *backends* have their runtime, and not all are imported."""
    modules = {CPU_RUNTIMES[backend] for backend in backends}
    imported = modules & sys.modules.keys()
    unimported = [module for module in modules - imported if importlib.util.find_spec(module)]
    return bool(unimported) and len(imported) + len(unimported) > 1


def load_in_child(new_loader: Callable[[], Any], card: ModelCard, cancel: threading.Event) -> None:
    """Has the ``ModelLoader`` of the picklable *new_loader* load *card*, and so cache its timings.

    It raises nothing, since the node's own load reports a faulty model.
    """
    try:
        with closing(Child(f"{__name__}:_load")) as child:
            try:
                child.send(pickle.dumps((new_loader, card)))
                while not cancel.is_set():
                    with suppress(ChildTimeout):
                        child.receive(time.monotonic() + _CANCEL_POLL_S)
                        return
            finally:
                child.kill()
    except (ChildFailure, OSError) as error:
        log.debug("the runtimes of %s were not compared in a child: %s", card.name, error)


def _load(request: bytes) -> bytes:
    new_loader, card = pickle.loads(request)  # noqa: S301 (from the parent)
    new_loader().load(card)
    return b""


def may_have_accelerator(backend: str) -> bool:
    """Returns whether *backend* lists more than the CPU, or could not be asked.

    Only the runtime can tell: a GPU's file in ``/dev`` exists before its user-space driver is
    installed, and before the user may open it.
    """
    if backend not in CPU_RUNTIMES or CPU_RUNTIMES[backend] in sys.modules:
        return bool(_list_accelerators(backend.encode()))
    if not accelerator_files():
        return False

    try:
        child = Child(f"{__name__}:_list_accelerators")
        return bool(child.call(backend.encode(), _LISTING_TIMEOUT_S))
    except (ChildFailure, OSError) as error:
        log.debug("the devices of %s were not listed in a child: %s", backend, error)
        return True


def _list_accelerators(backend: bytes) -> bytes:
    names = []
    for entry in discover():
        if entry.name == backend.decode() and entry.backend is not None:
            with suppress(EdgeError), device_errors(entry.name):
                names = [device.name for device in entry.backend.devices() if device.kind != "cpu"]
    return " ".join(names).encode()
