"""Joins the small frames from which a firmware's camera was analysed with its video. Pure."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import NO_FILE_MS, SMALL_FRAME_SUFFIX
from edgesdk.support.time_units import MILLISECOND, SECOND

REACH_NS = 60 * SECOND
"""A small frame this near to video belongs to it. Video begins only at a keyframe."""

# A video frame this near shows the same moment. So does one within the video's usual interval.
_SAME_MOMENT_NS = 100 * MILLISECOND


def joined_with_video(small: NDArray[np.void], video: NDArray[np.void]) -> NDArray[np.void]:
    """Returns the *small* frames, each with the place of the nearest frame in *video*, and the
    incarnations of *video* that have none. All are rows of SELECTED_ROW; *small* is in time order.

    A small frame without video is left out, except within :data:`REACH_NS` of some. A recount
    needs it there, so it gets a place at which no frame can be decoded. ``key`` marks the first
    small frame from each keyframe on, which is the cheapest to decode.
    """
    if not len(video):
        return video
    video = video[video["utc_ns"].argsort(kind="stable")]  # B-frames are indexed out of order
    video_ns = video["utc_ns"]
    small_ns = small["utc_ns"]

    following = np.searchsorted(video_ns, small_ns)
    before = np.maximum(following - 1, 0)
    nearest = _nearest(video_ns, small_ns)

    interval_ns = np.median(np.diff(video_ns)) if len(video) > 1 else 0
    distance_ns = abs(video_ns[nearest] - small_ns)
    has_frame = distance_ns <= max(_SAME_MOMENT_NS, interval_ns)
    nearest = np.where(has_frame, nearest, before)

    rows = small.copy()
    rows["hour"] = np.char.add(video["hour"][nearest], SMALL_FRAME_SUFFIX)
    rows["file_ms"] = video["file_ms"][nearest]
    rows["file_us"] = video["file_us"][nearest] + ~has_frame  # no frame is a microsecond later
    keyframe_counts = np.cumsum(video["key"])[nearest] * (has_frame | (following > 0))
    rows["key"] = has_frame & (np.diff(keyframe_counts, prepend=0) > 0)

    is_kept = has_frame | (distance_ns <= REACH_NS)
    is_analysed = np.isin(video["incarnation"], video["incarnation"][nearest[has_frame]])
    return np.concatenate([rows[is_kept], video[~is_analysed]])


def joined_with_images(listed: NDArray[np.void], images: NDArray[np.void]) -> NDArray[np.void]:
    """Returns all frames that a client has *listed* detections for, and its other *images*. All are
    rows of SELECTED_ROW.

    Each of the former has the place of the nearest image within :data:`REACH_NS`, or else none.
    """
    rows: NDArray[np.void] = listed.copy()
    rows["hour"] = SMALL_FRAME_SUFFIX
    rows["file_ms"] = NO_FILE_MS
    rows["key"] = True
    if not len(images):
        return rows

    images = images[images["utc_ns"].argsort(kind="stable")]
    nearest = images[_nearest(images["utc_ns"], rows["utc_ns"])]
    is_near = abs(nearest["utc_ns"] - rows["utc_ns"]) <= REACH_NS
    nearest["hour"] = np.char.add(nearest["hour"].astype("S13"), SMALL_FRAME_SUFFIX)
    for name in ("hour", "file_ms", "file_us"):
        rows[name][is_near] = nearest[name][is_near]
    unlisted = images[~np.isin(images["mono_ns"], rows["mono_ns"])]
    return np.concatenate([rows, unlisted])


def _nearest(sorted_ns: NDArray[np.int64], times_ns: NDArray[np.int64]) -> NDArray[np.intp]:
    """Returns the position in *sorted_ns* that is nearest to each of *times_ns*."""
    following = np.searchsorted(sorted_ns, times_ns)
    before = np.maximum(following - 1, 0)
    after = np.minimum(following, len(sorted_ns) - 1)
    return np.where(times_ns - sorted_ns[before] <= sorted_ns[after] - times_ns, before, after)
