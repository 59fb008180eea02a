"""Reads and writes the ``node.toml`` of a detector pool: a generated part, then the user's part."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_document, check_version
from edgesdk.support.toml import TOMLDecodeError, loads, read_text
from edgesdk.support.toml.structs import read_document

if TYPE_CHECKING:
    from edgesdk.models import ModelRegistry

_FORMAT = 1  # the schema version of the pool's node.toml
_GENERATED_HEADER = "# edgesdk serve and join overwrite this part."
_OUR_LINE = "# written by edgesdk"
MARKER = "# Add your own settings below this line; edgesdk keeps them."
"""The line between the two parts. Existing files are split at it, so its wording is a format."""
_MARKER_OF_9540F5F = "# What stands below this line is yours, and stays."


def _parts(file: Path) -> tuple[str, str]:
    """Returns the generated part and the user's part of *file*. Raises ConfigError."""
    text = read_text(file, most_mib=1, expected="a configuration file") if file.exists() else ""
    generated_part, _, user_part = text.replace(_MARKER_OF_9540F5F, MARKER).rpartition(MARKER)
    return generated_part, user_part


def user_tables(file: Path) -> dict[str, Any]:
    """Returns the user's part of *file*, parsed. Raises ConfigError."""
    generated_part, user_part = _parts(file)
    # The empty lines keep the line numbers in errors correct.
    return dict(read_document("\n" * generated_part.count("\n") + user_part, file=str(file)))


def read_tables(file: Path) -> dict[str, dict[str, Any]]:
    """Returns the merged tables of *file*; the user's part takes precedence. Raises ConfigError."""
    tables: dict[str, dict[str, Any]] = {}
    for part in (read_document(_parts(file)[0], file=str(file)), user_tables(file)):
        for name, keys in part.items():
            if isinstance(keys, dict):
                tables[name] = tables.get(name, {}) | keys
    return tables


def check_schema(file: Path) -> None:
    """Raises UsageError if a newer edgesdk wrote *file*."""
    # Each part on its own: the user may repeat a generated table, which is invalid in one document.
    for part in _parts(file):
        with suppress(TOMLDecodeError):  # reported when the tables are read
            if isinstance(version := loads(part).get("schema"), int):
                check_version(file, version, _FORMAT)


def write_tables(file: Path, tables: Mapping[str, Mapping[str, Any]]) -> None:
    """Replaces the generated settings of *file*, which ``edgesdk agent --config`` also accepts.

    The user's settings and comments are preserved, and take precedence. TOML allows each table only
    once, so generated keys are merged into the user's tables, with a marker. Raises ConfigError.
    """
    import tomlkit

    user_tables(file)  # reports syntax errors with their lines
    user_part: Any = tomlkit.parse(_parts(file)[1].strip("\n") + "\n")
    for table in (item for item in user_part.values() if isinstance(item, tomlkit.items.Table)):
        for marked, item in list(table.value.body):
            if marked is not None and item.trivia.comment == _OUR_LINE:
                del table[marked]

    user_part = tomlkit.parse(tomlkit.dumps(user_part))  # drops the placeholders of deleted keys
    generated_part = tomlkit.parse(f"{_GENERATED_HEADER}\n")
    generated_part["schema"] = _FORMAT
    for name, entries in tables.items():
        if name not in user_part:
            generated_part[name] = entries
        elif isinstance(user_part[name], tomlkit.items.Table):
            _add_marked(user_part[name], entries)

    text = f"{tomlkit.dumps(generated_part)}\n{MARKER}\n{tomlkit.dumps(user_part)}"
    if file.exists() and file.read_bytes() == text.encode() and not file.stat().st_mode & 0o077:
        return  # a full disk must not prevent a restart
    # Only its owner may read it: it may hold the broker's password.
    write_atomically(file.resolve(), text.encode(), mode=0o600)


def _add_marked(table: Any, entries: Mapping[str, Any]) -> None:
    """Adds the *entries* that the user's *table* lacks, above the comments at its end, which
    usually describe the next table."""
    import tomlkit

    body = table.value.body
    trailing = []
    while body and body[-1][0] is None:
        trailing.append(body.pop())
    for key, value in entries.items():
        if key not in table:
            table[key] = tomlkit.item(value).comment(_OUR_LINE)
    body += reversed(trailing)


def pool_folder() -> Path:
    """Returns the directory of this machine's pool credentials, and of the CA if it runs
    ``serve``.
    """
    from edgesdk.config import NodeConfig, state_directory

    return state_directory(NodeConfig()) / "pool"


def pool_registry() -> ModelRegistry:
    """Returns the model registry of this machine's ``edgesdk serve`` or ``join``."""
    from edgesdk.models import ModelRegistry

    cache = read_tables(pool_folder() / "node.toml").get("node", {}).get("cache")
    return ModelRegistry(pool_folder() / Path(str(cache)).expanduser() if cache else None)


def check_format(folder: Path) -> None:
    """Raises UsageError if a newer edgesdk wrote the pool's state, which every start rewrites."""
    from edgesdk.cluster.pki.authority import REGISTRY_FORMAT

    check_schema(folder / "node.toml")
    check_document(folder / "authority" / "cluster.json", REGISTRY_FORMAT)
