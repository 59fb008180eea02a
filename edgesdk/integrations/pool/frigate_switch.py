"""Prepares the switch of a Frigate installation to the pool: endpoints, settings and models."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError
from edgesdk.integrations.pool.config import pool_folder, pool_registry, read_tables

if TYPE_CHECKING:
    from edgesdk.integrations.frigate.settings import FrigateSettings

FRIGATE_ENDPOINT = "tcp://127.0.0.1:5555"
CONTAINER_SOCKET = "/socket/zmq_detector"
_CONTAINER_RUNTIMES = ("/run/docker.sock", "/run/podman/podman.sock")
_SOCKET_PATH_MAX = 108


def converted_settings(file: Path) -> FrigateSettings:
    """Returns the settings that make the Frigate of *file* use the pool. Raises EdgeError."""
    from edgesdk.integrations.frigate.config import read_frigate_config
    from edgesdk.integrations.frigate.settings import settings_for

    return settings_for(read_frigate_config(file), pool_registry())


def add_frigate_variants(settings: FrigateSettings, files: Sequence[Path]) -> None:
    """Adds *files* as variants of the model of *settings*. Raises EdgeError."""
    from edgesdk.integrations.frigate.settings import upload_name
    from edgesdk.integrations.frigate.variants import add_variant, add_waiting_variant, is_awaited

    names = list(dict.fromkeys(upload_name(model) for model, _ in settings.models))
    if len(names) > 1:
        raise UsageError(
            f"--frigate-variant: Frigate has several models ({', '.join(names)}); name one with: "
            "edgesdk models variant MODEL FILE"
        )
    registry = pool_registry()
    add = add_waiting_variant if is_awaited(registry, names[0]) else add_variant
    for file in files:
        add(registry, names[0], file)


def switch_verdict(file: Path, settings: FrigateSettings, answer_limit_ms: int | None) -> str:
    """Tests the models of the Frigate of *file* on this machine, and returns whether it can be
    switched to *settings*, as text. Raises EdgeError."""
    from edgesdk.integrations.frigate.config import read_frigate_config
    from edgesdk.integrations.frigate.readiness import check_readiness, verdict

    backends = read_tables(pool_folder() / "node.toml").get("node", {}).get("backends", ())
    config = read_frigate_config(file)
    registry = pool_registry()
    return verdict(
        check_readiness(
            config, settings, registry, answer_limit_ms=answer_limit_ms, backends=backends
        )
    )


def served_to_frigate() -> tuple[Sequence[str], int | None]:
    """Returns the endpoints and the answer limit, in milliseconds, of the latest ``serve``."""
    from edgesdk.config import load_config

    file = pool_folder() / "node.toml"
    served = load_config(file).serve if file.exists() else None
    if served is None or not served.frigate:
        return [FRIGATE_ENDPOINT, *container_endpoint(pool_folder())], None
    limit_ns = served.answer_limit
    return served.frigate, None if limit_ns is None else round(limit_ns / 1e6)


def container_endpoint(folder: Path) -> list[str]:
    """Returns a Unix socket endpoint in *folder* for a containerised NVR, which cannot reach the
    host's 127.0.0.1. Returns an empty list if there is no container runtime.
    """
    socket_file = f"{folder}{CONTAINER_SOCKET}"
    has_runtime = any(Path(runtime).exists() for runtime in _CONTAINER_RUNTIMES)
    return [f"ipc://{socket_file}"] if has_runtime and len(socket_file) < _SOCKET_PATH_MAX else []
