"""``edgesdk cameras --overlaps``: the cameras whose views overlap, and their ``place`` labels."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec
import tomlkit

from edgesdk.cli.display import print_table, progress_display
from edgesdk.config import Config, state_directory
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.history.overlaps.messages import TRACKS, TrackedCamera, TracksReply, TracksRequest
from edgesdk.history.overlaps.site_tracks import stored_cameras
from edgesdk.history.overlaps.stored_tracks import read_points, traffic_by_hour
from edgesdk.history.overlaps.survey import OverlapReport, PointReader, survey_overlaps
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.location import history_root, read_note
from edgesdk.history.store.ownership import read_owner_id
from edgesdk.node.host.settings import run_settings
from edgesdk.runtime.node_spec import node_name
from edgesdk.support.durations import format_count
from edgesdk.support.records import print_line

_NODE_TIMEOUT_S = 2 * TRACKS.timeout_s  # the node may itself wait for a peer


def print_overlaps(
    config: Path | None, history: Path | None, patterns: Sequence[str], as_json: bool
) -> None:
    """Compares the cameras that match one of *patterns*, or else all. Raises EdgeError."""
    settings, editor = _with_shared_cameras(run_settings(config, None, None))
    notes: list[str] = []
    with progress_display(quiet=False) as progress:
        progress("Listing the cameras' busy hours", None)
        source = None if history else _from_cluster(settings, notes)
        listing, read = source or _from_folder(settings, history, notes)
        report = survey_overlaps(_matching(listing.cameras, patterns), read, editor, progress)
    report.absent = listing.absent
    report.notes[:0] = notes

    for node, reason in report.absent.items():
        print(f"warning: the tracks on node {node} are missing: {reason}", file=sys.stderr)
    for note in report.notes:
        print(f"warning: {note}", file=sys.stderr)

    if as_json:
        print_line({"command": "cameras", **msgspec.to_builtins(report)})
    else:
        _print_pairs(report)
        _print_undecided(report)
        _print_places(report)


def _with_shared_cameras(settings: Config) -> tuple[Config, str]:
    """Returns *settings* with the site's shared cameras, and their editor if it is known."""
    if settings.cluster is None:
        return settings, ""

    with suppress(ImportError, ConfigError):
        from edgesdk.site.edits.entry_store import open_entry_store
        from edgesdk.site.edits.overlay import merge_entries

        entries = open_entry_store(settings)
        if entries is not None and entries.applied is not None:
            if entries.follows_entries(settings):
                settings = merge_entries(settings, entries.node, entries.applied, str).config
            return settings, entries.applied.signed.index().editor
    return settings, ""


def _from_cluster(settings: Config, notes: list[str]) -> tuple[TracksReply, PointReader] | None:
    """Asks this machine's node, which knows its peers. Returns None if there is none to ask."""
    note = read_note(settings) if settings.history is None else None
    cluster = settings.cluster or (note if note is not None and note.bundle else None)
    if cluster is None:
        return None

    from edgesdk.cluster.administration import ask_own_node

    def ask(request: TracksRequest) -> TracksReply:
        reply = ask_own_node(cluster.bundle, cluster.listen, TRACKS.verb, request, _NODE_TIMEOUT_S)
        return TRACKS.read_reply(reply)

    try:
        return ask(TracksRequest()), lambda request: ask(request).points
    except EdgeError as error:
        notes.append(f"only this machine's tracks were compared: {error}")
        return None


def _from_folder(
    settings: Config, history: Path | None, notes: list[str]
) -> tuple[TracksReply, PointReader]:
    root = history_root(settings, history)
    node = node_name(settings.node)
    if settings.cameras:
        owner = read_owner_id(state_directory(settings.node))
        cameras = stored_cameras(root, node, owner, settings.cameras)
    else:
        notes.append("the cameras' present place labels are unknown; add --config node.toml")
        cameras = [
            TrackedCamera(folder, node, folder, hours=traffic_by_hour(root / folder))
            for folder in Archive(root).cameras()
        ]
    return TracksReply(cameras), lambda request: read_points(root / request.folder, request.hour)


def _matching(cameras: list[TrackedCamera], patterns: Sequence[str]) -> list[TrackedCamera]:
    names = sorted({camera.name for camera in cameras})
    selected = set()
    for pattern in patterns:
        matches = [name for name in names if fnmatchcase(name, pattern)]
        if not matches:
            listed_names = ", ".join(names) or "none"
            raise UsageError(f"--cameras {pattern} matches no camera; there are: {listed_names}")
        selected.update(matches)
    return [camera for camera in cameras if camera.name in selected or not patterns]


def _print_pairs(report: OverlapReport) -> None:
    if report.overlaps:
        rows = [
            [*pair.cameras, pair.tracks, f"{pair.share:.0%}", f"{pair.offset_s:+.1f} s"]
            for pair in report.overlaps
        ]
        print_table(["camera", "overlaps", "common tracks", "agreement", "time offset"], rows)
    elif len(report.cameras) > 1:
        print(f"No overlap was found among {format_count(len(report.cameras), 'camera')}.")
    else:
        print("There are fewer than two cameras to compare.")


def _print_undecided(report: OverlapReport) -> None:
    if not report.undecided:
        return

    partners = defaultdict(list)
    for first, second in report.undecided:
        if {first, second}.isdisjoint(report.too_little_traffic):
            partners[first].append(second)

    print("\nThere was too little traffic at the same time to tell for:")
    for camera in report.too_little_traffic:
        print(f"  {camera} with any other camera")
    for camera, others in partners.items():
        print(f"  {camera} with {', '.join(others)}")
    if report.absent:
        print(f"Their tracks may be on a node that is missing: {', '.join(report.absent)}.")
    print("Try again after more people have walked there, with watch running and [history] set.")


def _print_places(report: OverlapReport) -> None:
    for node in sorted({suggestion.node for suggestion in report.places}):
        machine = f"node {node}" if node else "the node that edits the shared cameras"
        print(f"\n# On {machine}, add each new line to its camera's table:")
        for suggestion in report.places:
            if suggestion.node == node:
                remark = "" if suggestion.is_new else "  # already set"
                print(f"[cameras.{tomlkit.key(suggestion.camera).as_string()}]")
                print(f"place = {tomlkit.string(suggestion.place).as_string()}{remark}")
