"""``edgesdk portal``: serves a website for selecting cameras and running programs on them."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edgesdk.cli.interrupts import interrupts
from edgesdk.cli.options import (
    Driver,
    Image,
    KeyPair,
    KubernetesFile,
    Namespace,
    Peers,
    Region,
    SecurityGroups,
    Subnet,
    WheelAddress,
)
from edgesdk.errors import UsageError
from edgesdk.fleet.portal.jobs.launch_options import read_launch_settings

if TYPE_CHECKING:
    from edgesdk.fleet.portal.jobs.on_cluster import JobCluster

_DEMO = "demo"


def portal(
    folder: Annotated[
        str,
        typer.Argument(
            metavar="DIR|demo",
            help='Data directory for cameras, accounts and results, or "demo" for a temporary '
            "portal with synthetic cameras.",
        ),
    ],
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="Address to listen on.")
    ] = "127.0.0.1:8090",
    behind: Annotated[
        list[str] | None,
        typer.Option(
            "--behind",
            metavar="NAME",
            help="Public NAME or NAME:PORT of a local HTTPS reverse proxy. Repeatable.",
        ),
    ] = None,
    program: Annotated[
        list[str] | None,
        typer.Option(
            "--program",
            metavar="APP",
            help="Also offer this application, as FILE.py:NAME. Repeatable.",
        ),
    ] = None,
    bundle: Annotated[
        Path | None,
        typer.Option(
            "--bundle",
            metavar="FILE",
            help="Administrator's bundle of a cluster that runs the jobs that do not fit on "
            "this machine.",
        ),
    ] = None,
    peer: Peers = None,
    machines: Annotated[
        Path | None,
        typer.Option(
            "--machines",
            metavar="FILE",
            help="Machine types, as in a plan file, to launch for jobs that fit nowhere else.",
        ),
    ] = None,
    budget: Annotated[
        float | None,
        typer.Option(
            "--budget",
            metavar="USD",
            help="Spending limit for --machines, in US dollars per 30 days.",
        ),
    ] = None,
    provider: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="Source of --machines: kubernetes, cloud, or local for tests."
        ),
    ] = "cloud",
    driver: Driver = "ec2",
    region: Region = None,
    image: Image = None,
    wheel: WheelAddress = None,
    reset: Annotated[
        str | None,
        typer.Option(
            "--reset", metavar="NAME", help="Print a password reset link for this account."
        ),
    ] = None,
    namespace: Namespace = None,
    kubernetes: KubernetesFile = None,
    subnet: Subnet = None,
    security_group: SecurityGroups = None,
    key_pair: KeyPair = None,
) -> None:
    """Serve the portal, a website for running jobs on many cameras.

    Users select cameras on a map, run programs on them and download the results. Cloud credentials
    are read as by edgesdk manage.

    \b
    Example:
      edgesdk portal demo
    """
    try:
        from edgesdk.fleet.portal.server import run_portal
    except ModuleNotFoundError as error:
        raise UsageError(
            f"the portal needs {error.name}: install edgesdk with its extra [web]"
        ) from None

    demo = folder == _DEMO
    cloud_options = {
        "--driver": driver,
        "--region": region,
        "--image": image,
        "--wheel": wheel,
        "--subnet": subnet,
        "--security-group": ",".join(security_group or ()) or None,
        "--key-pair": key_pair,
        "--namespace": namespace,
        "--kubernetes": None if kubernetes is None else str(kubernetes.absolute()),
    }

    with ExitStack() as stack:
        root = Path(folder).absolute()
        if demo:
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="edgesdk-portal-")))
        cluster = None if bundle is None else _cluster(bundle, peer)
        launch_settings = None
        if machines is not None and not demo:
            launch_settings = read_launch_settings(machines, budget, cloud_options, provider)
        running = run_portal(
            root,
            listen,
            names=behind or (),
            programs=program or (),
            cluster=cluster,
            launch_settings=launch_settings,
            demo=demo,
        )
        parts, url = stack.enter_context(running)

        print(f"the portal: {url}", flush=True)
        if secret := parts.accounts.invite_first():
            action = "sign in as admin" if demo else "choose the admin's password"
            _print_link(action, secret, url, behind)
        if reset is not None:
            secret = parts.accounts.invite_named(reset)
            _print_link(f"set a new password for {reset}", secret, url, behind)

        interrupts.requested.wait()
        running_jobs = sum(
            job["state"] == "running" for job in parts.jobs.describe_all(parts.cameras)
        )
    if running_jobs and not demo:
        print(f"jobs still running: {running_jobs}; edgesdk portal {folder} reattaches to them")


def _print_link(action: str, secret: str, url: str, proxy_hosts: list[str] | None) -> None:
    print(f"{action} (single-use link): {url}/login#{secret}", flush=True)
    if proxy_hosts:
        print(f"  or through the proxy: https://{proxy_hosts[0]}/login#{secret}", flush=True)


def _cluster(bundle: Path, peers: list[str] | None) -> JobCluster:
    from edgesdk.cluster.administration import first_members
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.fleet.portal.jobs.on_cluster import JobCluster

    operator = Credentials.load(bundle)
    return JobCluster(operator, first_members(operator, peers))
