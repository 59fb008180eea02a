"""Shortened sample videos and compiled models, for tests that run the manual's commands."""

from itertools import islice
from pathlib import Path

import av

from edgesdk.models import default_cache

_COMPILED_MODELS = default_cache() / "artefacts"

# In the first three seconds of vtest.avi, one person crosses the middle of the frame.
FIRST_CROSSING_FRAMES = 30


def shorten(video: Path, target: Path, frames: int = FIRST_CROSSING_FRAMES) -> Path:
    """Copies the first *frames* of *video* to *target*, and returns *target*."""
    with av.open(video) as source, av.open(target, "w") as out:
        stream = out.add_stream_from_template(source.streams.video[0])
        for packet in islice(source.demux(video=0), frames):
            packet.stream = stream
            out.mux(packet)
    return target


def share_compiled_models(cache: Path) -> None:
    """Lets a test's *cache* use the user's compiled models, since compiling one takes seconds."""
    _COMPILED_MODELS.mkdir(parents=True, exist_ok=True)
    (cache / _COMPILED_MODELS.name).symlink_to(_COMPILED_MODELS)
