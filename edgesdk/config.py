"""Reads the configuration file of a node: one TOML file, into immutable structs.

Every mistake in the file is reported at once, each with file, line, field, value and what was
expected. Relative paths in the file are relative to its folder.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from edgesdk.durations import (
    DURATION_FORM,
    SPACE_FORM,
    format_duration,
    parse_duration,
    parse_space,
)
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.listen import MEMBER_LISTEN_FORM, parse_listen, parse_member_listen
from edgesdk.toml import read_text
from edgesdk.toml.places import KeyPath
from edgesdk.toml.structs import Mistakes, nearest, read_struct

log = logging.getLogger(__name__)

_HOUR_NS = 3600 * 1_000_000_000


class Duration(int):
    """Holds nanoseconds; in the file they are a text such as ``"500ms"``."""


class ListenAddress(str):
    """Holds ``host:port`` on loopback; ``edgesdk.listen.parse_listen`` takes it apart."""


def _text(description: str, most: int = 4096, pattern: str | None = None) -> Meta:
    return Meta(min_length=1, max_length=most, pattern=pattern, description=description)


def _whole(low: int, high: int, description: str) -> Meta:
    return Meta(ge=low, le=high, description=description)


Flag = Annotated[bool, Meta(description="true or false")]
Folder = Annotated[str, _text("a folder's path")]
Name = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z",
        description="a name of letters, digits, '.', '_' and '-', 64 at most",
    ),
]
MemberAddress = Annotated[
    str,
    Meta(
        pattern=r"^[^\s:/]{1,255}:[0-9]{1,5}\Z",
        description='HOST:PORT, such as "0.0.0.0:7440"; nodes talk over IPv4 only',
    ),
]
DeviceAddress = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9_-]{1,64}:[^\s]{1,255}\Z",
        description='BACKEND:ADDRESS, such as "zmq:tcp://mac.local:5555"',
    ),
]
FrigateAddress = Annotated[
    str,
    _text(
        '"tcp://127.0.0.1:5555" or "ipc:///folder/file"',
        128,
        r"^(tcp://[^\s/]+:[0-9]{1,5}|ipc:///\S+)\Z",
    ),
]
_BACKENDS = 'a list of backends\' names, such as ["openvino"]'
_DEVICES = 'a list of devices that no search finds, such as "zmq:tcp://mac.local:5555"'
_FRAMES = 'how far its frames may go: "node", "site" or "cluster"'


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[node]``: the machine. None and empty mean the defaults in docs/contract.md.

    *programs*: operators of its cluster may bring programs, which run here.
    """

    name: Name | None = None
    threads: Annotated[int, _whole(1, 1024, "a whole number of threads, 1 to 1024")] | None = None
    backends: Annotated[
        tuple[Annotated[str, _text("a backend's name", 64)], ...], Meta(description=_BACKENDS)
    ] = ()
    devices: Annotated[tuple[DeviceAddress, ...], Meta(description=_DEVICES)] = ()
    decode: (
        Annotated[Literal["auto", "software"], Meta(description='"auto" or "software"')] | None
    ) = None
    state: Folder | None = None
    cache: Folder | None = None
    programs: Flag = False


class WebConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[web]``: where metrics, health and previews are served, if anywhere.

    *require_token*: every client needs the token in ``web.token`` of the state directory, on every
    route.
    """

    listen: ListenAddress | None = None
    require_token: Flag = False


class OutboxConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[outbox]``: how much a sink keeps while its receiver is away."""

    records: Annotated[int, _whole(1, 10**9, "a whole number of records, 1 or more")] = 100_000
    megabytes: Annotated[int, _whole(1, 10**6, "a whole number of megabytes, 1 or more")] = 64


class ResultsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[results]``: every result is appended to *out*, as ``run --out`` does."""

    out: Annotated[str, _text("a file's path")] | None = None


class CameraConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[cameras.NAME]``; *uri* may contain credentials: show it through ``redact``
    only. *keep*: how long its video, and what models made of it, stay in ``[history]``. *place*:
    where it is, for ``where`` of applications."""

    uri: Annotated[str, _text('a source, such as "rtsp://host/stream" or "video.mp4"', 8192)]
    queue: Annotated[
        int, _whole(1, 1024, "a whole number of frames, 1 (only the latest) to 1024")
    ] = 1
    slots: Annotated[int, _whole(2, 256, "a whole number of ring slots, 2 to 256")] = 4
    frames: Annotated[Literal["node", "site", "cluster"], Meta(description=_FRAMES)] = "cluster"
    keep: Duration | None = None
    place: Annotated[str, msgspec.Meta(max_length=200, description="a place's name")] = ""


class HistoryConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[history]``: where recordings and results are stored. Without it nothing is.

    *path*: a folder. *results*: the retention period of results, a year by default; that of video
    and model outputs is ``[cameras.NAME] keep``. *free*: a percentage or a size; while less of the
    disk is free, this node's oldest video is deleted.
    """

    path: Folder
    results: Duration | None = None
    free: Annotated[str, _text(SPACE_FORM, 100)] = "5%"


class ApplicationConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[apps.NAME]``; what is None is as the application itself says.

    *fps*: how many frames a second it looks at, see :meth:`edgesdk.graph.Application.at_rate`.
    *where*: instead of *cameras*, a SELECT that names them, asked by the agent every 30 s.
    """

    app: Annotated[
        str,
        Meta(
            pattern=r"^[^:]+:[A-Za-z_][A-Za-z0-9_.]*\Z",
            max_length=4096,
            description='"FILE.py:NAME" or "package.module:NAME"',
        ),
    ]
    cameras: Annotated[
        tuple[Name, ...] | None, Meta(description='a list of cameras\' names, such as ["door"]')
    ] = None
    where: Annotated[str, msgspec.Meta(max_length=10_000, description="a SELECT")] | None = None
    deadline: Duration | None = None
    weight: (
        Annotated[float, Meta(gt=0, le=1_000_000, description="a number above 0, such as 1.0")]
        | None
    ) = None
    exact: Flag | None = None
    fps: (
        Annotated[float, Meta(gt=0, le=1000, description="frames a second, above 0, to 1000")]
        | None
    ) = None
    accuracy: (
        Annotated[float, Meta(gt=0, le=1, description="a share above 0, such as 0.8")] | None
    ) = None


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[cluster]``: how this node takes part in one. *listen*: one TCP port for all.

    *data* is deprecated and ignored: frame groups use the port of *listen*.
    """

    bundle: Annotated[str, _text("a node bundle's path")]
    listen: MemberAddress = "0.0.0.0:7440"  # certificates guard it
    data: MemberAddress | None = None
    seeds: tuple[MemberAddress, ...] = ()
    site: Annotated[
        str, Meta(max_length=64, description="a site's name, 64 characters at most")
    ] = ""
    discovery: Flag = True


class ServeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[serve]``: other programs that this node detects for.

    *frigate*: ZeroMQ endpoints for Frigate. *http*: where clients of CodeProject.AI connect, who
    get the model *model*. *mqtt*: the broker of Home Assistant. *authority*: the folder of the
    cluster's authority, where this node may invite others. *tiles*: HTTP requests with large
    images are split into tiles.
    """

    frigate: tuple[FrigateAddress, ...] = ()
    http: MemberAddress | None = None
    model: Annotated[str, _text("a model's name", 256)] = "detect, has class person"
    mqtt: Annotated[str, _text('"mqtt://HOST[:PORT]"', 1024)] | None = None
    authority: Folder | None = None
    tiles: Flag = False


class EmulatedModel(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[emulated.models.NAME]``: b items take base * (overlap + (1 - overlap) * b)."""

    base: Duration
    overlap: Annotated[float, Meta(ge=0, lt=1, description="a number in [0, 1)")] = 0.0
    load: Duration | None = None


class EmulatedConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Describes ``[emulated]``: an emulated accelerator, for hardware that is missing.

    Results are real, padded to the stated service time. *residents*: how many models it holds.
    """

    name: Name
    residents: Annotated[int, _whole(1, 64, "a whole number of models, 1 to 64")] = 8
    models: dict[str, EmulatedModel] = {}


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the whole file; an empty one is valid and means the defaults."""

    schema: Annotated[Literal[1], Meta(description="1, the version this edgesdk reads")] = 1
    node: NodeConfig = NodeConfig()
    web: WebConfig = WebConfig()
    outbox: OutboxConfig = OutboxConfig()
    results: ResultsConfig = ResultsConfig()
    cameras: dict[Name, CameraConfig] = {}
    apps: dict[Name, ApplicationConfig] = {}
    cluster: ClusterConfig | None = None
    serve: ServeConfig | None = None
    history: HistoryConfig | None = None
    emulated: EmulatedConfig | None = None


def load_config(path: str | Path, *, again: bool = False) -> Config:
    """Reads the configuration file *path*; relative paths come back joined to its folder.

    again: something runs by this file: a blank one is a write that failed or has not ended, and
    does not mean that all shall end. Raises ConfigError with every mistake, one a line.
    """
    file = Path(path)
    if again and file.is_fifo():
        raise ConfigError(f"{path}: a pipe cannot be read again: expected a file")
    text = read_text(path, most_mib=1, expected="a configuration file")
    if again and not text.strip():
        raise ConfigError(
            f"{path} is empty; to end all cameras and applications, write: schema = 1"
        )
    return parse_config(text, file=str(path), directory=file.parent)


def parse_config(text: str, *, file: str = "config", directory: Path | None = None) -> Config:
    """Parses the configuration *text*; *file* is its name in messages.

    Relative paths are joined to *directory*, or left as they are where it is None. Raises
    ConfigError.
    """
    config = read_struct(
        text.replace("\r\n", "\n"), Config, file=file, dec_hook=read_value, check=_check
    )
    for warning in _warnings(config):
        log.warning("%s: %s", file, warning)
    return config if directory is None else join_paths(config, directory)


def _warnings(config: Config) -> Iterator[str]:
    """Yields settings that are valid, and probably not what their author meant."""
    if config.cluster is not None and config.cluster.data is not None:
        yield (
            "[cluster] data is deprecated and ignored, and can be left out: "
            "frame groups use the port of [cluster] listen"
        )
    periods = {f"cameras.{name}.keep": camera.keep for name, camera in config.cameras.items()}
    if config.history is not None:
        periods["history.results"] = config.history.results
    for key, period in periods.items():
        if period is not None and config.history is None:
            yield f"{key} has no effect without a [history] table: nothing is recorded"
        elif period is not None and period < _HOUR_NS:
            yield (
                f"{key} is {format_duration(period)}, a retention period of under an hour: "
                '"m" means minutes, not months; for six months write "183d"'
            )


def read_value(kind: type[Any], value: Any) -> Any:
    """Converts a value to *kind*, as msgspec's ``dec_hook``. Raises ValueError."""
    if kind is Duration:
        if not isinstance(value, str):
            raise ValueError(f"expected {DURATION_FORM}")
        nanoseconds = parse_duration(value)
        if nanoseconds == 0:
            raise ValueError(f"expected {DURATION_FORM}, above zero")
        return Duration(nanoseconds)
    if kind is ListenAddress:
        try:
            parse_listen(str(value))
        except UsageError as error:
            raise ValueError(str(error).partition(": expected ")[2]) from None
        return ListenAddress(value)
    raise NotImplementedError(kind)


def _check(config: Config, mistakes: Mistakes) -> None:
    cluster = config.cluster
    for i, address in enumerate((cluster.listen, *cluster.seeds) if cluster else ()):
        path: KeyPath = ("cluster", "seeds", i - 1) if i else ("cluster", "listen")
        if not 0 < int(address.rpartition(":")[2]) < 65536:
            mistakes.add_value(path, address, "a port of 1 to 65535")
        elif not i:
            try:
                parse_member_listen(address)
            except UsageError:
                mistakes.add_value(path, address, MEMBER_LISTEN_FORM)
    if config.history is not None:
        try:
            parse_space(config.history.free)
        except ValueError:
            mistakes.add_value(("history", "free"), config.history.free, SPACE_FORM)
    for name, camera in config.cameras.items():
        if wrong := _wrong_source(camera.uri):
            mistakes.add(("cameras", name, "uri"), f"cameras.{name}.uri: {wrong}")
    for name, app in config.apps.items():
        for index, wanted in enumerate(app.cameras or ()):
            path = ("apps", name, "cameras", index)
            if wanted not in config.cameras:
                known = nearest(wanted, config.cameras)
                mistakes.add_value(path, wanted, f"the name of a [cameras.NAME] table; {known}")
            elif wanted in (app.cameras or ())[:index]:
                mistakes.add_value(path, wanted, "each camera once")
    for index, backend in enumerate(config.node.backends):
        if backend in config.node.backends[:index]:
            mistakes.add_value(("node", "backends", index), backend, "each backend once")


def _wrong_source(uri: str) -> str:
    from edgesdk.capture import parse_source

    try:
        parse_source(uri)
    except EdgeError as error:
        return str(error)
    return ""


def join_paths(config: Config, directory: Path) -> Config:
    """Returns *config* with its relative paths joined to *directory*."""

    def joined(table: Any, *fields: str) -> Any:
        paths = {name: getattr(table, name) for name in fields if table is not None}
        made = {n: str(directory / Path(p).expanduser()) for n, p in paths.items() if p is not None}
        return msgspec.structs.replace(table, **made) if made else table

    replace = msgspec.structs.replace
    cameras = config.cameras.items()
    apps = config.apps.items()
    return replace(
        config,
        node=joined(config.node, "state", "cache"),
        results=joined(config.results, "out"),
        cameras={n: replace(c, uri=_joined_source(c.uri, directory)) for n, c in cameras},
        apps={n: replace(a, app=_joined_application(a.app, directory)) for n, a in apps},
        cluster=joined(config.cluster, "bundle"),
        serve=joined(config.serve, "authority"),
        history=joined(config.history, "path"),
    )


def _joined_source(uri: str, directory: Path) -> str:
    if uri.startswith("file:"):
        path = uri.removeprefix("file:")
        return uri if path.startswith("/") else f"file:{directory / path}"
    if re.match(r"[A-Za-z][A-Za-z0-9+.-]*:", uri) or uri.startswith(("/", "~")):
        return uri
    return str(directory / uri)


def _joined_application(app: str, directory: Path) -> str:
    place, _, name = app.rpartition(":")
    return f"{directory / place}:{name}" if place.endswith(".py") else app
