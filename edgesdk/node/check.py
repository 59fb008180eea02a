"""Validates a node's configuration without starting it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from edgesdk.config import CameraConfig, Config, load_config, state_directory
from edgesdk.config.time_zones import check_offset
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.graph import compile_applications
from edgesdk.graph.model_lists import check_substitute, without_unfit_default
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.inference.attached import attached_accelerators
from edgesdk.inference.discovery import assume_devices
from edgesdk.integrations.notifications.coverage import rule_warnings
from edgesdk.integrations.notifications.rules import Rules
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.node.config_warnings import config_warnings
from edgesdk.node.diagnostics.idle_accelerators import accelerator_warnings
from edgesdk.node.diagnostics.memory import check_memory, needed_bytes
from edgesdk.node.history import with_cameras
from edgesdk.node.integration_services import check_notifications
from edgesdk.node.member import entry_store_of, node_credentials
from edgesdk.runtime.execution.limits import check_size
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.models.model_lists import local_card
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.node_spec import (
    cache_directory,
    check_detecting_sources,
    node_name,
    refused_rotations,
    resolve,
)
from edgesdk.support.delegate_address import DELEGATE
from edgesdk.support.model_references import is_address


class ConfigReport(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a valid configuration.

    Attributes:
        node: The node's name.
        applications: The cameras that each application would run on now.
        models: The models that the node would load.
        downloads: Those of them that it would download first.
        warnings: The cameras that nothing uses, the notification rules that cannot fire, the
            unknown doors and zones of places, the accelerators that would stay idle,
            and a lack of memory.
        memory: An estimate of the bytes that the node needs, if its cameras have 1080p.
    """

    schema: Literal[1] = 1
    command: Literal["agent --check"] = "agent --check"
    node: str
    cameras: list[str]
    applications: dict[str, list[str]]
    models: list[str]
    downloads: list[str]
    warnings: list[str] = []
    memory: int = 0


def check_node(config: str | Path | Config) -> ConfigReport:
    """Validates a configuration: its keys, local sources, applications, models, bundle and folders.

    It imports the applications and tries the LiteRT delegates, but opens no camera or port, loads
    no model and writes no state.
    Raises ConfigError with every error found, one per line.

    Examples:
        >>> report = edge.check_node("node.toml")
    """
    config = config if isinstance(config, Config) else load_config(config)
    with assume_devices(config.node.devices):
        return _check_node(config)


def _check_node(config: Config) -> ConfigReport:
    own_rules = config.notifications
    own_zone = config.node.time_zone
    if (entries := entry_store_of(config)) is not None:
        config = entries.merged_into(config)

    errors = _Errors()
    backends = config.node.backends
    registry = ModelRegistry(cache_directory(config.node), announces=False, backends=backends)
    accelerators = attached_accelerators(backends, retests=True)
    for accelerator in accelerators:
        if accelerator.backend == DELEGATE and accelerator.problem:
            errors.lines.append(f"node.devices: {accelerator.problem}")
    _check_cameras(config, errors)
    applications = _check_applications(config, registry, errors)
    with errors.under("apps"):
        check_size(_plans(applications))
    cards = {card.name: card for app in applications.values() for card in app.cards}

    if config.serve is not None and config.serve.http is not None:
        with errors.under("serve.model"):
            card = registry.resolve(config.serve.model)
            cards[card.name] = card
    downloads = _check_models(config, cards, errors)

    for check in (partial(check_notifications, config), partial(check_offset, own_zone)):
        try:
            check()
        except ConfigError as error:  # noqa: PERF203
            errors.lines.append(str(error))  # it names its own keys
    _check_certificates(config, errors)
    for key, folder in _folders(config):
        with errors.under(key):
            if key == "history.path" and not os.access(folder, os.W_OK):
                from edgesdk.history.store.location import check_mounted

                check_mounted(config, folder)  # an absent disk needs another remedy
            _check_writable(folder)

    if errors.lines:
        raise ConfigError("\n".join(errors.lines))

    warnings = config_warnings(config, config.cameras, own_rules, _plans(applications))
    if config.places:
        from edgesdk.site.places.check import local_warnings

        warnings += local_warnings(config, _plans(applications))
    warnings += accelerator_warnings(accelerators, cards.values(), registry)
    for name, app in applications.items():
        for model in app.unknown_models:
            warnings.append(
                f"apps.{name}: this node has no model {model!r}, so a peer must have it"
            )
    memory = needed_bytes(config, cards.values())
    if (finding := check_memory(memory)).state != "ok":
        warnings.append(f"{finding.detail}; {finding.next_step}")
    return ConfigReport(
        node=node_name(config.node),
        cameras=list(config.cameras),
        applications={name: app.cameras for name, app in applications.items()},
        models=sorted(cards),
        downloads=sorted(downloads),
        warnings=warnings,
        memory=memory,
    )


def check_rules(config: Config, rules: Rules) -> list[str]:
    """Returns a warning for each of *rules* that cannot fire on the node with *config*.

    There are none while it has no camera, or an invalid application.
    """
    if not config.cameras:
        return []
    errors = _Errors()
    registry = ModelRegistry(cache_directory(config.node), announces=False)
    applications = _check_applications(config, registry, errors)
    return [] if errors.lines else rule_warnings(rules, _plans(applications))


class _CheckedApplication(NamedTuple):
    cameras: list[str]
    plan: ExecutionPlan
    unknown_models: list[str]  # better ones of its lists

    @property
    def cards(self) -> list[ModelCard]:
        models = [operator.model for operator in self.plan.operators]
        return [model for model in models if isinstance(model, ModelCard)]


def _plans(applications: Mapping[str, _CheckedApplication]) -> list[ExecutionPlan]:
    return [app.plan for app in applications.values() if app.cameras]


class _Errors:
    """Collects the errors of a configuration, so that all of them are reported at once."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    @contextmanager
    def under(self, key: str) -> Iterator[None]:
        """Catches an EdgeError in the block, and records it as an error of *key*."""
        try:
            yield
        except EdgeError as error:
            # A ConfigError has one line per error.
            messages = str(error).splitlines() if isinstance(error, ConfigError) else [str(error)]
            for message in messages:
                self.lines.append(f"{key}: {' '.join(message.split())}")


def _check_cameras(config: Config, errors: _Errors) -> None:
    for name, camera in config.cameras.items():
        # A client's camera needs the table [cluster], and a USB camera the node's state.
        cameras = {name: CameraConfig(uri=camera.uri)}
        only_camera = Config(node=config.node, cluster=config.cluster, cameras=cameras)
        with errors.under(f"cameras.{name}"):
            resolve(only_camera, standing=True).check_source(name)
    errors.lines += refused_rotations(config.cameras)


def _check_applications(
    config: Config, registry: ModelRegistry, errors: _Errors
) -> dict[str, _CheckedApplication]:
    """Returns the valid applications, by name."""
    applications = {}
    for name, app in config.apps.items():
        with errors.under(f"apps.{name}"):
            single_app_config = msgspec.structs.replace(config, apps={name: app})
            applications[name] = _check_application(single_app_config, registry)
    return applications


def _check_application(config: Config, registry: ModelRegistry) -> _CheckedApplication:
    """Compiles the only application of *config*."""
    (app,) = config.apps.values()
    if app.where is not None:
        from edgesdk.history.sql.criteria import choose_cameras

        config = with_cameras(config, choose_cameras(config, {}, strict=True))
    with ApplicationWorkers() as workers:
        spec = resolve(config, standing=True, workers=workers)
        (placement,) = spec.placements
        # Without a camera here, it is still installed for peers and for cameras that come later.
        pairs = [(placement.application, camera) for camera in placement.cameras or ("camera",)]
        plan = compile_applications(pairs, registry.resolve)
    if placement.cameras:
        check_detecting_sources(plan, spec.sources)

    card_of = partial(local_card, registry, has_peers=config.cluster is not None)
    plan = without_unfit_default(plan, card_of)
    unknown_models = set()
    for detector in plan.operators:
        for reference in detector.better_models:
            card = card_of(reference)
            if card is not None:
                check_substitute(plan, detector, card)
            elif not is_address(reference):
                unknown_models.add(reference)
    return _CheckedApplication(list(placement.cameras), plan, sorted(unknown_models))


def _check_models(config: Config, cards: Mapping[str, ModelCard], errors: _Errors) -> list[str]:
    """Checks a file of each of *cards*. Returns the names of those that the node would download."""
    downloads = []
    loader = ModelLoader(backends=config.node.backends)
    for name, card in cards.items():
        with errors.under(f"model {name}"):
            present_variants = [variant for variant in card.variants if card.is_present(variant)]
            has_source = any(variant.source for variant in card.variants)

            # A cluster node leaves a model without a file or a runtime to its peers.
            if present_variants:
                card.check_file(present_variants[0])
            elif has_source:
                if config.cluster is None or not loader.obstacle(card, assume_files=True):
                    downloads.append(name)
            elif config.cluster is None:
                card.check_file(card.variants[0])  # raises the error for a missing file
    return downloads


def _check_certificates(config: Config, errors: _Errors) -> None:
    if config.cluster is not None:
        with errors.under("cluster.bundle"):
            node_credentials(config.cluster)

    if config.effective_authority is not None:
        from edgesdk.cluster.pki.authority import Authority

        table = "cluster" if config.cluster and config.cluster.authority else "serve"
        with errors.under(f"{table}.authority"):
            Authority(config.effective_authority)


def _folders(config: Config) -> Iterator[tuple[str, Path]]:
    yield "node.state", state_directory(config.node)
    if config.history is not None:
        yield "history.path", Path(config.history.path)
    if config.results.out is not None and not Path(config.results.out).exists():
        yield "results.out", Path(config.results.out).parent


def _check_writable(folder: Path) -> None:
    """Raises UsageError unless *folder*, or its nearest parent that exists, is writable."""
    candidates = (folder, *folder.absolute().parents)
    nearest = next(filter(os.path.exists, candidates))
    if not nearest.is_dir() or not os.access(nearest, os.W_OK | os.X_OK):
        raise UsageError(f"{nearest} is not a writable folder; choose another path")
