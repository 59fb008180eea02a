"""``edgesdk deploy``, ``undeploy`` and ``apps``: applications across a cluster."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, TextIO

from typer import Argument, Exit, Option

from edgesdk import deployment
from edgesdk.cli.cameras import Patterns, Where, cameras
from edgesdk.cli.cluster import administrator_bundle, own_node
from edgesdk.cli.display import print_table, progress_display
from edgesdk.cli.options import Bundle, ConfigFile, Json, Params, Peers, duration_option
from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.deployment.health import WATCH_S
from edgesdk.errors import UsageError
from edgesdk.node.host.settings import parse_params
from edgesdk.support.durations import format_size
from edgesdk.support.records import print_line
from edgesdk.support.toml.structs import format_value

__all__ = ["apps", "cameras", "deploy", "undeploy"]


def deploy(
    app: Annotated[
        str, Argument(metavar="APP", help="FILE.py:NAME. With --rollback: the deployed name.")
    ],
    cameras: Patterns = None,
    where: Where = "",
    name: Annotated[
        str | None, Option("--name", metavar="NAME", help="Deploy under another name.")
    ] = None,
    memory: Annotated[str | None, Option(metavar="SIZE", help="Worker's memory limit.")] = None,
    timeout: Annotated[float | None, duration_option(help="Limit of one operator call.")] = None,
    rollback: Annotated[bool, Option("--rollback", help="Return to the previous version.")] = False,
    watch: Annotated[
        float,
        duration_option(minimum=0, help="Longest time to check the first frames on each node."),
    ] = WATCH_S,
    allow_empty: Annotated[
        bool, Option("--allow-empty", help="Deploy even if no camera matches yet.")
    ] = False,
    bundle: Bundle = None,
    peer: Peers = None,
    as_json: Json = False,
    dry_run: Annotated[
        bool, Option("--dry-run", help="List the files and models to upload, and contact no node.")
    ] = False,
    param: Params = None,
    reset_params: Annotated[
        bool, Option("--reset-params", help="Do not keep the deployed version's parameters.")
    ] = False,
    config: ConfigFile = None,
) -> None:
    """Deploy an application to the cameras that the cluster's nodes have.

    Its models are pinned by digest, and sent to the nodes that lack them.
    One node is updated first, then the others in waves. A failure stops the rollout,
    with exit code 1. If frames need a model that a node is still building, the command waits.
    Private keys, hidden files, virtual environments and node state are never uploaded.
    The application can read the keys and camera passwords of the nodes that run it.

    \b
    Example:
      edgesdk deploy people.py:people --cameras 'door*' --bundle operator.bundle
      edgesdk deploy edgesdk.programs:watch --name drive --param classes=car --config node.toml
      edgesdk deploy --rollback people
    """
    if rollback and (cameras or where or name or memory or timeout or param or reset_params):
        raise UsageError(
            "--rollback restores the cameras, parameters and limits too; give only the name"
        )
    params = parse_params(param)
    if rollback and dry_run:
        raise UsageError("--dry-run lists the files to upload, and --rollback uploads none")

    with progress_display(as_json) as show_progress:

        def progress(step: str, done: int, total: int | None) -> None:
            show_progress(step, done / total if total else None)

        if rollback:
            cluster = _connect(bundle, peer, config)
            report = deployment.rollback(
                cluster, app, watch=watch, on_node=_show, progress=progress
            )
        elif dry_run:
            report = deployment.preview(
                app,
                cameras=cameras or (),
                where=where,
                name=name,
                memory=memory,
                timeout=timeout,
                params=params,
                progress=progress,
            )
        else:
            report = deployment.deploy(
                _connect(bundle, peer, config),
                app,
                cameras=cameras or (),
                where=where,
                name=name,
                memory=memory,
                timeout=timeout,
                params=params,
                reset_params=reset_params,
                watch=watch,
                allow_empty=allow_empty,
                on_node=_show,
                on_packed=lambda listing: _list_files(listing, sys.stderr),
                progress=progress,
            )

    if dry_run and not as_json:
        _list_files(report, sys.stdout)
    _finish(report, as_json)


def undeploy(
    app: Annotated[str, Argument(metavar="NAME", help="The name that edgesdk apps lists.")],
    bundle: Bundle = None,
    peer: Peers = None,
    as_json: Json = False,
    config: ConfigFile = None,
) -> None:
    """Remove a deployed application from every node.

    \b
    Example:
      edgesdk undeploy people
    """
    _finish(deployment.undeploy(_connect(bundle, peer, config), app, on_node=_show), as_json)


def apps(
    bundle: Bundle = None, peer: Peers = None, as_json: Json = False, config: ConfigFile = None
) -> None:
    """Show the version, state and errors of each application on each node.

    \b
    Example:
      edgesdk apps --config node.toml
    """
    report = deployment.list_applications(_connect(bundle, peer, config))
    if as_json:
        print_line(report)
        return
    rows = [
        (r.app, r.node, r.origin, r.version[:12], r.state, ",".join(r.cameras), r.failed, r.error)
        for r in report.applications
    ]
    print_table(("app", "node", "origin", "version", "state", "cameras", "failed", "error"), rows)
    _print_notes(report.missing | report.notes)


def _connect(bundle: Path | None, peers: list[str] | None, config: Path | None) -> ClusterNodes:
    return ClusterNodes(administrator_bundle(bundle, config), peers, own_node(config))


def _print_notes(notes: Mapping[str, str]) -> None:
    for subject, note in notes.items():
        print(f"{subject}: {note}")


def _list_files(report: deployment.DeploymentReport, out: TextIO) -> None:
    for path, size in report.files.items():
        print(f"upload     {path} ({format_size(size)})", file=out)
    for path, reason in report.left_out.items():
        print(f"leave out  {path}: {reason}", file=out)
    for key, value in report.params.items():
        print(f"parameter  {key} = {format_value(value)}", file=out)
    for model, digest in report.models.items():
        print(f"pin model  {model} (digest {digest[:12]})", file=out)
    for reference, warning in report.model_warnings.items():
        print(f"warning    the model {reference!r} is {warning}", file=out)


def _show(outcome: deployment.NodeOutcome) -> None:
    print(outcome, file=sys.stderr, flush=True)


def _finish(report: deployment.DeploymentReport, as_json: bool) -> None:
    if as_json:
        print_line(report)
    if not report.complete:
        # Not raised, because --json would then print a second document.
        print(f"error: {report.summary}", file=sys.stderr)
        raise Exit(1)
    if not as_json:
        print(report.summary)
