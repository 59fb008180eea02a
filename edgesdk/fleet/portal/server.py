"""Assembles and runs the portal."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from edgesdk.errors import EdgeError, PortalError
from edgesdk.fleet.portal.accounts import GUEST, Accounts
from edgesdk.fleet.portal.api import Portal
from edgesdk.fleet.portal.app import make_portal_app
from edgesdk.fleet.portal.cameras.doubtful_tags import doubtful_tags
from edgesdk.fleet.portal.cameras.snapshots import Snapshots
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.demo import DemoCameras
from edgesdk.fleet.portal.jobs.on_cluster import JobCluster
from edgesdk.fleet.portal.jobs.on_launched_machines import LaunchSettings
from edgesdk.fleet.portal.jobs.supervisor import Jobs
from edgesdk.fleet.portal.programs import Programs
from edgesdk.models import ModelRegistry
from edgesdk.support.locks import locked_file
from edgesdk.support.web.server import HttpServer

__all__ = ["run_portal"]

_log = logging.getLogger("edgesdk.fleet.portal")


@contextmanager
def run_portal(
    folder: Path,
    listen: str,
    *,
    names: Iterable[str] = (),
    programs: Iterable[str] = (),
    cluster: JobCluster | None = None,
    launch_settings: LaunchSettings | None = None,
    demo: bool = False,
) -> Iterator[tuple[Portal, str]]:
    """Serves the portal in *folder* on *listen*, and yields its components and URL.

    names: the host names of a local HTTPS reverse proxy.
    programs: the addresses of additional applications.
    cluster: runs the jobs that do not fit on this machine.
    launch_settings: launches instances for the remaining jobs.
    demo: add synthetic cameras and admit guests. Only a demo's jobs stop with the portal.

    Raises EdgeError if *folder* cannot be used or *listen* is in use.
    """
    with ExitStack() as stack:
        _lock_folder(folder, stack)
        portal_programs = Programs(folder / "programs", programs)
        database = Database(folder / "portal.sqlite")
        cameras = Cameras(database)
        accounts = Accounts(database, guest=GUEST if demo else None)
        if doubtful_tags(database, accounts.tags()):
            _log.warning(
                "accounts with a tag do not see cameras with several tags, until an admin has "
                "confirmed these under Settings"
            )
        snapshots = Snapshots(cameras)
        jobs = Jobs(database, cameras, portal_programs, folder / "jobs", cluster, launch_settings)
        portal = Portal(accounts, cameras, snapshots, portal_programs, jobs, demo=demo)

        server = HttpServer(make_portal_app(portal, names=names), listen)
        server.start()
        stack.callback(server.close)
        if demo:
            _add_demo_cameras(cameras, stack)

        snapshots.start()
        stack.callback(snapshots.close)
        jobs.start()
        stack.callback(jobs.close, end_jobs=demo)
        cameras.points()  # warm the cache for the first visitor
        yield portal, server.url


def _lock_folder(folder: Path, stack: ExitStack) -> None:
    """Locks *folder*, because two portals would start each job twice."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        stack.enter_context(locked_file(folder / "lock", wait=False))
    except BlockingIOError:
        raise PortalError(
            f"another portal is running in {folder}: stop it, or choose another folder"
        ) from None
    except OSError as error:
        raise PortalError(f"{folder}: {error.strerror}; choose another folder") from None


def _add_demo_cameras(cameras: Cameras, stack: ExitStack) -> None:
    """Serves and imports the demo cameras. The video camera is added once it is downloaded."""
    demo_cameras = stack.enter_context(contextlib.closing(DemoCameras()))
    demo_cameras.start()
    cameras.store("demo", demo_cameras.camera_list(), trusted=True)

    def add_video() -> None:
        with contextlib.suppress(EdgeError):  # offline: the synthetic cameras are enough
            demo_cameras.add_video(ModelRegistry().asset("bikes.mp4"))
            cameras.store("demo", demo_cameras.camera_list(), trusted=True)

    threading.Thread(target=add_video, name="demo video", daemon=True).start()
