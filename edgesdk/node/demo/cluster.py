"""The demo's cluster: one agent process per scene, with the results merged into one file."""

from __future__ import annotations

import signal
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from edgesdk.config import (
    ApplicationConfig,
    CameraConfig,
    ClusterConfig,
    Config,
    Duration,
    EmulatedConfig,
    EmulatedModel,
    ListenAddress,
    NodeConfig,
    WebConfig,
)
from edgesdk.errors import EdgeError, SinkError
from edgesdk.node.demo.scenes import MODEL, MODEL_VARIABLE, SCENES, Scene
from edgesdk.node.demo.summary import DemoHalf
from edgesdk.node.host.process import NodeProcess, stop_all
from edgesdk.support.durations import parse_duration
from edgesdk.support.listen import free_port
from edgesdk.support.records import ResultRecord

THREADS = 1
"""Inference threads per node. The four nodes share this machine."""

_STOP_S = 4.0
_RELOAD_S = 2.0
_RESTART_DELAY_S = 3.0  # delay before a crashed node restarts, long enough to be visible


@dataclass(eq=False)
class DemoAgent:
    """One node of the demo.

    Its folder contains ``node.toml``, ``scene.mp4``, ``still.mp4`` (one frame, to warm up),
    ``results.jsonl``, ``summary.json`` and ``agent.log``.

    video: the file that its camera plays, or None for no camera.
    needs_reload: whether the node has yet to confirm its latest configuration.
    """

    scene: Scene
    folder: Path
    port: int
    process: NodeProcess
    video: str | None = "still.mp4"
    needs_reload: bool = False
    running: bool = False
    died_at: float = 0.0
    deaths: list[str] = field(default_factory=list)


class DemoCluster:
    """Runs one agent per scene, with its files under *folder*. All listen on loopback only.

    real_devices: run the detector at its real speed instead of padding it to the scene's service
        time.
    web: the address of the first node's web UI.
    newest: each node's latest status.
    reachable: the nodes that responded to the latest poll.
    """

    def __init__(
        self, folder: Path, *, real_devices: bool, cache: Path, web: str | None = None
    ) -> None:
        from edgesdk.cluster.pki.authority import Authority
        from edgesdk.cluster.pki.credentials import Credentials
        from edgesdk.cluster.status import MemberStatus, StatusCollector
        from edgesdk.cluster.transport.requests import sender

        self.real_devices = real_devices
        self.cache = cache
        self._web = web
        self.model = MODEL
        """The name of the detector; set it before :meth:`start`."""
        self.agents: list[DemoAgent] = []
        self.newest: dict[str, MemberStatus] = {}
        self.reachable: set[str] = set()
        self._offloads = True

        authority = Authority.create(folder / "operator", "demo")
        operator = Credentials.load(authority.operator_bundle)
        self._send = sender(operator)
        first_port = free_port(len(SCENES))
        for port, scene in enumerate(SCENES, first_port):
            node_folder = folder / scene.name
            node_folder.mkdir()
            authority.add(scene.name, out=node_folder / "node.bundle")
            self.agents.append(
                DemoAgent(scene, node_folder, port, NodeProcess(node_folder, log="agent.log"))
            )

        addresses = [("127.0.0.1", agent.port) for agent in self.agents]
        self._status = StatusCollector(self._send, operator.fingerprint, addresses, retry=False)

    def poll(self) -> None:
        """Retries unconfirmed reloads, and updates :attr:`newest` and :attr:`reachable`."""
        self._reload()
        self.reachable = set()
        with suppress(EdgeError):  # no node responds
            members = {member.node: member for member in self._status.collect().members}
            self.newest |= members
            self.reachable = set(members)

    def start(self) -> None:
        """Starts every agent on a still video. The videos must exist."""
        for agent in self.agents:
            self._start(agent)

    def watch(self) -> list[DemoAgent]:
        """Restarts crashed agents after a delay. Returns those that exited since the last call."""
        died = []
        for agent in self.agents:
            if not agent.running:
                if time.monotonic() - agent.died_at > _RESTART_DELAY_S:
                    self._start(agent)
            elif (code := agent.process.exit_code) is not None:
                agent.running = False
                agent.died_at = time.monotonic()
                agent.video = None  # it would replay frames that this half has already counted
                signal_name = signal.Signals(-code).name if code < 0 else ""
                agent.deaths.append(
                    f"killed by {signal_name}" if signal_name else f"ended with code {code}"
                )
                died.append(agent)
        return died

    def play(self, *, offloads: bool) -> None:
        """Plays every scene once from its first frame, without restarting nodes or models."""
        self._offloads = offloads
        for agent in self.agents:
            # A reload reopens a camera only if its source has changed.
            agent.video = "with-cluster.mp4" if offloads else "without-cluster.mp4"
            (agent.folder / agent.video).symlink_to("scene.mp4")
            self._write_config(agent)
            agent.needs_reload = True
        self._reload()

    def _reload(self) -> None:
        def reload(agent: DemoAgent) -> None:
            with suppress(EdgeError):  # it is slow, starting, or has just been killed
                self._send(("127.0.0.1", agent.port), "reload", None, _RELOAD_S)
                agent.needs_reload = False

        with ThreadPoolExecutor(len(self.agents)) as pool:
            list(pool.map(reload, (agent for agent in self.agents if agent.needs_reload)))

    def stop(self) -> None:
        """Terminates all agents, and kills those that do not exit in time."""
        stop_all([agent.process for agent in self.agents if agent.running], _STOP_S)

    def _start(self, agent: DemoAgent) -> None:
        self._write_config(agent)
        # An absolute path identifies the process in ps.
        agent.process.start(
            ["agent", "--json", "--config", str(agent.process.config), "--out", "results.jsonl"],
            environment={MODEL_VARIABLE: self.model},
        )
        agent.running = True

    def _write_config(self, agent: DemoAgent) -> None:
        name = agent.scene.name
        service_time = f"{agent.scene.service_ms}ms"
        model = EmulatedModel(base=Duration(parse_duration(service_time)))
        web = self._web if agent is self.agents[0] else None
        cameras = {}
        apps = {}
        if agent.video is not None:
            uri = f"file:{agent.folder / agent.video}"
            cameras[name] = CameraConfig(uri=uri, frames="cluster" if self._offloads else "node")
            apps["people"] = ApplicationConfig(
                app="edgesdk.node.demo.scenes:people", cameras=(name,)
            )

        config = Config(
            node=NodeConfig(
                name=name, state="state", threads=THREADS, cache=str(self.cache.absolute())
            ),
            web=WebConfig(listen=None if web is None else ListenAddress(web)),
            cluster=ClusterConfig(bundle="node.bundle", listen=f"127.0.0.1:{agent.port}"),
            cameras=cameras,
            apps=apps,
            emulated=None
            if self.real_devices
            else EmulatedConfig(name=service_time, models={self.model: model}),
        )
        agent.process.configure(config)


class Collector:
    """Appends the result files of *agents* to *target*, in whole lines.

    A frame counts for the half of the demo in which it was captured. Frames from before the first
    half are not counted. *half_s* is the length of the scenes.

    crowds: the record with the most people, by camera.
    duplicates: the number of duplicate results.
    """

    def __init__(self, agents: Sequence[DemoAgent], target: Path, half_s: float) -> None:
        self.crowds: dict[str, ResultRecord] = {}
        self.duplicates = 0
        self._start_times: list[int] = []
        # By half and camera: frames by state, and those that another node computed.
        self._counts: list[dict[str, Counter[str]]] = [{}, {}]
        # The number of frames that each camera plays in a half.
        self._offered = {a.scene.name: len(a.scene.offered_frames(half_s)) for a in agents}
        self._playing: set[str] = set()
        self._offsets = {agent.folder / "results.jsonl": 0 for agent in agents}
        self._seen_frames: set[tuple[str, int, int]] = set()
        self._decoder = msgspec.json.Decoder(ResultRecord)
        self._target = target

    def begin(self, mono_ns: int) -> None:
        """Starts the next half: frames captured from *mono_ns* on belong to it."""
        self._start_times.append(mono_ns)
        self._playing = set(self._offered)

    def is_playing(self, camera: str) -> bool:
        """Returns whether the result of *camera*'s last frame in this half is still to come."""
        return camera in self._playing

    def end(self) -> None:
        """Ends the half. Frames without a record, such as those of a killed node, are dropped."""
        self._playing = set()
        for camera, offered in self._offered.items():
            counts = self._counts[len(self._start_times) - 1].setdefault(camera, Counter())
            counts["dropped"] += offered - _count_passed(counts)

    def poll(self) -> None:
        """Copies and counts new results. Raises SinkError if they cannot be written."""
        for path, offset in self._offsets.items():
            if not path.exists():
                continue
            with path.open("rb") as file:
                file.seek(offset)
                new_bytes = file.read()
            lines = new_bytes[: new_bytes.rfind(b"\n") + 1]
            if not lines:
                continue
            self._offsets[path] += len(lines)

            try:
                with self._target.open("ab") as out:
                    out.write(lines)
            except OSError as error:
                raise SinkError(
                    f"cannot write results to {self._target}: {error.strerror}; name another "
                    "folder with --out"
                ) from None
            for line in lines.splitlines():
                self._count(self._decoder.decode(line))

    def _count(self, record: ResultRecord) -> None:
        key = (record.camera, record.incarnation, record.sequence)
        if key in self._seen_frames:
            self.duplicates += 1
            return
        self._seen_frames.add(key)

        # Results are in frame order. One that arrives after its half has ended counts as dropped.
        if not self.is_playing(record.camera) or record.captured.mono_ns < self._start_times[-1]:
            return
        if record.sequence == self._offered[record.camera]:
            self._playing.remove(record.camera)

        counts = self._counts[len(self._start_times) - 1].setdefault(record.camera, Counter())
        counts[record.state] += 1
        if record.outputs is not None:
            if node_of(record) != record.camera:
                counts["elsewhere"] += 1
            most_crowded = self.crowds.get(record.camera)
            if most_crowded is None or _people(record) > _people(most_crowded):
                self.crowds[record.camera] = record

    def half(self, number: int) -> DemoHalf:
        """Sums the counts of all cameras in half 0 or 1."""
        total: Counter[str] = Counter()
        for counts in self._counts[number].values():
            total += counts
        return DemoHalf(
            passed=_count_passed(total),
            ok=total["ok"],
            late=total["late"],
            dropped=total["dropped"],
            failed=total["failed"],
            elsewhere=total["elsewhere"],
            goodput=_goodput(total),
            by_camera={name: _goodput(counts) for name, counts in self._counts[number].items()},
            passed_by_camera={name: _count_passed(c) for name, c in self._counts[number].items()},
        )


def node_of(record: ResultRecord) -> str:
    """Returns the node that computed a result. Each node has the name of its camera."""
    provenance = record.provenance
    return provenance[0].executed_on.partition("/")[0] if provenance else record.camera


def _people(record: ResultRecord) -> float:
    """Returns the number of people in a record, weighted by score."""
    items = (record.outputs or {})["tracks"]["items"]
    return float(sum(item["score"] for item in items))


def _count_passed(counts: Counter[str]) -> int:
    return sum(counts[state] for state in ("ok", "late", "dropped", "failed"))


def _goodput(counts: Counter[str]) -> float | None:
    return counts["ok"] / _count_passed(counts) if _count_passed(counts) else None
