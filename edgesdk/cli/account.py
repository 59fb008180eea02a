"""``edgesdk account``: the accounts of a node's web UI."""

from __future__ import annotations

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
    config: ConfigFile = None,
    state: Annotated[
        Path | None, typer.Option("--state", metavar="DIR", help="The node's state directory.")
    ] = None,
) -> None:
    """Let someone sign in to this node's web UI from another computer.

    Creates the account if necessary, and prints a single-use link that sets its password. The node
    must have been started with remote = "0.0.0.0:8443" under [web].

    \b
    Example:
      edgesdk account anna --config node.toml
    """
    from edgesdk.node.host.settings import run_settings
    from edgesdk.node.web.node_accounts import existing_accounts
    from edgesdk.runtime.node_spec import state_directory

    if remove and name is None:
        raise UsageError("--remove needs the account's NAME")
    accounts = existing_accounts(state_directory(run_settings(config, state).node))
    if name is None:
        print("\n".join(accounts.names()) or "no accounts; create one with: edgesdk account NAME")
    elif remove:
        accounts.remove(name)
        print(f"removed {name}")
    else:
        url, fingerprint = accounts.advertised()
        print(f"set the password of {name} (single-use link): {url}/login#{accounts.add(name)}")
        if fingerprint:
            print(f"the browser will warn of a self-signed certificate with SHA-256 {fingerprint}")
