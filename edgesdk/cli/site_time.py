"""Makes a command read and print times in the site's time zone."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from edgesdk.config import Config
from edgesdk.config.time_zones import use_time_zone
from edgesdk.errors import ConfigError
from edgesdk.history.store.location import read_note
from edgesdk.node.host.settings import run_settings


def settings_in_site_time(
    config: Path | None, state: Path | None = None, web: str | None = None
) -> Config:
    """Returns :func:`run_settings`, and makes the site's zone the local time of this process."""
    settings = run_settings(config, state, web)
    use_time_zone(_noted_time_zone(settings) if config is None else _site_time_zone(settings))
    return settings


def _site_time_zone(settings: Config) -> str | None:
    """Returns the zone of the node with *settings*, which may be that of its site's editor."""
    if settings.cluster is None:
        return settings.node.time_zone

    # Reading the history needs neither the extra "cluster" nor access to the site's entries.
    with suppress(ImportError, ConfigError):
        from edgesdk.site.edits.entry_store import open_entry_store

        if (entries := open_entry_store(settings)) is not None:
            return entries.time_zone(settings)
    return settings.node.time_zone or _noted_time_zone(settings)


def _noted_time_zone(settings: Config) -> str | None:
    """Returns the zone of the last node with a history on this machine."""
    try:
        note = read_note(settings)
    except RuntimeError:  # this user has no home folder
        return None
    return None if note is None else note.time_zone
