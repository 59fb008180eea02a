"""Builds the entries of the shared cameras, on the node that holds the cluster's authority."""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from edgesdk.cluster.pki.credentials import Credentials, key_pem
from edgesdk.config import ApplicationConfig, Config, HomeAssistantConfig, NotificationConfig
from edgesdk.config.time_zones import machine_time_zone, rule_of
from edgesdk.deployment.packing import ParamsChoice, pack_application
from edgesdk.deployment.records import encode_params
from edgesdk.errors import ProgramError
from edgesdk.site.edits.entries import (
    CameraEntry,
    IndexedCamera,
    SiteSettings,
    digest_of,
    encode_entry,
)
from edgesdk.site.edits.node_lists import spares_of
from edgesdk.support.listen import is_loopback_url

MAX_PROGRAM_BYTES = 4 << 20
"""Of the zip file. A larger program is for ``edgesdk deploy``, which sends it in chunks."""


def build_entries(
    config: Config,
    pairs: Sequence[tuple[str, str]],
    administrator: Credentials,
    pack: Callable[[str, ApplicationConfig], tuple[ApplicationConfig, bytes]] | None = None,
) -> tuple[dict[str, IndexedCamera], dict[str, bytes]]:
    """Returns the shared cameras of *config*, and their entries and programs by SHA-256.

    *pairs* are the applications and their cameras. *pack* replaces :func:`portable_application`.
    Equal settings give equal digests. Raises EdgeError.
    """
    shared = {name: camera for name, camera in config.cameras.items() if camera.nodes}
    shared_pairs = [(app, name) for app, name in pairs if app in config.apps and name in shared]
    apps = {}
    programs = {}
    for app in dict.fromkeys(app for app, _ in shared_pairs):
        apps[app], programs[app] = (pack or portable_application)(app, config.apps[app])

    spares = spares_of(config)
    cameras = {}
    blobs: dict[str, bytes] = {}
    for name, camera in shared.items():
        app_names = [app for app, camera_name in shared_pairs if camera_name == name]
        entry = CameraEntry(
            camera=camera,
            apps={app: apps[app] for app in app_names},
            home_assistant=_portable_broker(config.effective_home_assistant),
            is_published=config.effective_home_assistant is not None,
            notifications=_rules_for(name, config),
            salt=hmac.digest(key_pem(administrator.key), name.encode(), "sha256"),
            stores_results=config.history is not None,
            results=None if config.history is None else config.history.results,
            general_rules=tuple(
                n for n, rule in config.notifications.items() if rule.cameras is None
            ),
            searches_all=config.searches_all,
        )
        encoded = encode_entry(entry)
        zip_files = {digest_of(programs[app]): programs[app] for app in app_names if programs[app]}
        blobs |= {digest_of(encoded): encoded, **zip_files}
        cameras[name] = IndexedCamera(
            camera.nodes, digest_of(encoded), tuple(zip_files), spares[name]
        )
    return cameras, blobs


def site_settings(config: Config, site_id: str) -> SiteSettings:
    zone = config.node.time_zone or machine_time_zone()
    return SiteSettings(site_id, zone, rule_of(zone), config.node.speed_unit)


def portable_application(name: str, app: ApplicationConfig) -> tuple[ApplicationConfig, bytes]:
    """Returns *app* for another node, and its program's zip file, which is empty for a module."""
    portable = replace(app, cameras=None, where=None)
    if not app.app.rpartition(":")[0].endswith(".py"):
        return portable, b""

    params = ParamsChoice(given=encode_params(app.params or {}))
    program = pack_application(app.app, params=params).program
    if len(program.data) > MAX_PROGRAM_BYTES:
        raise ProgramError(
            f"application {name} has {len(program.data) >> 20} MB of files, and at most "
            f"{MAX_PROGRAM_BYTES >> 20} MB travel with a camera; install it with edgesdk deploy"
        )
    return replace(portable, app=program.address), program.data


def _rules_for(camera: str, config: Config) -> dict[str, NotificationConfig]:
    rules = config.notifications.items()
    return {name: replace(rule, cameras=None) for name, rule in rules if rule.covers(camera)}


def _portable_broker(assistant: HomeAssistantConfig | None) -> HomeAssistantConfig | None:
    if assistant is None or assistant.mqtt_ca is not None or is_loopback_url(assistant.mqtt):
        return None
    return assistant
