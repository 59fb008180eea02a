"""Sets up this machine as the server or a member of a detector pool, and queries that pool."""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.errors import DamagedBundle, EdgeError, PeerError, UsageError
from edgesdk.integrations.pool.config import check_schema, read_tables, user_tables, write_tables
from edgesdk.support.snapshot import PoolDocument
from edgesdk.support.stores import check_document

if TYPE_CHECKING:
    from edgesdk.integrations.frigate.settings import FrigateSettings
    from edgesdk.models import ModelRegistry

FRIGATE_ENDPOINT = "tcp://127.0.0.1:5555"
CONTAINER_SOCKET = "/socket/zmq_detector"
_CONTAINER_RUNTIMES = ("/run/docker.sock", "/run/podman/podman.sock")
_SOCKET_PATH_MAX = 108
HTTP_ADDRESS = "127.0.0.1:32168"
_WEB_ADDRESS = "127.0.0.1:7480"
_WEB_PORTS = range(7480, 7500)
_PORT = 7440
_STATUS_TIMEOUT_S = 3.0


def pool_folder() -> Path:
    """Returns the directory of this machine's pool credentials, and of the CA if it runs
    ``serve``.
    """
    from edgesdk.config import NodeConfig
    from edgesdk.runtime.node_spec import state_directory

    return state_directory(NodeConfig()) / "pool"


def set_up_server(
    *,
    frigate: list[str] | None = None,
    http: str = HTTP_ADDRESS,
    mqtt: str | None = None,
    mqtt_ca: Path | None = None,
    model: str | None = None,
    tiles: bool = False,
    answer_limit_ms: int | None = None,
    detector_servers: Sequence[str] = (),
    frigate_users: Sequence[int] = (),
) -> None:
    """Creates the pool's CA, unless it exists, and writes ``node.toml`` in :func:`pool_folder`.

    The arguments are the keys of ``[serve]``; *detector_servers* become devices of the node.
    Without *frigate_users*, the earlier ones stay admitted. Raises UsageError if this machine is in
    another pool.
    """
    from edgesdk.cluster.pki.authority import Authority

    folder = pool_folder()
    frigate = frigate or [FRIGATE_ENDPOINT, *_container_endpoint(folder)]
    for server in detector_servers:
        if server.replace("//localhost:", "//127.0.0.1:") in frigate:
            raise UsageError(
                f"--detector-server {server} is where the pool itself listens: give that server "
                "another port, or move the pool with --frigate"
            )

    authority = folder / "authority"
    if not authority.exists():
        if (folder / "node.bundle").exists():
            raise UsageError(
                f"this machine is in another machine's pool; run edgesdk join to continue there, "
                f"or rm -r {folder} to leave that pool"
            )
        folder.mkdir(parents=True, exist_ok=True)
        created = Authority.create(authority, socket.gethostname())
        created.add(_host_name(), out=folder / "node.bundle")

    if not frigate_users:
        frigate_users = read_tables(folder / "node.toml").get("serve", {}).get("frigate_users", ())
    serve: dict[str, Any] = {"frigate": frigate, "http": http, "authority": "authority"}
    if mqtt:
        serve["mqtt"] = mqtt
    if mqtt_ca:
        serve["mqtt_ca"] = str(mqtt_ca.absolute())
    if model:
        serve["model"] = model
    if tiles:
        serve["tiles"] = True
    if answer_limit_ms:
        serve["answer_limit"] = f"{answer_limit_ms}ms"
    if frigate_users:
        serve["frigate_users"] = list(frigate_users)

    devices = [f"zmq:{server}" for server in dict.fromkeys(detector_servers)]
    write_config(
        folder,
        **({"node": {"devices": devices}} if devices else {}),
        cluster={"bundle": "node.bundle", "listen": f"0.0.0.0:{_PORT}"},
        serve=serve,
    )


def set_up_member(token: str | None, *, restarts: bool = False) -> None:
    """Joins the pool that issued *token*, or without one the pool that was joined before, and
    writes ``node.toml`` in :func:`pool_folder`. Raises EdgeError.

    For *restarts*, see :func:`check_port`.
    """
    from edgesdk.cluster.enrolment.join import JoinToken, join_cluster

    folder = pool_folder()
    bundle = folder / "node.bundle"
    if (folder / "authority").exists():
        raise UsageError(
            "edgesdk serve was set up on this machine, so it is already part of its own pool: "
            f"run edgesdk join on another machine, or rm -r {folder} to delete the pool"
        )

    if token is not None:
        join_token = JoinToken.parse(token)
        if bundle.exists():
            raise UsageError(
                f"this machine is in a pool already; run edgesdk join without a token to continue, "
                f"or rm -r {folder} to leave it"
            )
        check_port(restarts=restarts)  # before the token is used up
        folder.mkdir(parents=True, exist_ok=True)
        seeds = join_cluster(join_token, _host_name(), bundle)
    elif not bundle.exists():
        raise UsageError(
            "this machine is in no pool yet: run edgesdk invite on the machine where edgesdk "
            "serve runs, then run the printed command here"
        )
    else:
        check_port(restarts=restarts)
        seeds = read_tables(folder / "node.toml").get("cluster", {}).get("seeds", [])

    write_config(
        folder,
        # may differ from the host name, if that was taken
        node={"name": _node_id(bundle)},
        cluster={"bundle": "node.bundle", "listen": f"0.0.0.0:{_PORT}", "seeds": seeds},
    )


def _node_id(bundle: Path) -> str:
    """Returns the name in *bundle*, also if it has expired: the running node renews it."""
    from edgesdk.cluster.pki.credentials import Credentials

    try:
        return Credentials.read(bundle).node_id
    except DamagedBundle:
        raise UsageError(
            f"{bundle} is damaged: run rm {bundle}, then the edgesdk join command that edgesdk "
            "invite prints on the machine where edgesdk serve runs"
        ) from None


def write_config(folder: Path, **tables: dict[str, Any]) -> None:
    """Writes *tables* and a free web address to ``node.toml`` in *folder*."""
    write_tables(folder / "node.toml", {"web": {"listen": _free_web_address()}, **tables})


def pool_status(address: str | None = None) -> PoolDocument:
    """Queries the web UI at *address* (``HOST:PORT``), by default that of this machine's ``edgesdk
    serve`` or ``join``. Raises UsageError."""
    import httpx
    import msgspec

    url = f"http://{address or page_address()}/pool"
    token = os.environ.get("EDGESDK_WEB_TOKEN", "").strip()
    headers = {"Authorization": f"Bearer {token}"} if token and token.isascii() else {}
    try:
        answer = httpx.get(url, headers=headers, timeout=_STATUS_TIMEOUT_S, trust_env=False)
        if answer.status_code == 401:
            raise UsageError(
                f"{url} needs the node's token: run edgesdk top as the node's user or root, or set "
                "EDGESDK_WEB_TOKEN to the content of web.token in the node's state directory"
            )
        document = msgspec.json.decode(answer.content, type=PoolDocument)
    except httpx.HTTPError:
        if address is not None:
            raise UsageError(f"no node answers at {address}; start it with edgesdk agent") from None
        raise UsageError(
            "neither edgesdk serve nor edgesdk join is running on this machine; to show an agent, "
            "use --config FILE, and for another cluster, --bundle FILE"
        ) from None
    except msgspec.DecodeError:
        raise UsageError(f"the server at {url} is not this version of edgesdk") from None
    return document


def pool_registry() -> ModelRegistry:
    """Returns the model registry of this machine's ``edgesdk serve`` or ``join``."""
    from edgesdk.models import ModelRegistry

    cache = read_tables(pool_folder() / "node.toml").get("node", {}).get("cache")
    return ModelRegistry(pool_folder() / Path(str(cache)).expanduser() if cache else None)


def converted_settings(file: Path) -> FrigateSettings:
    """Returns the settings that make the Frigate of *file* use the pool. Raises EdgeError."""
    from edgesdk.integrations.frigate.config import read_frigate_config
    from edgesdk.integrations.frigate.settings import settings_for

    return settings_for(read_frigate_config(file), pool_registry())


def add_frigate_variants(settings: FrigateSettings, files: Sequence[Path]) -> None:
    """Adds *files* as variants of the model of *settings*. Raises EdgeError."""
    from edgesdk.integrations.frigate.settings import upload_name
    from edgesdk.integrations.frigate.variants import add_variant, add_waiting_variant, is_awaited

    names = list(dict.fromkeys(upload_name(model) for model, _ in settings.models))
    if len(names) > 1:
        raise UsageError(
            f"--frigate-variant: Frigate has several models ({', '.join(names)}); name one with: "
            "edgesdk models variant MODEL FILE"
        )
    registry = pool_registry()
    add = add_waiting_variant if is_awaited(registry, names[0]) else add_variant
    for file in files:
        add(registry, names[0], file)


def switch_verdict(file: Path, settings: FrigateSettings, answer_limit_ms: int | None) -> str:
    """Tests the models of the Frigate of *file* on this machine, and returns whether it can be
    switched to *settings*, as text. Raises EdgeError."""
    from edgesdk.integrations.frigate.config import read_frigate_config
    from edgesdk.integrations.frigate.readiness import check_readiness, verdict

    backends = read_tables(pool_folder() / "node.toml").get("node", {}).get("backends", ())
    config = read_frigate_config(file)
    registry = pool_registry()
    return verdict(
        check_readiness(
            config, settings, registry, answer_limit_ms=answer_limit_ms, backends=backends
        )
    )


def served_to_frigate() -> tuple[Sequence[str], int | None]:
    """Returns the endpoints and the answer limit, in milliseconds, of the latest ``serve``."""
    from edgesdk.config import load_config

    file = pool_folder() / "node.toml"
    served = load_config(file).serve if file.exists() else None
    if served is None or not served.frigate:
        return [FRIGATE_ENDPOINT, *_container_endpoint(pool_folder())], None
    limit_ns = served.answer_limit
    return served.frigate, None if limit_ns is None else round(limit_ns / 1e6)


def checked_servers(addresses: Sequence[str]) -> list[str]:
    """Returns the ZeroMQ endpoints of detector servers; ``tcp://`` and port 5555 may be omitted.
    Raises UsageError."""
    endpoints = []
    for address in addresses:
        match = re.fullmatch(r"(?:(?:zmq:)?tcp://)?([\w.-]{1,200})(?::([0-9]{1,5}))?", address)
        if match is None or not 0 < int(match[2] or 5555) < 1 << 16:
            raise UsageError(
                f"--detector-server {address}: expected tcp://HOST:PORT, such as "
                "tcp://192.168.1.20:5555"
            )
        endpoints.append(f"tcp://{match[1]}:{match[2] or 5555}")
    return endpoints


def checked_detector(reference: str) -> str:
    """Returns *reference* in a form that resolves from any working directory.

    Raises ModelError or UsageError unless it names a detector.
    """
    card = pool_registry().resolve(reference)
    if card.task != "detect":
        raise UsageError(f"--model {reference}: its task is {card.task}; expected a detector")
    return str(card.path.resolve()) if reference.endswith((".toml", ".json")) else reference


def _container_endpoint(folder: Path) -> list[str]:
    """Returns a Unix socket endpoint in *folder* for a containerised NVR, which cannot reach the
    host's 127.0.0.1. Returns an empty list if there is no container runtime.
    """
    socket_file = f"{folder}{CONTAINER_SOCKET}"
    has_runtime = any(Path(runtime).exists() for runtime in _CONTAINER_RUNTIMES)
    return [f"ipc://{socket_file}"] if has_runtime and len(socket_file) < _SOCKET_PATH_MAX else []


def check_format(folder: Path) -> None:
    """Raises UsageError if a newer edgesdk wrote the pool's state, which every start rewrites."""
    from edgesdk.cluster.pki.authority import REGISTRY_FORMAT

    check_schema(folder / "node.toml")
    check_document(folder / "authority" / "cluster.json", REGISTRY_FORMAT)


def check_port(*, restarts: bool) -> None:
    """Raises UsageError if the cluster port is in use, unless edgesdk holds it and this command
    *restarts* the service.
    """
    host, port = _member_address()
    if not _is_taken(host, port):
        return
    if _runs_already():
        if restarts:
            return
        raise UsageError(
            "edgesdk is already running on this machine: edgesdk top shows its status, and "
            "edgesdk invite adds a node; stop the service with: sudo systemctl stop edgesdk"
        )
    file = pool_folder() / "node.toml"
    file.parent.mkdir(parents=True, exist_ok=True)
    listen = f'listen = "{host}:{port + 10}"'
    command = f"printf '[cluster]\\n{listen}\\n' >> {file}"
    if "cluster" in user_tables(file):  # TOML allows each table only once
        command = f"{listen} in [cluster] of {file}"
    raise UsageError(
        f"another program is using TCP port {port} (see sudo ss -ltnp): stop it, or use another "
        f"port: {command}"
    )


def _runs_already() -> bool:
    try:
        pool_status()
    except UsageError:
        return False
    return True


def _is_taken(host: str, port: int) -> bool:
    try:
        socket.create_server((host, port)).close()
    except OSError as error:
        return error.errno in (errno.EADDRINUSE, errno.EACCES)  # the node reports a wrong address
    return False


def _member_address() -> tuple[str, int]:
    """Returns the host and port on which peers reach the local agent."""
    listen = read_tables(pool_folder() / "node.toml").get("cluster", {}).get("listen", "")
    host, _, port = str(listen).rpartition(":")
    return host or "0.0.0.0", int(port) if port.isdecimal() else _PORT  # noqa: S104


def page_address() -> str:
    """Returns the ``HOST:PORT`` of the web UI of the local ``edgesdk serve`` or ``join``."""
    with suppress(EdgeError, OSError):  # it may belong to another user, who runs it as a service
        web = read_tables(pool_folder() / "node.toml").get("web", {})
        return str(web.get("listen", _WEB_ADDRESS))
    return _WEB_ADDRESS


def ask_for_token(authority: Path, address: str | None = None) -> str:
    """Requests a join token from the local ``edgesdk serve``. Raises EdgeError.

    *address* is the IPv4 address for the token, instead of this machine's address on the LAN.
    """
    from edgesdk.cluster.administration import local_address
    from edgesdk.cluster.enrolment.join import JoinToken, checked_token_host
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.transport.endpoint import request

    if not authority.exists():
        raise UsageError(
            "edgesdk serve is not running on this machine; run edgesdk invite where it is"
        )
    host = checked_token_host(address)
    operator = Credentials.load(authority / "operator.bundle")
    try:
        token = JoinToken.parse(str(request(operator, local_address(operator), "invite", None)))
    except PeerError as error:
        if error.cause != "not listening":
            raise
        raise UsageError("edgesdk serve is not running: start it, and it prints a token") from None
    return str(token._replace(host=host or token.host))


def join_instructions(authority: Path) -> list[str]:
    """Returns the lines that tell how to add a node, or why that is not possible now.

    Raises nothing, because a certificate or clock problem must not end ``edgesdk serve``.
    """
    try:
        token = ask_for_token(authority)
    except EdgeError as error:
        return [f"Nodes cannot join now: {error}", "Once that is resolved, run: edgesdk invite"]
    return [
        "To add a node, run this on it within 10 minutes (edgesdk invite prints a new token):",
        "",
        f"edgesdk join {token}",
    ]


def _host_name() -> str:
    from edgesdk.config import NodeConfig
    from edgesdk.runtime.node_spec import node_name

    return node_name(NodeConfig()).replace(".", "-")[:50]


def _free_web_address() -> str:
    """Returns the web UI's address: the default port, or the next free one."""
    if _runs_already():  # and is about to be restarted as a service
        return page_address()
    host = _WEB_ADDRESS.rpartition(":")[0]
    for port in _WEB_PORTS:
        if not _is_taken(host, port):
            return f"{host}:{port}"
    return _WEB_ADDRESS
