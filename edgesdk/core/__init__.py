"""cffi bindings for libedgesdk (ring, packets, bell, results and scheduler) and for the kernels
(images, boxes and tracks). No other package uses cffi.
"""

from importlib.util import find_spec

if find_spec("edgesdk.core._native") is None:
    raise ImportError(
        f"{__path__[0]} has no native module: an unbuilt checkout of edgesdk shadows the "
        "installed package. Move your script to another directory and start Python there, or run: "
        "pip install -e ."
    )
