"""Reports the models that nodes on this machine are building for their accelerators."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from edgesdk.config import NodeConfig, load_config
from edgesdk.errors import EdgeError
from edgesdk.runtime.models.builds.markers import builds_in_progress
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.support.records import Check

_SERVICE_CACHE = Path("/var/cache/edgesdk")
_NEXT_STEP = "leave the node running: the device takes over by itself, and the result is cached"


def check_builds(config_file: Path) -> list[Check]:
    """Returns a check for each build in the cache of the user, the service or *config_file*."""
    caches = {cache_directory(NodeConfig()).resolve(), _SERVICE_CACHE}
    with suppress(EdgeError, OSError):
        if config_file.is_file():
            caches.add(cache_directory(load_config(config_file).node).resolve())

    checks = []
    for cache in sorted(caches):
        for description in builds_in_progress(cache):
            detail = f"a node is {description}"
            checks.append(Check("build", "limited", detail, _NEXT_STEP, area="accelerators"))
    return checks
