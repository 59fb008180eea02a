"""Decides what a frame must examine, whatever that costs.

A moving object that the whole frame would show to the model is examined in that frame. Motion that
stays close to known small objects gets a patch with them. Any other motion of that size gets the
whole frame.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from edgesdk.graph.regions.layout import Box, Layout, Target, intersects, longer_side

# Motion that is longer than this many sizes of an object is more than that object and its company.
_MAX_MOTION_LENGTH = 5.0
# From this multiple of the large size, a person's patch is hardly smaller than the whole frame.
_NEAR_SIZE = 1.5


def required_targets(
    motion_boxes: Sequence[Box], objects: Sequence[Target], clear: Container[Box], layout: Layout
) -> tuple[list[Target], list[Box]]:
    """Returns the targets of a frame, and the motion that may hide further small objects.

    *objects* are the known ones that move. *clear* has the boxes of those which the model has found
    well in the whole area.
    """
    explained = []
    unexplained = []
    for box in motion_boxes:
        touched = [target for target in objects if intersects(box, target.box)]
        largest = max(touched, key=lambda target: target.size, default=None)
        if largest is not None and longer_side(box) <= _MAX_MOTION_LENGTH * largest.size:
            explained.append((box, largest))
        else:
            unexplained.append(box)

    targets = []
    has_near_object = any(_is_near(target, layout) for target in objects)
    if has_near_object or any(map(layout.is_visible, unexplained)):
        targets.append(Target(layout.area, "frame", layout.large_size, "included"))
        objects = [target for target in layout.small(objects) if target.box not in clear]

    for box, largest in explained:
        if largest in objects:
            targets.append(Target(box, "motion", largest.size, "included"))
    return [*targets, *objects], unexplained


def _is_near(target: Target, layout: Layout) -> bool:
    if target.is_wide_object:  # a vehicle is too fast for a patch, and needs its surroundings
        return target.size >= layout.medium_size
    return target.size >= _NEAR_SIZE * layout.large_size
