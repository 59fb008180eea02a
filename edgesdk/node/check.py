"""Validates a node's configuration without starting it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.config import Config, load_config
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.graph import compile_applications
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.node.history import with_cameras
from edgesdk.node.integration_services import check_notifications
from edgesdk.node.member import entry_store_of, node_credentials
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.node_spec import cache_directory, node_name, resolve, state_directory


class ConfigReport(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a valid configuration.

    Attributes:
        node: The node's name.
        applications: The cameras that each application would run on now.
        models: The models that the node would load.
        downloads: Those of them that it would download first.
    """

    schema: Literal[1] = 1
    command: Literal["agent --check"] = "agent --check"
    node: str
    cameras: list[str]
    applications: dict[str, list[str]]
    models: list[str]
    downloads: list[str]


def check_node(config: str | Path | Config) -> ConfigReport:
    """Validates a configuration: its keys, local sources, applications, models, bundle and folders.

    It imports the applications, but opens no camera or port, loads no model and writes no state.
    Raises ConfigError with every error found, one per line.

    Examples:
        >>> report = edge.check_node("node.toml")
    """
    config = config if isinstance(config, Config) else load_config(config)
    if (entries := entry_store_of(config)) is not None:
        config = entries.merged_into(config)
    errors: list[str] = []

    @contextmanager
    def checking(key: str) -> Iterator[None]:
        try:
            yield
        except EdgeError as error:
            # A ConfigError has one line per error.
            text = str(error)
            for line in text.splitlines() if isinstance(error, ConfigError) else [text]:
                errors.append(f"{key}: {' '.join(line.split())}")

    replace = msgspec.structs.replace
    registry = ModelRegistry(cache_directory(config.node), announces=False)
    applications: dict[str, list[str]] = {}
    cards: dict[str, ModelCard] = {}
    for name, camera in config.cameras.items():
        with checking(f"cameras.{name}"):
            resolve(Config(), cameras={name: camera.uri}, standing=True).sources[name].check()
    for name, app in config.apps.items():
        with checking(f"apps.{name}"):
            applications[name], used_cards = _check_application(
                replace(config, apps={name: app}), registry
            )
            cards |= {card.name: card for card in used_cards}

    if config.serve is not None and config.serve.http is not None:
        with checking("serve.model"):
            card = registry.resolve(config.serve.model)
            cards[card.name] = card

    downloads = []
    loader = ModelLoader(backends=config.node.backends)
    for name, card in cards.items():
        with checking(f"model {name}"):
            present = [variant for variant in card.variants if card.is_present(variant)]
            has_source = any(variant.source for variant in card.variants)
            # A cluster node leaves a model without a file or a runtime to its peers.
            if present or not (has_source or config.cluster):
                card.check_file((present or card.variants)[0])
            elif has_source and not (config.cluster and loader.obstacle(card, assume_files=True)):
                downloads.append(name)

    try:
        check_notifications(config)
    except ConfigError as error:
        errors.append(str(error))
    if config.cluster is not None:
        with checking("cluster.bundle"):
            node_credentials(config.cluster)
    if config.effective_authority is not None:
        from edgesdk.cluster.pki.authority import Authority

        table = "cluster" if config.cluster and config.cluster.authority else "serve"
        with checking(f"{table}.authority"):
            Authority(config.effective_authority)
    for key, folder in _folders(config):
        with checking(key):
            _check_writable(folder)

    if errors:
        raise ConfigError("\n".join(errors))
    return ConfigReport(
        node=node_name(config.node),
        cameras=list(config.cameras),
        applications=applications,
        models=sorted(cards),
        downloads=sorted(downloads),
    )


def _check_application(
    config: Config, registry: ModelRegistry
) -> tuple[list[str], list[ModelCard]]:
    """Compiles the only application of *config*, and returns its cameras and models."""
    (app,) = config.apps.values()
    if app.where is not None:
        from edgesdk.history.sql.criteria import choose_cameras

        config = with_cameras(config, choose_cameras(config, {}, strict=True))
    with ApplicationWorkers() as workers:
        (placement,) = resolve(config, standing=True, workers=workers).placements
        # Without a camera here, it is still installed for peers and for cameras that come later.
        pairs = [(placement.application, camera) for camera in placement.cameras or ("camera",)]
        plan = compile_applications(pairs, registry.resolve)
    used_cards = [
        operator.model for operator in plan.operators if isinstance(operator.model, ModelCard)
    ]
    return list(placement.cameras), used_cards


def _folders(config: Config) -> Iterator[tuple[str, Path]]:
    yield "node.state", state_directory(config.node)
    if config.history is not None:
        yield "history.path", Path(config.history.path)
    if config.results.out is not None and not Path(config.results.out).exists():
        yield "results.out", Path(config.results.out).parent


def _check_writable(folder: Path) -> None:
    nearest = next(
        candidate for candidate in (folder, *folder.absolute().parents) if os.path.exists(candidate)
    )
    if not nearest.is_dir() or not os.access(nearest, os.W_OK | os.X_OK):
        raise UsageError(f"{nearest} is not a writable folder; choose another path")
