"""Splits one detection request for a large image into requests for its tiles."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial

from edgesdk.graph.regions import Layout, merge
from edgesdk.runtime.execution.request import MAX_GROUP, ImageRegion, Outcome, Request


class TiledRequest:
    """Splits *request* into ``parts``: frame groups of tiles of *image*, which may run on different
    nodes.

    *model_size* is the width and height of the model's input. ``request.done`` is called once, with
    the merged detections or with the outcome of the first part that fails. Thread-safe.
    """

    def __init__(self, request: Request, image: ImageRegion, model_size: tuple[int, int]) -> None:
        self._request = request
        self._area = 0, 0, image.image.shape[1], image.image.shape[0]
        self._regions = Layout(self._area, model_size).tiles()
        self._lock = threading.Lock()
        self._outcomes: dict[int, Outcome] = {}
        self._failed = False
        tiles = [image._replace(box=region.box) for region in self._regions]
        self.parts = [
            replace(
                request,
                pictures=tiles[first : first + MAX_GROUP],
                done=partial(self._ended, first),
                abandoned=lambda: self._failed,
            )
            for first in range(0, len(tiles), MAX_GROUP)
        ]

    def _ended(self, first: int, outcome: Outcome) -> None:
        with self._lock:
            if self._failed:
                return
            self._failed = outcome.values is None
            self._outcomes[first] = outcome
            if not self._failed and len(self._outcomes) < len(self.parts):
                return
        if outcome.values is not None:
            found = [one for _, part in sorted(self._outcomes.items()) for one in part.values or ()]
            outcome = replace(outcome, values=[merge(found, self._regions, self._area)])
        self._request.done(outcome)
