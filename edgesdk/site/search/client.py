"""Searches from a program or a command on a node's machine."""

from __future__ import annotations

from contextlib import closing
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from edgesdk.config import CameraConfig, Config, load_config
from edgesdk.errors import ModelNotFound, PeerError, UsageError
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.events.listing import LATEST_US
from edgesdk.history.store.location import history_root, read_note
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.site.search.answers import SiteSearch
from edgesdk.site.search.messages import SEARCH_SITE, SearchAnswer, TextQuery, read_query


def search_events(
    text: str,
    config: str | Path | Config | None = None,
    *,
    camera: str = "",
    place: str = "",
    label: str = "",
    start: datetime | None = None,
    end: datetime | None = None,
    limit: int = 20,
) -> SearchAnswer:
    """Returns the recorded tracks that best match a description, as ``edgesdk search`` does.

    In a cluster it asks this machine's node, which asks all others. Otherwise, and while that node
    is stopped, it reads this machine's history.

    Args:
        text: A description of one object, such as ``"a white van"``.
        config: The node's configuration file, or its content. Default: the last node that has run
            on this machine with a history.
        camera: Only the camera of this name.
        place: Only the cameras with this place.
        label: Only objects of this class.
        start: Only tracks that begin at this time or later. Without a zone, it is local time.
        end: Only tracks that begin before this time.
        limit: The number of tracks, 1 to 500.

    Raises:
        UsageError: An argument is invalid, or there is no history.
        EdgeError: No node that answers has the search model.

    Examples:
        >>> answer = edge.search_events("a red car", "node.toml", limit=5)
        >>> for event in answer.events:
        ...     print(event.camera, event.label)
        door car
    """
    filters = {
        "camera": camera,
        "place": place,
        "label": label,
        "start_us": _time_us("start", start, 0),
        "end_us": _time_us("end", end, LATEST_US),
        "limit": limit,
    }
    query = read_query({"text": text, "filters": filters})
    settings = load_config(config) if isinstance(config, str | Path) else config or Config()

    note = read_note(settings) if settings.history is None else None
    cluster = settings.cluster or (note if note is not None and note.bundle else None)
    if cluster is None:
        return _from_folder(settings, query)

    from edgesdk.cluster.administration import ask_own_node

    try:
        reply = ask_own_node(
            cluster.bundle, cluster.listen, SEARCH_SITE.verb, query, SEARCH_SITE.timeout_s
        )
    except PeerError as error:
        if error.cause == "refused":
            raise
        return _from_folder(settings, query, node_error=error)
    return SEARCH_SITE.read_reply(reply)


def _time_us(name: str, moment: datetime | None, default_us: int) -> int:
    if moment is None:
        return default_us
    if not isinstance(moment, datetime):
        raise UsageError(f"search_events: {name} is {moment!r:.60}; expected a datetime")
    return min(max(0, round(moment.timestamp() * 1e6)), LATEST_US)


def _from_folder(
    settings: Config, query: TextQuery, node_error: PeerError | None = None
) -> SearchAnswer:
    """The node's note has what *settings* lack: the shared cameras, or without a file all of it.
    *node_error* is why this machine's node in a cluster could not be asked."""
    note = read_note(settings)
    if settings.history is None and note is None:
        raise UsageError("this machine has no history; name the node's file, as in --config FILE")

    root = history_root(settings)
    cache = cache_directory(settings.node)
    cameras = dict(settings.cameras)
    if note is not None and Path(note.path) == root.absolute():
        for name, place in note.searched.items():
            cameras.setdefault(name, CameraConfig(uri="synthetic:", place=place, search=True))
        if settings.history is None and note.node:
            settings = replace(settings, node=replace(settings.node, name=note.node))
        if settings.history is None and not settings.node.cache and note.cache:
            cache = Path(note.cache)

    site = SiteSearch(root, CameraAccess(root, None, replace(settings, cameras=cameras)), cache)
    with closing(site.holders):
        if node_error is None:
            return site.search(query)

        silence = f"its node does not answer: {node_error}"
        if not site.holders.known():  # a peer may hold it, so a download is the wrong advice
            raise ModelNotFound(
                f"this machine lacks the search model, and {silence}; start it, so that it can ask "
                "its peers"
            )
        answer = site.search(query)
        answer.notes.insert(0, f"only this machine was searched, because {silence}")
        return answer
