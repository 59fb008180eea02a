"""Sets up this machine as the server or a member of a detector pool."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from edgesdk.errors import DamagedBundle, UsageError
from edgesdk.integrations.pool.config import pool_folder, pool_registry, read_tables, write_tables
from edgesdk.integrations.pool.frigate_switch import FRIGATE_ENDPOINT, container_endpoint
from edgesdk.integrations.pool.local_node import CLUSTER_PORT, check_port, free_web_address

HTTP_ADDRESS = "127.0.0.1:32168"
_DETECTOR_PORT = 5555
_MAX_HOST_NAME = 50  # leaves room in a node's name for the number that makes it unique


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
    frigate = frigate or [FRIGATE_ENDPOINT, *container_endpoint(folder)]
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
        cluster={"bundle": "node.bundle", "listen": f"0.0.0.0:{CLUSTER_PORT}"},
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
        cluster={"bundle": "node.bundle", "listen": f"0.0.0.0:{CLUSTER_PORT}", "seeds": seeds},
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
    write_tables(folder / "node.toml", {"web": {"listen": free_web_address()}, **tables})


def checked_servers(addresses: Sequence[str]) -> list[str]:
    """Returns the ZeroMQ endpoints of detector servers; ``tcp://`` and port 5555 may be omitted.
    Raises UsageError."""
    endpoints = []
    for address in addresses:
        match = re.fullmatch(r"(?:(?:zmq:)?tcp://)?([\w.-]{1,200})(?::([0-9]{1,5}))?", address)
        if match is None or not 0 < int(match[2] or _DETECTOR_PORT) < 1 << 16:
            raise UsageError(
                f"--detector-server {address}: expected tcp://HOST:PORT, such as "
                "tcp://192.168.1.20:5555"
            )
        endpoints.append(f"tcp://{match[1]}:{match[2] or _DETECTOR_PORT}")
    return endpoints


def checked_detector(reference: str) -> str:
    """Returns *reference* in a form that resolves from any working directory.

    Raises ModelError or UsageError unless it names a detector.
    """
    card = pool_registry().resolve(reference)
    if card.task != "detect":
        raise UsageError(f"--model {reference}: its task is {card.task}; expected a detector")
    return str(card.path.resolve()) if reference.endswith((".toml", ".json")) else reference


def _host_name() -> str:
    from edgesdk.config import NodeConfig
    from edgesdk.runtime.node_spec import node_name

    return node_name(NodeConfig()).replace(".", "-")[:_MAX_HOST_NAME]
