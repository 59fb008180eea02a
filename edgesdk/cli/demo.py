"""``edgesdk demo``: runs four nodes, each with one camera, that load-balance their inference."""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from edgesdk.cli.demo_cluster import THREADS, Collector, DemoAgent, DemoCluster, node_of
from edgesdk.cli.demo_scenes import MODEL, SCENES, film, picture_of
from edgesdk.cli.display import console, fetching, progress_display
from edgesdk.cli.interrupts import in_background, interrupts
from edgesdk.cli.member_table import members_table
from edgesdk.cli.options import Json, WebAddress, duration_option
from edgesdk.cluster.status import SilentMember
from edgesdk.errors import Cancelled, EdgeError, SinkError
from edgesdk.records import (
    ApplicationSummary,
    CameraFrames,
    DemoHalf,
    DemoNode,
    DemoSummary,
    RunSummary,
    print_line,
)

Tell = Callable[[str, "float | None"], None]

_REFRESH_S = 0.25
_READY_S = 240.0  # the first run compiles the detector, on four nodes at once
_SCENES_S = 6.0
_BUSY_MS = 100.0
_TILE = (360, 640)  # height and width of one camera's tile in the summary image
_HALVES = (
    "with the cluster: an overloaded node offloads frames to its peers",
    "without the cluster: each node processes only its own frames",
)


def demo(
    out: Annotated[
        Path,
        typer.Option(
            "--out", metavar="DIR", help="Directory for the results and the summary image."
        ),
    ] = Path(),
    duration: Annotated[
        float,
        duration_option(
            "--duration",
            least=1,
            most=3600,
            help="Total duration in seconds: half with the cluster, half without.",
        ),
    ] = 40.0,
    real: Annotated[
        bool,
        typer.Option(
            "--real", help="Run the detector at its real speed, without emulated accelerators."
        ),
    ] = False,
    web: WebAddress = None,
    as_json: Json = False,
) -> None:
    """Run a four-node demo cluster on this machine.

    Each node has one camera, and one camera has a load spike. The demo runs first with load
    balancing and then without it, and compares how many frames meet their deadline.

    \b
    Example:
      edgesdk demo --duration 40s
    """
    from edgesdk.cli.run import check_written, run_settings
    from edgesdk.runtime.node_spec import cache_directory

    results = _fresh_results(out)
    cache = cache_directory(run_settings(web=web).node)
    with tempfile.TemporaryDirectory(prefix="edgesdk-demo-", ignore_cleanup_errors=True) as folder:
        cluster = DemoCluster(Path(folder), real=real, cache=cache, web=web)
        collector = Collector(cluster.agents, results)
        try:
            with progress_display(quiet=as_json) as tell:
                ready = in_background(lambda: _start(cluster, duration / 2, tell))
            if ready:
                _run_halves(cluster, collector, half_s=duration / 2, quiet=as_json)
        finally:
            cluster.stop()
        collector.poll()
        picture = _draw_crowds(collector, cluster, out / "most-crowded.jpg")
        summary = _summarise(cluster, collector, results, picture)
    if as_json:
        print_line(summary)
    else:
        print(*demo_lines(summary), sep="\n")
        if not interrupts.asked.is_set():
            print("next: edgesdk run people.py:people --camera door=rtsp://... (see the README)")
    check_written(summary)


def _fresh_results(directory: Path) -> Path:
    """Creates ``results.jsonl`` in *directory*, or ``results-2.jsonl`` and so on, so that an
    existing file of unknown origin is never modified.
    """
    path = directory / "results.jsonl"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for number in count(2):
            with path.open("ab") as file:
                if not file.tell():
                    break
            path = directory / f"results-{number}.jsonl"
    except OSError as error:
        raise SinkError(f"{path}: {error.strerror}; choose another folder with --out") from None
    return path


def _start(cluster: DemoCluster, seconds: float, tell: Tell) -> None:
    """Prepares and starts the nodes, and returns once they have discovered each other.

    Downloads the detector and videos if they are not cached, compiles the detector once for all
    nodes, and cuts the scenes. Raises EdgeError if a node exits or start-up times out, and
    Cancelled on a signal.
    """
    from concurrent.futures import ThreadPoolExecutor

    from edgesdk.config import NodeConfig
    from edgesdk.models import ModelRegistry
    from edgesdk.models.requirements import DEFAULT_DETECTOR
    from edgesdk.runtime.model_manager import open_sessions

    def progress(what: str, done: int, total: int | None) -> None:
        if interrupts.asked.is_set():
            raise Cancelled("stopped while fetching")
        fetching(tell)(what, done, total)

    registry = ModelRegistry(cluster.cache)
    obtained = registry.obtain(DEFAULT_DETECTOR, progress, fallback=MODEL)
    if obtained.fallback:
        console.print(obtained.fallback, markup=False, highlight=False, soft_wrap=True)
    card = obtained.card
    cluster.model = card.name
    videos = [registry.asset(scene.asset, progress) for scene in SCENES]
    sessions = open_sessions(registry, NodeConfig(threads=THREADS))
    tell("compiling the detector (first run only) and preparing the videos", None)
    with ThreadPoolExecutor(2) as pool:
        works = [pool.submit(partial(sessions.load, card, cancel=interrupts.asked))]
        for agent, video in zip(cluster.agents, videos, strict=True):
            for name, length in (("still", 1.0), ("scene", seconds)):
                target, still = agent.folder / f"{name}.mp4", name == "still"
                cut = partial(film, agent.scene, video, target, length, still=still)
                works.append(pool.submit(cut))  # type: ignore[arg-type]
        for work in works:
            work.result()
    sessions.close()
    cluster.start()
    _await_members(cluster, tell)


def _await_members(cluster: DemoCluster, tell: Tell) -> None:
    """Returns once every agent is receiving frames and is connected to all others."""
    wanted = len(cluster.agents)
    end = time.monotonic() + _READY_S
    while True:
        if interrupts.asked.wait(0.05):
            raise Cancelled("stopped before the first frame")
        cluster.poll()
        members = [cluster.newest[name] for name in cluster.reachable]
        ready = sum(
            len(member.links) >= wanted - 1 and any(stream.captured for stream in member.streams)
            for member in members
        )
        tell(f"starting {wanted} nodes", ready / wanted)
        if ready == wanted:
            return
        for agent in cluster.watch():
            raise EdgeError(f"node {agent.scene.name} {agent.deaths[-1]}: {_last_words(agent)}")
        if time.monotonic() > end:
            seen = ", ".join(f"{member.node} has {len(member.links)} peers" for member in members)
            raise EdgeError(
                f"the nodes did not find each other within {_READY_S:.0f} s "
                f"({seen or 'none ran'}); discovery uses multicast on loopback: run edgesdk "
                "doctor to check it"
            )


def _last_words(agent: DemoAgent) -> str:
    lines = (agent.folder / "agent.log").read_text(errors="replace").strip().splitlines()
    return lines[-1][:300] if lines else "its log is empty"


def _run_halves(cluster: DemoCluster, collector: Collector, *, half_s: float, quiet: bool) -> None:
    """Plays the scenes with the cluster, then without, until a signal ends it."""
    _begin_scenes(cluster)
    with ExitStack() as stack:
        live: Live | None = None
        if not quiet and console.is_terminal:
            live = stack.enter_context(
                Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False)
            )
        for half, words in enumerate(_HALVES):
            if half == 1:
                cluster.separate()
            if not quiet:
                console.print(f"{words}, for {half_s:.0f} s", style="bold")
            collector.begin(time.time_ns())
            began = time.monotonic()
            while (left := began + half_s - time.monotonic()) > 0:
                if interrupts.asked.wait(min(_REFRESH_S, left)):
                    return
                cluster.poll()
                collector.poll()
                for agent in cluster.watch():
                    if not quiet:
                        told = (
                            f"{agent.scene.name} was {agent.deaths[-1]}; the other nodes continue"
                        )
                        console.print(told, style="bold red")
                if live is not None:
                    screen = _screen(cluster, collector.half(half), half, half_s - left, half_s)
                    live.update(screen, refresh=True)
            if not quiet:
                console.print(Text.assemble("  in time: ", _goodput_text(collector.half(half))))


def _begin_scenes(cluster: DemoCluster) -> None:
    """Returns once every camera plays its scene. Opening a video starts a new capture process."""

    def incarnations() -> Counter[str]:
        streams = [stream for member in cluster.newest.values() for stream in member.streams]
        return Counter({stream.camera: stream.incarnation for stream in streams})

    before = incarnations()
    cluster.play()
    end = time.monotonic() + _SCENES_S
    while time.monotonic() < end and not interrupts.asked.wait(0.05):
        cluster.poll()
        now = incarnations()
        if all(now[camera] > number for camera, number in before.items()):
            return


def _screen(
    cluster: DemoCluster, counts: DemoHalf, half: int, at: float, half_s: float
) -> RenderableType:
    members, silent, notes = [], [], {}
    for agent in cluster.agents:
        name = agent.scene.name
        if agent.process is not None and name in cluster.reachable:
            members.append(cluster.newest[name])
            notes[name] = "SPIKE" if agent.scene.in_spike(at, half_s) else agent.scene.words
            if not cluster.real:
                notes[name] += f", {agent.scene.service_ms} ms a frame"
        else:
            reason = "restarting" if agent.process is not None else "killed"
            silent.append(SilentMember(node=name, number=0, address="", reason=reason))
    left = f"   {max(0.0, half_s - at):.0f} s left"
    lines = [
        members_table(members, silent, notes=notes),
        Text.assemble("  in time: ", _goodput_text(counts), left),
    ]
    victim = next((agent for agent in cluster.agents[2:] if agent.process is not None), None)
    if half == 0 and victim is not None and victim.process is not None:
        try_it = (
            f"run kill -9 {victim.process.pid} in another terminal to crash {victim.scene.name}"
        )
        lines.append(Text(f"  try it: {try_it}", style="dim"))
    return Group(*lines)


def _goodput_text(half: DemoHalf) -> Text:
    told = "-" if half.goodput is None else f"{half.goodput:.1%} of {half.passed} frames"
    return Text(told, style="bold")


def _draw_crowds(collector: Collector, cluster: DemoCluster, path: Path) -> Path | None:
    """Draws each camera's frame with the most people, captioned with the node that processed it."""
    if not collector.crowds:
        return None
    import cv2
    import numpy as np

    from edgesdk.snapshot import PreviewFrame
    from edgesdk.values import Detections
    from edgesdk.web.drawing import draw

    tiles = []
    for agent in cluster.agents:
        name = agent.scene.name
        crowd = collector.crowds.get(name)
        items = crowd.outputs["tracks"]["items"] if crowd and crowd.outputs else []
        found = Detections(
            np.array([item["box"] for item in items], np.float32).reshape(-1, 4),
            np.array([item["score"] for item in items], np.float32),
            np.array([item["label_id"] for item in items], np.int32),
            tuple(item["label"] for item in items),
            np.array([item["track_id"] for item in items], np.int64),
        )
        sequence = crowd.sequence if crowd else 1
        pixels = picture_of(agent.folder / "scene.mp4", sequence - 1)
        jpeg = draw(PreviewFrame(0, sequence, 0, pixels, {"people.tracks": found}))
        picture = np.asarray(cv2.imdecode(np.frombuffer(jpeg, np.uint8), cv2.IMREAD_COLOR))
        height = min(_TILE[0], _TILE[1] * picture.shape[0] // picture.shape[1])
        width = height * picture.shape[1] // picture.shape[0]
        left, top = (_TILE[1] - width) // 2, (_TILE[0] - height) // 2
        tile = np.full((_TILE[0] + 40, _TILE[1], 3), 28, np.uint8)
        tile[top : top + height, left : left + width] = cv2.resize(picture, (width, height))
        words = f"{name}: analysed on {node_of(crowd) if crowd else name}"
        place = (12, _TILE[0] + 27)
        cv2.putText(tile, words, place, cv2.FONT_HERSHEY_SIMPLEX, 0.7, (230,) * 3, 1, cv2.LINE_AA)
        tiles.append(tile)
    rows = [np.hstack(tiles[first : first + 2]) for first in range(0, len(tiles), 2)]
    try:
        path.write_bytes(cv2.imencode(".jpg", np.vstack(rows))[1].tobytes())
    except OSError as error:
        raise SinkError(f"{path}: {error.strerror}; choose another folder with --out") from None
    return path


def _summarise(
    cluster: DemoCluster, collector: Collector, results: Path, picture: Path | None
) -> DemoSummary:
    """Sums the summaries that the agents printed on exit."""
    applications: dict[str, dict[str, CameraFrames]] = {}
    inferences: Counter[str] = Counter()
    whole = DemoSummary(seconds=0, applications={}, cameras={}, inferences={}, operators={})
    overshoots: list[float] = []
    accounted = collector.twice == 0
    for agent in cluster.agents:
        printed = agent.folder / "summary.json"
        lines = printed.read_bytes().splitlines() if printed.exists() else []
        if not lines:  # it was killed, or never ran
            continue
        run = msgspec.json.decode(lines[-1], type=RunSummary, strict=False)
        for app, found in run.applications.items():
            applications.setdefault(app, {}).update(found.cameras)
            if not agent.deaths:
                accounted = accounted and all(map(_adds_up, found.cameras.values()))
        whole = msgspec.structs.replace(
            whole,
            seconds=max(whole.seconds, run.seconds),
            cameras=whole.cameras | run.cameras,
            operators=run.operators | whole.operators,
            sinks=whole.sinks | {f"{agent.scene.name}/{n}": s for n, s in run.sinks.items()},
        )
        inferences.update(run.inferences)
        if run.emulated is not None and run.emulated.overshoot_p99_ms is not None:
            overshoots.append(run.emulated.overshoot_p99_ms)
    nodes = {}
    for agent in cluster.agents:
        status = cluster.newest.get(agent.scene.name)
        groups = {} if status is None else msgspec.structs.asdict(status.groups)
        counts = {name: groups[name] for name in DemoNode.__struct_fields__ if name in groups}
        nodes[agent.scene.name] = DemoNode(**counts, deaths=agent.deaths)
    people = [record.outputs["tracks"]["items"] for record in collector.crowds.values()]  # type: ignore[index]
    return msgspec.structs.replace(
        whole,
        applications={name: ApplicationSummary(cameras=c) for name, c in applications.items()},
        inferences=dict(inferences),
        results=str(results),
        picture=str(picture) if picture else None,
        people=sum(map(len, people)),
        accelerators="real" if cluster.real else "emulated",
        overshoot_ms=max(overshoots, default=None),
        nodes=nodes,
        with_cluster=collector.half(0),
        without_cluster=collector.half(1),
        accounted=accounted,
    )


def _adds_up(counted: CameraFrames) -> bool:
    f = counted.frames
    return (
        f.captured == f.skipped_sample + f.held + f.passed
        and f.passed == f.ok + f.late + f.dropped + f.failed
    )


def demo_lines(summary: DemoSummary) -> list[str]:
    """Formats the demo's results as lines of text."""

    def row(name: str, *shares: float | None) -> str:
        return f"{name:<16}" + "".join(f"{'-' if s is None else f'{s:.1%}':>18}" for s in shares)

    together, alone = summary.with_cluster, summary.without_cluster
    lines = [f"{'frames in time':<16}{'with the cluster':>18}{'each node alone':>18}"]
    lines += [row(n, together.by_camera.get(n), alone.by_camera.get(n)) for n in summary.nodes]
    known = "every one is accounted for" if summary.accounted else "SOME ARE MISSING"
    lines += [
        row("all", together.goodput, alone.goodput),
        f"{together.passed + alone.passed} frames showed motion, and {known}; with the cluster, "
        f"{together.elsewhere} of {together.passed} were offloaded to a peer",
    ]
    for name, node in summary.nodes.items():
        lines += [f"{name} was {death}, and started again" for death in node.deaths]
    if summary.accelerators == "emulated":
        lines.append("emulated accelerators: real results, padded to a stated service time")
    if summary.overshoot_ms is not None and summary.overshoot_ms > _BUSY_MS:
        lines.append(
            f"this machine was busy: 1% of the batches were more than {summary.overshoot_ms:.0f} "
            "ms late, which lowers both figures; try again when it is idle"
        )
    lines.append(f"results: {summary.results}")
    if summary.picture:
        lines.append(f"summary image with {summary.people} people: {summary.picture}")
    return lines
