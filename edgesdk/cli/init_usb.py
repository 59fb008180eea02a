"""Finds formats in which the V4L2 cameras of ``edgesdk init`` are fast enough, and can all stream
at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from edgesdk.capture import parse_source
from edgesdk.capture.v4l2.formats import reaches
from edgesdk.errors import CaptureError
from edgesdk.node.diagnostics.camera import RATE_STEP, CameraDoctorDocument, failure_of_devices


def as_mjpeg(uri: str) -> str:
    return _with_format(uri, "mjpeg")


def _with_format(uri: str, name: str) -> str:
    """Returns a V4L2 *uri* with the format *name*, unless the user has chosen a format."""
    if parse_source(uri).input_format:
        return uri
    return f"{uri.strip()}{'&' if '?' in uri else '?'}format={name}"


def rate_problem(test: CameraDoctorDocument) -> str:
    """Returns why the camera of *test* is too slow, with the remedy; empty if it is not."""
    problems = [f"{step.detail}; {step.next_step}" for step in test.steps if step.name == RATE_STEP]
    return "".join(problems)


def with_enough_rate(
    uri: str, test: CameraDoctorDocument, run_test: Callable[[str], CameraDoctorDocument | None]
) -> tuple[str, CameraDoctorDocument]:
    """Returns *uri* and its *test*, or for a slow camera those of a format that proves faster."""
    best_uri = uri
    best_test = test
    for name in test.faster_formats:
        other_uri = _with_format(uri, name)
        if other_uri == uri or not rate_problem(best_test):
            break
        other_test = run_test(other_uri)
        if other_test and other_test.fps and not reaches(best_test.fps or 0, other_test.fps):
            best_uri = other_uri
            best_test = other_test
    return best_uri, best_test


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
