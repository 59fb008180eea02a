"""Chooses each request's proxy from ``HTTPS_PROXY``, ``ALL_PROXY``, ``NO_PROXY`` and their kin.

httpx reads them too, but refuses all requests if one value is unknown to it, even an unused one.
"""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from urllib.request import getproxies_environment

import httpx
from socksio import SOCKSError

# GNOME's settings write "socks". httpx always leaves name resolution to the proxy.
_SOCKS_SCHEMES = ("socks", "socks5", "socks5h")
_DEFAULT_PORTS = {"http": 80, "https": 443}


def proxy_for(url: httpx.URL | str) -> httpx.Proxy | None:
    """Returns None for a direct connection. Raises httpx.ProxyError for an unusable setting."""
    url = httpx.URL(url)
    settings = getproxies_environment()
    key = url.scheme if url.scheme in settings else "all"
    exceptions = settings.get("no", "").lower().replace(",", " ").split()
    if key not in settings or any(_matches(url, exception) for exception in exceptions):
        return None

    scheme, _, address = settings[key].strip().rpartition("://")
    scheme = "socks5" if scheme.lower() in _SOCKS_SCHEMES else scheme or "http"
    try:
        return httpx.Proxy(f"{scheme}://{address}")
    except (httpx.InvalidURL, ValueError):  # their messages may have the password
        raise httpx.ProxyError(
            f"{key.upper()}_PROXY is not usable; expected http://, https:// or socks5://HOST:PORT"
        ) from None


def _matches(url: httpx.URL, exception: str) -> bool:
    """Returns whether an item of ``NO_PROXY``, such as a domain or a range, covers *url*."""
    exception = exception.removeprefix(f"{url.scheme}://").replace("[", "").replace("]", "")
    try:
        if ip_address(url.host) in ip_network(exception, strict=False):
            return True
    except ValueError:
        pass  # one of them is a name

    port = url.port or _DEFAULT_PORTS.get(url.scheme)
    domain = exception.removesuffix(f":{port}").lstrip("*.")
    return exception == "*" or f".{url.host}".endswith(f".{domain}")


class ProxyChoosingTransport(httpx.BaseTransport):
    """Sends each request, including a redirected one, through the proxy for its own address."""

    def __init__(self, *, verify: bool = True) -> None:
        self._verify = verify
        self._transports: list[httpx.HTTPTransport] = []

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        proxy = proxy_for(request.url)
        try:
            transport = httpx.HTTPTransport(proxy=proxy, verify=self._verify)
        except OSError as error:
            raise httpx.ConnectError(f"SSL_CERT_FILE cannot be used: {error}") from None

        self._transports.append(transport)
        try:
            return transport.handle_request(request)
        except SOCKSError as error:  # httpx lets it through
            raise httpx.ProxyError(f"the proxy does not answer in SOCKS 5: {error}") from None

    def close(self) -> None:
        for transport in self._transports:
            transport.close()
