"""The host's cost when inference is fast, beside plain programs that do the same work.

usage: python benchmarks/host_cost.py [--seconds 10] [PART ...]

The parts are camera, frame, offload, serve, isolation, overload, ceiling and pool. Cameras are
generated videos served over RTSP on loopback. CPU time includes all processes of a side, and the
sides of a comparison run at the same time. overload, ceiling and pool measure throughput, so their
sides take turns and they need an idle machine. camera needs ``ffmpeg``; pool needs root and
iproute2.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import host_cost_inputs as inputs
import psutil
import serve as pool_benchmark
import tomlkit

from edgesdk.cluster.pki.authority import Authority
from edgesdk.support.listen import free_port

_LIBC = ctypes.CDLL(None)
EDGESDK = [sys.executable, "-I", "-m", "edgesdk"]
PEER = [sys.executable, str(Path(__file__).with_name("host_cost_peers.py").resolve())]


class Usage(NamedTuple):
    """What a side used during a measurement."""

    cores: float
    per_second: float

    @property
    def ms(self) -> float:
        """Returns the CPU time per frame."""
        return 1000 * self.cores / self.per_second


class Program:
    """A running command. Each occurrence of one of *marks* in *output* counts as a frame."""

    def __init__(
        self, command: Sequence[str], log: Path, output: Path | None, marks: Sequence[bytes]
    ) -> None:
        self.log, self.output, self.marks = log, output or log.with_suffix(".out"), marks
        with log.open("wb") as errors, log.with_suffix(".out").open("wb") as out:
            self.process = psutil.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=errors
            )

    def frames(self) -> int:
        if self.process.poll() is not None:
            raise SystemExit(f"{self.process.args} ended:\n{self.log.read_text()[-1500:]}")
        written = self.output.read_bytes() if self.output.exists() else b""
        return sum(map(written.count, self.marks))

    def family(self) -> list[psutil.Process]:
        return [self.process, *self.process.children(recursive=True)]

    def cpu_seconds(self) -> float:
        """Reads each process's CPU clock, which is finer than the 10 ms ticks of ``/proc``."""
        total, clock = 0.0, ctypes.c_int()
        for process in self.family():
            if not _LIBC.clock_getcpuclockid(process.pid, ctypes.byref(clock)):
                with suppress(OSError):  # it has just ended
                    total += time.clock_gettime(clock.value)
        return total

    def shared_megabytes(self) -> float:
        maps = {one.path: one.size for one in self.process.memory_maps()}
        return sum(size for path, size in maps.items() if path.startswith("/dev/shm/")) / 1e6

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            self.process.wait(20)


class Bench:
    """Starts programs in *folder* and measures them for *seconds*."""

    def __init__(self, folder: Path, seconds: float, stack: ExitStack) -> None:
        self.folder, self.seconds, self._stack = folder, seconds, stack
        self._numbers = count()
        self._authority = Authority.create(folder / "site")
        for kind in ("CACHE", "STATE", "DATA", "CONFIG"):
            os.environ[f"XDG_{kind}_HOME"] = str(folder / kind.lower())
        os.environ["EDGESDK_MODEL_MIRROR"] = os.devnull
        card = inputs.write_detector(folder)
        self.model = str(card.with_suffix(".onnx"))
        subprocess.run([*EDGESDK, "models", "add", str(card)], check=True, capture_output=True)
        (folder / "apps.py").write_text(inputs.APPLICATIONS)
        (folder / "delayed.py").write_text(inputs.DELAY + inputs.APPLICATIONS)

    def start(
        self, *command: str, output: Path | None = None, marks: Sequence[bytes] = (b"\n",)
    ) -> Program:
        program = Program(command, self.folder / f"{next(self._numbers)}.log", output, marks)
        self._stack.callback(program.stop)
        return program

    def camera(self, height: int, codec: str = "h264") -> str:
        """Serves a video over RTSP, and returns its address."""
        return self.serve(inputs.write_video(self.folder, height, codec))

    def serve(self, video: Path) -> str:
        """Serves *video*, which is in the folder, over RTSP in a loop, and returns its address."""
        port = free_port()
        server = str(Path(sys.executable).with_name("rtsp-server"))
        where = ["-H", "127.0.0.1", "-p", str(port), "-cp", str(free_port())]
        self.start(server, "-d", str(self.folder), *where)
        pool_benchmark.wait(lambda: any(port in c.laddr for c in psutil.net_connections()))
        return f"rtsp://127.0.0.1:{port}/{video.name}?play_count=0"

    def agent(
        self,
        app: str,
        uris: Sequence[str],
        *,
        isolation: str = "",
        core: int | None = None,
        **tables: Any,
    ) -> Program:
        """Starts an agent that runs *app*, written ``FILE:NAME``, on *uris*; only on *core*."""
        name = self.folder / f"node{next(self._numbers)}"
        results = name.with_suffix(".jsonl")
        queue = {"queue": 4} if len(uris) > 1 else {}
        config = {
            "node": {"state": str(name)},
            "results": {"out": str(results)},
            "cameras": {f"camera{n}": {"uri": uri, **queue} for n, uri in enumerate(uris)},
            "apps": {"app": {"app": app, **({"isolation": isolation} if isolation else {})}},
            **tables,
        }
        name.with_suffix(".toml").write_text(tomlkit.dumps(config))
        command = [*EDGESDK, "agent", "--config", str(name.with_suffix(".toml"))]
        if core is not None:
            command = ["taskset", "-c", str(core), *command]
        return self.start(*command, output=results, marks=(b'"state":"ok"', b'"state":"late"'))

    def cluster(self, size: int) -> list[dict[str, Any]]:
        """Returns the ``[cluster]`` tables of *size* nodes that find each other."""
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(size)]
        return [
            {
                "bundle": str(self._authority.add(f"node{next(self._numbers)}").bundle),
                "listen": address,
                "seeds": addresses[:1] if index else [],
                "discovery": False,
            }
            for index, address in enumerate(addresses)
        ]

    def client_bundle(self, name: str) -> str:
        return str(self._authority.add(name, role="client").bundle)

    def measure(self, *programs: Program, settling_s: float = 4) -> list[Usage]:
        """Measures *programs* together, once each has produced a frame, and stops them."""
        pool_benchmark.wait(lambda: all(program.frames() for program in programs))
        time.sleep(settling_s)
        before = [(p.cpu_seconds(), p.frames(), time.monotonic()) for p in programs]
        time.sleep(self.seconds)
        after = [(p.cpu_seconds(), p.frames(), time.monotonic()) for p in programs]
        for program in programs:
            program.stop()
        return [
            Usage((cpu2 - cpu1) / (at2 - at1), (frames2 - frames1) / (at2 - at1))
            for (cpu1, frames1, at1), (cpu2, frames2, at2) in zip(before, after, strict=True)
        ]


def report(what: str, ours: float, theirs: float, unit: str) -> None:
    print(f"{what:66}{ours:8.2f}{theirs:8.2f} {unit:12}{ours / theirs:6.2f}", flush=True)


def camera(bench: Bench) -> None:
    for codec in ("h264", "hevc"):
        uri = bench.camera(1080, codec)
        progress = bench.folder / f"{codec}.progress"
        ffmpeg = bench.start(
            *("ffmpeg", "-v", "error", "-threads", "2", "-rtsp_transport", "tcp", "-i", uri),
            *("-vf", "fps=5,scale=1280:720", "-pix_fmt", "yuv420p", "-f", "rawvideo"),
            *("-progress", str(progress), "-y", os.devnull),
            output=progress,
        )
        agent = bench.agent("apps.py:sampled", [uri])
        pool_benchmark.wait(agent.frames)
        print(f"1080p {codec}: {agent.shared_megabytes():.1f} MB of shared memory")
        ours, theirs = bench.measure(agent, ffmpeg)
        report(f"1080p {codec} at 5 FPS / ffmpeg", 100 * ours.cores, 100 * theirs.cores, "% core")
        ours, theirs = bench.measure(
            bench.agent("apps.py:keyframes", [uri]), bench.start(*PEER, "decode_keyframes", uri)
        )
        what = f"1080p {codec} at 0.2 FPS / decoding key frames"
        report(what, 100 * ours.cores, 100 * theirs.cores, "% core")


def frame(bench: Bench) -> None:
    uris = [bench.camera(360)] * 4
    detect, counting, loop = bench.measure(
        bench.agent("apps.py:detect", uris),
        bench.agent("apps.py:count", uris),
        bench.start(*PEER, "loop", bench.model, *uris),
    )
    report("detection / plain loop", detect.ms, loop.ms, "ms per frame")
    report("detection, tracking and counting / plain loop", counting.ms, loop.ms, "ms per frame")


def offload(bench: Bench) -> None:
    uris, (first, second) = [bench.camera(360)] * 4, bench.cluster(2)
    slow = {"name": "slow", "models": {"free": {"base": "600ms"}}}
    peer = bench.agent("apps.py:detect", [], cluster=first)
    sender, loop = bench.measure(
        bench.agent("apps.py:detect", uris, cluster=second, emulated=slow),
        bench.start(*PEER, "loop", bench.model, *uris),
    )
    peer.stop()
    report("sender of offloaded frames / plain loop", sender.ms, loop.ms, "ms per frame")


def serve(bench: Bench) -> None:
    endpoints = [f"tcp://127.0.0.1:{free_port()}" for _ in range(2)]
    servers = [
        bench.agent("apps.py:detect", [], serve={"frigate": endpoints[:1], "model": "none"}),
        bench.start(*PEER, "server", bench.model, endpoints[1]),
    ]
    clients = [bench.start(*PEER, "client", bench.model, "float32", "50", at) for at in endpoints]
    for server, client in zip(servers, clients, strict=True):
        server.output, server.marks = client.output, client.marks
    ours, bare = bench.measure(*servers)
    for client in clients:
        client.stop()
    report("serve / bare ZeroMQ server", ours.ms, bare.ms, "ms each")


def isolation(bench: Bench) -> None:
    uris = [bench.camera(360)] * 4
    isolated, threaded = bench.measure(
        bench.agent("apps.py:custom", uris, isolation="process"),
        bench.agent("apps.py:custom", uris),
    )
    report("custom operator in a process / in the agent", isolated.ms, threaded.ms, "ms per call")


def overload(bench: Bench) -> None:
    uri, app = bench.camera(180), "delayed.py:detect"
    for cameras in (6, 9, 11, 16):
        uris = [uri] * cameras
        (alone,) = bench.measure(bench.agent(app, uris))
        (member,) = bench.measure(bench.agent(app, uris, cluster=bench.cluster(1)[0]))
        what = f"{cameras * inputs.FPS} FPS offered to a {inputs.DEVICE_FPS} FPS device: member"
        report(f"{what} / standalone", member.per_second, alone.per_second, "FPS")
        if cameras * inputs.FPS > inputs.DEVICE_FPS:
            first, second = bench.cluster(2)
            peer = bench.agent(app, [], cluster=first)
            (helped,) = bench.measure(bench.agent(app, uris, cluster=second))
            peer.stop()
            report(f"{what} with a peer / standalone", helped.per_second, alone.per_second, "FPS")


def ceiling(bench: Bench) -> None:
    uris = [f"{inputs.write_video(bench.folder, 180, seconds=60)}?pace=fast&loop=1"] * 4
    for app in ("detect", "count"):
        (usage,) = bench.measure(bench.agent(f"apps.py:{app}", uris))
        print(f"one agent on four files at full speed, {app}: {usage.per_second:.0f} FPS")


def pool(bench: Bench) -> None:
    with pool_benchmark.Pool(bench.folder / "pool", 3, 8, dtype="uint8") as nodes:
        nodes.serve()
        model, first = str(nodes.model), nodes.boxes[0]
        for _ in range(2):
            nodes.join()
        servers = [
            bench.start(*node.command(*PEER, "server", model, "tcp://*:5600", "8"))
            for node in nodes.boxes
        ]
        plain = [f"tcp://{nodes.lan.address(node.host)}:5600" for node in nodes.boxes]
        for ours, theirs in ((4, 3), (6, 6)):
            rates = []
            for endpoints in ([pool_benchmark.ENDPOINT] * ours, (plain * 2)[:theirs]):
                client = first.command(*PEER, "client", model, "uint8", "0", *endpoints)
                rates += [usage.per_second for usage in bench.measure(bench.start(*client))]
            what = f"three 8 ms devices: pool, {ours} clients / plain servers, {theirs}"
            report(what, rates[0], rates[1], "per second")
        for server in servers:
            server.stop()


PARTS = {f.__name__: f for f in (camera, frame, offload, serve, isolation, overload, ceiling, pool)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each measurement")
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(PARTS))
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"unknown parts {sorted(unknown)}; choose from {', '.join(PARTS)}")
    if "camera" in arguments.parts and not shutil.which("ffmpeg"):
        parser.error("the part camera needs ffmpeg; install it or name the other parts")
    print(f"{'':66}{'edgesdk':>8}{'peer':>8}{'ratio':>19}")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(Path(folder), arguments.seconds, stack)
        for part in arguments.parts:
            PARTS[part](bench)


if __name__ == "__main__":
    main()
