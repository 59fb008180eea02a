"""``edgesdk cluster``: creates a cluster, adds and removes nodes, and shows their status."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from edgesdk.cli.display import answer
from edgesdk.cli.options import Bundle, ConfigFile, Json, Peers, duration_option
from edgesdk.cluster.administration import (
    InitDocument,
    PushRow,
    RemovedDocument,
    ask_own_node,
    issued_document,
    own_address,
    push_revocations,
    remove_member,
    status_collector,
)
from edgesdk.errors import ClusterError, UsageError
from edgesdk.support.records import print_line

if TYPE_CHECKING:
    from edgesdk.cluster.pki.authority import Authority, IssuedBundle
    from edgesdk.cluster.pki.credentials import Role
    from edgesdk.cluster.status import ClusterStatus


app = typer.Typer(
    help="Create a cluster, add and remove nodes, and show their status.\n\n\b\nExample:\n  "
    "edgesdk cluster init site\n  edgesdk cluster add gate --dir site",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)

Name = Annotated[
    str,
    typer.Argument(metavar="NAME", help="The node's name: letters, digits, '.', '_' and '-'."),
]
Folder = Annotated[
    Path | None,
    typer.Option(
        "--dir",
        metavar="DIR",
        help="Directory created by cluster init. Default: $EDGESDK_CLUSTER, the current "
        "directory if it has a cluster, or this machine's detector pool.",
    ),
]
Days = Annotated[
    int,
    duration_option(
        unit="d",
        integer=True,
        help="Validity of the certificate, in days or as a duration such as 2y. Without it, a "
        "client's is valid until revoked.",
    ),
]
Out = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="Bundle file to write. Default: NAME.bundle in the cluster directory."
    ),
]
Nodes = Annotated[
    list[str] | None,
    typer.Option(
        "--node",
        metavar="HOST:PORT",
        help="Also send the revocation list to this node. Repeatable.",
    ),
]
Offline = Annotated[
    bool, typer.Option("--offline", help="Do not send the revocation list to any node now.")
]


@app.command()
def init(
    directory: Annotated[
        Path | None,
        typer.Argument(
            metavar="DIRECTORY", help="New directory for the certificate authority (CA)."
        ),
    ] = None,
    name: Annotated[
        str,
        typer.Option("--name", metavar="NAME", help="Cluster name. Default: the directory's name."),
    ] = "",
    as_json: Json = False,
    config: ConfigFile = None,
) -> None:
    """Create a cluster's CA and the administrator's bundle.

    Nodes authenticate each other with mutual TLS. The CA's private key stays in DIRECTORY. With
    --config instead, that node becomes the first member, and keeps the key in its state folder.

    \b
    Example:
      edgesdk cluster init site
    """
    from edgesdk.cluster.pki.authority import Authority

    if directory is not None and config is None:
        authority = Authority.create(directory, name)
    elif directory is None and config is not None and not name:
        from edgesdk.site.edits.setup import authority_of, create_cluster

        authority = Authority(authority_of(create_cluster(config), config))
    else:
        raise UsageError("expected either DIRECTORY, with or without --name, or --config FILE")
    registry = authority.registry
    document = InitDocument(
        directory=str(authority.folder),
        name=registry.name,
        fingerprint=registry.fingerprint,
        operator_bundle=str(authority.operator_bundle),
    )
    answer(
        document,
        as_json,
        f"cluster {registry.name} in {authority.folder}, fingerprint {registry.fingerprint}",
        f"keep {authority.folder}/ca.key secret: anyone who has it can add nodes",
        f"next: edgesdk cluster add NAME --dir {authority.folder}",
    )


@app.command()
def add(
    context: typer.Context,
    name: Name,
    operator: Annotated[
        bool,
        typer.Option("--operator", help="Issue a bundle for an administrator instead of a node."),
    ] = False,
    days: Days = 365,
    out: Out = None,
    directory: Folder = None,
    as_json: Json = False,
    client: Annotated[
        bool,
        typer.Option(
            "--client", help="Issue a bundle for camera firmware, which can only send its frames."
        ),
    ] = False,
    config: ConfigFile = None,
) -> None:
    """Add a node or a client and write its bundle.

    The bundle is one file with the node's key and certificate. Copy it to the node.

    \b
    Example:
      edgesdk cluster add gate --dir site
      edgesdk cluster add door --client --dir site
    """
    if operator and client:
        raise UsageError("--operator and --client exclude each other; choose one")
    role: Role = "node"
    if operator:
        role = "operator"
    elif client:
        role = "client"
    issued = _open(directory, config).add(name, role=role, days=_if_given(context, days), out=out)
    answer(issued_document("cluster add", issued), as_json, *issued_lines(issued))


@app.command()
def rotate(
    context: typer.Context,
    name: Name,
    days: Days = 365,
    out: Out = None,
    revoke: Annotated[
        bool,
        typer.Option(
            "--revoke", help="Revoke the old certificate now, for example after a key compromise."
        ),
    ] = False,
    node: Nodes = None,
    offline: Offline = False,
    directory: Folder = None,
    as_json: Json = False,
    config: ConfigFile = None,
) -> None:
    """Issue a new key and certificate for a node.

    The new bundle is written to a new file. Without --revoke, the old certificate remains valid
    until it expires. Copy the new bundle over the node's; it is used without a restart.

    \b
    Example:
      edgesdk cluster rotate gate --dir site
    """
    authority = _open(directory, config)
    addresses = [*_addresses(node), *own_node(config)]
    issued = authority.rotate(name, days=_if_given(context, days), out=out, revoke=revoke)
    push_results = push_revocations(authority, addresses, offline=offline) if revoke else []
    lines = [
        *issued_lines(issued),
        *(_describe_push(push_results, offline=offline) if revoke else ()),
    ]
    answer(issued_document("cluster rotate", issued, push_results, revoked=revoke), as_json, *lines)


@app.command()
def remove(
    name: Name,
    node: Nodes = None,
    offline: Offline = False,
    directory: Folder = None,
    as_json: Json = False,
    config: ConfigFile = None,
) -> None:
    """Remove a node or a client and revoke its certificate.

    Reachable nodes receive the revocation list at once and forward it to the others. With --config,
    the name is also taken out of the nodes of that file's cameras.

    \b
    Example:
      edgesdk cluster remove gate --dir site
      edgesdk cluster remove attic --config node.toml
    """
    authority = _open(directory, config)
    addresses = [*_addresses(node), *own_node(config)]
    entry = remove_member(authority, name)
    push_results = push_revocations(authority, addresses, offline=offline)
    assert entry.removed is not None
    revocations = authority.registry.list_number
    document = RemovedDocument(
        node=name,
        number=entry.number,
        removed=entry.removed,
        revocations=revocations,
        told=push_results,
    )
    message = f"{name} (number {entry.number}) is removed (revocation list {revocations})"
    lines = list(_describe_push(push_results, offline=offline))
    if config is not None:
        from edgesdk.site.edits.setup import reload_agent, unlist_nodes

        cameras = unlist_nodes(config, [name])
        if cameras or entry.role == "node":  # it may have been only a spare
            reload_agent(config)
        if cameras:
            lines.append(f"It is no longer listed for {', '.join(cameras)}.")
    if entry.role == "node":
        lines.append("It still has the passwords of any cameras that it shared; change them.")
    answer(document, as_json, message, *lines)


def _if_given(context: typer.Context, days: int) -> int | None:
    """Returns *days* if the user has set it: the default depends on the role."""
    source = context.get_parameter_source("days")
    return None if source is None or source.name == "DEFAULT" else days


@app.command()
def take_over(
    config: Annotated[
        Path, typer.Option("--config", metavar="FILE", help="Node configuration file (TOML).")
    ],
    is_partial: Annotated[
        bool, typer.Option("--partial", help="Leave out the cameras that do not list this node.")
    ] = False,
) -> None:
    """Copy the shared cameras into this node's file, and edit them here from now on.

    Run it when the first machine is gone, or was restored from a backup. Without the old
    authority it creates a new cluster, which the remaining nodes must join. Places and their
    alarms are not copied.

    \b
    Example:
      edgesdk cluster take-over --config node.toml
    """
    from edgesdk.cli.site import take_over_site

    take_over_site(config, is_partial=is_partial)


def _open(directory: Path | None, config: Path | None) -> Authority:
    from edgesdk.cluster.pki.authority import Authority, default_folder

    if directory is not None and config is not None:
        raise UsageError("--dir and --config exclude each other; choose one")
    if config is not None:
        directory = _authority_folder(config)
    return Authority(default_folder() if directory is None else directory)


def _authority_folder(config: Path) -> Path:
    from edgesdk.config import load_config
    from edgesdk.site.edits.setup import authority_of

    return authority_of(load_config(config, warns=False), config)


def administrator_bundle(bundle: Path | None, config: Path | None) -> Path | None:
    """Returns *bundle*, or else the one in the authority of *config*. Raises EdgeError."""
    if bundle is None and config is not None:
        return _authority_folder(config) / "operator.bundle"
    return bundle


def own_node(config: Path | None) -> list[tuple[str, int]]:
    """Returns the address of the node of *config*, if that is in a cluster. Raises ConfigError."""
    from edgesdk.config import load_config

    cluster = None if config is None else load_config(config, warns=False).cluster
    return [] if cluster is None else [own_address(cluster.listen)]


def _collect(bundle: Path | None, peers: list[str] | None, config: Path | None) -> ClusterStatus:
    """Returns the status of all nodes; without the authority, that of the node of *config*."""
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.status import StatusCollector
    from edgesdk.config import load_config

    settings = None if bundle or config is None else load_config(config, warns=False)
    if settings is None or settings.cluster is None or settings.effective_authority is not None:
        return status_collector(
            administrator_bundle(bundle, config), peers, own_node(config)
        ).collect_with_summary()

    cluster = settings.cluster
    address = own_address(cluster.listen)

    def send(target: tuple[str, int], verb: str, body: object, timeout_s: float) -> object:
        if target != address:
            raise ClusterError("only the machine with the cluster's authority may ask it")
        own_verb = "status.own" if verb == "status" else verb
        return ask_own_node(cluster.bundle, cluster.listen, own_verb, body, timeout_s)

    collector = StatusCollector(send, Credentials.read(cluster.bundle).fingerprint, [address])
    own_status = collector.collect_with_summary()
    return msgspec.structs.replace(own_status, silent=[])  # its peers were not asked


def _addresses(nodes: list[str] | None) -> list[tuple[str, int]]:
    from edgesdk.cluster.addresses import parse_address

    return [parse_address(text) for text in nodes or ()]


def issued_lines(issued: IssuedBundle) -> list[str]:
    """Describes a new bundle and what to do with it."""
    from edgesdk.cluster.pki.certificates import validity_text

    subject = issued.subject
    until = validity_text(issued.expires)
    lines = [f"{subject.role} {subject.node_id}, number {subject.number}, {until}: {issued.bundle}"]
    if subject.role == "client":
        lines.append("copy it to the camera with mode 0600, and pass it to edge_client_open")
    if subject.role == "node":
        lines.append('copy it to the node with mode 0600, and set [cluster] bundle = "FILE" there')
    return lines


def _describe_push(push_results: Sequence[PushRow], *, offline: bool) -> Iterator[str]:
    for row in push_results:
        if row.error:
            yield f"  not notified: {row.error}"
        else:
            yield f"  notified {row.node} at {row.address}"
    if all(row.error for row in push_results):
        reason = "no node was notified (--offline)" if offline else "no node answered"
        yield (
            f"  {reason}: all nodes trust the old certificate until one is notified; run the "
            "command again with --node HOST:PORT"
        )


@app.command()
def status(
    bundle: Bundle = None,
    peer: Peers = None,
    as_json: Json = False,
    config: ConfigFile = None,
    details: Annotated[
        bool, typer.Option("--details", help="Show the details even with more than six nodes.")
    ] = False,
) -> None:
    """Show the site's problems, nodes and cameras, and then each node's details.

    With the --config of a node that lacks the authority, only that node has details.

    \b
    Example:
      edgesdk cluster status --bundle site/operator.bundle
      edgesdk cluster status --config node.toml
    """
    cluster_status = _collect(bundle, peer, config)
    if as_json:
        print_line(cluster_status)
        return
    from rich.console import Console

    from edgesdk.cli.member_table import cluster_headline, links_table, members_table, warning_lines
    from edgesdk.cli.site_table import MAX_DETAILED_NODES, site_parts

    # Do not truncate columns in a file or pipe.
    console = Console(highlight=False, width=None if sys.stdout.isatty() else 200)
    if (site := cluster_status.site) is not None:
        for part in site_parts(site):
            console.print(part)
        if len(cluster_status.members) > MAX_DETAILED_NODES and not details:
            for warning in warning_lines(cluster_status.members):
                if warning.plain not in site.problems:
                    console.print(warning)
            if cluster_status.expiring:
                names = ", ".join(cluster_status.expiring)
                console.print(f"the certificates of {names} expire within 90 days")
            console.print("For models, clients, connections and certificates, add --details.")
            return

    console.print(cluster_headline(cluster_status))
    console.print(members_table(cluster_status.members, cluster_status.silent))
    console.print()
    console.print(links_table(cluster_status.members))
    for member in cluster_status.members:
        line = f"certificate of {member.node} expires on {member.certificate_expires[:10]}"
        if member.node in cluster_status.expiring:
            line += f": renew it soon (edgesdk cluster rotate {member.node})"
        console.print(line)
