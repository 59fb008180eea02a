"""``edgesdk agent``: runs a node from a configuration file until it is stopped.

SIGHUP reloads the file. SIGTERM stops the node within two seconds, after it has handed over its
shared cameras, and unless ``--drain`` is set.
"""

from __future__ import annotations

import gc
import logging
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from edgesdk.cli.interrupts import interrupts
from edgesdk.cli.options import Json, ResultsFile, Verbose, duration_option
from edgesdk.node.host.notify import ServiceManager
from edgesdk.node.host.status import publish_status
from edgesdk.support.durations import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from edgesdk.node import RunningNode
    from edgesdk.runtime import Node
    from edgesdk.runtime.agent import Agent
    from edgesdk.support.records import RunSummary

log = logging.getLogger(__name__)

_MAX_WAIT_S = 3600.0
_BUILD_POLL_S = 1.0
# The dispatcher's heartbeat comes at least every 2 s, so this much silence means it is stuck.
_STUCK_S = 5.0
# By default, a CPU-bound Python thread would delay the transport thread by 5 ms per switch.
_THREAD_SWITCH_INTERVAL_S = 0.001
# The new objects that start a garbage collection. With Python's fixed number, the frames in flight
# of many cameras start several per second, which take 5 % of the dispatcher's time.
_GC_OBJECTS = gc.get_threshold()[0]
_GC_OBJECTS_PER_CAMERA = 200
_CHECKS_PER_WATCHDOG_PERIOD = 6


def agent(
    config: Annotated[
        Path,
        typer.Option(
            "--config",
            metavar="FILE",
            help="Node configuration file (TOML): cameras, applications, sinks and cluster.",
        ),
    ],
    out: ResultsFile = None,
    as_json: Json = False,
    verbose: Verbose = False,
    check: Annotated[
        bool,
        typer.Option(
            "--check", help="Validate the configuration and exit, without starting the node."
        ),
    ] = False,
    install: Annotated[
        bool,
        typer.Option("--install", help="Install and start a systemd service that starts at boot."),
    ] = False,
    lease: Annotated[
        float | None,
        duration_option(
            minimum=1, help="Exit if no manager renews the node's lease for this long."
        ),
    ] = None,
    drain: Annotated[
        float,
        duration_option(minimum=0, help="On SIGTERM, wait this long for a manager to take over."),
    ] = 0.0,
) -> None:
    """Run a node from a configuration file until it is stopped.

    SIGHUP reloads the file without interrupting the parts that did not change. Exits with code 2 if
    the configuration is invalid.

    \b
    Example:
      edgesdk agent --config node.toml
      edgesdk agent --config node.toml --check
    """
    if check:
        _check(config, as_json=as_json)
    elif install:
        install_agent(config)
    else:
        run_agent(config, out=out, as_json=as_json, verbose=verbose, lease_s=lease, drain_s=drain)


def install_agent(file: Path) -> None:
    """Checks the configuration *file*, and starts its node as a service. Raises EdgeError."""
    from edgesdk.node.host.service import check_installable, install_service, removal

    check_installable()
    _check(file, as_json=False)
    install_service("agent", file)
    print(f"Log: journalctl -u edgesdk-agent. To remove the service: {removal('agent')}")


def _check(file: Path, *, as_json: bool) -> None:
    from edgesdk.node import check_node
    from edgesdk.support.records import print_line

    report = check_node(file)
    if as_json:
        print_line(report)
        return
    print(f"{file} is valid: node {report.node}, {format_count(len(report.cameras), 'camera')}")
    for name, cameras in report.applications.items():
        print(f"  application {name}: {', '.join(cameras) or 'no camera on this node'}")
    for name in report.models:
        print(f"  model {name}{': will be downloaded' if name in report.downloads else ''}")
    for warning in report.warnings:
        print(f"warning: {warning}")


def run_agent(
    config: Path,
    *,
    out: Path | None = None,
    as_json: bool = False,
    verbose: bool = False,
    for_owners: bool = False,
    started: Callable[[Agent], object] = lambda agent: None,
    lease_s: float | None = None,
    drain_s: float = 0.0,
) -> None:
    """Runs an agent from the file *config* until a signal stops it, then prints its summary.

    for_owners: use :func:`~edgesdk.support.log.log_for_owners` and print no summary.
    started: called once the agent is running.
    lease_s, drain_s: see :class:`~edgesdk.runtime.lease.ManagerLease`.
    """
    from edgesdk.cli.interrupts import in_background
    from edgesdk.config import state_directory
    from edgesdk.config.reload_signal import accepting_reloads
    from edgesdk.support.child import allow_more_open_files

    _set_up_logging(verbose=verbose, for_owners=for_owners)
    sys.setswitchinterval(_THREAD_SWITCH_INTERVAL_S)
    allow_more_open_files()  # a shell's 1,024 are too few for some hundred cameras

    manager = ServiceManager()
    started_nodes: list[RunningNode] = []
    final_summary: RunSummary | None = None
    modified_ns = _modified_ns(config)
    has_started = False
    pid_file = ExitStack()

    def start() -> None:
        from edgesdk.node import start_node

        started_nodes.append(
            start_node(
                config,
                out=out,
                buffer_results=False,
                progress=manager.starting,
                cancel=interrupts.requested,
                before_start=_run_unattended,
            )
        )

    try:
        while in_background(start):
            running = started_nodes[0]
            if has_started:
                gc.collect()  # the node before this one
            # Start-up objects live for good. Freezing them keeps later garbage collections short.
            gc.freeze()
            gc.set_threshold(max(_GC_OBJECTS, _GC_OBJECTS_PER_CAMERA * len(running.node.feeds)))
            gc.enable()
            log.info("%s is up: %s", running.node.name, _status(running))
            if not has_started:
                state = state_directory(running.node.config.node)
                pid_file.enter_context(accepting_reloads(config, state))
                if _modified_ns(config) != modified_ns:
                    interrupts.hung_up.set()  # an invitation could not signal a starting node
            has_started = True
            publish_status(running.url)
            manager.ready()
            started(running.agent)

            if not _supervise(running, manager, lease_s):
                if drain_s and interrupts.requested.is_set():
                    running.agent.lease.drain(drain_s, running.agent.has_assigned_work)
                break
            log.info("restarting the node, so that it joins its cluster")
            started_nodes.pop().close()
            del running
            gc.unfreeze()  # or the closed node would never be freed
    finally:
        pid_file.close()
        manager.stopping()
        if started_nodes and not interrupts.left_behind:
            started_nodes[0].close()
            final_summary = started_nodes[0].summary()

    close_errors = started_nodes[0].node.close_errors if started_nodes else ()
    _report_end(final_summary, close_errors, as_json=as_json, is_quiet=for_owners)


def _run_unattended(node: Node) -> None:
    """Makes *node* wait for what a program that embeds one would rather be told of."""
    node.allow_unserved_start()
    node.supervisor.await_ended_rings()


def _set_up_logging(*, verbose: bool, for_owners: bool) -> None:
    from edgesdk.support.log import log_for_owners, log_to_stderr

    log_to_stderr(verbose=True)
    if for_owners:
        log_for_owners()
    logging.getLogger("edgesdk.capture").setLevel(logging.INFO if verbose else logging.WARNING)


def _report_end(
    summary: RunSummary | None, close_errors: Sequence[str], *, as_json: bool, is_quiet: bool
) -> None:
    """Prints the *summary*, which is None if the node never started or did not stop in time.

    Exits with an error if results were not written, or if there are *close_errors*.
    """
    # Imported late because rich is slow to import and would delay joining the cluster.
    import msgspec

    from edgesdk.cli.display import EMPTY_SUMMARY, summary_lines
    from edgesdk.cli.run import check_closed, check_written
    from edgesdk.support.records import print_line

    summary = msgspec.structs.replace(summary or EMPTY_SUMMARY, command="agent")
    if as_json:
        print_line(summary)
    elif not is_quiet:
        for line in summary_lines(summary):
            print(line)

    check_written(summary)
    check_closed(close_errors)


def _supervise(running: RunningNode, manager: ServiceManager, lease_s: float | None = None) -> bool:
    """Runs until SIGTERM, SIGINT or the end of the lease, and reloads on SIGHUP.

    Returns whether the node must start again, because a reload has changed its cluster or its role
    there. Raises EdgeError if the node fails.
    """
    from edgesdk.cli.agent_reloads import AgentReloads

    reloads = AgentReloads(running, interrupts.requested.is_set)

    def start_reload(apply: Callable[[], str]) -> None:
        manager.reloading()
        # A reload may load models, which must not delay signals or the watchdog.
        reloading.set()
        threading.Thread(target=reload, args=(apply,), name="reload", daemon=True).start()

    def reload(apply: Callable[[], str]) -> None:
        problem = apply()
        manager.set_status(problem or _status(running))
        publish_status(running.url)
        if not interrupts.requested.is_set():
            manager.ready()
        reloading.clear()
        interrupts.wake()  # another SIGHUP may be waiting

    def wake_if_failed() -> None:
        if running.node.has_failed:
            interrupts.wake()

    manager.set_status(_status(running))
    reloading = threading.Event()
    lease = running.agent.lease
    wait_s = 0.0
    first_membership = _membership(running)
    running.node.dispatcher.listeners.append(wake_if_failed)
    lease.on_released = interrupts.wake

    while not interrupts.wait(wait_s):
        running.node.check()
        if _membership(running) not in (None, first_membership) and not reloading.is_set():
            return True

        wait_s = _MAX_WAIT_S
        if manager.watchdog_s:
            wait_s = min(wait_s, manager.watchdog_s / _CHECKS_PER_WATCHDOG_PERIOD)
        if lease_s is not None:
            if lease.has_ended(lease_s):
                return False
            wait_s = min(wait_s, lease.remaining_s(lease_s))
        if running.node.seconds_silent < _STUCK_S:
            manager.alive()

        if reloading.is_set():
            continue
        if interrupts.hung_up.is_set():
            interrupts.hung_up.clear()
            start_reload(reloads.reload)
        elif reloads.is_due:
            start_reload(reloads.resume)
        elif reloads.is_postponed:
            wait_s = min(wait_s, _BUILD_POLL_S)
    return False


def _membership(running: RunningNode) -> tuple[str, str | None] | None:
    cluster = running.node.config.cluster
    return None if cluster is None else (cluster.bundle, cluster.authority)


def _modified_ns(file: Path) -> int:
    """Returns 0 for a pipe, which cannot be read again, and for a missing file."""
    with suppress(OSError):
        return file.stat().st_mtime_ns if file.is_file() else 0
    return 0


def _status(running: RunningNode) -> str:
    node = running.node
    pipelines = node.pipeline_manager
    standby = f" ({len(pipelines.standby)} more on standby)" if pipelines.standby else ""
    return (
        f"{format_count(pipelines.cameras, 'camera')}{standby}, "
        f"{format_count(len(node.model_manager.models), 'model')}"
    )
