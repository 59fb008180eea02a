"""Measures the cost of offloading a frame group, beside raw TLS sockets in the same run.

usage: python benchmarks/offload.py [--calls N]

Two processes on loopback, with a temporary cluster's certificates, exchange a group of 4 images of
300 x 300. The time runs from the peer's acceptance to the decoded results, minus a service time of
3 ms. It covers the transport, thread hand-overs, and decoding of images and values. Encoding and
the share of image decoding are printed separately. The images come from the demo's videos, or are
raw. "wire" is a raw TLS socket that carries as many bytes both ways, and "beyond" is the difference
between the same quantile of both. The two alternate, so that other load affects them alike.
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

import numpy as np
from transport import RawSocket, echo

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import CallFailure, IncomingGroup, Reply, Transport
from edgesdk.cluster.transport.group_format import (
    DEFAULT_CODEC,
    GroupHeader,
    decode_images,
    encode_images,
)
from edgesdk.models.wire import pack_values, unpack_values
from edgesdk.values import Detections

SERVICE_SECONDS = 0.003
PICTURES = 4
SECOND = 1_000_000_000
WARM_UP = 20


@dataclass(frozen=True)
class Peer:
    node_id: str
    address: tuple[str, int]


def detections(rows: int) -> Detections:
    rng = np.random.default_rng(rows)
    boxes = rng.random((rows, 4), np.float32) * 300
    scores = rng.random(rows, np.float32)
    return Detections(boxes, scores, np.zeros(rows, np.int32), ("person",) * rows)


def serve(bundle: str) -> None:
    credentials = Credentials.load(bundle)
    found = [detections(5)] * PICTURES

    def arrived(incoming: IncomingGroup) -> None:
        came = time.perf_counter_ns()
        decode_images(incoming.parts, incoming.header.image_headers, incoming.header.codec)
        decoded = time.perf_counter_ns()
        time.sleep(SERVICE_SECONDS)
        ended = time.perf_counter_ns()
        incoming.reply(pack_values(found), struct.pack("<qq", decoded - came, ended - decoded))

    plane = Transport(credentials, ("127.0.0.1", 0), arrived=arrived)
    plane.start()
    listener = socket.create_server(("127.0.0.1", 0))
    print(plane.address[1], listener.getsockname()[1], flush=True)
    echo(listener, credentials)
    plane.close()


class Origin:
    """The transport of the node that offloads; one call at a time."""

    def __init__(self, credentials: Credentials, peer: Peer) -> None:
        self.plane = Transport(credentials, ("127.0.0.1", 0), arrived=lambda incoming: None)
        self.plane.start()
        self.peer = peer
        self.ended = threading.Event()
        self.outcome: Reply | CallFailure | None = None
        self.ended_ns = 0

    def done(self, outcome: Reply | CallFailure) -> None:
        """As in a node, the values are read on the transport's thread."""
        self.outcome = outcome
        if isinstance(outcome, Reply) and outcome.provenance:
            unpack_values(outcome.body, expected=PICTURES)
        self.ended_ns = time.perf_counter_ns()
        self.ended.set()

    def deliver(self, header: GroupHeader, parts: list[bytes]) -> Reply:
        self.ended.clear()
        self.plane.deliver(
            self.peer, os.urandom(16), header, parts, time_left_ns=5 * SECOND, done=self.done
        )
        self.ended.wait()
        if not isinstance(self.outcome, Reply):
            raise SystemExit(f"a call failed: {self.outcome}")
        return self.outcome

    def code(self, pictures: list[np.ndarray], codec: str) -> tuple[GroupHeader, list[bytes]]:
        headers, parts = encode_images(pictures, codec)
        return GroupHeader(1, 2, 0, codec, headers), parts

    def offload(self, header: GroupHeader, parts: list[bytes]) -> tuple[int, int, int]:
        """Returns the nanoseconds without the service, those spent decoding images, and the
        reply's size.
        """
        began = time.perf_counter_ns()
        reply = self.deliver(header, parts)
        decoding_ns, service_ns = struct.unpack("<qq", reply.provenance)
        return self.ended_ns - began - service_ns, decoding_ns, len(reply.body)


@dataclass(frozen=True)
class Scene:
    """Images, and the codec that they are sent with."""

    words: str
    codec: str
    pictures: list[np.ndarray]


def scenes() -> list[Scene]:
    film, street = frames_of("bigbuckbunny.mp4"), frames_of("bikes.mp4")
    return [
        Scene("720p video, jpeg-95", DEFAULT_CODEC, film),
        Scene("street, jpeg-95", DEFAULT_CODEC, street),
        Scene("raw", "raw", film),
    ]


def frames_of(video: str) -> list[np.ndarray]:
    """Frames of one of the demo's videos, in the size of a detector's input."""
    import av
    import cv2

    from edgesdk.config import NodeConfig
    from edgesdk.models import ModelRegistry

    path = ModelRegistry(NodeConfig().cache).asset(video)
    with av.open(str(path)) as container:
        frames = islice(container.decode(video=0), 20, 20 + PICTURES)
        wide = [frame.to_ndarray(format="rgb24") for frame in frames]
    return [np.asarray(cv2.resize(frame, (300, 300)), np.uint8) for frame in wide]


@dataclass(frozen=True)
class Times:
    """Nanoseconds of one kind of call, of its encoding and decoding, and of the raw socket."""

    sent: int
    calls: list[int] = field(default_factory=list)
    coding: list[int] = field(default_factory=list)
    decoding: list[int] = field(default_factory=list)
    wire: list[int] = field(default_factory=list)


def measure(origin: Origin, wire: RawSocket, calls: int) -> dict[str, Times]:
    found = {}
    for scene in scenes():
        sent = sum(map(len, origin.code(scene.pictures, scene.codec)[1]))
        times = found[scene.words] = Times(sent)
        for _ in range(WARM_UP + calls):
            began = time.perf_counter_ns()
            group = origin.code(scene.pictures, scene.codec)
            times.coding.append(time.perf_counter_ns() - began)
            took, decoding, back = origin.offload(*group)
            times.calls.append(took)
            times.decoding.append(decoding)
            times.wire.append(wire.call(bytes(sent), back))
    for times in found.values():
        for values in (times.calls, times.coding, times.decoding, times.wire):
            del values[:WARM_UP]
    return found


def quantile(values: list[int], percent: int) -> float:
    return statistics.quantiles(values, n=100)[percent - 1] / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=300)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.serve)
        return
    with tempfile.TemporaryDirectory() as folder:
        authority = Authority.create(Path(folder) / "cluster")
        bundles = [authority.add(name).bundle for name in ("origin", "peer")]
        command = [sys.executable, __file__, "--serve", str(bundles[1])]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            port, wire_port = map(int, process.stdout.readline().split())
            credentials = Credentials.load(bundles[0])
            origin = Origin(credentials, Peer("peer", ("127.0.0.1", port)))
            wire = RawSocket(credentials, wire_port)
            times = measure(origin, wire, options.calls)
            wire.stream.close()
            origin.plane.close()
    report(times)


def report(times: dict[str, Times]) -> None:
    titles = ("bytes", "coded", "decoded", "p50", "wire", "beyond", "p99", "wire", "beyond")
    print(f"{'accept to result, ms':22}" + "".join(f"{title:>8}" for title in titles))
    for words, one in times.items():
        cells = [quantile(one.coding, 50), quantile(one.decoding, 50)]
        for percent in (50, 99):
            whole, wire = quantile(one.calls, percent), quantile(one.wire, percent)
            cells += [whole, wire, whole - wire]
        print(f"{words:22}{one.sent:>8}" + "".join(f"{ms:>8.2f}" for ms in cells))


if __name__ == "__main__":
    main()
