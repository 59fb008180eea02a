"""Command-line options that several commands share."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated, Any

from typer import BadParameter, Option

from edgesdk.support.durations import DURATION_FORM, parse_duration

__all__ = [
    "Bundle",
    "Cameras",
    "Cluster",
    "ConfigFile",
    "Driver",
    "HistoryFolder",
    "Image",
    "Json",
    "Params",
    "Peers",
    "Region",
    "ResultsFile",
    "Until",
    "Verbose",
    "WebAddress",
    "WheelAddress",
    "duration_option",
]


def duration_option(
    *names: str,
    help: str,
    unit: str = "s",
    minimum: float = -math.inf,
    maximum: float = math.inf,
    integer: bool = False,
) -> Any:
    """Declares an option that takes a duration such as ``10m``, or a plain number of *unit*.

    The command receives a number of *unit* from *minimum* to *maximum*; an integer if *integer*.
    """

    def read(text: Any) -> float:
        try:
            value = float(text)
        except ValueError:
            try:
                value = parse_duration(text) / parse_duration(f"1{unit}")
            except ValueError as error:
                raise BadParameter(str(error)) from None
        if math.isnan(value):
            raise BadParameter(f"expected {DURATION_FORM}")
        if integer and not value.is_integer():
            raise BadParameter(f"it should be a whole multiple of 1{unit}")
        if value < minimum:
            raise BadParameter(f"it should be at least {minimum:g}{unit}")
        if value > maximum:
            raise BadParameter(f"it should be at most {maximum:g}{unit}")
        return int(value) if integer else value

    return Option(*names, parser=read, metavar="DURATION", help=help)


Json = Annotated[bool, Option("--json", help="Print the result as one JSON document.")]
Verbose = Annotated[bool, Option("--verbose", "-v", help="Enable verbose logging.")]
ConfigFile = Annotated[
    Path | None, Option("--config", metavar="FILE", help="Node configuration file (TOML).")
]
Cameras = Annotated[
    list[str] | None,
    Option(
        "--camera", metavar="NAME=URI", help="Camera name and stream URL or video file. Repeatable."
    ),
]
Params = Annotated[
    list[str] | None,
    Option(
        "--param",
        metavar="KEY=VALUE",
        help="Set a keyword parameter of the application, such as score=0.6 or "
        """'classes=["person", "car"]'. The value is TOML, or plain text. Repeatable.""",
    ),
]
ResultsFile = Annotated[
    Path | None,
    Option("--out", metavar="FILE", help="Append each result to this file as a JSON line."),
]
WebAddress = Annotated[
    str | None,
    Option(
        "--web",
        metavar="HOST:PORT",
        help="Serve the web UI, metrics and health checks on this address.",
    ),
]
Until = Annotated[
    str | None, Option("--to", metavar="TIME", help="End of the time range. Default: now.")
]
HistoryFolder = Annotated[
    Path | None,
    Option("--history", metavar="DIR", help="Directory of the recordings and stored results."),
]
Bundle = Annotated[
    Path | None,
    Option(
        "--bundle",
        metavar="FILE",
        help="Administrator's credentials. Default: operator.bundle in $EDGESDK_CLUSTER or the "
        "current directory.",
    ),
]
Peers = Annotated[
    list[str] | None,
    Option(
        "--peer",
        metavar="HOST:PORT",
        help="Address of a node to contact first. Repeatable. Default: discover nodes on the LAN.",
    ),
]
Driver = Annotated[
    str,
    Option("--driver", metavar="NAME", help="Cloud provider: name of the Apache Libcloud driver."),
]
Region = Annotated[
    str | None,
    Option("--region", metavar="NAME", help="Cloud provider: region to launch instances in."),
]
Image = Annotated[
    str | None,
    Option("--image", metavar="ID", help="Machine image (cloud) or container image (kubernetes)."),
]
Namespace = Annotated[
    str | None,
    Option("--namespace", metavar="NAME", help="Kubernetes provider: namespace of the pods."),
]
KubernetesFile = Annotated[
    Path | None,
    Option("--kubernetes", metavar="FILE", help="Kubernetes provider: settings (TOML or JSON)."),
]
Subnet = Annotated[
    str | None, Option("--subnet", metavar="ID", help="Cloud provider: subnet of the instances.")
]
SecurityGroups = Annotated[
    list[str] | None,
    Option(
        "--security-group",
        metavar="ID|NAME",
        help="Cloud provider: a security group that admits port 7440. Repeatable.",
    ),
]
KeyPair = Annotated[
    str | None, Option("--key-pair", metavar="NAME", help="Cloud provider: key pair for SSH.")
]
WheelAddress = Annotated[
    str | None,
    Option(
        "--wheel",
        metavar="URL#sha256=HEX",
        help="Cloud provider: URL of the edgesdk wheel that the instances install.",
    ),
]


Cluster = Annotated[
    bool,
    Option(
        "--cluster", help="Run on all nodes of the cluster. Requires the administrator's bundle."
    ),
]
