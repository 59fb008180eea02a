"""Takes the manual's screenshot of ``edgesdk top``, as a second node joins a pool.

usage: python docs/tools/top_screenshot.py

Two hosts of an emulated LAN run ``edgesdk serve`` and ``edgesdk join``, and clients of Frigate's
protocol overload the first. The accelerators are emulated. Needs root (network namespaces),
the ``test`` extra and an idle machine; it takes two minutes.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import zmq
from onnx import helper
from rich.console import Console

from edgesdk.cli.top import pool_table
from edgesdk.integrations.frigate.cards import InputForm
from edgesdk.integrations.frigate.models import FrigateModels
from edgesdk.models import ModelRegistry
from edgesdk.support.snapshot import PoolDocument, PoolView
from edgesdk.testing.lan import Lan
from edgesdk.testing.models import onnx_file

OUT = Path(__file__).parents[1] / "images"
EDGESDK = [sys.executable, "-I", "-m", "edgesdk.cli.main"]
SIDE = 160
BOXES = {"nvr": ("igpu", "80ms"), "gaming-pc": ("gaming-gpu", "25ms")}
"""Hosts, with the name of the emulated accelerator and what a detection takes on it."""
DETECTORS, ASKED = 4, 30.0
"""Entries in Frigate's ``detectors:``, and their total requests per second."""


def yolo() -> bytes:
    """Returns a model of Frigate's type ``yologeneric`` that finds one person everywhere."""
    found = np.zeros((1, 84, 525), np.float32)
    found[0, :5, 0] = [80, 80, 40, 100, 0.8]
    nodes = [
        helper.make_node("ReduceMean", ["images"], ["mean"], keepdims=0),
        helper.make_node("Mul", ["mean", "zero"], ["nothing"]),
        helper.make_node("Add", ["found", "nothing"], ["output0"]),
    ]
    constants = {"zero": np.zeros(1, np.float32), "found": found}
    return onnx_file(
        nodes,
        {"images": ("float32", [1, 3, SIDE, SIDE])},
        {"output0": ("float32", [1, 84, 525])},
        constants,
    )


def node_files(folder: Path, model: bytes) -> None:
    """Gives each host an emulated accelerator, in the part of its ``node.toml`` that is its own."""
    models = FrigateModels(ModelRegistry(folder / "names"))
    models.keep("yolo.onnx", models.store("yolo.onnx", model))
    form = InputForm("yologeneric", SIDE, SIDE, True, "float32", 255)
    card = models.card("yolo.onnx", form).name
    for host, (device, base) in BOXES.items():
        file = folder / host / "edgesdk" / "pool" / "node.toml"
        file.parent.mkdir(parents=True)
        file.write_text(f'[emulated]\nname = "{device}"\nmodels.{card} = {{base = "{base}"}}\n')


class Host:
    """Runs ``edgesdk`` on one machine of the LAN, with a name and folders of its own."""

    def __init__(self, lan: Lan, number: int, name: str, folder: Path) -> None:
        named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', name]
        self.enter = lan.inside(number, named)
        self.environment = {
            **os.environ,
            "XDG_STATE_HOME": str(folder / name),
            "XDG_CACHE_HOME": str(folder / name / "cache"),
        }

    def start(self, *command: str, **options: Any) -> subprocess.Popen[str]:
        return subprocess.Popen([*self.enter, *command], env=self.environment, text=True, **options)

    @contextmanager
    def edgesdk(self, *words: str, until: str) -> Iterator[re.Match[str]]:
        """Runs the command until the block ends; gives what *until* finds in its output."""
        process = self.start(*EDGESDK, *words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        try:
            assert process.stdout is not None
            found = next(filter(None, (re.search(until, line) for line in process.stdout)), None)
            if found is None:
                sys.exit(f"{' '.join(words[:1])} ended without saying {until}")
            yield found
        finally:
            process.terminate()
            process.communicate()


def ask(endpoint: str, model: bytes, stop: threading.Event) -> None:
    """Does what one entry of Frigate's ``detectors:`` does, at its share of the rate."""
    socket: Any = zmq.Context.instance().socket(zmq.REQ)
    socket.setsockopt(zmq.LINGER, 0)
    socket.connect(endpoint)
    socket.send_json({"model_request": True, "model_name": "yolo.onnx"})
    if not socket.recv_json()["model_available"]:
        header = json.dumps({"model_data": True, "model_name": "yolo.onnx"}).encode()
        socket.send_multipart([header, model])
        socket.recv()
    shape = [1, 3, SIDE, SIDE]
    header = {"shape": shape, "dtype": "float32", "model_type": "yologeneric"}
    frames = [json.dumps(header).encode(), bytes(4 * 3 * SIDE * SIDE)]
    due = time.monotonic()
    while not stop.is_set():
        socket.send_multipart(frames)
        socket.recv()
        due = max(due + DETECTORS / ASKED, time.monotonic())
        stop.wait(due - time.monotonic())
    socket.close()


def look(host: Host, seconds: float) -> PoolView:
    """Returns what ``edgesdk top`` shows on *host* after *seconds*."""
    command = [*EDGESDK, "top", "--json", "--duration", str(seconds)]
    with host.start(*command, stdout=subprocess.PIPE) as process:
        document = msgspec.json.decode(process.communicate()[0], type=PoolDocument)
    assert document.pool is not None
    return document.pool


def screenshot_of_top(moments: list[tuple[str, PoolView]]) -> None:
    """Draws what a person sees who runs ``edgesdk top``, at several moments."""
    with open(os.devnull, "w") as nowhere:
        console = Console(record=True, width=96, file=nowhere, force_terminal=True)
        for title, pool in moments:
            console.print(f"[bold cyan]{title}[/]\n")
            console.print(pool_table(pool), "\n")
        drawn = console.export_svg(title="edgesdk top", unique_id="top")
    # A README shows no font from another host, and needs none.
    drawn = re.sub(r"@font-face \{.*?\}\s*", "", drawn, flags=re.DOTALL)
    (OUT / "top.svg").write_text(drawn)


def main() -> None:
    """Starts the pool, loads it, adds a node, and writes the screenshot."""
    OUT.mkdir(exist_ok=True)
    model, stop = yolo(), threading.Event()
    with tempfile.TemporaryDirectory() as name, Lan(2) as lan:
        folder = Path(name)
        node_files(folder, model)
        recorder, other = (Host(lan, n, box, folder) for n, box in enumerate(BOXES, 1))
        endpoint = f"ipc://{folder}/zmq_detector"
        with recorder.edgesdk("serve", "--frigate", endpoint, until=r"join (EDGE-\S+)") as found:
            clients = [
                threading.Thread(target=ask, args=(endpoint, model, stop), daemon=True)
                for _ in range(DETECTORS)
            ]
            for client in clients:
                client.start()
            alone = look(recorder, 15)
            with other.edgesdk("join", found[1], until="has joined"):
                together = look(recorder, 70)
                stop.set()
                for client in clients:
                    client.join()
    screenshot_of_top(
        [
            ("The NVR host alone", alone),
            ("A minute after edgesdk join on a second machine", together),
        ]
    )


if __name__ == "__main__":
    main()
