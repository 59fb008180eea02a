"""Answers a search for the whole site."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError, UsageError
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.cluster_events import merge_events
from edgesdk.history.events.listing import MAX_EVENTS
from edgesdk.history.store.archive import Archive
from edgesdk.models.siglip import files
from edgesdk.models.siglip.processes import SearchModel
from edgesdk.site.search.holders import ModelHolders
from edgesdk.site.search.messages import (
    RANK,
    SEARCH_SITE,
    NodeMatches,
    SearchAnswer,
    VectorQuery,
    read_query,
)
from edgesdk.site.search.ranking import rank
from edgesdk.site.search.tracks import SearchedTracks
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

_CUT_NOTE = "The description is too long for the model, which has read only its first words."


class SiteSearch:
    """Searches the history in *root*, if there is one, and those of the peers of *member*.

    *cache* may have the model. *on_unindexed* is called if a search meets tracks of this node that
    wait, and returns what holds them up. Thread-safe.
    """

    def __init__(
        self,
        root: Path | None,
        access: CameraAccess,
        cache: Path,
        member: Member | None = None,
        on_unindexed: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.tracks = None if root is None else SearchedTracks(Archive(root), access)
        self.holders = ModelHolders(SearchModel(cache), access.node, member)
        self._own_name = access.node
        self._member = member
        self._on_unindexed = on_unindexed

    def search(self, body: object) -> SearchAnswer:
        """Answers an untrusted TextQuery. Raises EdgeError."""
        query = read_query(body)
        vector, is_cut = self.holders.embed_text(query.text)
        matches, absent = self._ask_all(VectorQuery(files.NAME, vector, query.filters))

        answer = _merged(query.text, matches, absent, self._own_name, query.filters.limit)
        if is_cut:
            answer.notes.insert(0, _CUT_NOTE)
        for key, name in (("name", query.filters.camera), ("place", query.filters.place)):
            if name and all(camera[key] != name for camera in answer.cameras):
                answer.notes.append(f"No camera with a history has the {key} {name!r}.")
        return answer

    def _ask_all(self, query: VectorQuery) -> tuple[dict[str, NodeMatches], dict[str, str]]:
        matches: dict[str, NodeMatches] = {}
        absent: dict[str, str] = {}
        with ThreadPoolExecutor(1, "search") as thread:
            own_matches = thread.submit(self._rank, None, query)
            if self._member is not None:
                matches, absent = self._member.peer_requests.ask_all(RANK, query)
        try:
            matches[self._own_name] = own_matches.result()
        except (EdgeError, OSError) as error:
            absent[self._own_name] = str(error)
        return matches, absent

    def _rank(self, caller: str | None, query: VectorQuery) -> NodeMatches:
        matches = NodeMatches() if self.tracks is None else rank(self.tracks, query, caller)
        if matches.unindexed:
            matches.page.notes[:0] = self._on_unindexed()
        return matches

    def verbs(self) -> dict[str, Verb]:
        """Returns the requests that peers and commands make."""
        return {
            **self.holders.verbs(),
            **RANK.serve(self._rank),
            **SEARCH_SITE.serve(lambda _, body: self.search(body), check_caller=self._require_own),
        }

    def _require_own(self, caller: str) -> None:
        if caller != self._own_name:
            raise UsageError("only this node's own machine may search its site through it")


def _merged(
    text: str, matches: Mapping[str, NodeMatches], absent: dict[str, str], own_name: str, limit: int
) -> SearchAnswer:
    """Returns the best *limit* events of all nodes, with those of a shared camera once."""
    pages = {node: node_matches.page for node, node_matches in matches.items()}
    merged = merge_events(pages, absent, MAX_EVENTS * len(pages), own_name)
    events = merged["events"]
    events.sort(key=lambda event: -matches[event.node].similarities.get(event.id, -math.inf))
    return SearchAnswer(
        text=text,
        events=events[:limit],
        has_more=len(events) > limit or any(one.has_more for one in matches.values()),
        unindexed=sum(one.unindexed for one in matches.values()),
        is_estimate=any(one.is_estimate for one in matches.values()),
        absent=absent,
        notes=merged["notes"],
        node=own_name,
        nodes=merged["nodes"],
        cameras=merged["cameras"],
    )
