"""edgesdk: distributed video analytics for a LAN.

```python
import edgesdk as edge

@edge.app(deadline="500ms")
def people(camera: edge.Camera):
    moving = camera.sample(fps=10).gate()
    tracks = moving.detect("detect, has class person", classes=["person"]).track()
    return {"tracks": tracks, "people": tracks.count()}

for result in edge.run(people, "clip.mp4"):
    print(result["tracks"].boxes)
```

Names are imported on first use, so that ``import edgesdk`` is fast.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__version__: str
"""The installed version, as ``MAJOR.MINOR.PATCH``."""

if TYPE_CHECKING:
    from edgesdk.errors import EdgeError, GraphError
    from edgesdk.graph import (
        Application,
        Camera,
        ClassificationStream,
        DetectionStream,
        EmbeddingStream,
        ExecutionPlan,
        FrameInfo,
        Frames,
        FrameView,
        MeasurementStream,
        RawStream,
        Stream,
        TrackStream,
        app,
        compile_applications,
        ground_plane,
        operator,
    )
    from edgesdk.graph.events import Event
    from edgesdk.node import RunningNode, check_node, start_node
    from edgesdk.node.loop.analyser import Analyser
    from edgesdk.node.loop.result import RunResult
    from edgesdk.node.loop.run import Run, run
    from edgesdk.runtime.loader import load_application
    from edgesdk.site.search.client import search_events
    from edgesdk.site.search.messages import SearchAnswer
    from edgesdk.values import (
        Classification,
        Detections,
        Embedding,
        JpegImage,
        Measurement,
        Picture,
        RawOutputs,
    )

__all__ = [
    "Analyser",
    "Application",
    "Camera",
    "Classification",
    "ClassificationStream",
    "DetectionStream",
    "Detections",
    "EdgeError",
    "Embedding",
    "EmbeddingStream",
    "Event",
    "ExecutionPlan",
    "FrameInfo",
    "FrameView",
    "Frames",
    "GraphError",
    "JpegImage",
    "Measurement",
    "MeasurementStream",
    "Picture",
    "RawOutputs",
    "RawStream",
    "Run",
    "RunResult",
    "RunningNode",
    "SearchAnswer",
    "Stream",
    "TrackStream",
    "__version__",
    "app",
    "check_node",
    "compile_applications",
    "ground_plane",
    "load_application",
    "operator",
    "run",
    "search_events",
    "start_node",
]

_HOMES = {
    "edgesdk.graph.events": ("Event",),
    "edgesdk.node": ("RunningNode", "check_node", "start_node"),
    "edgesdk.node.loop.analyser": ("Analyser",),
    "edgesdk.node.loop.result": ("RunResult",),
    "edgesdk.node.loop.run": ("Run", "run"),
    "edgesdk.runtime.loader": ("load_application",),
    "edgesdk.site.search.client": ("search_events",),
    "edgesdk.site.search.messages": ("SearchAnswer",),
    "edgesdk.errors": ("EdgeError", "GraphError"),
    "edgesdk.values": (
        *("Classification", "Detections", "Embedding", "JpegImage", "Measurement"),
        *("Picture", "RawOutputs"),
    ),
}
_HOME_OF = {name: home for home, names in _HOMES.items() for name in names}


def _load(name: str) -> Any:
    if name == "__version__":
        version = globals()[name] = importlib.import_module("importlib.metadata").version("edgesdk")
        return version
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(_HOME_OF.get(name, "edgesdk.graph")), name)
    globals()[name] = value
    return value


if not TYPE_CHECKING:  # or a type checker would accept any name
    __getattr__ = _load


def __dir__() -> list[str]:
    return sorted(__all__)
