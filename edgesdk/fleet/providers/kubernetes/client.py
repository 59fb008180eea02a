"""Opens a lightkube client with the settings that the official client reads from a kubeconfig.

Importing this module needs the ``kubernetes`` extra.
"""

from __future__ import annotations

import os
import ssl
import tempfile
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx2
import yaml
from kubernetes.client import Configuration
from kubernetes.config import ConfigException, load_incluster_config
from kubernetes.config.kube_config import KubeConfigLoader, KubeConfigMerger
from lightkube import Client, KubeConfig
from lightkube.config.models import Cluster, User

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
# The loader ignores impersonation, so requests would have other rights than kubectl's.
_UNSUPPORTED_KEYS = ("auth-provider", "as", "as-uid", "as-groups", "as-user-extra")


class KubeconfigError(ValueError):
    """A kubeconfig cannot be used. The message never quotes a credential."""


class _NamedContext(ssl.SSLContext):
    """Expects *server_name* in place of the URL's host. httpx's own option for this has no effect
    behind a proxy."""

    server_name = ""

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        return super().wrap_socket(*arguments, **self._with_server_name(options))

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return super().wrap_bio(*arguments, **self._with_server_name(options))

    def _with_server_name(self, options: dict[str, Any]) -> dict[str, Any]:
        return options | {"server_hostname": self.server_name} if self.server_name else options


def kubeconfig_files(file: str | None) -> list[str]:
    """Returns *file*, or else the files in ``$KUBECONFIG``; nothing if neither names one."""
    if file:
        return [file]
    return [path for path in os.environ.get("KUBECONFIG", "").split(os.pathsep) if path]


def open_client(files: Sequence[str], namespace: str | None, timeout_s: float) -> Client:
    """Returns a client for the current context of *files*, which the caller closes. Without any,
    that is the pod's service account, or else the context of ``~/.kube/config``.

    It runs the user's credential plugin, if any, and keeps those credentials. Raises OSError, and
    ValueError such as KubeconfigError.
    """
    settings = Configuration()
    try:
        if not files and "KUBERNETES_SERVICE_HOST" in os.environ and _SERVICE_ACCOUNT.is_dir():
            load_incluster_config(settings)
            own_namespace = (_SERVICE_ACCOUNT / "namespace").read_text().strip()
            tls_context = _tls_context(settings)
        else:
            with tempfile.TemporaryDirectory() as key_folder:  # for the keys within the files
                own_namespace = _load(files or ["~/.kube/config"], settings, key_folder)
                tls_context = _tls_context(settings)
    except ConfigException as error:
        # The loader names an entry by all of its content, which includes credentials.
        raise KubeconfigError(str(error).partition("{")[0]) from None
    except (yaml.YAMLError, TypeError, AttributeError, RecursionError):  # they may quote the file
        raise KubeconfigError("it is not a valid kubeconfig") from None

    scheme, _, token = settings.api_key.get("BearerToken", "").partition(" ")
    if scheme == "Basic":
        raise KubeconfigError("username and password are not supported")
    server = settings.host if "://" in settings.host else f"https://{settings.host}"
    user = User(token=token.strip() or None)
    config = KubeConfig.from_one(cluster=Cluster(server=server), user=user)
    transport = httpx2.HTTPTransport(verify=tls_context, proxy=_proxy(settings))
    return Client(
        config, namespace or own_namespace, httpx2.Timeout(timeout_s), transport=transport
    )


def _load(files: Sequence[str], settings: Configuration, key_folder: str) -> str:
    """Fills *settings* from the merged *files*, and returns the context's namespace."""
    merger = KubeConfigMerger(os.pathsep.join(files))
    if merger.config is None:
        raise KubeconfigError("file not found")
    # kubectl takes the first file's current context, but the loader the last one's.
    names = (document.get("current-context") for document in merger.config_files.values())
    name = next(filter(None, names), None)
    loader = KubeConfigLoader(merger.config, name, config_base_path=None, temp_file_path=key_folder)

    context = loader.current_context["context"]
    entry = merger.config["users"].get_with_name(context.get("user"), safe=True)
    user = (entry and entry.value.get("user")) or {}
    for key in _UNSUPPORTED_KEYS:
        if user.get(key):
            raise KubeconfigError(f"{key} in the user {context['user']!r} is not supported")

    loader.load_and_set(settings)
    if user.get("exec") and not (settings.api_key or settings.cert_file):  # it has logged why
        raise KubeconfigError(f"the credential plugin {user['exec'].get('command')} has failed")
    return str(context.get("namespace") or "default")


def _tls_context(settings: Configuration) -> ssl.SSLContext:
    # Not create_default_context(): from Python 3.13 it rejects a CA without a key usage extension.
    context = _NamedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.server_name = settings.tls_server_name or ""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate one
    if settings.ssl_ca_cert:
        context.load_verify_locations(settings.ssl_ca_cert)
    elif settings.verify_ssl:
        context.load_default_certs()
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE

    if settings.cert_file:
        context.load_cert_chain(settings.cert_file, settings.key_file)
    return context


def _proxy(settings: Configuration) -> str | None:
    """Returns ``proxy-url``, or else the environment's proxy unless it excepts the server."""
    url: str | None = settings.proxy
    is_from_environment = url in urllib.request.getproxies().values()
    if is_from_environment and urllib.request.proxy_bypass(urlsplit(settings.host).netloc):
        return None
    return url if not url or "://" in url else f"http://{url}"
