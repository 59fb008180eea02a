"""Tells a service that is down behind a forwarder or proxy from one that acts without answering."""

from __future__ import annotations

import re
import socket
import time
from concurrent.futures import Future, wait
from contextlib import ExitStack
from typing import Literal

from edgesdk.models.remote import in_daemon_thread
from edgesdk.sinks.silence import Silence

Finding = Literal["up", "down", "pending", "mute"]

_HOLD_S = 4.0  # a forwarder needs 3 s to find that a host of its LAN is gone
_MIN_IDLE_TIMEOUT_S = 0.8  # small devices drop an idle connection after a second or more
_ANSWER_S = 5.0
_CONNECT_S = 4.0  # below _ANSWER_S, so that a request that was never sent is not "pending"
_PROXY_TIMEOUT_S = 65.0  # nginx returns 504 after 60 s
_GATEWAY_ERRORS = (502, 503, 504)
_UNUSED_NAME = "edgesdk-probe"


class ServiceProbe:
    """Examines the service of the rule's *url* after its *silence*. For one thread.

    The simplest devices act on any request. So requests are repeated only to a server that has
    answered as a proxy, and never have the message's method, path, query or credentials.

    Attributes:
        is_ambiguous: Whether a working server could have caused the latest "down" too.
    """

    def __init__(self, url: str, silence: Silence) -> None:
        self.silence = silence
        self.is_ambiguous = False
        self._has_seen_504 = False
        self._url = url
        self._slow_request: Future[Finding] | None = None

    def check(self) -> Finding:
        """Returns the service's state within seconds.

        After a timeout, one request waits in the background for as long as a proxy may take. It is
        "pending" meanwhile, and "mute" if it ends without an answer.
        """
        self.is_ambiguous = False
        if self.silence.kind == "closed":
            return self._hold_connection()

        if self.silence.kind == "timeout":
            if self._slow_request is None:
                self._slow_request = in_daemon_thread(lambda: self._ask(_PROXY_TIMEOUT_S), "probe")
                wait([self._slow_request], _ANSWER_S)
            finding = self._slow_request.result() if self._slow_request.done() else "pending"
            if finding != "down":
                return finding
            self.silence = self.silence._replace(kind="gateway")

        return "up" if self._ask(_ANSWER_S) == "up" else "down"

    def _hold_connection(self) -> Finding:
        """Sends nothing: a server waits for a request, and a forwarder without one hangs up."""
        import httpx

        from edgesdk.support.web.proxies import proxy_for

        origin = httpx.URL(self.silence.origin)
        if proxy_for(origin) is not None:
            return "mute"  # a direct connection says nothing about the message's route

        address = origin.host, origin.port or (443 if origin.scheme == "https" else 80)
        with ExitStack() as stack:
            try:
                connection = stack.enter_context(socket.create_connection(address, _ANSWER_S))
                if origin.scheme == "https":
                    context = httpx.create_ssl_context(verify=False)
                    connection = context.wrap_socket(connection, server_hostname=origin.host)
                    stack.enter_context(connection)
            except OSError:
                return "down"

            connection.settimeout(_HOLD_S)
            opened_s = time.monotonic()
            try:
                return "up" if connection.recv(1) else "down"
            except OSError as error:
                return "up" if isinstance(error, TimeoutError) else "down"
            finally:
                self.is_ambiguous = time.monotonic() - opened_s >= _MIN_IDLE_TIMEOUT_S

    def _ask(self, timeout_s: float) -> Finding:
        import httpx

        from edgesdk.support.web.proxies import ProxyChoosingTransport

        # A proxy may choose the service by the path's first folder.
        origin = httpx.URL(self.silence.origin)
        folder = re.search(rf"{re.escape(origin.netloc.decode())}(/[\w.-]+)/\w", self._url)
        url = origin.join(f"{folder[1] if folder else ''}/{_UNUSED_NAME}")
        timeouts = httpx.Timeout(timeout_s, connect=_CONNECT_S).as_dict()
        request = httpx.Request("OPTIONS", url, extensions={"timeout": timeouts})
        try:
            with ProxyChoosingTransport(verify=self.silence.verifies) as transport:
                status = transport.handle_request(request).status_code
        except httpx.HTTPError as error:
            # A proxy may hang up on unknown methods or paths.
            self.is_ambiguous = isinstance(error, httpx.RemoteProtocolError | httpx.ReadError)
            return "mute"

        # The message's own status was 504, so the proxy may have sent the probe to another service.
        self._has_seen_504 |= status == httpx.codes.GATEWAY_TIMEOUT
        self.is_ambiguous = not self._has_seen_504
        return "down" if status in _GATEWAY_ERRORS else "up"
