"""Suggests the ``place`` labels of cameras whose views overlap. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def suggested_labels(labels: Mapping[str, str], pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Returns a label for each camera in *pairs*, which begin with the strongest overlap.

    A camera keeps its entry in *labels*, or else takes that of a camera that it overlaps. A group
    without any label is named after its first camera.
    """
    places = {camera: labels[camera] for pair in pairs for camera in pair}
    while unlabelled := sorted(camera for camera, place in places.items() if not place):
        for first, second in pairs:
            if bool(places[first]) != bool(places[second]):
                places.update(dict.fromkeys((first, second), places[first] or places[second]))
                break
        else:
            taken = {*labels.values(), *places.values()}
            places[unlabelled[0]] = _unused_label(unlabelled[0], taken)
    return places


def _unused_label(camera: str, taken: set[str]) -> str:
    name = camera.replace("@", "-")
    label = name
    number = 1
    while label in taken:
        number += 1
        label = f"{name}-{number}"
    return label
