"""Measures the traffic of a client camera that sends only its boxes: five walkers at 5 FPS.

usage: python benchmarks/client_bytes.py BUILD [SECONDS]

BUILD is a complete CMake build of native/ with -DEDGE_CLIENT=openssl. Its shared library sends the
boxes of a mock detector to a real node on loopback, which counts them with a line and a zone. The
figures are the kernel's counters of that connection: TLS records, and 52 bytes of TCP and IP for
each segment.
"""

from __future__ import annotations

import argparse
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import cffi
import numpy as np

from edgesdk.cluster.pki.authority import Authority
from edgesdk.support.listen import free_port

FPS = 5
WALKERS = 5
WIDTH, HEIGHT = 1920, 1080
HEADER_BYTES = 52
TCP_COUNTERS = struct.Struct("=120xQQII")  # of tcp_info: bytes and segments, each sent and received
CONFIG = """
[node]
name = "hall"
state = "state"
cache = "cache"
[cluster]
bundle = "{bundle}"
listen = "127.0.0.1:{port}"
discovery = false
[cameras.entrance]
uri = "client:door"
[apps.entrance]
app = "edgesdk.programs:watch"
params.model = "camera"
params.lines.gate = [[0.5, 0], [0.5, 1]]
params.zones.porch = [[0, 0], [0.4, 0], [0.4, 1], [0, 1]]
"""
# As in client.h. Zeros stand for the fields that are not used here.
DECLARATIONS = """
typedef struct { float x1, y1, x2, y2, score; int32_t id; uint64_t track; char label[32]; } row;
typedef struct { row *items; uint32_t count, width, height, reserved[5]; } list;
typedef struct { char *bundle, **seeds; uint32_t seeds_count, no_discovery, zeros[8]; } config;
int edge_client_open(void **, config *);
int edge_client_submit_detections(void *, void *, void *, list *);
int edge_client_take(void *, void *, uint32_t);
int edge_client_take_measurements(void *, void *, uint32_t);
void edge_client_close(void *);
"""


class MockCamera:
    """Sends the walkers through the library in *build*."""

    def __init__(self, build: Path, bundle: Path, port: int) -> None:
        self._ffi = ffi = cffi.FFI()
        ffi.cdef(DECLARATIONS)
        library: Any = ffi.dlopen(str(build.absolute() / "client/libedgesdk_client.so"))
        self._library = library
        self._number = 0
        path, seed = ffi.new("char[]", bytes(bundle)), ffi.new("char[]", b"127.0.0.1:%d" % port)
        seeds, handle = ffi.new("char *[]", [seed]), ffi.new("void **")
        if library.edge_client_open(handle, ffi.new("config *", [path, seeds, 1, 1])) < 0:
            sys.exit(f"the client cannot open {bundle}")
        self._client = handle[0]

    def send(self, frames: int) -> int:
        """Returns the number of records of measurements that came back meanwhile."""
        ffi, library, client = self._ffi, self._library, self._client
        zeros, taken = ffi.new("char[256]"), ffi.new("char[65536]")
        records = 0
        start_s = time.monotonic()
        for frame in range(1, frames + 1):
            self._number += 1
            rows = ffi.new("row[]", [self._walker(walker) for walker in range(WALKERS)])
            detections = ffi.new("list *", [rows, WALKERS, WIDTH, HEIGHT])
            library.edge_client_submit_detections(client, zeros, ffi.NULL, detections)
            time.sleep(max(0, start_s + frame / FPS - time.monotonic()))
            library.edge_client_take(client, taken, 8)
            while library.edge_client_take_measurements(client, taken, 1) == 1:
                records += 1
        return records

    def _walker(self, walker: int) -> list[Any]:
        left = abs((30 * self._number + 700 * walker) % 3600 - 1800)
        top = 200 * walker
        return [left, top, left + 100, top + 190, 0.9, 0, 0, b"person"]

    def close(self) -> None:
        self._library.edge_client_close(self._client)


def counters(port: int) -> Any:
    """Returns the TCP_COUNTERS of this process's connection to *port*."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError), socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as own:
            if own.getpeername() == ("127.0.0.1", port):
                info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_COUNTERS.size)
                return np.array(TCP_COUNTERS.unpack(info))
    sys.exit("the client has no connection")


def measure(camera: MockCamera, port: int, seconds: int) -> None:
    if not any(camera.send(FPS) for _ in range(60)):
        sys.exit("the node has sent no measurements")
    camera.send(2 * FPS)

    before = counters(port)
    records = camera.send(seconds * FPS)
    sent, received, segments_sent, segments_received = (counters(port) - before) / seconds
    print(f"{seconds * FPS} lists, {records} records of measurements")
    print("| Bytes per second | TLS | With TCP and IP |\n|---|---|---|")
    for name, payload, segments in (
        ("From the camera", sent, segments_sent),
        ("To the camera", received, segments_received),
        ("Both", sent + received, segments_sent + segments_received),
    ):
        print(f"| {name} | {payload:,.0f} | {payload + HEADER_BYTES * segments:,.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("build", type=Path)
    parser.add_argument("seconds", type=int, nargs="?", default=20)
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as name:
        folder, port = Path(name), free_port()
        authority = Authority.create(folder / "ca")
        config = CONFIG.format(bundle=authority.add("hall").bundle, port=port)
        (folder / "node.toml").write_text(config)
        camera = MockCamera(arguments.build, authority.add("door", role="client").bundle, port)
        command = [sys.executable, "-I", "-m", "edgesdk", "agent", "--config", "node.toml"]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as node:
            try:
                measure(camera, port, arguments.seconds)
            finally:
                camera.close()
                node.terminate()


if __name__ == "__main__":
    main()
