"""Detection on regions of a large frame, at the resolution that small objects need.

:class:`RegionPlanner` chooses the regions of each frame, and :func:`merge` joins their detections.
Everything here is pure: the runtime submits the regions, or the mosaics that they are packed into,
as ordinary frame groups.
"""

from edgesdk.graph.regions.layout import MAX_REGIONS, Layout, Region, as_detections
from edgesdk.graph.regions.merging import merge
from edgesdk.graph.regions.planner import MODES, FramePlan, RegionPlanner, keeps_state

__all__ = [
    "MAX_REGIONS",
    "MODES",
    "FramePlan",
    "Layout",
    "Region",
    "RegionPlanner",
    "as_detections",
    "keeps_state",
    "merge",
]
