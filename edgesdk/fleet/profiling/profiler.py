"""Runs applications with increasing camera counts at several rates, and records resource use."""

from __future__ import annotations

import hashlib
import json
import math
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from edgesdk import __version__
from edgesdk.capture import parse_source
from edgesdk.config import Config, load_config
from edgesdk.errors import EdgeError, UsageError
from edgesdk.fleet.profiling.estimation import SATURATED_ETA, ResourceUse, further_runs, has_settled
from edgesdk.fleet.profiling.profile import Profile, ResolutionProfile
from edgesdk.fleet.profiling.profiler_node import ApplicationWithoutSinks, Ready, Task, UsageSample
from edgesdk.graph import compile_applications
from edgesdk.inference.host import cores, processor
from edgesdk.models import ModelRegistry
from edgesdk.support.child import Child, ChildFailure
from edgesdk.support.files import write_atomically
from edgesdk.support.redaction import redact

_WARM_SECONDS = 2
_MIN_FRAMES = 50  # a run is extended to analyse this many,
_MAX_LENGTH_FACTOR = 3  # but to at most this multiple of its normal length
_METHOD = 4  # increment when the measurement method changes, to invalidate the cache
_DEFAULT_MAX_CAMERAS = 4


@dataclass(frozen=True)
class Profiler:
    """Runs *apps* (addresses) on *cameras* (URI by name) and measures their resource use.

    fps: the target frame rates. Cameras are added at the last one.
    seconds: the length of each run, after a warm-up.
    max_cameras: the maximum number of concurrent cameras. Default: 4.
    config: a node.toml, of which ``[node]`` and ``[emulated]`` are used.
    cache: the directory for cached profiles, or None to disable caching.
    fresh: measure again even if a profile is cached.
    on_progress: receives progress messages.
    params: values for the applications' parameters.
    """

    apps: Sequence[str]
    cameras: Mapping[str, str]
    fps: Sequence[float]
    seconds: int = 6
    max_cameras: int | None = None
    config: str | None = None
    cache: Path | None = None
    fresh: bool = False
    on_progress: Callable[[str], None] | None = None
    params: Mapping[str, Any] = field(default_factory=dict)

    @property
    def camera_limit(self) -> int:
        """The value of ``max_cameras``, or its default."""
        return _DEFAULT_MAX_CAMERAS if self.max_cameras is None else self.max_cameras

    def measure(self) -> Profile:
        """Runs the test, which takes minutes.

        Raises EdgeError, for example if a camera gives no frames or a model is missing.
        """
        start_s = time.monotonic()
        if not self.fps:
            raise UsageError("no frame rate given: specify the target rate, such as --fps 10")
        config = Config() if self.config is None else load_config(self.config)
        operators, shared = self._operators()
        device = f"{processor()} x{cores()}"
        if config.emulated is not None:
            device = f"emulated:{config.emulated.name} on {device}"
        resolutions = [
            self._profile_resolution(size, names, rate, (operators, device))
            for size, (names, rate) in self._cameras_by_size().items()
        ]
        return Profile(
            applications=tuple(self.apps),
            operators=operators,
            shared=shared,
            device_class=device,
            evidence="real" if config.emulated is None else "stand-in",
            edgesdk=__version__,
            resolutions=ResolutionProfile.together(resolutions),
            seconds=round(time.monotonic() - start_s, 1),
        )

    def _report_progress(self, text: str) -> None:
        if self.on_progress is not None:
            self.on_progress(text)

    def _operators(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Returns the ids of all operators, and the names of those that serve several
        applications."""
        apps = ApplicationWithoutSinks.load_all(self.apps, self.params, None)
        config = Config() if self.config is None else load_config(self.config)
        cache = None if config.node.cache is None else Path(config.node.cache)
        registry = ModelRegistry() if cache is None else ModelRegistry(cache)
        with registry.choosing() as resolve:  # as the test runs will, also if they are offline
            plan = compile_applications([(app, "camera") for app in apps], resolve)

        operators = [operator for operator in plan.operators if operator.role != "source"]
        ids = tuple(sorted(operator.id for operator in operators))
        shared = tuple(
            f"{operator.name} {operator.id[:8]}"
            for operator in operators
            if len(operator.applications) > 1
        )
        return ids, shared

    def _cameras_by_size(self) -> dict[tuple[int, int], tuple[list[str], float]]:
        """Reads some frames of each camera. Returns, for each frame size, the names of its cameras
        and the frame rate of the first."""
        self._report_progress("probing the cameras")
        by_size: dict[tuple[int, int], tuple[list[str], float]] = {}
        with self._node(dict(self.cameras), min(self.fps)) as reports:
            ready = next(reports)
            assert isinstance(ready, Ready)
            for name, size in ready.sizes.items():
                names, _ = by_size.setdefault(size, ([], ready.rates[name]))
                names.append(name)
        return by_size

    def _profile_resolution(
        self,
        size: tuple[int, int],
        names: Sequence[str],
        source_fps: float,
        identity: tuple[tuple[str, ...], str],
    ) -> ResolutionProfile:
        """Measures the cameras *names* of one *size*, unless the result is cached.

        *identity* holds the operator ids and the device, which are part of the cache key.
        """
        key_parts = [
            _METHOD,
            *identity,
            size,
            sorted(self.fps),
            self.seconds,
            self.camera_limit,
            __version__,
        ]
        key = hashlib.sha256(json.dumps(key_parts).encode()).hexdigest()[:32]
        cache_file = None if self.cache is None else self.cache / f"{key}.json"
        if cache_file is not None and not self.fresh:
            cached_profile = _read(cache_file)
            if cached_profile is not None:
                return msgspec.structs.replace(cached_profile, cached=True)

        runs: list[ResourceUse] = []
        desired_fps = self.fps[-1]
        while len(runs) < self.camera_limit and not has_settled(runs):
            runs.append(self._run(size, names, len(runs) + 1, desired_fps))
        sustained = max((r.streams for r in runs if r.eta >= SATURATED_ETA), default=1)
        runs += [
            self._run(size, names, streams, rate)
            for streams, rate in further_runs(self.fps[:-1], sustained, self.camera_limit)
        ]

        profile = ResolutionProfile.of(size, source_fps, tuple(runs))
        if cache_file is not None:
            _write(cache_file, profile)
        return profile

    def _run(
        self, size: tuple[int, int], names: Sequence[str], streams: int, fps: float
    ) -> ResourceUse:
        """Measures *streams* streams at *fps*, which use the cameras *names* in turn."""
        self._report_progress(f"{size[0]}x{size[1]}: {streams} camera(s) at {fps:g} fps")
        cameras = {}
        for index in range(streams):
            name = names[index % len(names)]
            cameras[f"{name}-{index + 1}"] = self.cameras[name]

        samples: list[UsageSample] = []  # one per second
        with self._node(cameras, fps) as reports:
            for report in reports:
                if not isinstance(report, UsageSample):
                    continue
                if report.is_preparing:  # the node will be cheaper afterwards
                    samples.clear()
                samples.append(report)
                if len(samples) > _WARM_SECONDS + self._run_length_s(streams * fps):
                    break

        run = _total_resource_use(samples[_WARM_SECONDS:], streams, fps)
        self._report_progress(
            f"  {run.cpu:.3f} cores, {run.memory / 1e6:.0f} MB, accelerator "
            f"{run.accelerator:.0%}, eta {run.eta:.2f}"
        )
        return run

    def _run_length_s(self, total_fps: float) -> int:
        """Returns the seconds of a run: longer at low rates, so that one frame more or less does
        not matter."""
        needed_s = math.ceil(_MIN_FRAMES / total_fps)
        return max(self.seconds, min(needed_s, _MAX_LENGTH_FACTOR * self.seconds))

    @contextmanager
    def _node(self, cameras: dict[str, str], fps: float) -> Iterator[Iterator[Ready | UsageSample]]:
        task = Task(
            apps=tuple(self.apps),
            cameras={name: _looping_uri(uri) for name, uri in cameras.items()},
            fps=fps,
            config=self.config,
            params=dict(self.params),
        )
        with closing(Child("edgesdk.fleet.profiling.profiler_node:run")) as child:
            child.send(msgspec.msgpack.encode(task))
            yield _reports(child)


def _reports(child: Child) -> Iterator[Ready | UsageSample]:
    """Yields the reports of a test run, until it fails. Raises EdgeError."""
    while True:
        try:
            reply = child.receive()
        except ChildFailure as failure:
            exit_text = f"code {failure.exit_code}: {failure.last_error}"
            raise EdgeError(redact(f"the test run's process exited with {exit_text}")) from None
        if reply.startswith(b'{"schema"'):
            raise EdgeError(json.loads(reply)["error"]["message"])
        yield msgspec.json.decode(reply, type=Ready | UsageSample)


def _total_resource_use(samples: Sequence[UsageSample], streams: int, fps: float) -> ResourceUse:
    first = samples[0]
    last = samples[-1]
    span_s = last.time_s - first.time_s
    analysed = {key: last.analysed[key] - first.analysed[key] for key in last.analysed}
    missed = {key: last.missed[key] - first.missed[key] for key in last.missed}
    shares = [analysed[key] / max(analysed[key] + missed[key], 1) for key in analysed]
    return ResourceUse(
        streams=streams,
        fps=fps,
        cpu=(last.cpu - first.cpu) / span_s,
        memory=int(statistics.median(sample.memory for sample in samples)),
        accelerator=(last.accelerator - first.accelerator) / span_s,
        eta=statistics.fmean(shares) if shares else 0.0,
        others=max(0.0, (last.machine - first.machine - (last.cpu - first.cpu)) / span_s),
        cpu_seconds=tuple(
            round((after.cpu - before.cpu) / (after.time_s - before.time_s), 4)
            for before, after in pairwise(samples)
        ),
    )


def _looping_uri(uri: str) -> str:
    """Makes *uri* repeat at its own pace if it is a file."""
    source = parse_source(uri)
    if source.kind != "file":
        return uri
    path, _, query = uri.partition("?")
    options = [o for o in query.split("&") if o and not o.startswith(("loop=", "pace="))]
    return f"{path}?{'&'.join([*options, 'loop=1', 'pace=real'])}"


def _read(path: Path) -> ResolutionProfile | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=ResolutionProfile)
    except (OSError, msgspec.DecodeError):
        return None


def _write(path: Path, profile: ResolutionProfile) -> None:
    write_atomically(path, msgspec.json.encode(profile))
