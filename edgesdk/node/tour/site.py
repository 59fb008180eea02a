"""The site of ``edgesdk tour``: two agents that are set up by init, invite and join."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import msgspec

from edgesdk.cluster.enrolment.join import JoinToken
from edgesdk.config import load_config
from edgesdk.config.editing import set_values
from edgesdk.errors import EdgeError
from edgesdk.history.counts.report import CounterReport, CountReport
from edgesdk.node.host.first_config import NewCamera, first_config
from edgesdk.node.host.process import NodeProcess, stop_all
from edgesdk.site.edits.invitation import open_invitation
from edgesdk.site.edits.setup import create_cluster, join_site
from edgesdk.support.files import write_atomically
from edgesdk.support.listen import free_port

FIRST = "first"
SECOND = "second"
_CAMERA = "campus"
_OFFLOADED_CAMERA = "board"
_RESULTS_FILE = "results.jsonl"
# This backend has devices only if the configuration declares some.
_NO_RUNTIME = ["zmq"]
_LINE = "path"
# Points of the sample video and their places in metres, fitted to MOT15's labels of it.
_GROUND = [[0.3, 0.35, 11.6, 15.9], [0.9, 0.35, 16.3, 4.3], [0.9, 0.7, 3.3, 0], [0.3, 0.7, 0, 6.4]]
_HOST = "127.0.0.1"
_STOP_S = 20.0  # a handover waits up to 8 s for the standby
_TIMEOUT_S = 120.0


class _Step(msgspec.Struct):
    executed_on: str | None = None


class _Result(msgspec.Struct):
    state: str
    provenance: list[_Step] = []


class TourSite:
    """Runs the two nodes, with all their files under *folder*. They listen on loopback only.

    *web* is the address of the second node's web UI. That node is never stopped before the end, and
    answers for both. Methods raise EdgeError.
    """

    def __init__(self, folder: Path, web: str) -> None:
        self._processes = {name: NodeProcess(folder / name) for name in (FIRST, SECOND)}
        self._running: set[str] = set()
        self._web = web
        self._first_day = date.today()
        self._results_read = 0  # bytes
        self._offloaded_frames = 0
        self._client = httpx.Client(trust_env=False, timeout=_TIMEOUT_S)

    @property
    def url(self) -> str | None:
        """Returns the address of the web UI, once it is served."""
        return self._processes[SECOND].url

    def set_up(self, camera_url: str, model: str) -> None:
        """Gives the first node a camera with a line and a ground, and lets the second one join."""
        first = self._init(FIRST, [NewCamera(_CAMERA, "Campus", camera_url)], f"{_HOST}:0")
        create_cluster(first)
        first_port = free_port(2)  # the second one is for joining
        lines = {_LINE: [[0.5, 0], [0.5, 1]]}
        params = {"classes": ["person"], "model": model, "lines": lines, "ground": _GROUND}
        set_values(
            first,
            {("apps", _CAMERA, "params"): params, ("cluster", "listen"): f"{_HOST}:{first_port}"},
        )

        second = self._init(SECOND, [], self._web)
        token = open_invitation(first, [_CAMERA], _HOST, first.with_name("invite.log"))
        join_site(second, JoinToken.parse(token), new_text="")
        set_values(second, {("cluster", "listen"): f"{_HOST}:{free_port()}"})

    def make_first_offload(self, video: Path, model: str) -> None:
        """Makes the first node a board without an inference runtime, from its next start on.

        It gets *video* as a camera of its own, which is not shared.
        """
        camera = {"uri": f"file:{quote(str(video))}?loop=1", "title": "Board"}
        file = self._processes[FIRST].config
        watch = load_config(file).apps[_CAMERA].app
        app = {"app": watch, "cameras": [_OFFLOADED_CAMERA], "params": {"model": model}}
        set_values(
            file,
            {
                ("node", "backends"): _NO_RUNTIME,
                ("results", "out"): _RESULTS_FILE,
                ("cameras", _OFFLOADED_CAMERA): camera,
                ("apps", _OFFLOADED_CAMERA): app,
            },
        )

    def offloaded_frames(self) -> int:
        """Returns how many frames of the first node have a result that the second has computed."""
        file = self._processes[FIRST].folder / _RESULTS_FILE
        with suppress(FileNotFoundError), file.open("rb") as results:
            results.seek(self._results_read)
            for line in results:
                if not line.endswith(b"\n"):  # it is being written
                    break
                self._results_read += len(line)
                self._offloaded_frames += _is_from_second(line)
        return self._offloaded_frames

    def _init(self, node: str, cameras: list[NewCamera], web: str) -> Path:
        file = self._processes[node].config
        text = first_config(cameras, file=file.name, web=web, keep="1h", mqtt=None, images=False)
        write_atomically(file, text.encode(), mode=0o600)
        set_values(
            file, {("node",): {"name": node, "state": "state"}, ("history", "free"): "200MB"}
        )
        return file

    def start(self, node: str) -> None:
        process = self._processes[node]
        # A node also notes its history in the default state folder, where the user's commands look.
        environment = {"XDG_STATE_HOME": str(process.folder)}
        process.start(["agent", "--config", str(process.config)], environment=environment)
        self._running.add(node)

    def stop(self, node: str) -> None:
        self._running.discard(node)
        stop_all([self._processes[node]], _STOP_S)

    def close(self) -> None:
        self._client.close()
        stop_all([self._processes[node] for node in self._running], _STOP_S)

    def check(self) -> None:
        """Raises EdgeError if a node has exited by itself."""
        for node in self._running:
            process = self._processes[node]
            if process.exit_code is not None:
                raise EdgeError(
                    f"the {node} node exited with code {process.exit_code}: {process.last_line()}"
                )

    def camera_state(self, node: str) -> str:
        """Returns the camera's state on *node*, such as ``standby``; empty while that starts."""
        with suppress(EdgeError, KeyError):
            camera = self._request(node, "/cameras").json()["cameras"][_CAMERA]["camera"]
            return str(camera["state"]) if camera["owner"] else ""
        return ""

    def counts(self) -> list[CounterReport]:
        """Returns the counts of both nodes so far, also of lines that the user has drawn."""
        response = self._request(SECOND, f"/past/counts?from={self._first_day}&step=day")
        return msgspec.json.decode(response.content, type=CountReport).counters

    def clip(self, seconds: float) -> bytes:
        """Returns the last *seconds* of both nodes' recordings as MP4, with the boxes drawn in."""
        now_ms = time.time() * 1000
        body = {"camera": _CAMERA, "at": now_ms - seconds * 1000, "until": now_ms, "boxes": True}
        clip = self._request(SECOND, "/past/clips", body).json()
        if clip is None:
            raise EdgeError("nothing was recorded; check the free space in TMPDIR")
        return self._request(SECOND, f"/past/{_CAMERA}/clips/{clip['id']}.mp4").content

    def _request(self, node: str, route: str, body: Any = None) -> httpx.Response:
        url = self._processes[node].url
        if url is None:
            raise EdgeError(f"the {node} node is not running")
        try:
            method = "GET" if body is None else "POST"
            response = self._client.request(method, url + route, json=body, headers={"Origin": url})
        except httpx.HTTPError as error:
            raise EdgeError(f"the {node} node does not answer: {error}") from None
        if response.is_error:
            raise EdgeError(f"the {node} node refused {route}: {response.text.strip()}")
        return response


def _is_from_second(line: bytes) -> bool:
    result = msgspec.json.decode(line, type=_Result)
    nodes = [(step.executed_on or "").partition("/")[0] for step in result.provenance]
    return result.state in ("ok", "late") and SECOND in nodes
