"""Measures the throughput and latency of a detector pool that serves an NVR.

usage: python benchmarks/serve.py [--boxes 6] [--service 50] [--short] [--json]

``edgesdk serve`` runs in one network namespace and ``edgesdk join`` in others. The clients behave
like Frigate's ``zmq`` detector: one request in flight each, a timeout of 200 ms, and a new
handshake after each timeout. They send 320 x 320 float images. Each node's accelerator is emulated,
and takes --service ms per image. Needs root and iproute2.

1. idle: one request at a time, beside a server that only receives the 1.2 MB and answers.
2. scaling: two clients per node send as fast as they can.
3. faults: a load of 0.9 on four nodes, while one is killed, one frozen and one cut off.
4. overload: a load of 1.5 on three nodes.
5. network: the NVR's own node has no accelerator.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import numpy as np

SIDE = 320
ENDPOINT = "tcp://127.0.0.1:5555"
PATIENCE_MS, HANDSHAKE_MS = 200, 30_000
START_S = 60.0
EDGESDK = [sys.executable, "-I", "-m", "edgesdk.cli.main"]
LOOK = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:7480/pool').read().decode())"


class Asked(NamedTuple):
    """One request: when it was sent (monotonic seconds), how long it took, and how it ended:
    ``found``, ``nothing``, ``late`` or ``ill-formed``."""

    at: float
    took: float
    how: str


class Detector:
    """A mock client that follows ``frigate/detectors/plugins/zmq_ipc.py``, with its timeouts."""

    def __init__(self, model: Path) -> None:
        import zmq

        self._zmq: Any = zmq
        self._model = model
        self._context: Any = zmq.Context()
        self._socket: Any = None
        self._connect()

    def _connect(self) -> None:
        if self._socket is not None:
            self._socket.close(linger=0)
        self._socket = self._context.socket(self._zmq.REQ)
        self._socket.setsockopt(self._zmq.LINGER, 0)
        self._socket.connect(ENDPOINT)
        self._wait(HANDSHAKE_MS)
        known = self._ask({"model_request": True, "model_name": self._model.name})
        if not known.get("model_available"):
            header = {"model_data": True, "model_name": self._model.name}
            if not self._ask(header, self._model.read_bytes()).get("model_saved"):
                raise SystemExit("the model was refused")
        self._wait(PATIENCE_MS)

    def _wait(self, milliseconds: int) -> None:
        self._socket.setsockopt(self._zmq.RCVTIMEO, milliseconds)
        self._socket.setsockopt(self._zmq.SNDTIMEO, milliseconds)

    def _ask(self, header: dict[str, Any], *frames: bytes) -> dict[str, Any]:
        self._socket.send_multipart([json.dumps(header).encode(), *frames])
        answer: dict[str, Any] = json.loads(self._socket.recv_multipart()[0])
        return answer

    def detect(self, header: bytes, tensor: bytes) -> Asked:
        """Sends a request, and reads the answer as Frigate does."""
        began = time.monotonic()
        try:
            self._socket.send_multipart([header, tensor])
            frames = self._socket.recv_multipart()
            return Asked(began, time.monotonic() - began, self._read(frames))
        except self._zmq.Again:
            self._connect()
            return Asked(began, time.monotonic() - began, "late")

    @staticmethod
    def _read(frames: Sequence[bytes]) -> str:
        if len(frames) != 1 or len(frames[0]) != 480:
            return "ill-formed"
        rows = np.frombuffer(frames[0], np.float32).reshape(20, 6)
        if not np.isfinite(rows).all() or (rows < 0).any() or (rows[:, 2:] > 1).any():
            return "ill-formed"
        return "found" if rows[0, 1] > 0 else "nothing"


def ask(model: Path, seconds: float, rate: float) -> None:
    """Sends *rate* requests per second, or as many as possible for 0, and skips late ones as
    Frigate does. Prints the time, duration and outcome of each.
    """
    picture = np.full((1, 3, SIDE, SIDE), 204, model.stem)  # the file is named after its type
    if picture.dtype.kind == "f":
        picture /= 255
    shape = {"shape": picture.shape, "dtype": picture.dtype.name, "model_type": "yologeneric"}
    header, tensor = json.dumps(shape).encode(), picture.tobytes()
    detector = Detector(model)
    period = 1 / rate if rate else 0.0
    asked = []
    begins = time.monotonic()
    due = begins + period * (os.getpid() % 97) / 97
    while (now := time.monotonic()) - begins < seconds:
        if now < due:
            time.sleep(due - now)
            now = time.monotonic()
        asked.append(detector.detect(header, tensor))
        due = max(due + period, time.monotonic() - period) if period else 0.0
    json.dump(asked, sys.stdout)


def answer() -> None:
    """Answers every request at once, which leaves the cost of ZeroMQ and of the transfer."""
    import zmq

    router = zmq.Context().socket(zmq.ROUTER)
    router.bind(ENDPOINT)
    rows = np.zeros((20, 6), np.float32)
    rows[0, 1] = 1
    while True:
        client, _, _, *tensor = router.recv_multipart(copy=False)
        said = rows.tobytes() if tensor else json.dumps({"model_available": True}).encode()
        router.send_multipart([client, b"", said])


def make_model(path: Path, dtype: str = "float32") -> None:
    """Writes a YOLO that always finds a car in the middle, scored by the image's redness."""
    import onnx
    from onnx import TensorProto, helper

    found = np.zeros((1, 84, 100), np.float32)
    found[0, :4, 0] = [SIDE / 2, SIDE / 2, SIDE / 4, SIDE / 8]
    where = np.zeros((1, 84, 100), np.float32)
    where[0, 6, 0] = 1
    constants = {
        "from": np.array([0, 0]),
        "to": np.array([1, 1]),
        "axes": np.array([1, 2]),
        "where": where / (255 if dtype == "uint8" else 1),
        "found": found,
    }
    taken = helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
    graph = helper.make_graph(
        [
            helper.make_node("Slice", ["images", "from", "to", "axes"], ["plane"]),
            helper.make_node("Cast", ["plane"], ["red"], to=TensorProto.FLOAT),
            helper.make_node("ReduceMean", ["red"], ["score"], keepdims=0),
            helper.make_node("Mul", ["where", "score"], ["scores"]),
            helper.make_node("Add", ["scores", "found"], ["output0"]),
        ],
        "yolo",
        [helper.make_tensor_value_info("images", taken, [1, 3, SIDE, SIDE])],
        [helper.make_tensor_value_info("output0", TensorProto.FLOAT, list(found.shape))],
        [onnx.numpy_helper.from_array(value, name) for name, value in constants.items()],
    )
    made = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(made, path)


def card_name(model: Path, folder: Path, dtype: str) -> str:
    """Returns the name that edgesdk gives the model, for which its emulated accelerators state a
    time."""
    from edgesdk.integrations.frigate.cards import InputForm
    from edgesdk.integrations.frigate.models import FrigateModels
    from edgesdk.models import ModelRegistry

    models = FrigateModels(ModelRegistry(folder))
    models.keep(model.name, models.store(model.name, model.read_bytes()))
    form = InputForm("yologeneric", SIDE, SIDE, True, dtype, 1 if dtype == "uint8" else 255)
    return models.card(model.name, form).name


class Box:
    """One machine of the LAN, with its own home folder."""

    def __init__(self, lan: Any, host: int, folder: Path, stated: str) -> None:
        self.name = f"box{host}"
        self.host = host
        self._lan = lan
        self._home = folder / self.name
        pool = self._home / "state" / "edgesdk" / "pool"
        pool.mkdir(parents=True)
        (pool / "node.toml").write_text(stated)
        self._environment = {
            **os.environ,
            "HOME": str(self._home),
            "XDG_STATE_HOME": str(self._home / "state"),
            "XDG_CACHE_HOME": str(self._home / "cache"),
        }
        self._process: subprocess.Popen[bytes] | None = None

    def command(self, *words: str) -> list[str]:
        """Returns the command line that runs the arguments on this node, under its host name."""
        named = ["unshare", "--uts", "sh", "-c", f'hostname {self.name}; exec "$@"', "sh"]
        return [*self._lan.inside(self.host, named), *words]

    def run(self, *words: str) -> str:
        """Runs ``edgesdk`` with the arguments, and returns its output."""
        command = self.command(*EDGESDK, *words)
        return subprocess.run(
            command, env=self._environment, check=True, capture_output=True, text=True
        ).stdout

    def start(self, *words: str) -> None:
        """Starts ``edgesdk`` with the arguments."""
        with (self._home / "out").open("wb") as out, (self._home / "log").open("ab") as log:
            self._process = subprocess.Popen(
                self.command(*EDGESDK, *words), env=self._environment, stdout=out, stderr=log
            )

    def said(self) -> str:
        """Returns its output so far. Raises SystemExit if it has ended."""
        if self._process is None or self._process.poll() is not None:
            raise SystemExit(f"{self.name} has ended:\n{(self._home / 'log').read_text()[-2000:]}")
        return (self._home / "out").read_text()

    def send(self, number: signal.Signals) -> None:
        """Sends its process a signal."""
        if self._process is not None:
            self._process.send_signal(number)

    def stop(self) -> None:
        """Ends its process."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(signal.SIGCONT)
            self._process.terminate()
            try:
                self._process.wait(5)
            except subprocess.TimeoutExpired:
                self._process.kill()
        self._process = None


class Pool:
    """The nodes, of which the first is the NVR's. A context manager."""

    def __init__(
        self,
        folder: Path,
        hosts: int,
        service_ms: float,
        *,
        own: bool = True,
        dtype: str = "float32",
    ) -> None:
        from edgesdk.testing.lan import Lan

        self._folder = folder
        folder.mkdir()
        self.model = folder / f"{dtype}.onnx"
        make_model(self.model, dtype)
        self._card = card_name(self.model, folder / "cards", dtype)
        self._stated = (
            f'[emulated]\nname = "npu"\n[emulated.models."{self._card}"]\nbase = "{service_ms}ms"\n'
        )
        self._own = own
        self.lan = Lan(hosts)
        self.boxes: list[Box] = []
        self._stack = ExitStack()

    def __enter__(self) -> Pool:
        self._stack.enter_context(self.lan)
        self._stack.callback(self._stop)
        self._add(self._stated if self._own else '[emulated]\nname = "none"\n')
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def _stop(self) -> None:
        for box in self.boxes:
            box.stop()

    def way_ms(self, seconds: float) -> float:
        """Returns the latency of a server that only answers, on the NVR's node. Call it before
        :meth:`serve`.
        """
        command = self.boxes[0].command(sys.executable, __file__, "--answer")
        with subprocess.Popen(command) as server:
            try:
                return middle_ms(self.ask(1, seconds, 5))
            finally:
                server.kill()

    def serve(self) -> None:
        """Starts the NVR's node, and loads the model."""
        box = self.boxes[0]
        box.start("serve")
        wait(lambda: "edgesdk join" in box.said())
        if self._own:
            wait(lambda: self._served(self.ask(1, 0.5, 5)))

    def join(self) -> float:
        """Joins one more node, and returns the seconds until it is ready."""
        found = re.search(r"edgesdk join (\S+)", self.boxes[0].run("invite"))
        assert found is not None
        box = self._add(self._stated)
        began = time.monotonic()
        box.start("join", found[1])
        if not self._own:
            wait(lambda: self._served(self.ask(1, 0.5, 5)))
        self.wait_for(box)
        return time.monotonic() - began

    def wait_for(self, box: Box) -> None:
        """Waits until *box* can serve requests."""
        wait(
            lambda: any(self._ready(one) for one in self.look()["boxes"] if one["name"] == box.name)
        )

    def look(self) -> Any:
        """Returns the pool's status, from the NVR's node."""
        command = self.boxes[0].command(sys.executable, "-S", "-c", LOOK)
        return json.loads(subprocess.check_output(command))["pool"]

    def ask(self, clients: int, seconds: float, rate: float = 0.0) -> list[list[Asked]]:
        """Runs :func:`ask` in *clients* processes, and returns the requests of each."""
        return self.asking(clients, seconds, rate)()

    def asking(self, clients: int, seconds: float, rate: float) -> Callable[[], list[list[Asked]]]:
        """Starts *clients*, and returns a function that waits for them."""
        words = ["--ask", str(self.model), str(seconds), str(rate)]
        command = self.boxes[0].command(sys.executable, __file__, *words)
        running = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(clients)]

        def ended() -> list[list[Asked]]:
            return [[Asked(*one) for one in json.loads(p.communicate()[0])] for p in running]

        return ended

    def _add(self, stated: str) -> Box:
        box = Box(self.lan, len(self.boxes) + 1, self._folder, stated)
        self.boxes.append(box)
        return box

    def _ready(self, box: Any) -> bool:
        return not box["away"] and self._card in box["possible"]

    @staticmethod
    def _served(asked: Sequence[Sequence[Asked]]) -> bool:
        return any(one.how == "found" for client in asked for one in client)


def wait(until: Callable[[], bool]) -> None:
    """Returns once *until* is true."""
    ends = time.monotonic() + START_S
    while not until():
        if time.monotonic() > ends:
            raise SystemExit(f"nothing after {START_S:.0f} s")
        time.sleep(0.1)


def found(asked: Sequence[Sequence[Asked]]) -> int:
    return sum(one.how == "found" for client in asked for one in client)


def middle_ms(asked: Sequence[Sequence[Asked]]) -> float:
    return 1000 * statistics.median(
        one.took for client in asked for one in client if one.how == "found"
    )


def faults(pool: Pool, requests: int, service_ms: float) -> dict[str, Any]:
    """Applies a load of 0.9 while three nodes fail, each for a few seconds."""
    rate = 0.9 * len(pool.boxes) * 1000 / service_ms
    clients = 2 * len(pool.boxes)
    seconds = requests / rate
    ended = pool.asking(clients, seconds + 1, rate / clients)
    killed, frozen, cut = pool.boxes[1:4]
    pause = seconds / 7
    events: dict[str, float] = {}
    time.sleep(pause)
    events["killed"] = time.monotonic()
    killed.send(signal.SIGKILL)
    time.sleep(pause)
    killed.start("join")
    began = time.monotonic()
    pool.wait_for(killed)
    back = time.monotonic() - began
    events["frozen"] = time.monotonic()
    frozen.send(signal.SIGSTOP)
    time.sleep(pause)
    frozen.send(signal.SIGCONT)
    time.sleep(pause)
    events["cut off"] = time.monotonic()
    pool.lan.cut(cut.host)
    time.sleep(pause)
    pool.lan.mend(cut.host)
    asked = [one for client in ended() for one in client]
    how = Counter(one.how for one in asked)
    after = {
        f"longest wait after one is {event}": max(
            (1000 * one.took for one in asked if at - 0.2 < one.at < at + 3), default=0.0
        )
        for event, at in events.items()
    }
    return {
        "requests": len(asked),
        "later than 200 ms": how["late"],
        "ill-formed": how["ill-formed"],
        "empty answers": how["nothing"],
        **{name: f"{ms:.0f} ms" for name, ms in after.items()},
        "a killed node serves again after": f"{back:.1f} s",
    }


def overload(pool: Pool, seconds: float, service_ms: float) -> dict[str, Any]:
    """Applies a load of 1.5."""
    can = len(pool.boxes) * 1000 / service_ms
    clients = 4 * len(pool.boxes)
    asked = pool.ask(clients, seconds, 1.5 * can / clients)
    # The client that starts first has the nodes to itself for a while.
    began, ended = max(client[0].at for client in asked), min(client[-1].at for client in asked)
    shares = [
        sum(one.how == "found" and began < one.at < ended for one in client) for client in asked
    ]
    return {
        "answered, relative to capacity": f"{found(asked) / seconds / can:.2f}",
        "later than 200 ms": sum(one.how == "late" for client in asked for one in client),
        "least and most served client, relative to the mean": (
            f"{min(shares) / statistics.mean(shares):.2f} "
            f"{max(shares) / statistics.mean(shares):.2f}"
        ),
    }


def measure(
    folder: Path, boxes: int, service_ms: float, short: bool, out: TextIO
) -> dict[str, dict[str, Any]]:
    """Returns all figures by part, and prints each to *out* as soon as it is measured."""
    seconds = 4.0 if short else 8.0
    results: dict[str, dict[str, Any]] = {"scaling": {}}

    def tell(part: str, figures: dict[str, Any]) -> None:
        results.setdefault(part, {}).update(figures)
        for name, value in figures.items():
            print(f"{part:<10}{name:<44}{value}", file=out, flush=True)

    with Pool(folder / "pool", boxes, service_ms) as pool:
        way = pool.way_ms(seconds)
        pool.serve()
        alone = middle_ms(pool.ask(1, seconds, 5)) - service_ms
        tell("idle", {"beyond the accelerator's own time": f"{alone:.1f} ms"})
        tell("idle", {"of that, a server that only answers": f"{way:.1f} ms"})
        first = 0.0
        for number in range(1, boxes + 1):
            if number > 1:
                tell("scaling", {f"node {number} is ready after": f"{pool.join():.1f} s"})
            rate = found(pool.ask(2 * number, seconds)) / seconds
            first = first or rate
            share = f"{rate:.1f}/s, {rate / first / number:.2f} of {number} times one"
            tell("scaling", {f"{number} boxes": share})
            # Few nodes: two cores cannot run more at these loads, together with the clients.
            if number == 3:
                tell("overload", overload(pool, seconds, service_ms))
            elif number == 4:
                tell("faults", faults(pool, 1500 if short else 10_000, service_ms))
    with Pool(folder / "network", 2, service_ms, own=False) as pool:
        pool.serve()
        pool.join()
        away = middle_ms(pool.ask(1, seconds, 5)) - service_ms
        tell("network", {"beyond the accelerator's own time": f"{away:.1f} ms"})
    return results


def main() -> None:
    if sys.argv[1:2] == ["--ask"]:
        ask(Path(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4]))
        return
    if sys.argv[1:2] == ["--answer"]:
        answer()
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--boxes", type=int, default=6)
    parser.add_argument("--service", type=float, default=50.0, help="ms per image")
    parser.add_argument("--short", action="store_true", help="a minute or two")
    parser.add_argument("--json", action="store_true")
    words = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="edgesdk-serve-") as folder:
        out = sys.stderr if words.json else sys.stdout
        results = measure(Path(folder), words.boxes, words.service, words.short, out)
    if words.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
