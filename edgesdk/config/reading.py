"""Reads a configuration from TOML, and writes it."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.config.paths import join_paths
from edgesdk.config.schema import Config, Delay, Duration, ListenAddress
from edgesdk.config.validation import check_config, config_warnings, misplaced_key_hint
from edgesdk.errors import ConfigError, UsageError
from edgesdk.support.durations import DURATION_FORM, format_duration, parse_duration
from edgesdk.support.listen import parse_listen
from edgesdk.support.toml import read_text
from edgesdk.support.toml.places import locate, located
from edgesdk.support.toml.structs import read_struct

log = logging.getLogger(__package__)


def load_config(path: str | Path, *, again: bool = False, warns: bool = True) -> Config:
    """Reads the configuration file *path*; relative paths come back joined to its folder.

    again: this is a reload. An empty file is then taken for a failed or unfinished write, not for
    a request to stop everything. *warns*: log settings that are probably mistakes. Raises
    ConfigError with all errors, one per line.
    """
    file = Path(path)
    if again and file.is_fifo():
        raise ConfigError(f"{path}: a pipe cannot be reloaded; use a regular file")
    text = read_text(path, most_mib=1, expected="a configuration file")
    if again and not text.strip():
        raise ConfigError(
            f"{path} is empty; to stop all cameras and applications, write: schema = 1"
        )
    return parse_config(text, file=str(path), directory=file.parent, warns=warns)


def parse_config(
    text: str, *, file: str = "config", directory: Path | None = None, warns: bool = True
) -> Config:
    """Parses the configuration *text*; *file* is its name in messages.

    Relative paths are joined to *directory*, or left as they are where it is None. *warns* is as
    for :func:`load_config`. Raises ConfigError.
    """
    text = text.replace("\r\n", "\n")
    config = read_struct(
        text,
        Config,
        file=file,
        dec_hook=read_value,
        check=check_config,
        key_hint=misplaced_key_hint,
    )
    # Only the application knows its parameters, so they are checked when it is loaded.
    lines = locate(text) if any(app.params for app in config.apps.values()) else {}
    for name, app in config.apps.items():
        if app.params:
            params = located(app.params, file, ("apps", name, "params"), lines)
            config.apps[name] = msgspec.structs.replace(app, params=params)
    for warning in config_warnings(config) if warns else ():
        log.warning("%s: %s", file, warning)
    return config if directory is None else join_paths(config, directory)


def format_config(config: Config) -> str:
    """Returns *config* as the TOML that :func:`parse_config` reads, without default values."""
    import tomlkit

    return tomlkit.dumps({"schema": config.schema, **without_defaults(config)})


def without_defaults(value: Any) -> Any:
    """Returns a table or a value as the file would have it, without the keys at their defaults."""
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.fields(value)
        defaults = {
            field.name: field.default_factory()
            if callable(field.default_factory)
            else field.default
            for field in fields
        }
        values = msgspec.structs.asdict(value)
        return {
            name: without_defaults(item) for name, item in values.items() if item != defaults[name]
        }
    if isinstance(value, dict):
        return {name: without_defaults(item) for name, item in value.items()}
    if isinstance(value, Duration):
        return format_duration(value)
    return list(map(without_defaults, value)) if isinstance(value, tuple) else value


def read_value(kind: type[Any], value: Any) -> Any:
    """Converts a value to *kind*, as msgspec's ``dec_hook``. Raises ValueError."""
    if kind in (Duration, Delay):
        if not isinstance(value, str):
            raise ValueError(f"expected {DURATION_FORM}")
        nanoseconds = parse_duration(value)
        if nanoseconds == 0 and kind is Duration:
            raise ValueError(f"expected {DURATION_FORM}, above zero")
        return kind(nanoseconds)
    if kind is ListenAddress:
        try:
            parse_listen(str(value))
        except UsageError as error:
            raise ValueError(str(error).partition(": expected ")[2]) from None
        return ListenAddress(value)
    raise NotImplementedError(kind)
