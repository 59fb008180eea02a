"""Provides programs for any camera: ``watch``, which tracks and counts objects; the five of CAM2
(Kaseb et al. 2017, table 4); and ``people``, which is like those but uses a neural network.

::

    edgesdk run edgesdk.programs:motion_estimation --camera street=URI --out results.jsonl

All but ``watch`` have one output, ``output``, with numbers and images (see
:class:`edgesdk.JpegImage`), including the frame itself as ``input``. They are ordinary
applications, so ``--fps`` changes their frame rate.
"""

from edgesdk.programs.builtin import (
    feature_tracking,
    human_detection,
    image_archival,
    motion_estimation,
    moving_objects_detection,
    people,
)
from edgesdk.programs.watching import watch

__all__ = [
    "feature_tracking",
    "human_detection",
    "image_archival",
    "motion_estimation",
    "moving_objects_detection",
    "people",
    "watch",
]
