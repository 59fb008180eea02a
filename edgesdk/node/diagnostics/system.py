"""The system checks of ``edgesdk doctor``.

Each check tests one requirement without changing anything, and gives a remedy if it fails.
"""

from __future__ import annotations

import importlib
import os
import platform
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from fractions import Fraction
from functools import partial
from importlib.metadata import PackageNotFoundError, distribution
from importlib.util import find_spec
from pathlib import Path

from msgspec.structs import replace

from edgesdk.support.durations import format_count
from edgesdk.support.images.opencv import active_wheel
from edgesdk.support.records import Check

_FRAME_1080P_BYTES = 1920 * 1080 * 3
_RECOMMENDED_SHM_BYTES = 8 * 4 * _FRAME_1080P_BYTES  # eight cameras of 1080p with four slots each
_EARLIEST_PLAUSIBLE_TIME = 1_767_225_600  # 2026-01-01: this version did not exist before


def check_machine(root: Path = Path("/"), now: float | None = None) -> list[Check]:
    """Runs all checks except those of backends and accelerators.

    It never raises: an exception becomes a finding.

    root: the directory that contains ``dev``, ``etc`` and ``sys``.
    now: Unix time in seconds.
    """
    now = time.time() if now is None else now
    checks: tuple[tuple[str, Callable[[], Iterator[Check]]], ...] = (
        ("core", _core),
        ("machine", partial(_shared_memory, root)),
        ("machine", partial(_clock, now)),
        ("capture", _video),
        ("capture", partial(_v4l2, root)),
        ("capture", _gstreamer),
        ("models", _package_clients),
        ("models", _cache),
        ("cluster", _cluster),
        ("cluster", _pool),
        ("extras", _extras),
        ("extras", _conflicting_packages),
        ("extras", _opencv),
    )
    findings = []
    for area, check in checks:
        try:
            results = list(check())
        except Exception as error:
            detail = f"the check itself failed: {type(error).__name__}: {error}"
            results = [Check("check", "broken", detail, "report it as a bug")]
        findings += [replace(finding, area=area) for finding in results]
    return findings


def _component_check(name: str, is_ok: bool, detail: str, step: str) -> Check:
    """Returns the check for an installed component. *step* is the remedy if it is not *is_ok*."""
    return Check(name, "ok" if is_ok else "limited", detail, "" if is_ok else step)


def _core() -> Iterator[Check]:
    name = f"edgesdk-doctor-{os.getpid()}"
    try:
        import numpy as np

        from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter

        now = time.monotonic_ns()
        frame = np.arange(48, dtype=np.uint8)
        with RingWriter(name, slot_bytes=4096) as writer, RingReader(name) as reader:
            writer.publish(frame, FrameProperties(4, 4, PixelFormat.BGR, 12, now, time.time_ns()))
            (ring_frame,) = reader.take()
            if not np.array_equal(ring_frame.data, frame):
                raise RuntimeError("a frame came back changed")
            ring_frame.release()
    except Exception as error:
        step = "reinstall edgesdk from its source directory or wheel, not by package name: "
        step += "pip install --force-reinstall --no-deps PATH"
        yield Check("frame ring", "broken", f"{type(error).__name__}: {error}", step)
    else:
        yield Check("frame ring", "ok", "a test frame passed through shared memory")


def _shared_memory(root: Path) -> Iterator[Check]:
    from edgesdk.node.host.own_cameras import foreign_rings

    folder = root / "dev/shm"
    if not folder.is_dir() or not os.access(folder, os.W_OK):
        detail = f"{folder} is missing or cannot be written"
        yield Check("shared memory", "broken", detail, "mount a tmpfs at /dev/shm")
        return
    free_bytes = shutil.disk_usage(folder).free
    camera_count = free_bytes // (4 * _FRAME_1080P_BYTES)
    detail = (
        f"{free_bytes >> 20} MB free in {folder}, {format_count(camera_count, 'camera')} at 1080p"
    )
    step = "enlarge /dev/shm (in a container: --shm-size=1g)"
    yield _component_check("shared memory", free_bytes >= _RECOMMENDED_SHM_BYTES, detail, step)

    for ring, problem in foreign_rings(root).items():
        step = "no change is needed if the node runs as the file's owner"
        yield Check(f"ring {ring}", "limited", problem, step)


def _clock(now: float) -> Iterator[Check]:
    stamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(now))
    if now < _EARLIEST_PLAUSIBLE_TIME:
        step = "set the clock or start an NTP client: results have UTC timestamps"
        yield Check("clock", "broken", f"{stamp}, which is in the past", step)
    else:
        yield Check("clock", "ok", stamp)


def _video() -> Iterator[Check]:
    step = "pip install --force-reinstall --only-binary=:all: av"
    try:
        import av
    except Exception as error:
        yield Check("PyAV", "broken", f"cannot be imported: {error}", step)
        return
    missing = [codec for codec in ("h264", "hevc", "mjpeg") if codec not in av.codecs_available]
    decodes = f"cannot decode {', '.join(missing)}" if missing else "decodes H.264, H.265, MJPEG"
    yield _component_check("PyAV", not missing, f"{av.__version__}, {decodes}", step)
    if "libx264" in av.codecs_available:
        decoders = _hardware_decoder() or "software: no hardware video decoder found"
        yield Check("decode", "ok", f'"auto" is {decoders}')


def _hardware_decoder() -> str:
    """Returns the hardware H.264 decoding interface, or an empty string if there is none."""
    import av

    from edgesdk.capture.readers.decoder import SOFTWARE, VideoDecoder, interfaces_here

    interfaces = interfaces_here()
    if not interfaces:
        return ""

    encoder = av.CodecContext.create("libx264", "w")
    encoder.width = 640
    encoder.height = 352
    encoder.pix_fmt = "yuv420p"
    encoder.time_base = Fraction(1, 25)
    packets = [p for _ in range(40) for p in encoder.encode(av.VideoFrame(640, 352, "yuv420p"))]

    decoder = VideoDecoder(av.CodecContext.create("h264", "r"), lambda context: None, interfaces)
    for packet in packets:
        decoder.decode(packet)
    return "" if decoder.name == SOFTWARE else decoder.name


def _v4l2(root: Path) -> Iterator[Check]:
    devices = sorted((root / "dev").glob("video*"))
    if not devices:
        step = "plug a camera in, or pass the device to the container"
        yield Check("V4L2", "missing", "no /dev/video*", step)
        return
    inaccessible = [d for d in devices if not os.access(d, os.R_OK | os.W_OK)]
    detail = ", ".join(f"/dev/{d.name}" for d in devices)
    detail += f"; no permission for {len(inaccessible)} of them" if inaccessible else ""
    yield _component_check("V4L2", not inaccessible, detail, "add this user to the group video")


def _gstreamer() -> Iterator[Check]:
    cv2 = importlib.import_module("cv2")
    row = re.search(r"GStreamer:\s+(\S+)", str(cv2.getBuildInformation()))
    if row is not None and row.group(1).upper().startswith("YES"):
        yield Check("GStreamer", "ok", "through OpenCV")
    elif find_spec("gi") is not None:
        yield Check("GStreamer", "ok", "through PyGObject")
    else:
        detail = "not available through OpenCV or PyGObject; required for gst: sources"
        step = "apt install python3-gi gir1.2-gstreamer-1.0, and a venv with --system-site-packages"
        yield Check("GStreamer", "missing", detail, step)


def _package_clients() -> Iterator[Check]:
    for name, is_installed, step in (
        ("pip", find_spec("pip") is not None, "python -m ensurepip"),
        ("npm", shutil.which("npm") is not None, "apt install npm"),
    ):
        if is_installed:
            yield Check(name, "ok", "pulls models")
        else:
            detail = f"models that are published through {name} cannot be pulled"
            yield Check(name, "missing", detail, step)


def _cache() -> Iterator[Check]:
    from edgesdk.models import ModelRegistry

    registry = ModelRegistry()
    folder = registry.cache
    existing_folder = next(p for p in (folder, *folder.parents) if p.exists())
    if not os.access(existing_folder, os.W_OK):
        step = "set XDG_CACHE_HOME to a writable folder"
        yield Check("cache", "broken", f"{existing_folder} cannot be written", step)
        return
    free_mb = shutil.disk_usage(existing_folder).free >> 20
    step = "free disk space, or set XDG_CACHE_HOME"
    yield _component_check("cache", free_mb >= 200, f"{folder}, {free_mb} MB free", step)
    present = [entry.name for entry in registry.list() if entry.present]
    if present:
        yield Check("on this machine", "ok", ", ".join(present))
    else:
        yield Check("on this machine", "missing", "none", "edgesdk models pull person-ssdlite")


def _cluster() -> Iterator[Check]:
    """Connects two nodes of a temporary cluster within this process."""
    missing = [name for name in ("cryptography", "zeroconf") if find_spec(name) is None]
    if missing:
        detail = f"{', '.join(missing)} not installed: this machine cannot join a cluster"
        yield Check("two nodes", "missing", detail, f"pip install {' '.join(missing)}")
        return
    from edgesdk.cluster.self_test import check_two_nodes
    from edgesdk.errors import ClusterError

    try:
        yield Check("two nodes", "ok", check_two_nodes())
    except ClusterError as error:
        step = "install the versions that constraints.txt lists (README), or report this"
        yield Check("two nodes", "broken", str(error), step)


def _pool() -> Iterator[Check]:
    """Checks the detector pool, if this machine belongs to one."""
    from edgesdk.errors import UsageError
    from edgesdk.integrations.pool.config import pool_folder
    from edgesdk.integrations.pool.local_node import pool_status

    folder = pool_folder()
    if not (folder / "node.bundle").exists():
        return
    command = "edgesdk serve" if (folder / "authority").exists() else "edgesdk join"
    try:
        pool_status()  # A joined node fetches the status now and has it for the next call.
        time.sleep(1)
        pool = pool_status().pool
    except UsageError:
        yield Check("pool", "limited", f"{command} is not running", command)
        return
    if pool is None:
        step = "start edgesdk serve on the NVR host, and open TCP port 7440 in firewalls"
        yield Check("pool", "limited", "the edgesdk serve node was not found", step)
        return
    online_count = sum(not box.away for box in pool.boxes)
    detail = (
        f"detection is unavailable: {pool.blind}" if pool.blind else f"nodes online: {online_count}"
    )
    yield _component_check("pool", not pool.blind, detail, "edgesdk top")


def _extras() -> Iterator[Check]:
    web = {"starlette": "starlette", "uvicorn": "uvicorn", "prometheus_client": "prometheus-client"}
    for extra, packages, purpose in (
        ("web", web, "web UI, previews and metrics"),
        ("mqtt", {"paho": "paho-mqtt"}, "MQTT sinks"),
    ):
        missing = [package for module, package in packages.items() if find_spec(module) is None]
        if missing:
            detail = f"{purpose}: {', '.join(missing)} not installed"
            yield Check(extra, "missing", detail, f"pip install {' '.join(missing)}")
        else:
            yield Check(extra, "ok", purpose)


def _conflicting_packages() -> Iterator[Check]:
    """Finds installed packages that are not the expected ones, or that break another package."""
    try:
        summary = str(distribution("pycoral").metadata["Summary"] or "")
    except PackageNotFoundError:
        summary = ""
    if "Atlas" in summary:
        detail = f"the installed pycoral is {summary!r}, not Google's, and hides it"
        yield Check("pycoral", "limited", detail, "pip uninstall pycoral (edgesdk needs neither)")


def _opencv() -> Iterator[Check]:
    """Reports what the OpenCV wheel that was installed last has taken from the others."""
    wheel = active_wheel()
    contrib_wheel = wheel._replace(is_contrib=True)
    try:
        import cv2
    except ImportError as error:  # such as a wheel with windows on a server without libGL
        step = contrib_wheel._replace(is_headless=True).install_command
        yield Check("opencv", "broken", f"{wheel} cannot be imported: {error}", step)
        return

    with_windows = list(filter(_is_installed, ("opencv-python", "opencv-contrib-python")))
    if with_windows and wheel.version and wheel.is_headless:
        detail = f"cv2.imshow fails, because {wheel.name} has overwritten {with_windows[0]}"
        step = contrib_wheel._replace(is_headless=False).install_command
        yield Check("opencv", "limited", detail, step)
    elif not hasattr(cv2, "HOGDescriptor"):
        detail = f"{wheel} cannot run human_detection, score heads, or scripts with HOG or cascades"
        yield Check("opencv", "limited", detail, contrib_wheel.install_command)


def _is_installed(name: str) -> bool:
    try:
        distribution(name)
    except PackageNotFoundError:
        return False
    return True


def interpreter() -> str:
    """Describes the interpreter and the platform on one line."""
    return f"Python {platform.python_version()} on {platform.machine()}, {sys.platform}"
