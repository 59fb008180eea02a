"""Opens a lightkube client with the settings that the official client reads from a kubeconfig.

Importing this module needs the ``kubernetes`` extra.
"""

from __future__ import annotations

import base64
import os
import ssl
import tempfile
import threading
import urllib.request
from collections.abc import Sequence
from concurrent import futures
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx2
import yaml
from kubernetes.client import Configuration
from kubernetes.config import ConfigException, load_incluster_config
from kubernetes.config.exec_provider import ExecProvider
from kubernetes.config.kube_config import ConfigNode, KubeConfigLoader, KubeConfigMerger
from lightkube import Client, KubeConfig
from lightkube.config.models import Cluster, User

from edgesdk.models.remote import in_daemon_thread

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
# The loader ignores impersonation, so requests would have other rights than kubectl's.
_UNSUPPORTED_KEYS = ("auth-provider", "as", "as-uid", "as-groups", "as-user-extra")
_LOGIN_KEYS = ("token", "tokenFile", "username", "client-certificate", "client-certificate-data")
_PLUGIN_TIMEOUT_S = 120.0  # it may wait for a sign-in in a browser
_loading = threading.Lock()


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
            context = {"namespace": (_SERVICE_ACCOUNT / "namespace").read_text().strip()}
            user: dict[str, Any] = {}
            tls_context = _tls_context(settings)
        else:
            config, name = _merged(files or ["~/.kube/config"])
            context, user = _prepare_context(config, name)
            # The loader writes inline keys to files, and shares those between its callers.
            with _loading, tempfile.TemporaryDirectory() as folder:
                loader = KubeConfigLoader(
                    config, name, config_base_path=None, temp_file_path=folder
                )
                loader.load_and_set(settings)
                tls_context = _tls_context(settings)
    except ConfigException as error:
        # The loader names an entry by all of its content, which includes credentials.
        raise KubeconfigError(str(error).partition("{")[0]) from None
    except (yaml.YAMLError, TypeError, AttributeError, RecursionError) as error:
        kind = "YAML" if isinstance(error, yaml.YAMLError) else "a kubeconfig"
        raise KubeconfigError(f"it is not {kind}") from None  # the error may quote the file

    scheme, _, token = settings.api_key.get("BearerToken", "").partition(" ")
    credentials = User(username=user.get("username"), password=user.get("password"))
    if scheme.lower() == "bearer":
        credentials = User(token=token.strip())
    single = KubeConfig.from_one(cluster=Cluster(server=settings.host), user=credentials)
    transport = httpx2.HTTPTransport(verify=tls_context, proxy=_proxy(settings))
    namespace = namespace or context.get("namespace") or "default"
    return Client(single, namespace, httpx2.Timeout(timeout_s), transport=transport)


def _merged(files: Sequence[str]) -> tuple[ConfigNode, str]:
    """Returns the content of *files*, and the name of the current context."""
    paths = [Path(file).expanduser() for file in files]
    filled = [str(path) for path in paths if path.exists() and path.read_bytes().strip()]
    merger = KubeConfigMerger(os.pathsep.join(filled))
    if merger.config is None:
        raise KubeconfigError("the file is missing or empty")

    # kubectl takes the first file's current context, but the loader the last one's.
    for document in merger.config_files.values():
        if name := document.get("current-context"):
            return merger.config, name
    raise KubeconfigError("it has no current-context")


def _prepare_context(config: ConfigNode, name: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the context of that *name* and its user. It edits their entries in *config* where
    the loader would read them otherwise than kubectl does."""
    context = config["contexts"].get_with_name(name)["context"].value
    cluster = config["clusters"].get_with_name(context.get("cluster"))["cluster"]
    user = ConfigNode("user", {})
    if context.get("user"):
        user = config["users"].get_with_name(context["user"])["user"]
    for fields in cluster.value, user.value:
        for key in [key for key, value in fields.items() if not value]:
            del fields[key]

    if "://" not in cluster["server"]:
        cluster.value["server"] = f"https://{cluster['server']}"
    if refused := next((key for key in _UNSUPPORTED_KEYS if key in user), None):
        raise KubeconfigError(f"{refused} in the user {context['user']!r} is not supported")
    if "tokenFile" in user:
        user.value.pop("token", None)
    if "exec" in user:
        if not any(key in user for key in _LOGIN_KEYS):
            user.value.update(_plugin_credentials(user, cluster))
        del user.value["exec"]
    return context, user.value


def _plugin_credentials(user: ConfigNode, cluster: ConfigNode) -> dict[str, str]:
    """Runs the credential plugin, whose failure the loader would only log. Returns user fields."""
    plugin = user["exec"]
    provider = ExecProvider(plugin, os.path.dirname(os.path.abspath(user.path)), cluster)
    name = f"the credential plugin {plugin['command']}"
    try:
        status = in_daemon_thread(provider.run, "credential plugin").result(_PLUGIN_TIMEOUT_S)
    except futures.TimeoutError:
        raise KubeconfigError(f"{name} did not finish within {_PLUGIN_TIMEOUT_S:g} s") from None
    except OSError as error:
        hint = plugin.safe_get("installHint") or "install it"
        raise KubeconfigError(f"{name} cannot be run: {error.strerror}; {hint}") from None
    except ConfigException as error:
        raise KubeconfigError(f"{name} has failed: {str(error)[-300:]}") from None
    except AttributeError:  # the library's own error, if a failed plugin has written to a terminal
        raise KubeconfigError(f"{name} has failed; see its output above") from None

    fields = {"token": status.get("token")}
    for part in "Certificate", "Key":
        pem = status.get(f"client{part}Data", "")
        fields[f"client-{part.lower()}-data"] = base64.b64encode(pem.encode()).decode()
    return {key: value for key, value in fields.items() if value}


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
