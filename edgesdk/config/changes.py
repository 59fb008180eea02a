"""Names the keys that a reload has applied, and those that need a restart. Pure."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from edgesdk.config.reload_effects import KeyNames, OnReload, changed_keys
from edgesdk.config.schema import Config

# Programs look for these names in a reload's result, so they stand for all of their keys.
_RESTARTED_TABLES = ("outbox", "cluster", "serve", "history", "emulated")
_APPLIED_TABLES = ("home_assistant",)


def restart_needed(first: Config, now: Config) -> list[str]:
    """Lists the keys of *now* that have no effect on a node that was started with *first*."""
    names = []
    for path, effect in _differences(first, now).items():
        if effect is OnReload.NEEDS_RESTART:
            names.append(_name_of(path, _RESTARTED_TABLES))

    if "history" in names:  # the periods of another folder are not applied to this one
        periods = {name: camera.keep for name, camera in first.cameras.items()}
        for name, camera in now.cameras.items():
            if camera.keep != periods.get(name):
                names.append(f"cameras.{name}.keep")
    return list(dict.fromkeys(names))


def settings_changed(first: Config, before: Config, after: Config) -> list[str]:
    """Lists the keys that a reload from *before* to *after* applies, on a node that was started
    with *first*."""
    waiting = restart_needed(first, after)
    names = []
    for path, effect in _differences(before, after).items():
        name = _name_of(path, _APPLIED_TABLES)
        is_waiting = name in waiting or path[0] in waiting
        if effect is not OnReload.NEEDS_RESTART and not is_waiting:
            names.append(name)
    return list(dict.fromkeys(names))


def _name_of(path: KeyNames, whole_tables: KeyNames) -> str:
    return path[0] if path[0] in whole_tables else ".".join(path)


def _differences(before: Config, after: Config) -> dict[KeyNames, OnReload]:
    return changed_keys(_as_applied(before), _as_applied(after))


def _as_applied(config: Config) -> Config:
    """Returns *config* in one form for each meaning: the broker is under ``[home_assistant]``, and
    ``[serve]`` exists only if it starts a pool."""
    serve = config.serve
    if serve is not None:
        starts_pool = not (serve.is_only_mqtt and config.cameras)
        serve = replace(serve, mqtt=None, mqtt_ca=None) if starts_pool else None

    history = config.history
    if history is not None:
        history = replace(history, path=str(Path(history.path)))
    assistant = config.effective_home_assistant
    return replace(config, serve=serve, history=history, home_assistant=assistant)
