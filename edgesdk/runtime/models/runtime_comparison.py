"""Chooses the fastest or the cheapest runtime for a model.

The first comparison runs in a child process, so that the node imports only the best. A runtime
cannot be unloaded, and one that has lost would keep up to 100 MB until the next start.
"""

from __future__ import annotations

import importlib.util
import logging
import math
import pickle
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from edgesdk.errors import BackendError, EdgeError, ModelError
from edgesdk.inference import discover
from edgesdk.inference.backend import PROCESSOR, device_errors
from edgesdk.inference.discovery import CPU_RUNTIMES, accelerator_files, all_declared_devices
from edgesdk.models.card import ModelCard
from edgesdk.runtime.models.runtime_records import PACE, RANK, WORK, RuntimeRecords
from edgesdk.runtime.models.workload import LARGE_RUNTIMES, weighted_work_ns
from edgesdk.support.child import Child, ChildFailure, ChildTimeout

if TYPE_CHECKING:
    from edgesdk.models.comparison.runtimes import RuntimeComparison
    from edgesdk.runtime.models.builds.attempt import RunOption
    from edgesdk.runtime.models.builds.device_builds import Refusals
    from edgesdk.runtime.models.loaded_model import LoadedModel

log = logging.getLogger(__name__)

_CANCEL_POLL_S = 0.1
_LISTING_TIMEOUT_S = 20.0
# Two timings of one runtime differ by this much, so it is not worth loading another one again.
_TIE_RATIO = 1.1


class RuntimeChooser:
    """Chooses among the ways to run a model on one device, and keeps the outcomes in *records*.

    *results* knows the runtimes whose results are wrong. The order of the *preferred* backends, if
    there are any, overrides all timings.
    """

    def __init__(
        self, records: RuntimeRecords, results: RuntimeComparison, preferred: Sequence[str]
    ) -> None:
        self.may_have_accelerator = cache(may_have_accelerator)
        self._records = records
        self._results = results
        self._preferred = preferred

    def compare_in_child(
        self, card: ModelCard, new_loader: Callable[[], Any], cancel: threading.Event
    ) -> None:
        """Calls :func:`load_in_child`, if that may spare an import and was not tried before."""
        if self._preferred or self._records.was_compared(card):
            return
        if not may_spare_an_import(card, self.may_have_accelerator):
            return

        load_in_child(new_loader, card, cancel)
        self._records.refresh()
        if not cancel.is_set():
            self._records.note_comparison(card)

    def cheapest(
        self, card: ModelCard, run_options: list[RunOption], measure: Callable[[RunOption], int]
    ) -> RunOption | None:
        """Returns that of the CPU's *run_options* with the least CPU time; None if there is no
        choice, or if the workload needs the fastest one. *measure* returns a CPU time, or 0."""
        records = self._records
        if self._preferred or len(run_options) < 2 or not records.ranks_by_cpu_time(card):
            return None

        def work_ns(option: RunOption) -> int:
            return records.timing_ns(card, option, WORK)

        def rank(option: RunOption) -> float:
            return weighted_work_ns(option.backend.name, work_ns(option)) or math.inf

        def note_least_work(option: RunOption) -> None:
            if new_ns := measure(option):
                records.note_timing(card, option, WORK, min(new_ns, work_ns(option) or new_ns))

        untimed = [option for option in run_options if not work_ns(option)]
        for option in untimed:
            note_least_work(option)
        if min(run_options, key=rank).backend.name in LARGE_RUNTIMES:
            # Other work on the same core inflates even CPU time, and the choice is kept.
            for option in untimed:
                if option.backend.name not in LARGE_RUNTIMES:
                    note_least_work(option)

        cheapest = min(run_options, key=rank)
        records.note_work(card, work_ns(cheapest))
        if not work_ns(cheapest) or not records.ranks_by_cpu_time(card):
            return None
        return cheapest

    def load_fastest(
        self,
        card: ModelCard,
        run_options: list[RunOption],
        load: Callable[[RunOption], LoadedModel],
        refusals: Refusals,
    ) -> LoadedModel | None:
        """Loads the fastest of the *run_options* for one device. Returns None if none works.

        Only one is in memory at a time, so the winner is loaded again unless it was timed last. The
        last one also wins a tie.
        """
        ranks_ns = {option: self._rank_ns(card, option) for option in run_options}
        candidates = list(run_options)
        while candidates:
            if not self._preferred:
                candidates.sort(key=ranks_ns.__getitem__)  # those without a timing come first
            option = candidates[0]
            try:
                with device_errors(option.backend.name, option.device.name):
                    loaded = load(option)
            except (ModelError, BackendError) as error:
                refusals.append((f"{option.backend.name}: {error}", error))
                candidates.remove(option)
                continue

            # Keep the best time, so that a load spike cannot switch the next run to a runtime with
            # different results.
            earlier_ns = self._records.timing_ns(card, option, PACE) or loaded.pace_ns
            self._records.note_timing(card, option, PACE, max(1, min(loaded.pace_ns, earlier_ns)))
            ranks_ns[option] = self._rank_ns(card, option)

            best_ns = min(map(ranks_ns.__getitem__, candidates))
            if best_ns < ranks_ns[option] <= _TIE_RATIO * best_ns:
                ranks_ns[option] = best_ns - 1  # so that later starts choose it too
                self._records.note_timing(card, option, RANK, ranks_ns[option])
            is_best = self._preferred or ranks_ns[option] <= best_ns
            # After a fault, the next attempt refuses the option or changes its precision.
            if is_best and not self._results.finds_fault(option.candidate(card), loaded.session):
                return loaded
            loaded.unload()
        return None

    def _rank_ns(self, card: ModelCard, option: RunOption) -> int:
        """Returns the time by which *option* is ordered; 0 if it has not been timed."""
        pace_ns = self._records.timing_ns(card, option, PACE)
        return min(pace_ns, self._records.timing_ns(card, option, RANK) or pace_ns)

    def remember_losers(
        self, model: LoadedModel, by_device: Mapping[str, Sequence[RunOption]]
    ) -> None:
        """Spares later starts the import of the runtimes that have only the CPU, and lost there."""
        if self._preferred or by_device.keys() != {PROCESSOR}:
            return
        card = model.card
        for option in by_device[PROCESSOR]:
            was_timed = any(self._records.timing_ns(card, option, kind) for kind in (PACE, WORK))
            was_tried = was_timed or self._results.fault(option.candidate(card))
            if was_tried and option.backend.name != model.spec.backend:
                self._records.note_loser(card, option.backend.name)

    def readmit_losers(self, card: ModelCard) -> None:
        """Lets all runtimes compete for *card* again, if a loser may have an accelerator now."""
        if not self._preferred and any(map(self.may_have_accelerator, self._records.losers(card))):
            self._records.forget_losers(card)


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
