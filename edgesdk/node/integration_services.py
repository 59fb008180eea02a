"""Runs the detector pool, the link to Home Assistant and notifications, if they are configured."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.runtime.service import NodeService
from edgesdk.support.node_requests import LONG_REQUEST_S, NodeRequest
from edgesdk.support.problems import NodeProblem
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.config import Config
    from edgesdk.integrations.home_assistant.link import HomeAssistantLink
    from edgesdk.integrations.notifications.notifier import Notifier
    from edgesdk.integrations.servers import IntegrationServers
    from edgesdk.runtime import Node
    from edgesdk.runtime.accounting.problem_log import ProblemLog
    from edgesdk.runtime.agent import Agent
    from edgesdk.support.snapshot import HistogramView, PoolView

_RELAY = NodeRequest[bytes, str]("notifications.send", str, timeout_s=LONG_REQUEST_S)
_MAX_NOTIFICATION_BYTES = 4 << 20


class PoolService(NodeService):
    """Serves the detector pool of ``[serve]`` on *node*, together with the peers of *member*."""

    def __init__(self, node: Node, member: Member | None) -> None:
        self._node = node
        self._member = member
        self._servers: IntegrationServers | None = None
        self._has_started = False

    def start(self) -> None:
        serve = self._node.config.serve
        if serve is not None and not (serve.is_only_mqtt and self._node.spec.cameras):
            from edgesdk.integrations.servers import IntegrationServers

            self._servers = IntegrationServers(self._node, serve, member=self._member)
        self._has_started = True

    def reload(self) -> None:
        """Does nothing: its keys need a restart."""

    def close(self) -> None:
        if self._servers is not None:
            self._servers.close()

    def served_view(self) -> PoolView | None:
        """Returns the pool's status, if this node serves it."""
        return None if self._servers is None else self._servers.pool.view()

    def view(self) -> PoolView | None:
        """Returns that status, or else that of the node that this one detects for."""
        if self._has_started and self._servers is None and self._member is not None:
            return self._member.detection_pool.view()
        return self.served_view()

    def latency(self) -> HistogramView | None:
        """Returns the pool's response times, if this node serves it."""
        return None if self._servers is None else self._servers.detection.latency.view()


class HomeAssistantService(NodeService):
    """Publishes the node of *agent* to Home Assistant, once a broker is configured."""

    def __init__(self, agent: Agent, site_id: Callable[[], str]) -> None:
        self._agent = agent
        self._site_id = site_id
        self._link = self._create_link()  # now, so that it sees the first results

    def start(self) -> None:
        self._link = self._link or self._create_link()
        if self._link is not None:
            self._link.update()

    def reload(self) -> None:
        try:
            self.start()
        except EdgeError as error:
            raise EdgeError(f"cannot publish to Home Assistant: {error}") from None

    def close(self) -> None:
        if self._link is not None:
            self._link.close()

    def problem(self) -> str:
        """Returns why publishing fails; empty if it does not."""
        return "" if self._link is None else self._link.problem()

    def _create_link(self) -> HomeAssistantLink | None:
        node = self._agent.node
        # A trial run would take over the agent's device.
        if node.config.effective_home_assistant is None or not self._agent.standing:
            return None
        from edgesdk.integrations.home_assistant.link import HomeAssistantLink

        return HomeAssistantLink(node, self._site_id)


class NotificationService(NodeService):
    """Sends the notifications of *agent*, once it has a rule. A trial run sends none."""

    def __init__(self, agent: Agent, notified: ProblemLog, member: Member | None = None) -> None:
        self._agent = agent
        self._notified = notified
        self._member = member
        self._notifier = self._create_notifier()  # now, so that it sees the first results

    def start(self) -> None:
        self._notifier = self._notifier or self._create_notifier()
        if self._notifier is not None:
            self._notifier.update()

    def reload(self) -> None:
        self.start()

    def close(self) -> None:
        if self._notifier is not None:
            self._notifier.close()

    def peer_left(self, peer: Peer) -> None:
        if self._notifier is not None:
            self._notifier.place_alarms.peer_left(peer)

    def notifier(self) -> Notifier | None:
        return self._notifier

    def problems(self) -> list[NodeProblem]:
        warnings = [] if self._notifier is None else self._notifier.warnings()
        return [NodeProblem("configuration", "", warning) for warning in warnings]

    def unsent_rules(self) -> Mapping[str, frozenset[str] | None]:
        return {} if self._notifier is None else self._notifier.unsent_rules()

    def verbs(self) -> Mapping[str, Verb]:
        return _RELAY.serve(self._send_for_peer, for_nodes=True, max_bytes=_MAX_NOTIFICATION_BYTES)

    def _send_for_peer(self, caller: str, notification: bytes) -> str:
        from edgesdk.integrations.notifications.relay import send_for_peer

        return send_for_peer(self._agent.node, caller, notification)

    def _ask_peer(self, node: str, notification: bytes) -> str:
        assert self._member is not None
        return self._member.peer_requests.ask(node, _RELAY, notification)

    def _written_name(self, rule: str) -> str:
        """Removes the editor's name, which a shared rule gets beside a local one of its name."""
        if self._member is None or "." not in rule:
            return rule

        connected = [peer.node_id for peer in self._member.peers()]
        for node in (*connected, *self._member.peer_requests.offline()):
            name = rule.removesuffix(f".{node}")
            if name != rule and name in self._agent.node.config.notifications:
                return name
        return rule

    def _create_notifier(self) -> Notifier | None:
        if not self._agent.node.config.notifications or not self._agent.standing:
            return None
        from edgesdk.integrations.notifications.notifier import Notifier

        ask_peer = self._ask_peer if self._member else None
        return Notifier(
            self._agent.node, self._notified, ask_peer, self._member, self._written_name
        )


def check_notifications(config: Config) -> None:
    """Raises ConfigError for a rule whose URL cannot be used. It contacts no service."""
    if config.notifications:
        from edgesdk.integrations.notifications.delivery import NotificationWriter

        for name, rule in config.notifications.items():
            NotificationWriter(name, rule.url)
