"""Loads the machine's root certificates once for all of httpx's clients in a test process.

Each client would load them for 50 ms, even for plain HTTP, and each ``httpx.get`` makes a client.
"""

import functools
import os

import pytest


def share(patch: pytest.MonkeyPatch) -> None:
    """A client with other roots, or with a certificate of its own, still gets its own context."""
    from httpx._transports import default

    create = default.create_ssl_context
    create_once = functools.cache(create)
    machine_roots = _named_roots()

    def create_ssl_context(verify=True, cert=None, trust_env=True):
        if verify is True and cert is None and _named_roots() == machine_roots:
            return create_once(trust_env=trust_env)
        return create(verify=verify, cert=cert, trust_env=trust_env)

    patch.setattr(default, "create_ssl_context", create_ssl_context)


def _named_roots() -> list[str | None]:
    return [os.environ.get(name) for name in ("SSL_CERT_FILE", "SSL_CERT_DIR")]
