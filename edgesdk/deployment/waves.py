"""Decides which nodes a rollout updates at the same time. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from edgesdk.cluster.status import StreamStatus

MAX_WAVE_NODES = 16


def trial_rank(cameras: Collection[str], streams: Iterable[StreamStatus]) -> tuple[bool, ...]:
    """Returns a sort key for a node with these selected *cameras* and current *streams*. The node
    that is most likely to process frames, and so to reveal a fault, comes first."""
    selected = [stream for stream in streams if stream.camera in cameras]
    is_streaming = any(stream.camera_state == "streaming" for stream in selected)
    # A camera that no application has opened yet is more promising than one that is down.
    has_unopened_camera = len({stream.camera for stream in selected}) < len(cameras)
    return not is_streaming, not has_unopened_camera, not cameras


def sharing_groups(lists: Mapping[str, Mapping[str, Sequence[str]]]) -> set[frozenset[str]]:
    """Returns the sets of nodes that must not be in one wave as a whole.

    *lists* has the ``nodes`` of each camera by node and camera. Nodes that are not in *lists* do
    not count, because they may be offline.
    """
    groups = set()
    for cameras in lists.values():
        for listed_nodes in cameras.values():
            groups.add(frozenset(lists.keys() & listed_nodes))
    return {group for group in groups if len(group) > 1}


def next_wave(pending: Sequence[str], groups: Collection[frozenset[str]]) -> list[str]:
    """Returns the first *pending* nodes that include none of the :func:`sharing_groups` fully."""
    wave: list[str] = []
    for node in pending:
        extended = {*wave, node}
        if len(wave) < MAX_WAVE_NODES and not any(group <= extended for group in groups):
            wave.append(node)
    return wave
