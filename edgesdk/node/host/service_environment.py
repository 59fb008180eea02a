"""Selects the environment variables that made a command work, for the service that it installs."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from edgesdk.errors import UsageError

_PROXIES = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "NO_PROXY")
_ADDRESSES = (*_PROXIES, *map(str.lower, _PROXIES), "HF_ENDPOINT", "EDGESDK_MODEL_MIRROR")
_PATHS = ("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "EDGESDK_MODEL_MIRROR")
_TOKENS = ("HF_TOKEN",)
_OTHERS = (
    "XDG_STATE_HOME",
    "XDG_CACHE_HOME",
    "LD_LIBRARY_PATH",
    "PYTHONPATH",
    "EDGESDK_BACKENDS",
    "TZ",
)


def inherited_variables() -> tuple[dict[str, str], dict[str, str]]:
    """Returns the variables that any user may read, and those with secrets. Raises UsageError."""
    public = {}
    secret = {}
    for name in (*_OTHERS, *_ADDRESSES, *_PATHS, *_TOKENS):
        value = os.environ.get(name, "").strip()
        if not value:
            continue
        if not value.isprintable():
            raise UsageError(f"the variable {name} has a control character; correct or unset it")

        if name in _PATHS and "://" not in value:
            value = os.path.abspath(os.path.expanduser(value))
        has_credentials = name in _ADDRESSES and ("@" in value or "?" in value)
        if has_credentials or name in _TOKENS:
            secret[name] = value
        else:
            public[name] = value
    return public, secret


def environment_file(variables: Mapping[str, str]) -> bytes:
    """Returns *variables* in the syntax of systemd's ``EnvironmentFile``."""
    lines = []
    for name, value in variables.items():
        escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
        lines.append(f'{name}="{escaped}"\n')
    return "".join(lines).encode()
