"""Decides which certificates of cameras are trusted."""

from __future__ import annotations

import os
import ssl

__all__ = ["camera_tls_context", "system_ca_file", "untrusted_certificate"]


def camera_tls_context(*, verify: bool) -> ssl.SSLContext:
    """Returns a client context. With *verify* it checks the host name and trusts the system's CAs,
    or those of ``SSL_CERT_FILE``."""
    # Not create_default_context(): from Python 3.13 it rejects a CA without a key usage extension.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if verify:
        context.load_default_certs()
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def system_ca_file() -> str | None:
    """Returns the file of the CAs that Python trusts, if it has one."""
    paths = ssl.get_default_verify_paths()
    if paths.cafile or not paths.capath:
        return paths.cafile
    bundle = os.path.join(paths.capath, "ca-certificates.crt")  # Ubuntu 22.04 names only the folder
    return bundle if os.path.isfile(bundle) else None


def untrusted_certificate(error: ssl.SSLCertVerificationError) -> str:
    """Returns the message for users, with the remedy."""
    return (
        f"the server's certificate is not trusted ({error.verify_message}); set edge.verify=0 to "
        "accept it"
    )
