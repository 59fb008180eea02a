"""Remembers across starts how the runtimes compared for each model."""

from __future__ import annotations

from typing import TYPE_CHECKING

from edgesdk.inference.backend import PROCESSOR
from edgesdk.inference.discovery import discover, installation_id
from edgesdk.models.card import ModelCard

if TYPE_CHECKING:
    from edgesdk.runtime.models.builds.attempt import RunOption
    from edgesdk.runtime.models.costs import BenchmarkCache
    from edgesdk.runtime.models.workload import InferenceWorkload

# The timings of one way to run a model, as the suffixes of their keys.
PACE = ""  # the best time per inference
RANK = " rank"  # the winner of a tie is ordered by this time, just below its rival's pace
WORK = " work"  # the least CPU time on one thread
LAST_WORK = " last work"  # the CPU time that the latest adjustable session was given


class RuntimeRecords:
    """Keeps the outcomes of comparisons in *cache*, for sessions with *threads* threads
    and *parallel* inferences. Only one thread at a time may change it, except for its timings.

    Attributes:
        workload: That of the node; None if only its speed matters.
    """

    def __init__(
        self, cache: BenchmarkCache, threads: int, parallel: int, workload: InferenceWorkload | None
    ) -> None:
        self.workload = workload
        self._cache = cache
        self._threads = threads
        self._parallel = parallel

    def ranks_by_cpu_time(self, card: ModelCard) -> bool:
        """Returns whether *card* gets the cheapest runtime, and not the fastest. That is assumed
        until its CPU time is known."""
        workload = self.workload
        return workload is not None and workload.is_light(self.work_ns(card), self._threads)

    def work_ns(self, card: ModelCard) -> int:
        """Returns the CPU time of an inference in the cheapest runtime; 0 if it is unknown."""
        return self._cache.get(f"{card.digest} work {installation_id()}") or 0

    def note_work(self, card: ModelCard, work_ns: int) -> None:
        self._cache.put(f"{card.digest} work {installation_id()}", work_ns)

    def timing_ns(self, card: ModelCard, option: RunOption, kind: str) -> int:
        """Returns the timing of that *kind*, such as PACE; 0 if it is unknown."""
        return self._cache.get(self._option_key(card, option) + kind) or 0

    def note_timing(self, card: ModelCard, option: RunOption, kind: str, timing_ns: int) -> None:
        self._cache.put(self._option_key(card, option) + kind, timing_ns)

    def refresh(self) -> None:
        """Reads what other processes have recorded."""
        self._cache.refresh()

    def was_compared(self, card: ModelCard) -> bool:
        return bool(self._cache.get(self._key(card, "compared")))

    def note_comparison(self, card: ModelCard) -> None:
        self._cache.put(self._key(card, "compared"), 1)

    def losers(self, card: ModelCard) -> list[str]:
        """Returns the backends that need not be imported for *card*."""
        names = [entry.name for entry in discover()]
        return [name for name in names if self._cache.get(self._key(card, f"{name} lost"))]

    def note_loser(self, card: ModelCard, backend: str) -> None:
        self._cache.put(self._key(card, f"{backend} lost"), 1)

    def forget_losers(self, card: ModelCard) -> bool:
        """Lets all runtimes compete for *card* again. Returns whether any had been left out."""
        losers = self.losers(card)
        for backend in losers:
            self._cache.put(self._key(card, f"{backend} lost"), 0)
        return bool(losers)

    def _key(self, card: ModelCard, fact: str) -> str:
        measure = (
            "CPU time" if self.ranks_by_cpu_time(card) else f"{self._threads}/{self._parallel}"
        )
        return f"{card.digest} {fact} {measure} {installation_id()}"

    def _option_key(self, card: ModelCard, option: RunOption) -> str:
        device_suffix = "" if option.device.name == PROCESSOR else f" {option.device.name}"
        # One file can have several input sizes, each with its own timing.
        _, separator, size = card.name.partition("@")
        return (
            f"{card.sha256_of(option.variant)}{separator}{size} {option.backend.name} "
            f"{option.probe.version} {self._threads}/{self._parallel}{device_suffix}"
        )
