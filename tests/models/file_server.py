"""A loopback HTTP server for downloads: ranges, redirects, broken connections, and proxying."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class FileServer(ThreadingHTTPServer):
    """files: bodies by path, or the address to redirect to. cut: bytes sent of each of the next
    responses before the connection closes. failures: status and headers of the next responses; with
    status 0, the connection closes instead. requests: path, Range and Authorization of each."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.files: dict[str, bytes | str] = {}
        self.cut: list[int] = []
        self.failures: list[tuple[int, dict[str, str]]] = []
        self.ranges = True
        self.requests: list[tuple[str, str | None, str | None]] = []


class _Handler(BaseHTTPRequestHandler):
    server: FileServer

    def do_GET(self) -> None:
        wanted = self.headers["Range"]
        self.server.requests.append((self.path, wanted, self.headers["Authorization"]))
        if self.server.failures:
            status, headers = self.server.failures.pop(0)
            return self._head(status, **headers) if status else None
        body = self.server.files.get(self.path)
        if body is None:
            return self._head(404)
        if isinstance(body, str):
            return self._head(302, Location=body)
        start = int(wanted[6:-1]) if wanted and self.server.ranges else 0
        if start >= len(body):
            return self._head(416)
        part = {"Content-Range": f"bytes {start}-{len(body) - 1}/{len(body)}"} if start else {}
        self._head(206 if start else 200, len(body) - start, **part)
        self.wfile.write(body[start:][: self.server.cut.pop(0) if self.server.cut else None])

    def _head(self, status: int, length: int = 0, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(length), **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *arguments: Any) -> None: ...


@contextmanager
def file_server() -> Iterator[FileServer]:
    with FileServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
