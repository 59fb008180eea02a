"""``edgesdk agent``: runs a node from a configuration file until it is stopped.

This module wires the node to its cluster member, integrations and web server. SIGHUP reloads the
file. SIGTERM stops the node within two seconds.
"""

from __future__ import annotations

import gc
import logging
import os
import socket
import sys
import threading
import time
import zlib
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from edgesdk.cli.interrupts import interrupts
from edgesdk.cli.options import Json, ResultsFile, Verbose
from edgesdk.cli.run import chosen_cameras, history_of, with_cameras
from edgesdk.errors import BundleError, ConfigError, EdgeError

if TYPE_CHECKING:
    from collections.abc import Callable

    from edgesdk.cluster.join import JoinServer
    from edgesdk.cluster.pki import Credentials
    from edgesdk.config import Config
    from edgesdk.history.fill import FillServer
    from edgesdk.integrations.pool import AskBoxes
    from edgesdk.integrations.servers import IntegrationServers
    from edgesdk.records import RunSummary
    from edgesdk.runtime.agent import Agent
    from edgesdk.runtime.inference_service import ClusterMember
    from edgesdk.web import WebServer

log = logging.getLogger(__name__)

_LOOK_S = 0.1
# The dispatcher polls its feeds 50 times per second, so this much silence means it is stuck.
_STUCK_S = 5.0
# Interval between checks for a changed camera query result or a new ladder.
_CHOOSE_S = 30.0
# Large enough for one minute of recorded video that a peer sends for processing.
_FILL_BYTES = 64 << 20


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
) -> None:
    """Run a node from a configuration file until it is stopped.

    SIGHUP reloads the file without interrupting the parts that did not change. Exits with code 2 if
    the configuration is invalid.

    \b
    Example:
      edgesdk agent --config node.toml
    """
    run_agent(config, out=out, as_json=as_json, verbose=verbose)


def run_agent(
    config: Path,
    *,
    out: Path | None = None,
    as_json: bool = False,
    verbose: bool = False,
    for_owners: bool = False,
    started: Callable[[Agent], object] = lambda agent: None,
) -> None:
    """Runs an agent from the file *config* until a signal stops it, then prints its summary.

    for_owners: use :func:`~edgesdk.log.log_for_owners` and print no summary.
    started: called once the agent is running.
    """
    import msgspec

    from edgesdk.cli.interrupts import in_background
    from edgesdk.log import log_for_owners, log_to_stderr

    log_to_stderr(verbose=True)
    if for_owners:
        log_for_owners()
    # By default, a CPU-bound Python thread would delay the transport thread by 5 ms per switch.
    sys.setswitchinterval(0.001)
    logging.getLogger("edgesdk.capture").setLevel(logging.INFO if verbose else logging.WARNING)
    manager = ServiceManager()
    made: list[Service] = []
    ended: RunSummary | None = None
    try:
        if in_background(lambda: made.append(Service(config, out))) and in_background(
            made[0].start
        ):
            manager.ready()
            started(made[0].agent)
            made[0].serve(manager)
    finally:
        manager.stopping()
        if made and not interrupts.left_behind:
            made[0].stop()
            ended = made[0].agent.node.summary()
    # Imported late because rich is slow to import and would delay joining the cluster.
    from edgesdk.cli.display import NOTHING, summary_lines
    from edgesdk.cli.run import check_written
    from edgesdk.records import print_line

    summary = msgspec.structs.replace(ended or NOTHING, command="agent")
    if as_json:
        print_line(summary)
    elif not for_owners:
        for line in summary_lines(summary):
            print(line)
    check_written(summary)


class Service:
    """Runs an agent and its web server, and handles signals."""

    def __init__(self, file: Path, out: Path | None) -> None:
        from edgesdk.config import load_config
        from edgesdk.runtime.agent import Agent
        from edgesdk.runtime.ladders import measured_ns
        from edgesdk.runtime.node_spec import state_directory

        self._started = False
        self._chosen: dict[str, tuple[str, ...]] = {}
        self._look_at = time.monotonic() + _CHOOSE_S
        self._has_news: Callable[[], bool] = lambda: False

        def read() -> Config:
            config = load_config(file, again=self._started)
            self._chosen = chosen_cameras(config, self._chosen)
            state = state_directory(config.node)
            before_ns = measured_ns(state)
            self._has_news = lambda: measured_ns(state) != before_ns
            return with_cameras(config, self._chosen)

        self.agent = Agent(read, member=member_of, history=history_of, folder=file.parent, out=out)
        self._web: WebServer | None = None
        self._listen: str | None = None
        self._integrations: IntegrationServers | None = None
        self._mistake = ""

    def start(self) -> None:
        """Starts the node. Raises EdgeError if the configuration is invalid or cannot be
        applied.
        """
        self.agent.start(cancel=interrupts.asked)
        self._started = True
        self._start_integrations()  # Before the web UI, because an NVR is waiting.
        self._show(self.agent.node.config.web.listen)
        # Start-up objects live for good. Freezing them keeps later garbage collections short.
        gc.freeze()
        gc.enable()
        node = self.agent.node
        log.info("%s is up: %s", node.name, self._status())

    def serve(self, manager: ServiceManager) -> None:
        """Runs until SIGTERM or SIGINT. Raises EdgeError if the node itself fails."""
        manager.says(self._status())
        reloading: threading.Thread | None = None
        while not interrupts.asked.wait(_LOOK_S):
            node = self.agent.node
            node.check()
            if node.seconds_silent < _STUCK_S:
                manager.alive()
            self._follow(node.config.web.listen)
            if reloading is not None and not reloading.is_alive():
                reloading = None
                manager.says(self._mistake or self._status())
                manager.ready()
            if reloading is None and interrupts.hung_up.is_set():
                interrupts.hung_up.clear()
                manager.reloading()
                # A reload may load models, which must not delay signals or the watchdog.
                reloading = threading.Thread(target=self._reload, name="reload", daemon=True)
                reloading.start()
            elif reloading is None and time.monotonic() > self._look_at:
                self._look_at = time.monotonic() + _CHOOSE_S
                reloading = threading.Thread(target=self._look_again, name="look", daemon=True)
                reloading.start()

    def _start_integrations(self) -> None:
        node = self.agent.node
        member = node.inference.member
        boxes: AskBoxes | None = None
        if member is not None:
            from edgesdk.cluster.member import Member

            assert isinstance(member, Member)
            # A joined node displays the pool status of the node that it detects for.
            pool = member.detection_pool
            boxes, node.pool = pool.boxes, pool.view
        if node.config.serve is not None:
            from edgesdk.integrations.servers import IntegrationServers

            self._integrations = IntegrationServers(node, node.config.serve, boxes=boxes)

    def stop(self) -> None:
        if self._integrations is not None:
            self._integrations.close()
        self.agent.stop()
        self._show(None)

    def _status(self) -> str:
        node = self.agent.node
        return f"{node.pipeline_manager.cameras} cameras, {len(node.model_manager.models)} models"

    def _look_again(self) -> None:
        """Reloads the configuration if a ``where`` query selects different cameras, a ladder was
        measured, or the history directory is responding again.
        """
        from edgesdk.runtime.pipeline_manager import ReloadableHistory

        history = self.agent.node.inference.history
        if isinstance(history, ReloadableHistory) and history.wants_retry:
            self._reload()
            return
        if self._has_news() or chosen_cameras(self.agent.node.config, self._chosen) != self._chosen:
            self._reload()

    def _reload(self) -> None:
        self._mistake = ""
        try:
            self.agent.reload()
        except EdgeError as error:
            self._mistake = (
                "the configuration file has errors; the previous configuration stays in force"
            )
            if not interrupts.asked.is_set():
                log.error("the new configuration cannot be used; the previous one stays in force:")
                for line in str(error).splitlines() if isinstance(error, ConfigError) else [error]:
                    log.error("%s", line)
        except Exception:
            log.exception("reloading the configuration failed; the previous one stays in force")

    def _follow(self, listen: str | None) -> None:
        """Moves the web UI to the address in the current configuration."""
        try:
            self._show(listen)
        except EdgeError as error:
            log.error("the web UI stays at its previous address: %s", error)
            self._listen = listen

    def _show(self, listen: str | None) -> None:
        """Serves the web UI on *listen* and closes the previous server. Raises UsageError."""
        if listen == self._listen:
            return
        fresh = None
        if listen is not None:
            from edgesdk.cli.web_ui import web_server

            fresh = web_server(self.agent.node, listen)
            fresh.start()
            log.info("metrics, health and previews: %s", fresh.url)
        if self._web is not None:
            self._web.close()
        self._web, self._listen = fresh, listen


def member_of(agent: Agent, config: Config) -> ClusterMember | None:
    """Creates the node's cluster member; None without a [cluster] table. Raises BundleError."""
    if config.cluster is None:
        return None
    from msgspec import to_builtins

    from edgesdk.cluster.member import Member
    from edgesdk.cluster.pki import Credentials
    from edgesdk.cluster.roster import Roster
    from edgesdk.cluster.transport import BOTH_ROLES, Handler
    from edgesdk.runtime.node_spec import state_directory

    credentials = Credentials.load(config.cluster.bundle)
    if credentials.role != "node":
        raise BundleError(
            f"{config.cluster.bundle}: this is the bundle of an operator, which administers the "
            "whole cluster and must not be used by a node; create a node bundle with: edgesdk "
            "cluster add NAME"
        )

    def plain(value: Any) -> Any:
        return to_builtins(value, builtin_types=(bytes,))

    def kept() -> str | None:
        # Uses the start-up configuration, because a new path requires a restart.
        return None if config.history is None else config.history.path

    def query(caller: Any, body: Any) -> Any:
        from edgesdk.history.questions import answer_query

        return answer_query(kept(), body)

    def forget(caller: Any, body: Any, dry_run: bool = False) -> Any:
        from edgesdk.history.questions import answer_forget

        return answer_forget(kept(), body, dry_run=dry_run)

    def members(caller: Any, body: Any) -> Any:
        return [(peer.node_id, *peer.address) for peer in member.peers()]

    @cache
    def fill_server() -> FillServer:
        from edgesdk.history.fill import FillServer

        return FillServer(lambda: agent.node)

    def fill(caller: Any, body: Any) -> Any:
        with filling:
            server = fill_server()
        return server.answer(body)

    filling = threading.Lock()
    roster = Roster(state_directory(config.node), credentials)
    verbs = {
        "history.fill": Handler(fill, BOTH_ROLES, most_bytes=_FILL_BYTES),
        "history.members": Handler(members, BOTH_ROLES),
        "history.query": Handler(query),
        "history.forget": Handler(forget),
        "history.preview": Handler(partial(forget, dry_run=True)),
        "roster": Handler(lambda caller, body: roster.members()),
        "assign": Handler(lambda caller, body: plain(agent.assign(body))),
        "reload": Handler(lambda caller, body: plain(agent.reload())),
        "state.take": Handler(lambda caller, body: plain(agent.take_states(body))),
        "state.give": Handler(lambda caller, body: agent.give_states(body)),
        "program.put": Handler(lambda caller, body: agent.put_program(body)),
        "results.read": Handler(lambda caller, body: plain(agent.read_results(body))),
    }
    if config.serve is not None and config.serve.authority is not None:
        join_server = _join_server(config, config.serve.authority, credentials)
        verbs["invite"] = Handler(lambda caller, body: str(join_server.invite()))
    member = Member(
        config.cluster,
        credentials,
        slots=8 if config.emulated is None else config.emulated.residents,
        service_class=_service_class(config),
        verbs=verbs,
    )
    member.on_joined = roster.note
    return member


def _join_server(config: Config, authority: str, credentials: Credentials) -> JoinServer:
    from edgesdk.cluster.discovery import address_for_others, parse_address
    from edgesdk.cluster.join import JoinServer
    from edgesdk.cluster.pki_authority import Authority

    assert config.cluster is not None
    listen, port = parse_address(config.cluster.listen)
    return JoinServer(
        Authority(authority),
        credentials,
        # Resolved late: a booting host may have no address yet.
        host=lambda: address_for_others(listen),
        port=port % 65535 + 1,  # A fixed port can be opened in a firewall.
        seeds=lambda: [f"{address_for_others(listen)}:{port}"],
    )


def _service_class(config: Config) -> int:
    """Returns a hash of the accelerator or CPU name, 1 to 255. Nodes of equal speed share it."""
    from edgesdk.inference.host import cores, processor

    words = f"{processor()} {config.node.threads or cores()}"
    if config.emulated is not None:
        words = f"emulated {config.emulated.name}"
    return 1 + zlib.crc32(words.encode()) % 255


class ServiceManager:
    """Notifies systemd of the agent's state if ``NOTIFY_SOCKET`` is set; never raises."""

    def __init__(self) -> None:
        self._address = os.environ.get("NOTIFY_SOCKET", "")
        self._next = self.watchdog_s = 0.0
        """Seconds of silence after which systemd restarts the agent; 0 without a watchdog."""
        text = os.environ.get("WATCHDOG_USEC", "")
        if text.isdigit() and os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid()):
            self.watchdog_s = int(text) / 1e6

    def ready(self) -> None:
        self._tell("READY=1")

    def reloading(self) -> None:
        self._tell(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def stopping(self) -> None:
        self._tell("STOPPING=1")

    def says(self, status: str) -> None:
        self._tell(f"STATUS={' '.join(status.split())[:500]}")

    def alive(self) -> None:
        """Resets systemd's watchdog. Call it more often than every ``watchdog_s`` while all is
        well."""
        now = time.monotonic()
        if self.watchdog_s and now >= self._next:
            self._next = now + self.watchdog_s / 3
            self._tell("WATCHDOG=1")

    def _tell(self, state: str) -> None:
        if not self._address:
            return
        address = "\0" + self._address[1:] if self._address[0] == "@" else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out:
                out.settimeout(0.2)
                out.sendto(state.encode(), address)
        except OSError:
            self._address = ""
