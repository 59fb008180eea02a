"""Lists and downloads the catalogue's sample files, such as videos."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from edgesdk.errors import ModelError, ModelNotFound, NetworkUnavailable
from edgesdk.models.card import CATALOGUE
from edgesdk.models.card_schema import PackageSource, Sha256
from edgesdk.models.download import Download, fetch
from edgesdk.models.remote import FALLBACK_TIMEOUT_S, Progress
from edgesdk.support import toml


class Asset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Describes a sample file, such as a video. Its *url* is tried before its package."""

    name: str
    description: str
    licence: str
    sha256: Sha256
    source: PackageSource
    url: str = ""


def assets() -> dict[str, Asset]:
    """Returns the assets by name."""
    document = toml.loads((CATALOGUE / "assets.toml").read_text(encoding="utf-8"))
    return {a.name: a for a in msgspec.convert(document["assets"], list[Asset])}


def fetch_asset(name: str, cache: Path, progress: Progress | None) -> Path:
    """Returns the path of an asset in *cache*, fetching it if necessary. Raises ModelNotFound."""
    available = assets()
    if name not in available:
        raise ModelNotFound(f"there is no asset {name!r}; available: {', '.join(available)}")
    target = cache / "assets" / name
    asset = available[name]
    staging = cache / "packages"
    if asset.url:
        with suppress(ModelError, NetworkUnavailable):
            direct = Download(target, asset.sha256, asset.url)
            fetch([direct], staging, progress, timeout_s=FALLBACK_TIMEOUT_S)
    fetch([Download(target, asset.sha256, asset.source)], staging, progress)
    return target
