"""``edgesdk account``: the accounts of a node's web UI."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from edgesdk.cli.options import ConfigFile
from edgesdk.errors import UsageError

account = typer.Typer(add_completion=False, rich_markup_mode=None)


@account.command()
def account_command(
    name: Annotated[str | None, typer.Argument(help="Default: list the accounts.")] = None,
    remove: Annotated[
        bool, typer.Option("--remove", help="Delete the account and end its sessions.")
    ] = False,
    edit: Annotated[
        bool | None,
        typer.Option(
            "--edit/--no-edit",
            help="Let the account save zones, lines and classes in the web UI, mark detections and "
            "learn from the marks, or stop that.",
        ),
    ] = None,
    config: ConfigFile = None,
    state: Annotated[
        Path | None, typer.Option("--state", metavar="DIR", help="The node's state directory.")
    ] = None,
) -> None:
    """Let someone sign in to this node's web UI from another computer.

    Creates the account if necessary, and prints a single-use link that sets its password. The node
    must have been started with remote = "0.0.0.0:8443" under [web]. An existing account loses its
    password and sessions at once; --edit and --no-edit change only that right, and --no-edit
    creates no account.

    \b
    Example:
      edgesdk account anna --config node.toml
      edgesdk account anna --edit --config node.toml
    """
    from edgesdk.config import state_directory
    from edgesdk.node.host.settings import run_settings
    from edgesdk.node.web.node_accounts import existing_accounts

    if name is None and (remove or edit is not None):
        raise UsageError("--remove, --edit and --no-edit need the account's NAME")
    accounts = existing_accounts(state_directory(run_settings(config, state).node))
    if name is None:
        rights = accounts.rights()
        for account_name, may_edit in rights.items():
            print(f"{account_name} (may edit)" if may_edit else account_name)
        if not rights:
            print("no accounts; create one with: edgesdk account NAME")
    elif remove:
        accounts.remove(name)
        print(f"removed {name}")
    elif edit is not None and accounts.allow_edits(name, edit):
        print(f"{name} may edit" if edit else f"{name} may not edit")
    elif edit is False:
        raise accounts.unknown(name)
    else:
        url, fingerprint = accounts.advertised()
        print(f"set the password of {name} (single-use link): {url}/login#{accounts.add(name)}")
        if edit:
            accounts.allow_edits(name, edit)
            print(f"note: there was no account {name}, so it was created", file=sys.stderr)
        if fingerprint:
            print(f"the browser will warn of a self-signed certificate with SHA-256 {fingerprint}")
