"""``edgesdk forget``: previews and deletes a camera's recordings in a time range."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from edgesdk.cli.cluster import administrator_bundle, own_node
from edgesdk.cli.options import Bundle, Cluster, ConfigFile, HistoryFolder, Peers
from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.errors import HistoryError
from edgesdk.support.durations import format_count, format_seconds, format_size, format_time

if TYPE_CHECKING:
    from pathlib import Path

    from edgesdk.config import Config
    from edgesdk.history.retention.deletion import Erasure

_MAX_LISTED_FILES = 5


def forget(
    camera: Annotated[str, typer.Argument(metavar="CAMERA", help="Camera name.")],
    since: Annotated[
        str,
        typer.Argument(metavar="FROM", help='Start time, such as "yesterday 15:00" or 2h (ago).'),
    ],
    until: Annotated[
        str, typer.Argument(metavar="TO", help='End time, such as "2026-12-17 15:10" or now.')
    ],
    history: HistoryFolder = None,
    config: ConfigFile = None,
    cluster: Cluster = False,
    bundle: Bundle = None,
    peer: Peers = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be deleted, and delete nothing.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    any_owner: Annotated[
        bool, typer.Option("--any-owner", help="Include other nodes' recordings in this directory.")
    ] = False,
) -> None:
    """Delete a camera's video, model outputs and results in a time range.

    \b
    Example:
      edgesdk forget door "yesterday 15:00" "yesterday 16:00" --dry-run
    """
    from edgesdk.cli.site_time import settings_in_site_time
    from edgesdk.history.retention.deletion import folders_to_forget, forget_span
    from edgesdk.history.store.archive import Archive
    from edgesdk.history.store.backlog import forget_backlog
    from edgesdk.history.store.location import history_root, state_file
    from edgesdk.history.store.spans import parse_span

    settings = settings_in_site_time(config)
    span = parse_span(since, until)
    print(f"{camera}: from {format_time(span[0])} to {format_time(span[1])}")
    needs_confirmation = not yes and sys.stdin is not None and sys.stdin.isatty()
    if cluster or bundle:
        _forget_everywhere(
            ClusterNodes(administrator_bundle(bundle, config), peer, own_node(config)),
            camera,
            span,
            dry_run=dry_run,
            needs_confirmation=needs_confirmation,
        )
        return

    archive = Archive(history_root(settings, history))
    folders, warning = folders_to_forget(
        archive, camera, settings, any_owner=any_owner, as_node=config is not None
    )
    if warning:
        print(f"warning: {warning}", file=sys.stderr)
    _warn_of_other_nodes(camera, [archive.root / name for name in folders], settings)

    backlog = state_file(settings, archive.root, "backlog")
    if dry_run or needs_confirmation:
        planned = forget_span(archive, folders, *span, dry_run=True)
        with suppress(PermissionError):  # the deletion reports it
            planned.results += forget_backlog(backlog, camera, span, dry_run=True)
        _show(camera, planned, span, done=False)
        if dry_run or not planned:
            return
        _confirm()

    try:
        erased = forget_span(archive, folders, *span)
        erased.results += forget_backlog(backlog, camera, span)
    except OSError as error:
        raise HistoryError(
            f"{error.filename}: {error.strerror}; the span is not completely deleted. Repeat the "
            "command where the folder can be written"
        ) from None
    _show(camera, erased, span, done=True)


def _warn_of_other_nodes(camera: str, folders: list[Path], settings: Config) -> None:
    from edgesdk.history.counts.copies import read_sharing

    nodes = set(settings.cameras[camera].nodes if camera in settings.cameras else ())
    for sharing in filter(None, map(read_sharing, folders)):
        nodes.update(sharing.nodes)
    if len(nodes) > 1:
        print(
            f"warning: {camera} is shared by {', '.join(sorted(nodes))}, and the other nodes keep "
            "their own video and results. To delete those too, add --cluster on the machine that "
            "edits the cameras",
            file=sys.stderr,
        )


def _forget_everywhere(
    nodes: ClusterNodes,
    camera: str,
    span: tuple[int, int],
    *,
    dry_run: bool,
    needs_confirmation: bool,
) -> None:
    from edgesdk.history.cluster_wide import forget_in_cluster

    if dry_run or needs_confirmation:
        answers, failures = forget_in_cluster(nodes, camera, *span, dry_run=True)
        for node, answer in answers.items():
            _show(node, answer, span, done=False)
        if dry_run:
            _fail(f"cannot determine which recordings of {camera} these nodes hold", failures)
            return
        for node, reason in failures.items():
            print(f"{node}: amount unknown: {reason}")
        _confirm()

    answers, failures = forget_in_cluster(nodes, camera, *span)
    for node, answer in answers.items():
        _show(node, answer, span, done=True)
    _fail(f"these nodes may still hold recordings of {camera}", failures)


def _fail(message: str, failures: dict[str, str]) -> None:
    if failures:
        reasons = "; ".join(f"{node}: {reason}" for node, reason in failures.items())
        raise HistoryError(f"{message}: {reasons}")


def _confirm() -> None:
    sys.stdout.flush()
    print("Delete this? It cannot be undone. [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        print("nothing was deleted")
        raise typer.Exit(1)


def _show(where: str, erasure: Erasure, span: tuple[int, int], *, done: bool) -> None:
    for line in _lines(erasure, span, "deleted" if done else "would delete"):
        print(f"{where}: {line}")


def _lines(erasure: Erasure, span: tuple[int, int], verb: str) -> Iterator[str]:
    yield (
        f"{verb} {format_count(erasure.frames, 'frame')} ({format_size(erasure.video_bytes)} of "
        f"video), {format_count(erasure.values, 'model output')}, "
        f"{format_count(erasure.results, 'result')} and "
        f"{format_count(erasure.annotations, 'mark')}"
    )
    if erasure.copied_counts:
        yield f"{verb} {erasure.copied_counts} counts that were copied from other nodes"
    if erasure.video_bytes and (erasure.first_ns, erasure.last_ns) != span:
        yield (
            "video is deleted by whole files, so this includes "
            f"{format_count(erasure.frames_beyond, 'frame')} beyond the span: "
            f"{format_seconds((span[0] - erasure.first_ns) / 1e9)} before it and "
            f"{format_seconds((erasure.last_ns - span[1]) / 1e9)} after it"
        )
    if erasure.kept:
        unlisted_count = len(erasure.kept) - _MAX_LISTED_FILES
        overflow = f" and {unlisted_count} more" if unlisted_count > 0 else ""
        yield (
            "kept, since edgesdk did not write them: "
            f"{', '.join(erasure.kept[:_MAX_LISTED_FILES])}{overflow}"
        )
