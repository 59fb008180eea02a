"""``edgesdk graph``: shows the operator graph of applications and the operators they share."""

from __future__ import annotations

import contextlib
import sys
from typing import Annotated

import typer

from edgesdk.cli.options import Json, Params


def graph(
    applications: Annotated[
        list[str], typer.Argument(metavar="FILE.py:NAME...", help="One or more applications.")
    ],
    camera: Annotated[
        list[str] | None,
        typer.Option("--camera", metavar="NAME", help="Camera name. Repeatable."),
    ] = None,
    mermaid: Annotated[bool, typer.Option("--mermaid", help="Print a Mermaid flowchart.")] = False,
    as_json: Json = False,
    param: Params = None,
) -> None:
    """Show the operator graph of one or more applications.

    Compiles the applications and resolves their models, so errors are reported, but opens no camera
    and loads no model. Operators that several applications share are labelled.

    \b
    Example:
      edgesdk graph people.py:people --mermaid
    """
    from edgesdk.errors import UsageError
    from edgesdk.graph import compile_applications
    from edgesdk.graph.application import Application
    from edgesdk.graph.plan_drawing import as_document, as_mermaid, as_text
    from edgesdk.models import ModelRegistry
    from edgesdk.node.host.settings import parse_params
    from edgesdk.runtime.loader import load_with_params
    from edgesdk.support.records import print_line

    if mermaid and as_json:
        raise UsageError("--mermaid and --json exclude each other: choose one")

    def cameras_of(application: Application[object]) -> list[str]:
        if not camera:
            literal_names = [c for c in application.cameras or () if not set(c) & set("*?[")]
            return literal_names or ["camera"]

        # NAME=URI is accepted, as in run.
        camera_names = [name.partition("=")[0] for name in camera]
        selected = [name for name in camera_names if application.wants(name)]
        if not selected:
            patterns_text = ", ".join(application.cameras or ())
            names_text = ", ".join(camera_names)
            raise UsageError(
                f"{application.name} does not run on {names_text}; its cameras: {patterns_text}"
            )
        return selected

    with contextlib.redirect_stdout(sys.stderr):  # keep the user's prints out of the output
        loaded = load_with_params(list(dict.fromkeys(applications)), parse_params(param))
        pairs = [(application, name) for application in loaded for name in cameras_of(application)]
        plan = compile_applications(pairs, ModelRegistry().resolve)
    if as_json:
        print_line(as_document(plan))
    else:
        typer.echo(as_mermaid(plan) if mermaid else as_text(plan))
