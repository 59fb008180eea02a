"""Finds formats in which the V4L2 cameras of ``edgesdk init`` can all stream at once."""

from __future__ import annotations

from collections.abc import Sequence

from edgesdk.capture import parse_source
from edgesdk.errors import CaptureError
from edgesdk.node.diagnostics.camera import failure_of_devices


def as_mjpeg(uri: str) -> str:
    """Returns a V4L2 *uri* with the format MJPEG, unless the user has chosen a format."""
    if parse_source(uri).input_format:
        return uri
    return f"{uri.strip()}{'&' if '?' in uri else '?'}format=mjpeg"


def fit_on_bus(uris: Sequence[str]) -> list[str]:
    """Returns *uris*, with as few as necessary switched to MJPEG, so that they work together.

    Raises CaptureError if that is not enough.
    """
    fitted_uris = list(uris)
    failure = failure_of_devices(fitted_uris)
    for position in reversed(range(len(uris))):
        if not failure:
            break
        mjpeg_uri = as_mjpeg(uris[position])
        if mjpeg_uri != uris[position] and not failure_of_devices([mjpeg_uri]):
            fitted_uris[position] = mjpeg_uri
            failure = failure_of_devices(fitted_uris)

    if failure:
        raise CaptureError(
            f"{uris[-1]} works alone, but not together with {', '.join(uris[:-1])}, even with "
            f"MJPEG wherever init can choose it ({failure})"
        )
    return _without_needless_switches(uris, fitted_uris)


def _without_needless_switches(uris: Sequence[str], fitted_uris: list[str]) -> list[str]:
    """Restores those of the *uris* whose switch did not help, as on another bus."""
    switched_positions = [index for index, uri in enumerate(uris) if uri != fitted_uris[index]]
    for position in switched_positions[1:]:  # the first one has made them fit
        restored_uris = list(fitted_uris)
        restored_uris[position] = uris[position]
        if not failure_of_devices(restored_uris):
            fitted_uris = restored_uris
    return fitted_uris
