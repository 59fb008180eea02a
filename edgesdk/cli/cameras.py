"""``edgesdk cameras``: lists the cameras of a cluster, or finds those whose views overlap."""

from __future__ import annotations

from typing import Annotated

from typer import Option

from edgesdk.cli.display import print_table
from edgesdk.cli.options import Bundle, ConfigFile, HistoryFolder, Json, Peers
from edgesdk.errors import UsageError
from edgesdk.support.records import print_line

Patterns = Annotated[
    list[str] | None,
    Option("--cameras", metavar="PATTERN", help="Camera names, such as 'door*'. Repeatable."),
]
Where = Annotated[
    str,
    Option(
        metavar="SQL",
        help="A condition on name, node, place, width, height, fps and codec, or a SELECT of "
        "camera names. Stored results are tables.",
    ),
]


def cameras(
    cameras: Patterns = None,
    where: Where = "",
    bundle: Bundle = None,
    peer: Peers = None,
    as_json: Json = False,
    overlaps: Annotated[
        bool,
        Option(
            "--overlaps",
            help="Find overlapping views in the stored tracks, and suggest place labels. Run it "
            "on a node, optionally with --config or --history. It changes nothing.",
        ),
    ] = False,
    config: ConfigFile = None,
    history: HistoryFolder = None,
) -> None:
    """List the cluster's cameras, or those that match.

    \b
    Example:
      edgesdk cameras --where "place = 'hall' AND width >= 1280"
      edgesdk cameras --overlaps --config node.toml
    """
    if overlaps:
        from edgesdk.cli.overlaps import print_overlaps

        if where or bundle or peer:
            raise UsageError(
                "--overlaps takes no --where, --bundle or --peer; run it on a node with "
                "--config node.toml, and select cameras with --cameras"
            )
        print_overlaps(config, history, cameras or (), as_json)
        return
    if config or history:
        raise UsageError("--config and --history need --overlaps")

    from edgesdk import deployment  # needs the extra "cluster", unlike --overlaps

    report = deployment.list_cameras(deployment.connect(bundle, peer), cameras or (), where)
    if as_json:
        print_line(report)
        return
    columns = ("name", "node", "place", "width", "height", "fps", "codec")
    print_table(
        columns, [[getattr(camera_row, name) for name in columns] for camera_row in report.cameras]
    )
    for node, note in report.missing.items():
        print(f"{node}: {note}")
