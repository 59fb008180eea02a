"""The live table, as terminals of different widths show it."""

from __future__ import annotations

import re

import pytest
from rich.console import Console

from edgesdk.cli import display
from edgesdk.cli.display import FrameRates, progress_display, render, summary_lines
from edgesdk.support.records import (
    ApplicationSummary,
    CameraFrames,
    FrameCounts,
    LatencyMs,
    RunSummary,
)
from edgesdk.support.snapshot import CameraView, NodeSnapshot

CAMERAS = ("front-door", "loading-dock", "yard")


def frames(passed: int) -> CameraFrames:
    counts = FrameCounts(
        captured=passed + 1234567,
        skipped_sample=0,
        held=1234567,
        passed=passed,
        ok=passed - 60006,
        late=10001,
        dropped=20002,
        failed=30003,
    )
    return CameraFrames(
        frames=counts,
        dropped_by_reason={"queue": 20002},
        outputs={"people": {"type": "count", "now": 12, "total": 3456}},
        latency_ms=LatencyMs(p50=71.0, p99=634.0),
    )


def snapshot(cameras: tuple[str, ...]) -> NodeSnapshot:
    return NodeSnapshot(
        name="node-1",
        version="1",
        seconds=60.0,
        ready=True,
        cameras={name: CameraView(state="reconnecting", uri="x", frames=9) for name in cameras},
        applications={"people": ApplicationSummary(cameras=dict.fromkeys(cameras, frames(98765)))},
        inferences={"person-ssdlite": 98765},
    )


@pytest.mark.parametrize("cameras", [CAMERAS[:1], CAMERAS], ids=["one", "three"])
@pytest.mark.parametrize("width", [60, 80, 160])
def test_no_figure_is_cut_off_however_narrow_the_terminal(
    cameras: tuple[str, ...], width: int
) -> None:
    console = Console(width=width, no_color=True)
    with console.capture() as shown:
        console.print(render(snapshot(cameras), FrameRates()))
    text = shown.get()
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= width
    for camera in cameras:
        assert camera in text
    for figure in ("1234567", "98765", "38759", "10001", "20002", "30003", "634", "3456"):
        assert len(re.findall(rf"\b{figure}\b", text)) >= len(cameras), figure


def test_the_summary_gives_advice_for_an_overloaded_machine() -> None:
    def said(passed: int, **lost: str) -> bool:
        applications = {"people": ApplicationSummary(cameras={"door": frames(passed)})}
        summary = RunSummary(
            command="run",
            seconds=9.0,
            applications=applications,
            cameras={},
            inferences={},
            operators={},
            devices_lost=lost,
        )
        lines = summary_lines(summary)
        assert not lost or "device stick was lost: it ended" in lines
        return any("sample(fps=" in line for line in lines)

    assert said(98765)
    assert not said(9876543)
    assert not said(98765, stick="it ended")


def test_long_work_reports_progress_and_cpu_contention(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(display, "_PROGRESS_LINE_INTERVAL_S", 0.0)
    seconds = iter([(1.0, 1.0), (2.0, 1.5), (3.0, 9.0)])
    monkeypatch.setattr(display, "_processor_seconds", lambda: next(seconds))
    monkeypatch.setattr(display, "console", Console(width=100, force_terminal=False))
    with display.console.capture() as shown, progress_display(quiet=False) as tell:
        for part in (0.0, 0.25, 0.5):
            tell("comparing", part)
    first, second, third = shown.get().splitlines()
    assert first == "comparing"
    assert re.fullmatch(r"comparing: 25%, about 0 s left", second)
    assert re.fullmatch(r"comparing: 50%, about 0 s left \(slow: .*\)", third)
