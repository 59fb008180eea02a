"""Examines the parts of a frame without motion, a few tiles at a time."""

from __future__ import annotations

from edgesdk.graph.regions.layout import Layout, Region
from edgesdk.support.time_units import MILLISECOND, SECOND

_STEP_NS = 2 * SECOND
_QUICK_STEP_NS = 300 * MILLISECOND  # while motion does not show where small objects are
_COSTLY_STEP_NS = 25 * SECOND  # if a main stream is decoded for the sweep alone


class Sweep:
    """Goes round the tiles of *layout* and its whole area, one step every few seconds.

    It also holds the tiles of a search: one round as fast as the node has time for, after the
    whole scene has changed. Not thread-safe. Times are capture times.

    Attributes:
        step: The number of steps so far.
        length: The steps of one round.
    """

    def __init__(self, layout: Layout) -> None:
        *self._tiles, whole = layout.tiles()
        self._regions = [*(Region(tile.box, "sweep") for tile in self._tiles), whole]
        self.step = 0
        self.length = len(self._regions)
        self._last_step_ns = 0
        self._unsearched: list[Region] = []

    @property
    def is_searching(self) -> bool:
        return bool(self._unsearched)

    def start_search(self, now_ns: int) -> None:
        self._unsearched = self._tiles
        self._last_step_ns = now_ns

    def end_search(self, now_ns: int) -> None:
        """Records that one frame has covered everything."""
        self._unsearched = []
        self._last_step_ns = now_ns

    def next_regions(
        self, spare_tiles: int, now_ns: int, *, is_costly: bool, is_quick: bool = False
    ) -> list[Region]:
        """Returns up to *spare_tiles* of a search, or else the next step's region if that is due.

        *is_costly* is whether a main stream would have to be decoded for them. With *is_quick*,
        steps are due several times per second.
        """
        step_ns = _COSTLY_STEP_NS if is_costly else _STEP_NS
        is_due = now_ns - self._last_step_ns >= (_QUICK_STEP_NS if is_quick else step_ns)
        if not is_due and not (self._unsearched and spare_tiles):
            return []
        self._last_step_ns = now_ns

        if self._unsearched:
            count = max(1, spare_tiles)  # so that a search ends even on an overloaded node
            tiles = self._unsearched[:count]
            self._unsearched = self._unsearched[count:]
            return tiles

        region = self._regions[self.step % self.length]
        self.step += 1
        return [region]
