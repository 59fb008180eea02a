"""Runs applications on cameras and files for ``edgesdk run``, with a live display."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.cli.display import progress_display, show_node
from edgesdk.cli.interrupts import in_background, interrupts
from edgesdk.node.host.status import prints_to_log, publish_status
from edgesdk.support.durations import format_count

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application
    from edgesdk.node import RunningNode
    from edgesdk.runtime import Node


def run_live(
    settings: Config,
    load_apps: Callable[[], Sequence[Application[Any] | str]],
    camera_uris: dict[str, str],
    *,
    folder: Path | None,
    out: Path | None,
    video: Path | None,
    frames: int | None,
    duration: float | None,
    quiet: bool,
) -> Node | None:
    """Runs a node until its streams end or it is stopped. Returns the node, or None if a signal
    arrived before it started.

    *folder* is that of the configuration file. The other arguments are the command's options.
    """
    started_nodes: list[RunningNode] = []
    videos = None
    if video is not None:
        from edgesdk.node.loop.camera_videos import CameraVideos, without_frame_loss

        videos = CameraVideos(video, on_error=interrupts.requested.set)
        settings, camera_uris = without_frame_loss(settings, camera_uris)

    def start() -> None:
        # Runs in the background: imports take seconds on a cold disk, and user code runs here.
        from edgesdk.node import start_node

        running = start_node(
            settings,
            load_apps(),
            camera_uris,
            out=out,
            frames=frames,
            standing=False,
            buffer_results=False,
            folder=folder,
            progress=show_progress,
            cancel=interrupts.requested,
            before_start=None if videos is None else videos.attach,
        )
        started_nodes.append(running)

    with prints_to_log():
        try:
            with progress_display(quiet) as show_progress:
                has_started = in_background(start)
            if has_started:
                from edgesdk.runtime.scripts.sandbox import is_first_script_starting

                publish_status(started_nodes[0].url)
                # A script starts with its first frame, and may then load a model for a minute.
                show_node(
                    started_nodes[0],
                    duration=duration,
                    is_starting=is_first_script_starting,
                    quiet=quiet,
                )
        finally:
            if started_nodes and not interrupts.left_behind:
                from edgesdk.runtime.scripts.sandbox import finish_scripts

                started_nodes[0].close()
                finish_scripts()
            if videos is not None:
                videos.close()

    if videos is not None and not quiet:
        for annotated in videos.videos.values():
            print(f"video {annotated.path}: {format_count(annotated.frames, 'frame')}")
    return started_nodes[0].node if started_nodes else None
