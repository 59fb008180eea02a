"""Compares the cameras of a joining node with the inviter's. Pure.

Boards from one image give their cameras the same name. A *namesake* has another address than the
inviter's camera of that name, so the two machines cannot stand in for each other.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from itertools import islice

from edgesdk.capture import parse_source
from edgesdk.cluster.enrolment.join import CommonCameraNames
from edgesdk.config import CameraConfig, Config

_DIGEST_BYTES = 8
_MAX_CAMERAS = 64  # a message of the enrolment has at most 16 KiB
_LOGIN = re.compile(r"(?<=://)[^/]*@")


def address_digests(config: Config) -> dict[str, bytes]:
    """Returns a digest of the address of each camera that *config* does not share, by name."""
    own = ((name, camera) for name, camera in config.cameras.items() if not camera.nodes)
    return {name: _address_digest(camera) for name, camera in islice(own, _MAX_CAMERAS)}


def compare_cameras(config: Config, digests: Mapping[str, bytes]) -> CommonCameraNames:
    """Compares the inviter's *config* with the :func:`address_digests` of a joining node."""
    same = []
    namesakes = {}
    for name, camera in config.cameras.items():
        if digests.get(name) == _address_digest(camera):
            same.append(name)
        elif name in digests:
            namesakes[name] = camera.title or name
    return CommonCameraNames(same, namesakes)


def _address_digest(camera: CameraConfig) -> bytes:
    """Leaves out the login and edgesdk's options, which do not make it another camera."""
    address = _LOGIN.sub("", parse_source(camera.uri).location)
    return hashlib.sha256(address.encode()).digest()[:_DIGEST_BYTES]
