"""Nodes on loopback whose histories have coloured objects."""

import os
import time
from contextlib import ExitStack

import httpx
import numpy as np

from edgesdk import start_node
from edgesdk.capture.recording.files import hour_folder
from edgesdk.cluster.pki.authority import Authority
from edgesdk.support.listen import free_port
from tests.history.scenes import SIZE, record, seen, store_tracks
from tests.history.stored import HOUR, SECOND
from tests.waiting import PATIENCE, wait_for

TOP = (time.time_ns() // HOUR - 5) * HOUR  # the beginning of an hour that is over
BGR = {"red": (0, 0, 230), "green": (0, 230, 0), "blue": (230, 0, 0), "orange": (0, 110, 230)}

NODE = """
node = {{ name = "{name}", state = "{name}/state", cache = "{cache}" }}
web.listen = "127.0.0.1:0"
{tables}
"""
CLUSTER = """
[cluster]
bundle = "ca/{name}.bundle"
listen = "127.0.0.1:{port}"
seeds = {seeds}
discovery = false
"""


def store_object(camera, start_ns, track, colour, label="car", **options):
    """Stores a track of two seconds, and a video file of its own in one colour."""
    store_tracks(camera, seen(start_ns, 2, {track: label}), **options)
    for results in hour_folder(camera, start_ns).glob("*.jsonl"):
        os.utime(results, ns=(start_ns, start_ns))  # in a fresh file, it might still be in view
    image = np.full((SIZE[1], SIZE[0], 3), BGR[colour], np.uint8)
    return record(camera, start_ns, 2, draw=lambda _: image)


def history_table(name, *, search=True):
    return f'history = {{ path = "{name}/history", free = "0%", search = {str(search).lower()} }}\n'


def camera_table(name, settings=""):
    keys = ", ".join(filter(None, ['uri = "synthetic:?fps=1", keep = "7d"', settings]))
    return f"cameras.{name} = {{ {keys} }}\n"


class Site(ExitStack):
    """*model_cache* has the search model."""

    def __init__(self, folder, model_cache):
        super().__init__()
        self.folder = folder
        self.model_cache = model_cache
        self.running = {}
        self.ports = {}
        self._authority = None

    def camera(self, node, name):
        return self.folder / node / "history" / name

    def config(self, name):
        return self.folder / f"{name}.toml"

    def write(self, name, tables, *, holds_model=False, in_cluster=False):
        cache = self.model_cache if holds_model else f"{name}/cache"
        text = NODE.format(name=name, cache=cache, tables=tables)
        if in_cluster:
            self._authority = self._authority or Authority.create(self.folder / "ca")
            if name not in self.ports:
                self._authority.add(name)
                self.ports[name] = free_port()
            seeds = [f"127.0.0.1:{port}" for other, port in self.ports.items() if other != name]
            text += CLUSTER.format(name=name, port=self.ports[name], seeds=seeds)
        self.config(name).write_text(text)

    def start(self, name):
        self.running[name] = self.enter_context(start_node(self.config(name)))

    def get(self, name, **parameters):
        url = f"{self.running[name].url}/past/search"
        return httpx.get(url, params=parameters, timeout=PATIENCE)

    def search(self, name, text, **parameters):
        response = self.get(name, q=text, **parameters)
        assert response.status_code == 200, response.text
        return response.json()

    def tracks(self, name, text, **parameters):
        return [event["track"] for event in self.search(name, text, **parameters)["events"]]

    def wait_for_events(self, name, count, unindexed=0):
        def has_them():
            response = self.get(name, q="red")
            answer = response.json() if response.status_code == 200 else {"events": ()}
            return len(answer["events"]) == count and answer.get("unindexed") == unindexed

        wait_for(has_them, f"an answer with {count} events", every=0.1, skip_s=2)

    def problems(self, name):
        return [problem.text for problem in self.running[name].node.host.problems()]


def minutes(count):
    return TOP + count * 60 * SECOND


def index_a_red_car(site, name):
    store_object(site.camera(name, "door"), minutes(1), 1, "red")
    site.write(name, history_table(name) + camera_table("door"), holds_model=True)
    site.start(name)
    site.wait_for_events(name, 1)
