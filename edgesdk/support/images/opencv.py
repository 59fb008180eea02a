"""Identifies the installed OpenCV.

Its four wheels all write the folder ``cv2``, so the one that was installed last is in effect,
whatever pip lists.
"""

from __future__ import annotations

import runpy
import sys
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from edgesdk.errors import UsageError


class OpenCvWheel(NamedTuple):
    """Names a wheel. *version* is empty for an OpenCV from elsewhere, such as Debian's."""

    version: str = ""
    is_contrib: bool = True
    is_headless: bool = True

    @property
    def name(self) -> str:
        contrib = "-contrib" if self.is_contrib else ""
        headless = "-headless" if self.is_headless else ""
        return f"opencv{contrib}-python{headless}"

    @property
    def install_command(self) -> str:
        """The command that writes this wheel over any other, and leaves NumPy as it is."""
        pin = f"=={self.version}" if self.version else ""
        return f"pip install --force-reinstall --no-deps {self.name}{pin}"

    def __str__(self) -> str:
        return f"{self.name} {self.version}" if self.version else "OpenCV"


@cache
def active_wheel() -> OpenCvWheel:
    """Returns the wheel that ``import cv2`` loads, without the cost of loading it."""
    spec = _package_spec()
    if spec is None or spec.origin is None or not spec.submodule_search_locations:
        return OpenCvWheel()
    try:
        build = runpy.run_path(str(Path(spec.origin).with_name("version.py")))
        return OpenCvWheel(build["opencv_version"], build["contrib"], build["headless"])
    except (OSError, KeyError):
        return OpenCvWheel()


def _package_spec() -> ModuleSpec | None:
    with suppress(ValueError):
        spec = find_spec("cv2")
        if spec is None or spec.submodule_search_locations:
            return spec

    # While another thread imports the package, its extension module has the name, and its folder
    # is on the path.
    return PathFinder.find_spec("cv2", [path for path in sys.path if Path(path).name != "cv2"])


def missing_class_message(name: str, feature: str) -> str:
    """Explains that *feature* needs the class *name*, which only the contrib wheels have."""
    wheel = active_wheel()
    command = wheel._replace(is_contrib=True).install_command
    return f"{feature} needs cv2.{name}, which {wheel} lacks; run: {command}"


def contrib_class(name: str, feature: str) -> Any:
    """Returns the class *name* of ``cv2``. Raises UsageError, which names the wheel to install."""
    import cv2

    if not hasattr(cv2, name):
        raise UsageError(missing_class_message(name, feature))
    return getattr(cv2, name)
