"""Notices when a camera is analysed at well under its configured rate, and names the cause."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.capture import CameraState
from edgesdk.runtime.accounting.ledger import DECODING
from edgesdk.support.records import SlowAnalysis, SlowCause
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed

log = logging.getLogger(__name__)

_POLL_INTERVAL_NS = SECOND
_LOG_INTERVAL_NS = 600 * SECOND
# A window lasts for this long, and until it has this many frames.
_WINDOW_NS = 10 * SECOND
_MIN_FRAMES = 10
# Shares of the configured rate. The gap between them keeps the warning from flickering.
_SLOW_SHARE = 0.7
_RECOVERED_SHARE = 0.85

_DAMAGED = "damaged"
_CAUSE_OF_OUTCOME: dict[str, SlowCause] = {
    DECODING: "decoding",
    "overrun": "overrun",
    "late": "inference",
    "deadline": "inference",
    "queue": "inference",
    "thinned": "inference",
    "backlog": "operators",
    "failed": "failures",
    _DAMAGED: "damage",
}
# These frames reach no gate, so it is unknown whether they showed anything.
_UNSEEN = (DECODING, "overrun", _DAMAGED)
_EXPLANATIONS: dict[SlowCause, tuple[str, str]] = {
    "decoding": (
        "the CPU cannot decode all of the video",
        "use the cameras' sub-streams or hardware decoding, or move cameras to another node",
    ),
    "overrun": (
        "the node's own process cannot keep up with the frames",
        "lower the application's fps, or move cameras to another node; a machine with idle cores "
        "can run several nodes",
    ),
    "inference": (
        "results miss their deadline",
        "lower the application's fps, use a smaller model, or add an accelerator or a node",
    ),
    "operators": (
        "a custom operator cannot keep up",
        "lower the application's fps, or make the operator faster",
    ),
    "failures": ("frames fail", "see the reason in the results and in the log"),
    "damage": ("frames arrive damaged", "check the camera's cable or network; with RTSP, use TCP"),
}
_NETWORK_REMEDY = "offloading fails because of the network, so mend that first"


def judge(outcomes: Counter[str], configured_fps: float, *, was_slow: bool) -> SlowAnalysis | None:
    """Returns the problem in one window of one application on one camera, or None. Pure.

    *outcomes* are as from :meth:`Channel.outcomes`, with the needed frames that were ``damaged``.
    """
    unseen = sum(outcomes[name] for name in _UNSEEN)
    seen = outcomes.total() - unseen - outcomes["shutdown"]
    # Held frames must not hide that those with motion are lost.
    passed = seen - outcomes["held"]
    divisor = passed if passed >= _MIN_FRAMES else seen

    lost_shares: dict[SlowCause, float] = dict.fromkeys(_EXPLANATIONS, 0.0)
    unseen_share = unseen / max(1, seen + unseen)
    for outcome, cause in _CAUSE_OF_OUTCOME.items():
        if outcome in _UNSEEN:
            lost_shares[cause] += outcomes[outcome] / max(1, seen + unseen)
        else:
            lost_shares[cause] += (1 - unseen_share) * outcomes[outcome] / max(1, divisor)

    analysed_share = max(0.0, round(1 - sum(lost_shares.values()), 3))
    if analysed_share >= (_RECOVERED_SHARE if was_slow else _SLOW_SHARE):
        return None

    cause = max(lost_shares, key=lost_shares.__getitem__)
    # A decoder that is behind also makes the frames late that it does deliver.
    if cause == "inference" and lost_shares["decoding"] > 1 - _RECOVERED_SHARE:
        cause = "decoding"
    explanation, remedy = _EXPLANATIONS[cause]
    return SlowAnalysis(
        fps=float(f"{analysed_share * configured_fps:.2g}"),
        configured_fps=float(f"{configured_fps:.2g}"),
        cause=cause,
        explanation=explanation,
        remedy=remedy,
    )


@dataclass(slots=True)
class _Window:
    """Holds the totals at the start of a window, and the verdict on the one before."""

    start_ns: int
    outcomes: Counter[str]
    frames: int
    damaged: int
    problem: SlowAnalysis | None = None


class AnalysisRates:
    """Judges every application on every streaming camera. Only the dispatcher calls :meth:`poll`.

    ``problems``, by application and camera, is replaced and never mutated. While another thread has
    set ``blames_network``, they advise no more hardware. While ``blames_devices`` is set, unread
    frames count against the inference, for which they would have waited.
    """

    def __init__(self) -> None:
        self.problems: Mapping[tuple[str, str], SlowAnalysis] = {}
        self.blames_network = False
        self.blames_devices = False
        self._windows: dict[tuple[str, str], _Window] = {}
        self._next_log_ns: dict[tuple[str, str], int] = {}
        self._next_poll_ns = 0

    def poll(self, feeds: Iterable[CameraFeed], now_ns: int) -> None:
        """Ends the windows that are complete, at most once per second."""
        if now_ns < self._next_poll_ns:
            return
        self._next_poll_ns = now_ns + _POLL_INTERVAL_NS

        windows = {}
        for feed in feeds:
            if feed.status.state is CameraState.STREAMING and not feed.pipeline.lossless:
                for app in feed.pipeline.result_streams:
                    windows[app, feed.name] = self._advance(feed, app, now_ns)
        self._windows = windows

        problems = {}
        for stream, window in windows.items():
            problem = window.problem
            if problem is None:
                continue
            if self.blames_devices and problem.cause == "overrun":
                explanation = "the devices cannot keep up with the frames"
                _, remedy = _EXPLANATIONS["inference"]
                problem = replace(
                    problem, cause="inference", explanation=explanation, remedy=remedy
                )
            if self.blames_network and problem.cause == "inference":
                problem = replace(problem, remedy=_NETWORK_REMEDY)
            problems[stream] = problem
            self._log(stream, problem, now_ns)
        self.problems = problems

    def _advance(self, feed: CameraFeed, app: str, now_ns: int) -> _Window:
        """Returns the current window, which is a new one if the last is complete."""
        window = self._windows.get((app, feed.name))
        if window is not None and now_ns - window.start_ns < _WINDOW_NS:
            return window

        totals = feed.pipeline.result_streams[app].channel.outcomes()
        next_window = _Window(now_ns, totals, feed.status.frames, feed.status.damaged)
        if window is None or next_window.frames < window.frames:  # a reload has reopened the camera
            return next_window

        damaged = next_window.damaged - window.damaged
        camera_frames = next_window.frames - window.frames + damaged
        camera_fps = camera_frames * SECOND / (now_ns - window.start_ns)
        configured_fps = min(camera_fps, feed.pipeline.graph.sampled_fps[app])
        outcomes = totals - window.outcomes
        if damaged > 0:
            outcomes[_DAMAGED] = round(damaged * configured_fps / camera_fps)
        if outcomes.total() < _MIN_FRAMES:
            return window

        next_window.problem = judge(outcomes, configured_fps, was_slow=window.problem is not None)
        return next_window

    def _log(self, stream: tuple[str, str], problem: SlowAnalysis, now_ns: int) -> None:
        if now_ns >= self._next_log_ns.get(stream, 0):
            self._next_log_ns[stream] = now_ns + _LOG_INTERVAL_NS
            log.warning("%s", problem.describe(*stream))
