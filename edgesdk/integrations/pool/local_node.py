"""Finds this machine's running pool node, or free ports for a new one."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress

from edgesdk.errors import EdgeError, UsageError
from edgesdk.integrations.pool.config import pool_folder, read_tables, user_tables
from edgesdk.support.snapshot import PoolDocument

_WEB_ADDRESS = "127.0.0.1:7480"
_WEB_PORTS = range(7480, 7500)
CLUSTER_PORT = 7440
_PORT_STEP = 10  # the port after a node's own is for joining
_STATUS_TIMEOUT_S = 3.0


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
    listen = f'listen = "{host}:{port + _PORT_STEP}"'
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
    return host or "0.0.0.0", int(port) if port.isdecimal() else CLUSTER_PORT  # noqa: S104


def page_address() -> str:
    """Returns the ``HOST:PORT`` of the web UI of the local ``edgesdk serve`` or ``join``."""
    with suppress(EdgeError, OSError):  # it may belong to another user, who runs it as a service
        web = read_tables(pool_folder() / "node.toml").get("web", {})
        return str(web.get("listen", _WEB_ADDRESS))
    return _WEB_ADDRESS


def free_web_address() -> str:
    """Returns the web UI's address: the default port, or the next free one."""
    if _runs_already():  # and is about to be restarted as a service
        return page_address()
    host = _WEB_ADDRESS.rpartition(":")[0]
    for port in _WEB_PORTS:
        if not _is_taken(host, port):
            return f"{host}:{port}"
    return _WEB_ADDRESS
