"""Opens a lightkube client for a kubeconfig's context, with kubectl's TLS rules, proxies and
credential plugins. Importing this module needs the ``kubernetes`` extra.
"""

from __future__ import annotations

import os
import ssl
import subprocess
import urllib.request
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx2
import msgspec
from lightkube import Client, KubeConfig
from lightkube.config.models import Cluster, User

from edgesdk.fleet.providers.kubernetes.kubeconfig import (
    ClusterEntry,
    CredentialPlugin,
    KubeconfigError,
    KubeContext,
    UserEntry,
)
from edgesdk.support.files import in_memory

_PLUGIN_API = "client.authentication.k8s.io"
_PLUGIN_VERSIONS = [f"{_PLUGIN_API}/{version}" for version in ("v1", "v1beta1", "v1alpha1")]
_PLUGIN_TIMEOUT_S = 120.0  # it may wait for a sign-in in a browser


class _PluginStatus(msgspec.Struct, rename="camel"):
    token: str = ""
    client_certificate_data: str = ""  # PEM, unlike the base64 of a kubeconfig
    client_key_data: str = ""


class _ExecCredential(msgspec.Struct):
    status: _PluginStatus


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


def open_client(context: KubeContext, namespace: str | None, timeout_s: float) -> Client:
    """Returns a client, which the caller closes. It runs the user's credential plugin, if any, and
    keeps those credentials. Raises OSError, and ValueError such as KubeconfigError.
    """
    cluster = context.cluster
    user = context.user
    has_login = user.token or user.token_file or user.username
    has_certificate = user.client_certificate or user.client_certificate_data
    if user.plugin and not (has_login or has_certificate):
        user = _run_plugin(user.plugin, cluster)

    transport = httpx2.HTTPTransport(verify=_tls_context(cluster, user), proxy=_proxy(cluster))
    credentials = User(
        token=user.token or None,
        token_file=user.token_file or None,
        username=user.username or None,
        password=user.password or None,
    )
    server = cluster.server if "://" in cluster.server else f"https://{cluster.server}"
    config = KubeConfig.from_one(cluster=Cluster(server=server), user=credentials)
    timeout = httpx2.Timeout(timeout_s)
    return Client(config, namespace or context.namespace, timeout, transport=transport)


def _tls_context(cluster: ClusterEntry, user: UserEntry) -> ssl.SSLContext:
    # Not create_default_context(): from Python 3.13 it rejects a CA without a key usage extension.
    context = _NamedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.server_name = cluster.tls_server_name
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate one
    if authority := _authority(cluster):
        context.load_verify_locations(cadata=authority.decode("ascii", "ignore"))
    elif cluster.insecure_skip_tls_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context.load_default_certs()

    if certificate := _content(user.client_certificate_data, user.client_certificate):
        key = _content(user.client_key_data, user.client_key)
        with in_memory(certificate + b"\n" + key) as path:
            context.load_cert_chain(path)
    return context


def _authority(cluster: ClusterEntry) -> bytes:
    return _content(cluster.certificate_authority_data, cluster.certificate_authority)


def _content(data: bytes, file: str) -> bytes:
    return data or (Path(file).read_bytes() if file else b"")


def _proxy(cluster: ClusterEntry) -> str | None:
    """Returns ``proxy-url``, or else the environment's proxy for the server."""
    url = cluster.proxy_url
    server = urlsplit(cluster.server)
    if not url and not urllib.request.proxy_bypass(server.netloc):
        proxies = urllib.request.getproxies()
        url = proxies.get(server.scheme) or proxies.get("all", "")
    if not url:
        return None

    url = url if "://" in url else f"http://{url}"
    scheme = url.partition("://")[0]
    if scheme not in ("http", "https", "socks5"):
        raise KubeconfigError(f"proxy-url has the scheme {scheme}; expected http, https or socks5")
    if scheme == "socks5" and find_spec("socksio") is None:
        raise KubeconfigError("a socks5 proxy-url needs a package: pip install socksio")
    return url


def _run_plugin(plugin: CredentialPlugin, cluster: ClusterEntry) -> UserEntry:
    """Follows "client-go credential plugins" in Kubernetes' manual on authentication."""
    name = f"the credential plugin {plugin.command}"
    if plugin.api_version not in _PLUGIN_VERSIONS:
        raise KubeconfigError(f"{name} has the unsupported apiVersion {plugin.api_version}")
    if plugin.interactive_mode == "Always":
        raise KubeconfigError(f"{name} has interactiveMode: Always, but gets no terminal here")

    spec: dict[str, Any] = {"interactive": False}
    if plugin.provide_cluster_info:
        spec["cluster"] = _cluster_info(cluster)
    request = {"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec}
    environment = os.environ | {item["name"]: item.get("value", "") for item in plugin.env or ()}

    try:
        process = subprocess.run(
            [plugin.command, *(plugin.args or ())],
            env=environment | {"KUBERNETES_EXEC_INFO": msgspec.json.encode(request).decode()},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_PLUGIN_TIMEOUT_S,
        )
    except OSError as error:
        hint = plugin.install_hint or "install it"
        raise KubeconfigError(f"{name} cannot be run: {error.strerror}; {hint}") from None
    except subprocess.TimeoutExpired:
        raise KubeconfigError(f"{name} did not finish within {_PLUGIN_TIMEOUT_S:g} s") from None
    if process.returncode:
        output = process.stderr[-300:].decode(errors="replace")
        raise KubeconfigError(f"{name} exited with code {process.returncode}: {output}")

    try:
        status = msgspec.json.decode(process.stdout, type=_ExecCredential).status
    except ValueError:
        status = _PluginStatus()
    if not (status.token or status.client_certificate_data):
        raise KubeconfigError(f"{name} printed no ExecCredential with a token or a certificate")
    return UserEntry(
        token=status.token,
        client_certificate_data=status.client_certificate_data.encode(),
        client_key_data=status.client_key_data.encode(),
    )


def _cluster_info(cluster: ClusterEntry) -> dict[str, Any]:
    extensions = {item.get("name"): item.get("extension") for item in cluster.extensions}
    fields = {
        "server": cluster.server,
        "tls-server-name": cluster.tls_server_name,
        "insecure-skip-tls-verify": cluster.insecure_skip_tls_verify,
        "certificate-authority-data": _authority(cluster),
        "proxy-url": cluster.proxy_url,
        "config": extensions.get(f"{_PLUGIN_API}/exec"),
    }
    return {key: value for key, value in fields.items() if value}
