"""Applies the options that override a node's cameras, frame rates and settings for one run."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.graph import Application


def at_rate(
    apps: Sequence[str], fps: float | None, params: Mapping[str, object] | None = None
) -> Sequence[Application[Any] | str]:
    """Returns *apps*, loaded and set to *fps* frames per second and *params* if these are given."""
    if fps is None and not params:
        return apps
    from edgesdk.runtime.loader import load_with_params

    loaded = load_with_params(apps, params or {})
    return loaded if fps is None else [app.at_rate(fps) for app in loaded]


def parse_params(options: Sequence[str] | None) -> dict[str, Any]:
    """Parses the ``--param`` options. A dotted key sets one entry of a table. Raises UsageError."""
    from edgesdk.support.toml.structs import format_value, read_document

    lines = []
    for option in options or ():
        key, equals, value = (part.strip() for part in option.partition("="))
        if not key or not equals:
            raise UsageError(
                f"--param {format_value(option)}: expected KEY=VALUE, such as score=0.6"
            )
        try:
            is_toml = len(read_document(f"value = {value}", file="--param")) == 1
        except UsageError:
            if value.startswith(("[", "{", '"', "'")):
                raise UsageError(
                    f"--param {key}: {format_value(value)} is not a TOML value; put strings in "
                    """quotes, and the option in single quotes: 'classes=["person", "car"]'"""
                ) from None
            is_toml = False
        lines.append(f"{key} = {value if is_toml else json.dumps(value, ensure_ascii=False)}")
    try:
        return read_document("\n".join(lines), file="--param")
    except UsageError as error:
        problem = str(error).partition(": ")[2]
        raise UsageError(f"--param: a key is invalid or given twice ({problem})") from None


def named_cameras(options: Sequence[str]) -> dict[str, str]:
    """Parses the ``--camera`` options into names and URIs. Raises UsageError."""
    from edgesdk.support.redaction import redact_url

    uris: dict[str, str] = {}
    for text in options:
        name, equals, uri = text.partition("=")
        if not equals or not uri or "://" in name:
            raise UsageError(
                f"--camera {redact_url(text)!r}: expected NAME=URI, such as door=rtsp://host/stream"
            )
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name):
            raise UsageError(
                f"--camera: the name {name!r} cannot be used; expected up to 64 letters of A to Z, "
                f"digits, '.', '_' and '-', beginning with a letter or digit, such as "
                f"{possible_name(name)!r}"
            )
        if name in uris:
            raise UsageError(f"--camera {name}: two cameras have this name; rename one")
        uris[name] = uri
    return uris


def possible_name(text: str) -> str:
    """Suggests a valid camera name for *text*, such as ``Haustuer-links``."""
    for letter, written in {"ä": "ae", "ö": "oe", "ü": "ue", "ß": "ss"}.items():
        text = text.replace(letter, written).replace(letter.upper(), written.capitalize())
    ascii_text = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
    return re.sub(r"[^A-Za-z0-9._]+", "-", ascii_text).strip("-._")[:64] or "camera-1"


def run_settings(
    config: Path | None = None, state: Path | None = None, web: str | None = None
) -> Config:
    """Reads the configuration file, if any, and overrides it by the command line's options."""
    import msgspec

    from edgesdk.config import Config, ListenAddress, load_config
    from edgesdk.support.listen import parse_listen

    settings = Config() if config is None else load_config(config)
    if state is not None:
        node = msgspec.structs.replace(settings.node, state=str(state))
        settings = msgspec.structs.replace(settings, node=node)
    if web is not None:
        parse_listen(web)
        listen = msgspec.structs.replace(settings.web, listen=ListenAddress(web))
        settings = msgspec.structs.replace(settings, web=listen)
    return settings
