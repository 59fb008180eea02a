"""Decides between which nodes a camera's counts are copied. Pure.

Counts follow the camera. A node that has lost it hands over what it has, and receives no more.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from edgesdk.history.counts.copies import FolderSharing


class CopyPartners(NamedTuple):
    """Names the peers of one node for the counts in the folder of *camera*.

    Attributes:
        holders: Those that share it or have shared it. They all learn what was forgotten.
        senders: Those whose counts the node stores.
        recipients: Those that may have the node's counts.
    """

    camera: str
    holders: frozenset[str] = frozenset()
    senders: frozenset[str] = frozenset()
    recipients: frozenset[str] = frozenset()


def copy_partners(
    node: str,
    shared: Mapping[str, Collection[str]],
    unshared: Collection[str],
    marks: Mapping[str, FolderSharing],
) -> dict[str, CopyPartners]:
    """Returns the partners of *node*, by the name that they have for each camera.

    *shared* has the nodes that each camera lists now, and *unshared* the node's other cameras.
    *marks* has the cameras that it has ever shared.
    """
    partners = {}
    renamed = {}
    for camera in sorted({*shared, *marks}):
        mark = marks.get(camera) or FolderSharing(camera=camera)
        listed = frozenset(shared.get(camera, ()))
        holders = listed.union(mark.nodes) - {node}
        if node not in listed and camera not in unshared:
            partners[camera] = CopyPartners(camera, holders, recipients=holders)
            continue

        partners[camera] = CopyPartners(camera, holders, holders, listed - {node})
        for name in mark.former_names:
            renamed[name] = CopyPartners(camera, holders, senders=holders)
    return renamed | partners
