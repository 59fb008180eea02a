"""Obtains the token with which another machine joins this machine's pool."""

from __future__ import annotations

from pathlib import Path

from edgesdk.errors import EdgeError, PeerError, UsageError


def ask_for_token(authority: Path, address: str | None = None) -> str:
    """Requests a join token from the local ``edgesdk serve``. Raises EdgeError.

    *address* is the IPv4 address for the token, instead of this machine's address on the LAN.
    """
    from edgesdk.cluster.administration import local_address
    from edgesdk.cluster.enrolment.join import JoinToken, checked_token_host
    from edgesdk.cluster.pki.credentials import Credentials
    from edgesdk.cluster.transport.endpoint import request

    if not authority.exists():
        raise UsageError(
            "edgesdk serve is not running on this machine; run edgesdk invite where it is"
        )
    host = checked_token_host(address)
    operator = Credentials.load(authority / "operator.bundle")
    try:
        token = JoinToken.parse(str(request(operator, local_address(operator), "invite", None)))
    except PeerError as error:
        if error.cause != "not listening":
            raise
        raise UsageError("edgesdk serve is not running: start it, and it prints a token") from None
    return str(token._replace(host=host or token.host))


def join_instructions(authority: Path) -> list[str]:
    """Returns the lines that tell how to add a node, or why that is not possible now.

    Raises nothing, because a certificate or clock problem must not end ``edgesdk serve``.
    """
    try:
        token = ask_for_token(authority)
    except EdgeError as error:
        return [f"Nodes cannot join now: {error}", "Once that is resolved, run: edgesdk invite"]
    return [
        "To add a node, run this on it within 10 minutes (edgesdk invite prints a new token):",
        "",
        f"edgesdk join {token}",
    ]
