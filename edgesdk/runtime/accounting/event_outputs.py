"""Remembers the last event of each output, and which outputs exceed the limit."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from edgesdk.graph.operators.reporting.event_count import MAX_PER_MINUTE, is_event_count
from edgesdk.support.time_units import MILLISECOND, MINUTE

log = logging.getLogger(__name__)


class EventOutputs:
    """Follows one application on one camera. The dispatcher writes it, and any thread reads it.

    Attributes:
        last: The ``label``, ``fields`` and ``utc_ms`` of the last event, by output.
    """

    def __init__(self, app: str, camera: str) -> None:
        self._subject = f"application {app} on camera {camera}"
        self.last: Mapping[str, dict[str, Any]] = {}
        self._flooding = "", 0  # an output, and when it last discarded an event

    def note(self, name: str, value: Any, utc_ns: int, now_ns: int) -> None:
        """Takes the *value* of an output in the frame of *utc_ns*. *now_ns* is monotonic."""
        if not is_event_count(value):
            return
        if "discarded" in value.fields:
            is_new = not self.problem(now_ns)
            self._flooding = name, now_ns
            if is_new:
                log.warning("%s: %s", self._subject, self.problem(now_ns))
        for event in value.fields["events"][-1:]:
            last = {"label": event["label"], "fields": event["fields"]}
            self.last = {**self.last, name: {**last, "utc_ms": utc_ns // MILLISECOND}}

    def problem(self, now_ns: int) -> str:
        """Returns why events were discarded in the last minute; empty if none were."""
        name, discarded_ns = self._flooding
        if not name or now_ns - discarded_ns > MINUTE:
            return ""
        return (
            f"the output {name!r} has over {MAX_PER_MINUTE} events per minute, and the rest is "
            "discarded; report each occurrence once, not in every frame"
        )
