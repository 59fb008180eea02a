"""``edgesdk doctor``: checks this machine, a camera or a cluster, and suggests fixes."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from edgesdk.errors import BackendUnavailable, CaptureError, ClusterError
from edgesdk.node.diagnostics.camera import RATE_STEP, CameraDoctorDocument, diagnose_camera
from edgesdk.node.diagnostics.machine import backend_checks, conformance_checks, examine
from edgesdk.support.durations import format_count
from edgesdk.support.records import Check, encode, print_line

REPORT = "edgesdk-report.json"
_LEVELS = {
    "present": "device present",
    "loads": "runtime loads",
    "ran": "inference ran",
    "agrees": "result agrees with the CPU",
}

app = typer.Typer(add_completion=False, rich_markup_mode=None)


@app.command()
def doctor(
    camera: Annotated[
        str | None,
        typer.Argument(
            metavar="[URI]", help="Test the connection to this camera instead of this machine."
        ),
    ] = None,
    cluster: Annotated[
        Path | None,
        typer.Option(
            metavar="BUNDLE", help="Test the connections to the cluster's nodes, using this bundle."
        ),
    ] = None,
    peer: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST:PORT", help="With --cluster: a node to test. Repeatable."),
    ] = None,
    report: Annotated[
        bool,
        typer.Option(
            "--report",
            help="Also run the conformance checks on every device, and write the findings to "
            f"{REPORT} for a bug report.",
        ),
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the result as one JSON document.")
    ] = False,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Also check this configuration's devices and places, and that it fits into the "
            "memory.",
        ),
    ] = None,
) -> None:
    """Check this machine, a camera or a cluster, and suggest fixes.

    Exits with code 0 if models can run on frames, 4 if no backend works, and 1 for other failures.
    With --cluster, exits with code 8 if a check fails. With URI, exits with code 5 if the camera
    delivers no frames.

    \b
    Example:
      edgesdk doctor
      edgesdk doctor rtsp://user:password@192.168.1.20/stream1
    """
    if camera is not None:
        return examine_camera(camera, as_json=as_json)
    if cluster is not None:
        return _examine_cluster(cluster, peer or [], as_json=as_json)
    if peer:
        raise typer.BadParameter("--peer requires --cluster BUNDLE")

    from edgesdk.node.diagnostics.builds import check_builds
    from edgesdk.node.diagnostics.running_node import check_running_node

    needed_bytes = None
    place_checks = []
    if config is not None:
        from edgesdk.config import load_config
        from edgesdk.inference.discovery import declare_devices
        from edgesdk.node.check import check_node
        from edgesdk.site.places.check import check_places

        settings = load_config(config)
        declare_devices(settings.node.devices)
        checked = check_node(settings)
        needed_bytes = checked.memory
        place_checks = check_places(settings, checked.warnings)

    document = examine(conformance=report, needed_bytes=needed_bytes)
    config_file = config or Path("node.toml")
    document["findings"] += place_checks + check_builds(config_file)
    document["findings"] += check_running_node(config_file)
    if report:
        Path(REPORT).write_bytes(msgspec.json.format(encode(document), indent=1))
    if as_json:
        print_line(document)
    else:
        _show(document)
        if report:
            typer.echo(f"Wrote {REPORT}. It contains directory and device names of this machine.")
    if not document["ready"]:
        has_backend = any(backend["available"] for backend in document["backends"])
        raise typer.Exit(1 if has_backend else BackendUnavailable.exit_code)


def _show(document: dict[str, Any]) -> None:
    from rich.console import Console

    from edgesdk.cli.display import checks_table

    console = Console(highlight=False)
    console.print(
        f"edgesdk {document['edgesdk']}, {document['python']}; {document['processor']}, "
        f"{format_count(document['cores'], 'core')}"
    )

    findings = [_with_levels(finding) for finding in document["findings"]]
    areas = dict.fromkeys(finding.area for finding in findings)
    parts = [(area, "", [f for f in findings if f.area == area]) for area in areas]
    if "conformance" in document:
        parts.append(("conformance", "", conformance_checks(document)))
    console.print(checks_table([("inference", "", backend_checks(document)), *parts]))
    if document["ready"]:
        console.print("Models run on this machine. Try: edgesdk demo")
    else:
        console.print("Models cannot run on this machine: see the checks above.")


def _with_levels(check: Check) -> Check:
    """Adds a line to an accelerator's check with the levels that it reached."""
    if check.level is None:
        return check
    reached = list(_LEVELS.values())[: list(_LEVELS).index(check.level) + 1]
    line = f"reached {len(reached)} of {len(_LEVELS)}: {', '.join(reached)}"
    return msgspec.structs.replace(check, detail=f"{check.detail}\n{line}")


def _examine_cluster(bundle: Path, peers: list[str], *, as_json: bool) -> None:
    """Tests the connections to the other nodes. Exits with code 8 if a check fails."""
    from edgesdk.cluster.addresses import parse_address
    from edgesdk.cluster.diagnosis import diagnose

    document = diagnose(bundle, [parse_address(peer) for peer in peers])
    if as_json:
        print_line(document)
    else:
        from rich.console import Console

        from edgesdk.cli.display import checks_table

        nodes = [(f"{p.node} {p.address}".strip(), p.found, p.checks) for p in document.peers]
        console = Console(highlight=False)
        console.print(checks_table([("this node", "", document.checks), *nodes]))
        if not document.ready:
            console.print("A check failed: see above.")
    if not document.ready:
        raise typer.Exit(ClusterError.exit_code)


def examine_camera(uri: str, *, as_json: bool) -> None:
    """Prints the result of each connection step. Exits with code 5 if no frames arrive."""
    document = diagnose_camera(uri)
    if as_json:
        print_line(document)
    else:
        show_camera(document)
    if not document.ready:
        raise typer.Exit(CaptureError.exit_code)


def show_camera(document: CameraDoctorDocument) -> None:
    """Prints the steps of a camera's test, and other URLs to try if it failed."""
    from rich.console import Console
    from rich.text import Text

    from edgesdk.cli.display import checks_table

    console = Console(highlight=False, soft_wrap=True)
    console.print(checks_table([(document.camera, "", document.steps)]))
    if document.ready:
        is_slow = any(step.name == RATE_STEP for step in document.steps)
        console.print("This camera delivers too few frames." if is_slow else "This camera works.")
        return
    if document.working:
        login = ", with your user name and password" if "@" in document.camera else ""
        console.print(f"These URLs deliver frames{login}:")
        for address in document.working:
            console.print(Text(f"  {address}"))
    elif document.addresses:
        console.print("Default URLs by manufacturer (none of them delivered a frame):")
        for make, address in document.addresses.items():
            console.print(Text(f"  {make}: {address}"))
