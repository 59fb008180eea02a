"""A proxy in front of the real API server that injects the failures of the API conventions."""

import json
import socket
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2

from tests.kubernetes.cluster import SERVER, cluster_file

LOST = "lost"
"""The server carries out the request, but its response never arrives."""


class FaultyProxy(ThreadingHTTPServer):
    """*requests* has the time and line of each request. While *is_down*, none is answered."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        trust = ssl.create_default_context(cafile=cluster_file("api.crt"))
        self.upstream = httpx2.Client(base_url=SERVER, verify=trust, timeout=None, trust_env=False)
        self.requests, self.faults, self.watches, self.is_down = [], [], [], False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def fail(self, method, part, *outcomes):
        """Gives the next requests with *part* in their path these statuses, or LOST."""
        self.faults += [(method, part, outcome) for outcome in outcomes]

    def times(self, method, part):
        return [at for at, line in self.requests if line.startswith(method) and part in line]

    def go_down(self):
        self.is_down = True
        for connection in self.watches:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.go_down()
        self.shutdown()
        self.server_close()
        self.upstream.close()


class _Handler(BaseHTTPRequestHandler):
    def forward(self):
        proxy = self.server
        proxy.requests.append((time.monotonic(), self.requestline))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if proxy.is_down:
            return
        fault = next((f for f in proxy.faults if f[0] == self.command and f[1] in self.path), None)
        if fault:
            proxy.faults.remove(fault)
            if fault[2] != LOST:
                self.refuse(fault[2])
                return
        if "watch=true" in self.path:
            proxy.watches.append(self.connection)
        headers = {
            k: self.headers[k] for k in ("Authorization", "Content-Type") if k in self.headers
        }
        with (
            suppress(OSError, RuntimeError, httpx2.HTTPError),
            proxy.upstream.stream(self.command, self.path, content=body, headers=headers) as answer,
        ):
            if not fault:
                self.send_response(answer.status_code)
                self.end_headers()
                for chunk in answer.iter_bytes():
                    self.wfile.write(chunk)

    def refuse(self, code):
        self.send_response(code)
        if code == 429:
            self.send_header("Retry-After", "1")
        self.end_headers()
        status = {"kind": "Status", "status": "Failure", "code": code, "message": "injected"}
        self.wfile.write(json.dumps(status).encode())

    do_GET = do_POST = do_PATCH = do_DELETE = forward

    def log_message(self, *_):
        pass
