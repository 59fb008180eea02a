"""Reads the current context of kubeconfig files, as kubectl does.

lightkube's own reader takes one file, and ignores keys that change where requests go and whose
rights they have. See "Organizing Cluster Access Using kubeconfig Files" in Kubernetes' manual.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import yaml

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_MAX_BYTES = 16 << 20
_UNSUPPORTED_KEYS = ("auth-provider", "as", "as-uid", "as-groups", "as-user-extra")
_PATH_KEYS = ("certificate-authority", "client-certificate", "client-key", "tokenFile")
_Entry = TypeVar("_Entry")


class KubeconfigError(ValueError):
    """A kubeconfig cannot be used. The message never quotes a credential."""


class ClusterEntry(msgspec.Struct, rename="kebab"):
    server: str
    certificate_authority: str = ""
    certificate_authority_data: bytes = b""
    insecure_skip_tls_verify: bool = False
    tls_server_name: str = ""
    proxy_url: str = ""
    extensions: list[dict[str, Any]] = []


class CredentialPlugin(msgspec.Struct, rename="camel"):
    api_version: str
    command: str
    args: list[str] | None = None
    env: list[dict[str, str]] | None = None
    install_hint: str | None = None
    interactive_mode: str | None = None
    provide_cluster_info: bool | None = None


class UserEntry(msgspec.Struct, rename="kebab"):
    token: str = ""
    token_file: str = msgspec.field(default="", name="tokenFile")
    username: str = ""
    password: str = ""
    client_certificate: str = ""
    client_certificate_data: bytes = b""
    client_key: str = ""
    client_key_data: bytes = b""
    plugin: CredentialPlugin | None = msgspec.field(default=None, name="exec")


class _ContextEntry(msgspec.Struct):
    cluster: str
    user: str = ""
    namespace: str = "default"


class _File(msgspec.Struct, rename="kebab"):
    current_context: str | None = None
    clusters: list[dict[str, Any]] | None = None
    contexts: list[dict[str, Any]] | None = None
    users: list[dict[str, Any]] | None = None


@dataclass(frozen=True)
class KubeContext:
    """A cluster and the credentials for it. Its paths are absolute."""

    cluster: ClusterEntry
    user: UserEntry
    namespace: str


def kubeconfig_files(file: str | None) -> list[str]:
    """Returns *file*, or else the files in ``$KUBECONFIG``; nothing if neither names one."""
    if file:
        return [file]
    return [path for path in os.environ.get("KUBECONFIG", "").split(os.pathsep) if path]


def current_context(files: Sequence[str]) -> KubeContext:
    """Returns the current context of the merged *files*. Without any, it is the pod's service
    account, or else that of ``~/.kube/config``. Raises KubeconfigError and OSError.
    """
    if not files and "KUBERNETES_SERVICE_HOST" in os.environ and _SERVICE_ACCOUNT.is_dir():
        return _service_account()
    paths = [Path(file).expanduser().absolute() for file in files or ["~/.kube/config"]]
    if not any(map(Path.exists, paths)):
        raise KubeconfigError("file not found")

    current_name = ""
    entries: dict[tuple[str, str], dict[str, Any]] = {}
    for path in filter(Path.exists, paths):  # the first definition of a name applies, as a whole
        document = _read(path, str(path) if len(paths) > 1 else "it")
        current_name = current_name or document.current_context or ""
        for kind in ("cluster", "context", "user"):
            for item in getattr(document, f"{kind}s") or ():
                fields = _with_absolute_paths(item.get(kind), path.parent)
                entries.setdefault((kind, str(item.get("name"))), fields)
    if not current_name:
        raise KubeconfigError("it has no current-context")

    def entry(kind: str, name: str, schema: type[_Entry]) -> _Entry:
        if (kind, name) not in entries:
            raise KubeconfigError(f"it has no {kind} {name!r}")
        for key in _UNSUPPORTED_KEYS:
            if key in entries[kind, name]:
                raise KubeconfigError(f"{key} in the {kind} {name!r} is not supported")
        try:
            return msgspec.convert(entries[kind, name], schema)
        except msgspec.ValidationError as error:
            raise KubeconfigError(f"the {kind} {name!r} is invalid: {error}") from None

    context = entry("context", current_name, _ContextEntry)
    user = entry("user", context.user, UserEntry) if context.user else UserEntry()
    return KubeContext(entry("cluster", context.cluster, ClusterEntry), user, context.namespace)


def _read(path: Path, subject: str) -> _File:
    """Reads a kubeconfig file, which errors call *subject*."""
    with path.open("rb") as file:
        text = file.read(_MAX_BYTES)
    try:
        return msgspec.convert(yaml.safe_load(text) or {}, _File)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        # A YAML error quotes the file, which holds credentials.
        kind = "a kubeconfig" if isinstance(error, msgspec.ValidationError) else "YAML"
        raise KubeconfigError(f"{subject} is not {kind}") from None


def _with_absolute_paths(entry: object, folder: Path) -> dict[str, Any]:
    """Returns the non-empty fields of *entry*, whose paths are relative to its file's *folder*."""
    if not isinstance(entry, dict):
        return {}
    fields = {key: value for key, value in entry.items() if value}
    for key, value in fields.items():
        if key in _PATH_KEYS:
            fields[key] = str(folder / str(value))
        elif str(key).endswith("-data"):  # base64, which may be wrapped
            fields[key] = "".join(str(value).split())
        elif key == "exec" and isinstance(value, dict) and "/" in str(value.get("command")):
            fields[key] = value | {"command": str(folder / str(value["command"]))}
    return fields


def _service_account() -> KubeContext:
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    server = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    return KubeContext(
        ClusterEntry(server, certificate_authority=str(_SERVICE_ACCOUNT / "ca.crt")),
        UserEntry(token_file=str(_SERVICE_ACCOUNT / "token")),
        (_SERVICE_ACCOUNT / "namespace").read_text().strip(),
    )
