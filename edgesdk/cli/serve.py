"""``edgesdk serve``, ``join`` and ``invite``: a detector pool of several nodes for an NVR."""

from __future__ import annotations

import json
import re
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from edgesdk.cli.agent import run_agent
from edgesdk.cli.service import REMOVE_SERVICE, check_installable, install_service
from edgesdk.errors import EdgeError, PeerError, UsageError
from edgesdk.stores import check_document, check_version

__all__ = ["invite", "join", "page_address", "serve"]

_FRIGATE = "tcp://127.0.0.1:5555"
_IN_CONTAINER = "/socket/zmq_detector"
_RUNTIMES = ("/run/docker.sock", "/run/podman/podman.sock")
_SOCKET_PATH_MAX = 108
_HTTP = "127.0.0.1:32168"
_PAGE, _PAGES = "127.0.0.1:7480", range(7480, 7500)
_PORT = 7440
_FORMAT = 1  # the schema version of the pool's node.toml
_OURS = "# edgesdk serve and join write this part anew."
_OUR_LINE = "  # written by edgesdk"
_YOURS = "# What stands below this line is yours, and stays."
_SERVICE = f"Log: journalctl -u edgesdk. To remove the service: {REMOVE_SERVICE}"

Install = Annotated[
    bool,
    typer.Option("--install", help="Install and start a systemd service that also starts at boot."),
]

serve = typer.Typer(add_completion=False, rich_markup_mode=None)
join = typer.Typer(add_completion=False, rich_markup_mode=None)
invite = typer.Typer(add_completion=False, rich_markup_mode=None)


@serve.command()
def serve_command(
    frigate: Annotated[
        list[str] | None,
        typer.Option(
            "--frigate",
            metavar="ENDPOINT",
            help="ZeroMQ endpoint for Frigate: tcp://HOST:PORT or ipc:///DIR/FILE. Repeatable. "
            f"Default: {_FRIGATE}.",
        ),
    ] = None,
    http: Annotated[
        str,
        typer.Option(
            "--http", metavar="HOST:PORT", help="Address of the CodeProject.AI-compatible HTTP API."
        ),
    ] = _HTTP,
    mqtt: Annotated[
        str | None,
        typer.Option(
            "--mqtt",
            metavar="URL",
            help="Publish the pool's status to Home Assistant: mqtt://[USER:PASSWORD@]BROKER.",
        ),
    ] = None,
    install: Install = False,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="MODEL",
            help="The detector for HTTP clients: a name, requirements or a card's path. "
            "Default: the best one that is installed, or yolox-nano.",
        ),
    ] = None,
    tiles: Annotated[
        bool,
        typer.Option(
            "--tiles", help="Split large images of HTTP clients into tiles, to find small objects."
        ),
    ] = False,
) -> None:
    """Run a detector pool for Frigate, Blue Iris, Agent DVR and other NVRs.

    Run this on the NVR host. It prints the NVR settings and a token with which another machine
    joins the pool. Requests are load-balanced across all nodes.

    \b
    Example:
      edgesdk serve
      edgesdk serve --install --mqtt mqtt://192.168.1.5
    """
    from edgesdk.cluster.pki_authority import Authority
    from edgesdk.config import load_config

    _check_format(pool_folder())
    model = None if model is None else _checked_detector(model)
    if install:
        check_installable()
    _check_port(restarts=install)
    folder = pool_folder()
    authority = folder / "authority"
    if not authority.exists():
        if (folder / "node.bundle").exists():
            raise UsageError(
                f"this machine is in another machine's pool; run edgesdk join to continue there, "
                f"or rm -r {folder} to leave that pool"
            )
        folder.mkdir(parents=True, exist_ok=True)
        made = Authority.create(authority, socket.gethostname())
        made.add(_host_name(), out=folder / "node.bundle")
    write_config(
        folder,
        cluster={"bundle": "node.bundle", "listen": f"0.0.0.0:{_PORT}"},
        serve={
            "frigate": frigate or [_FRIGATE, *_container_endpoint(folder)],
            "http": http,
            "authority": "authority",
        }
        | ({"mqtt": mqtt} if mqtt else {})
        | ({"model": model} if model else {})
        | ({"tiles": True} if tiles else {}),
    )
    served = load_config(folder / "node.toml").serve  # user settings override the generated ones
    assert served is not None
    for key, given in (("model", model), ("tiles", tiles)):
        if given and getattr(served, key) != given:
            where = f"[serve] of {folder / 'node.toml'}"
            print(f"warning: --{key} is ignored because {where} sets {key}", file=sys.stderr)

    def greet() -> None:
        token = _ask_for_token(authority)
        print(_greeting(list(served.frigate), served.http or http, token), flush=True)

    if install:
        install_service("serve", folder / "node.toml")
        greet()
        print(f"\nThe service starts at boot. {_SERVICE}")
    else:
        run_agent(folder / "node.toml", for_owners=True, started=lambda agent: greet())


def _checked_detector(reference: str) -> str:
    """Returns *reference* in a form that resolves from any working directory.

    Raises ModelError or UsageError unless it names a detector.
    """
    from edgesdk.models import ModelRegistry

    cache = _tables(pool_folder() / "node.toml").get("node", {}).get("cache")
    registry = ModelRegistry(pool_folder() / Path(str(cache)).expanduser() if cache else None)
    card = registry.resolve(reference)
    if card.task != "detect":
        raise UsageError(f"--model {reference}: its task is {card.task}; expected a detector")
    return str(card.path.resolve()) if reference.endswith((".toml", ".json")) else reference


def _greeting(endpoints: list[str], http: str, token: str) -> str:
    """Returns the set-up instructions, which must fit a 24-line terminal."""
    host, _, port = http.rpartition(":")
    everybody = ""
    if host == "0.0.0.0":  # noqa: S104
        from edgesdk.cluster.discovery import address_for_others

        host = address_for_others()
        everybody = " (open to everybody on the network)"
    where = "Frigate, in its config.yml:"
    if endpoints[:1] == [_FRIGATE] and endpoints[-1].endswith(_IN_CONTAINER):
        # A container runtime is present, so Frigate probably runs in a container.
        folder = endpoints[-1].removeprefix("ipc://").removesuffix("/zmq_detector")
        where = f"Frigate, in its config.yml, and in its container's volumes {folder}:/socket"
        endpoints = [f"ipc://{_IN_CONTAINER}"]
    entries = [
        f'  pool{number}: {{type: zmq, endpoint: "{endpoints[number % len(endpoints)]}"}}'
        for number in range(max(2, len(endpoints)))
    ]
    return "\n".join(
        [
            where,
            "",
            "detectors:",
            *entries,
            "",
            f"Blue Iris, Agent DVR and others: CodeProject.AI at {host}, port {port}{everybody}",
            "",
            "To add a node, run this on it within 10 minutes (edgesdk invite prints a new token):",
            "",
            f"edgesdk join {token}",
            "",
            f"Status: edgesdk top, or http://{page_address()}",
        ]
    )


def _container_endpoint(folder: Path) -> list[str]:
    """Returns a Unix socket endpoint in *folder* for a containerised NVR, which cannot reach the
    host's 127.0.0.1. Returns an empty list if there is no container runtime.
    """
    socket_file = f"{folder}{_IN_CONTAINER}"
    found = any(Path(runtime).exists() for runtime in _RUNTIMES)
    return [f"ipc://{socket_file}"] if found and len(socket_file) < _SOCKET_PATH_MAX else []


@join.command()
def join_command(
    token: Annotated[
        str | None,
        typer.Argument(
            help="Token printed by edgesdk serve or edgesdk invite. Required only the first time."
        ),
    ] = None,
    install: Install = False,
) -> None:
    """Add this machine to a detector pool.

    The node then processes a share of the NVR's detection requests. After the first join, run the
    command without a token.

    \b
    Example:
      edgesdk join TOKEN --install
    """
    from edgesdk.cluster.join import JoinToken, join_cluster
    from edgesdk.cluster.pki import Credentials

    _check_format(pool_folder())
    if install:
        check_installable()
    folder = pool_folder()
    bundle = folder / "node.bundle"
    if (folder / "authority").exists():
        raise UsageError(
            "edgesdk serve was set up on this machine, so it is already part of its own pool: "
            f"run edgesdk join on another machine, or rm -r {folder} to delete the pool"
        )
    if token is not None:
        wanted = JoinToken.parse(token)
        if bundle.exists():
            raise UsageError(
                f"this machine is in a pool already; run edgesdk join without a token to continue, "
                f"or rm -r {folder} to leave it"
            )
        _check_port(restarts=install)  # before the token is used up
        folder.mkdir(parents=True, exist_ok=True)
        seeds = join_cluster(wanted, _host_name(), bundle)
    elif not bundle.exists():
        raise UsageError(
            "this machine is in no pool yet: run edgesdk invite on the machine where edgesdk "
            "serve runs, then run the printed command here"
        )
    else:
        _check_port(restarts=install)
        seeds = _tables(folder / "node.toml").get("cluster", {}).get("seeds", [])
    write_config(
        folder,
        # may differ from the host name, if that was taken
        node={"name": Credentials.load(bundle).node_id},
        cluster={"bundle": "node.bundle", "listen": f"0.0.0.0:{_PORT}", "seeds": seeds},
    )
    watch = f"Status: edgesdk top, or http://{page_address()}"
    if install:
        install_service("join", folder / "node.toml")
        print(f"This node has joined and rejoins at boot. {watch}\n{_SERVICE}")
    else:
        run_agent(
            folder / "node.toml",
            for_owners=True,
            started=lambda agent: print(
                f"{agent.node.name} has joined; press Ctrl-C to stop. {watch}", flush=True
            ),
        )


@invite.command()
def invite_command() -> None:
    """Print a token that lets another machine join the pool.

    Run this on the machine where edgesdk serve is running. The token works once and expires after
    10 minutes.

    \b
    Example:
      edgesdk invite
    """
    print(f"edgesdk join {_ask_for_token(pool_folder() / 'authority')}")


def pool_folder() -> Path:
    """Returns the directory of this machine's pool credentials, and of the CA if it runs
    ``serve``.
    """
    from edgesdk.config import NodeConfig
    from edgesdk.runtime.node_spec import state_directory

    return state_directory(NodeConfig()) / "pool"


def _check_format(folder: Path) -> None:
    """Raises UsageError if a newer edgesdk wrote the pool's state, which every start rewrites."""
    from edgesdk.cluster.pki_authority import REGISTRY_FORMAT

    file = folder / "node.toml"
    # The whole file may be invalid TOML, because the user may repeat a generated table.
    for found in re.findall(r"^\s*schema\s*=\s*(\d{1,9})", "\n".join(_parts(file)), re.MULTILINE):
        check_version(file, int(found), _FORMAT)
    check_document(folder / "authority" / "cluster.json", REGISTRY_FORMAT)


def _check_port(*, restarts: bool) -> None:
    """Raises UsageError if the cluster port is in use, unless edgesdk holds it and this command
    *restarts* the service.
    """
    port = _member_port()
    if not _is_taken("0.0.0.0", port):  # noqa: S104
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
    listen = f'listen = "0.0.0.0:{port + 10}"'
    how = f"printf '[cluster]\\n{listen}\\n' >> {file}"
    if "[cluster]" in _parts(file)[1]:  # TOML allows each table only once
        how = f"{listen} in [cluster] of {file}"
    raise UsageError(
        f"another program is using TCP port {port} (see sudo ss -ltnp): stop it, or use another "
        f"port: {how}"
    )


def _runs_already() -> bool:
    from edgesdk.cli.top import look_at_pool

    try:
        look_at_pool()
    except UsageError:
        return False
    return True


def _is_taken(host: str, port: int) -> bool:
    try:
        socket.create_server((host, port)).close()
    except OSError:
        return True
    return False


def _member_port() -> int:
    """Returns the port on which peers reach the local agent."""
    listen = _tables(pool_folder() / "node.toml").get("cluster", {}).get("listen", "")
    port = str(listen).rpartition(":")[2]
    return int(port) if port.isdecimal() else _PORT


def page_address() -> str:
    """Returns the ``HOST:PORT`` of the web UI of the local ``edgesdk serve`` or ``join``."""
    with suppress(EdgeError, OSError):  # it may belong to another user, who runs it as a service
        return str(_tables(pool_folder() / "node.toml").get("web", {}).get("listen", _PAGE))
    return _PAGE


def _ask_for_token(authority: Path) -> str:
    """Requests a join token from the local ``edgesdk serve``."""
    from edgesdk.cluster.pki import Credentials
    from edgesdk.cluster.transport import request

    if not authority.exists():
        raise UsageError(
            "edgesdk serve is not running on this machine; run edgesdk invite where it is"
        )
    operator = Credentials.load(authority / "operator.bundle")
    try:
        return str(request(operator, ("127.0.0.1", _member_port()), "invite", None))
    except PeerError as error:
        if error.cause != "not listening":
            raise
        raise UsageError("edgesdk serve is not running: start it, and it prints a token") from None


def _host_name() -> str:
    from edgesdk.config import NodeConfig
    from edgesdk.runtime.node_spec import node_name

    return node_name(NodeConfig()).replace(".", "-")[:50]


def write_config(folder: Path, **tables: dict[str, Any]) -> None:
    """Writes ``node.toml``, which ``edgesdk agent --config`` also accepts.

    The user's settings below the generated part are preserved and take precedence. TOML allows each
    table only once, so generated keys are merged into the user's tables.
    """
    from edgesdk.toml.structs import read_document

    file = folder / "node.toml"
    theirs = re.sub(rf".*{_OUR_LINE}\n", "", _parts(file)[1]).strip("\n") + "\n"
    known = read_document(theirs, file=str(file))
    ours = [_OURS, f"schema = {_FORMAT}"]
    for table, entries in {"web": {"listen": _free_page()}, **tables}.items():
        # JSON's strings and lists are TOML's too.
        lines = [
            f"{key} = {json.dumps(value)}"
            for key, value in entries.items()
            if key not in known.get(table, {})
        ]
        header = re.search(rf"^\[{table}\].*\n", theirs, re.MULTILINE)
        if header is None:
            ours += [f"\n[{table}]", *lines]
        else:
            added = "".join(f"{line}{_OUR_LINE}\n" for line in lines)
            theirs = theirs[: header.end()] + added + theirs[header.end() :]
    file.touch(mode=0o600)  # it may hold the broker's password
    file.chmod(0o600)
    file.write_text("\n".join([*ours, "", _YOURS, theirs]))


def _parts(file: Path) -> tuple[str, str]:
    """Returns the generated part and the user's part of *file*."""
    ours, _, theirs = (file.read_text() if file.exists() else "").rpartition(_YOURS)
    return ours, theirs


def _tables(file: Path) -> dict[str, dict[str, Any]]:
    """Returns the merged tables of *file*; the user's part takes precedence. Raises ConfigError."""
    from edgesdk.toml.structs import read_document

    ours, theirs = _parts(file)
    found: dict[str, dict[str, Any]] = {}
    for part in (ours, "\n" * ours.count("\n") + theirs):  # keeps line numbers in errors correct
        for name, keys in read_document(part, file=str(file)).items():
            if isinstance(keys, dict):
                found[name] = found.get(name, {}) | keys
    return found


def _free_page() -> str:
    """Returns the web UI's address: the default port, or the next free one."""
    if _runs_already():  # and is about to be restarted as a service
        return page_address()
    host = _PAGE.rpartition(":")[0]
    return next((f"{host}:{port}" for port in _PAGES if not _is_taken(host, port)), _PAGE)
