"""Processes recordings for ``edgesdk run --from`` and ``edgesdk profile --from``."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import typer

from edgesdk.cli.display import console, peer_lines, progress_display, summary_lines
from edgesdk.cli.interrupts import in_background, interrupts
from edgesdk.errors import UsageError
from edgesdk.history.store.spans import Span, parse_span
from edgesdk.support.durations import format_count

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application
    from edgesdk.runtime import Node
    from edgesdk.support.records import PeerShare

__all__ = [
    "Span",
    "compare_over",
    "find_span",
    "open_span",
    "parse_span",
    "print_estimate",
    "run_over",
]

_POLL_S = 0.25
_NICENESS = 10


def find_span(
    config: Config, since: str, until: str | None, history: Path | None, *, quiet: bool = False
) -> Span:
    """Resolves ``--from``, ``--to`` and ``--history``. Raises UsageError."""
    return open_span(config, *parse_span(since, until), history, quiet=quiet)


def open_span(
    config: Config, start_ns: int, end_ns: int, history: Path | None, *, quiet: bool = False
) -> Span:
    """Opens a time range of the recordings in *history*, or in the directory that *config* names.
    Recordings of other NVRs are indexed first. Raises UsageError.
    """
    from edgesdk.config import state_directory
    from edgesdk.history.store.archive import Archive
    from edgesdk.history.store.foreign import index_recordings
    from edgesdk.history.store.location import history_root

    root = history_root(config, history)
    state = state_directory(config.node)
    with progress_display(quiet) as show_progress:
        indexed = index_recordings(root, state, start_ns, end_ns, show_progress)
    return Span(indexed or Archive(root), start_ns, end_ns)


def run_over(
    span: Span,
    apps: Sequence[Application[Any] | str],
    cameras: Sequence[str],
    *,
    out: Path | None = None,
    quick: bool = False,
    complete: bool = False,
    quiet: bool = False,
    config: Config | None = None,
    with_peers: bool = True,
) -> Node | None:
    """Runs *apps* over *span* with a progress display. Returns the stopped node, or None if a
    signal arrived before it started.

    config: the local node's configuration. Its cache has the models, its state folder has the score
    heads, its cameras have the present rotation, and its cluster shares the work *with_peers*.

    If interrupted, the run removes its results from *out*. Model outputs stay stored, so the same
    command resumes from there.
    """
    from edgesdk.config import Config, NodeConfig
    from edgesdk.history.replay.configured import present_settings
    from edgesdk.history.replay.runner import replay_node, share_done
    from edgesdk.history.replay.stored_history import ReplayHistory
    from edgesdk.node.reprocessing import SharedRun

    initial_size = out.stat().st_size if out is not None and out.is_file() else 0
    started: list[Node] = []
    with progress_display(quiet) as show_progress:
        node_context = replay_node(
            *(span.archive, apps, cameras, span.start_ns, span.end_ns),
            config=None if config is None else Config(node=NodeConfig(cache=config.node.cache)),
            out=out,
            quick=quick,
            complete=complete,
            progress=show_progress,
            present=None if config is None else present_settings(config, span.archive),
        )
        if not in_background(lambda: started.append(node_context.__enter__())):
            return None

    (node,) = started
    fraction_done = 0.0
    history = node.inference.history
    assert isinstance(history, ReplayHistory)
    shared_run = SharedRun(node)
    try:
        if config is not None and with_peers and not quick:
            shared_run.enlist(config)
        if shared_run.helpers:  # a node is running here; its live frames need the CPU first
            os.nice(max(0, _NICENESS - os.nice(0)))
        with progress_display(quiet) as show_progress:
            if not in_background(lambda: node.start(show_progress, interrupts.requested)):
                return None
        with progress_display(quiet) as show_progress:
            while True:
                has_ended = node.wait(_POLL_S)
                if has_ended or interrupts.requested.is_set():
                    break
                peer_frames = sum(helpers.frames_done for helpers in shared_run.helpers)
                fraction_done = share_done(node, peer_frames)
                show_progress("key frames" if quick else str(span), fraction_done)
    finally:
        history.peers = shared_run.close()
        if not interrupts.left_behind:
            node.stop()
            node_context.__exit__(None, None, None)

    if history.left_out and not quiet:
        dropped_text = (
            f"{format_count(history.left_out, 'frame was', 'frames were')} dropped in the live run"
        )
        console.print(f"{dropped_text} and are skipped: use --complete to process them too")

    if not has_ended:
        if out is not None and out.is_file():
            with out.open("r+b") as file:
                file.truncate(initial_size)
        if not quiet:
            console.print(
                f"stopped at {fraction_done:.0%}; progress is saved, and the same command resumes "
                "from there"
            )
    return node


def peer_shares(node: Node) -> tuple[PeerShare, ...]:
    """Returns what each peer has done for a *node* that :func:`run_over` has returned."""
    return getattr(node.inference.history, "peers", ())


def replay_notes(node: Node) -> list[str]:
    """Says why the results of a *node* from :func:`run_over` may differ from the live ones."""
    from edgesdk.history.replay.stored_history import ReplayHistory

    history = node.inference.history
    assert isinstance(history, ReplayHistory)
    return history.notes(
        {name for name, camera in node.summary().cameras.items() if camera.damaged}
    )


def print_notes(node: Node | None) -> None:
    """Prints :func:`replay_notes` to stderr."""
    for note in () if node is None else replay_notes(node):
        console.print(note, markup=False)


def print_estimate(
    span: Span,
    apps: Sequence[Application[Any] | str],
    cameras: Sequence[str],
    *,
    config: Config | None = None,
) -> None:
    """Runs *apps* over the keyframes of *span* and prints the summary. Exits if interrupted."""
    node = run_over(span, apps, cameras, quick=True, config=config)
    if node is None or interrupts.requested.is_set():
        raise typer.Exit(130)

    print("estimate from key frames and stored outputs; the exact result follows:")
    for line in summary_lines(node.summary()):
        print(f"  {line}", flush=True)


def compare_over(
    span: Span,
    apps: Sequence[str],
    cameras: Sequence[str],
    *,
    as_json: bool,
    params: Mapping[str, object] | None = None,
    config: Config | None = None,
) -> None:
    """Runs two applications over *span*, sharing any missing inference, and prints how their
    outputs differ. Raises UsageError unless there are exactly two.
    """
    import tempfile

    from edgesdk.history.replay.comparison import compare_results
    from edgesdk.runtime.loader import load_with_params
    from edgesdk.support.records import encode_line

    if len(apps) != 2:
        raise UsageError(f"--from compares two applications; {len(apps)} were given")
    loaded = load_with_params(apps, params or {})
    names = [app.name for app in loaded]
    if names[0] == names[1]:
        names = [f"{names[0]}-1", f"{names[0]}-2"]
        loaded = [app.renamed(name) for app, name in zip(loaded, names, strict=True)]

    with tempfile.TemporaryDirectory(prefix="edgesdk-") as folder:
        out = Path(folder) / "results.jsonl"
        node = run_over(span, loaded, cameras, out=out, quiet=as_json, config=config)
        if node is None or interrupts.requested.is_set():
            return
        print_notes(node)
        comparisons = compare_results(out, (names[0], names[1]))

    if as_json:
        document = {
            "schema": 1,
            "applications": list(apps),
            "inferences": node.summary().inferences,
            "cameras": msgspec.to_builtins(comparisons),
        }
        print(encode_line(document).decode(), end="")
        return

    inferred = sum(node.summary().inferences.values())
    print(f"{span}, {inferred} inferences")
    for line in peer_lines(peer_shares(node)):
        print(line)
    for camera, comparison in comparisons.items():
        print(
            f"{camera}: {format_count(comparison.frames, 'frame')}; they differ in "
            f"{comparison.differing}"
        )
        width = max(map(len, comparison.outputs), default=0)
        print(f"  {'':{width}}  {names[0]:>12}  {names[1]:>12}")
        for output, values in comparison.outputs.items():
            columns_text = "  ".join(f"{'-' if v is None else f'{v:g}':>12}" for v in values)
            print(f"  {output:{width}}  {columns_text}")
        for difference in comparison.differences[:5]:
            time_text = datetime.fromtimestamp(difference.utc_ns / 1e9).isoformat(
                " ", "milliseconds"
            )
            first, second = difference.values
            print(f"  from {time_text}: {difference.output} {first:g} and {second:g}")
