"""Sends notifications through the other nodes of a shared camera while this node cannot.

A standby sends nothing by itself, so only this shows whether it would do better with the camera.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from edgesdk.errors import EdgeError, MalformedMessage, PeerError, UsageError
from edgesdk.integrations.notifications.apprise_service import Receipts
from edgesdk.integrations.notifications.delivery import NotificationWriter
from edgesdk.integrations.notifications.message import Notification
from edgesdk.sinks.base import OutcomeUnknown, WriterUnavailable

if TYPE_CHECKING:
    from edgesdk.runtime import Node

Outcome = Literal["sent", "partial", "unanswered", "failed"]
AskPeer = Callable[[str, bytes], str]
"""Passes a notification as JSON to a node, and returns its outcome. Raises EdgeError."""


class Relay:
    """Offers the notifications of one rule of *node* to its peers. For one thread."""

    def __init__(self, node: Node, ask: AskPeer) -> None:
        self._node = node
        self._ask = ask
        self._last_ids: dict[str, str] = {}  # of what each peer may have delivered

    def send(self, notification: Notification, working_peers: set[str]) -> bool:
        """Returns whether a peer has sent it to all recipients, and updates *working_peers*.

        Raises OutcomeUnknown after one peer through which a recipient may have received it.
        """
        for peer in nodes_of_rule(self._node, notification.rule):
            if self._last_ids.get(peer) == notification.id:
                continue
            outcome = self._offer(peer, notification)
            if outcome != "failed":
                self._last_ids[peer] = notification.id

            if outcome in ("sent", "partial"):
                working_peers.add(peer)
            else:
                working_peers.discard(peer)
            if outcome == "sent":
                return True
            if outcome in ("partial", "unanswered"):
                raise OutcomeUnknown(f"node {peer} has not confirmed the delivery")
        return False

    def _offer(self, peer: str, notification: Notification) -> str:
        try:
            return self._ask(peer, msgspec.json.encode(notification))
        except EdgeError as error:
            is_silent = isinstance(error, PeerError) and error.cause == "silent"
            return "unanswered" if is_silent else "failed"


def send_for_peer(node: Node, caller: str, body: Any) -> Outcome:
    """Makes one attempt to send the notification *body* with a rule of *node*. Raises EdgeError."""
    try:
        notification = msgspec.json.decode(body, type=Notification)
    except (msgspec.MsgspecError, TypeError, ValueError) as error:
        raise MalformedMessage(f"malformed notification: {error}") from None

    # A shared rule gets the editor's name as a suffix on a node that has its own of that name.
    rules = node.config.notifications
    names = notification.rule, f"{notification.rule}.{caller}", notification.rule.rpartition(".")[0]
    name = next(
        (name for name in names if name in rules and caller in nodes_of_rule(node, name)), None
    )
    if name is None:
        raise UsageError("this node has no such rule for a camera that it shares with the caller")

    receipts: Receipts = set()
    with closing(NotificationWriter(name, rules[name].url)) as writer:
        try:
            return "failed" if writer.send(notification, receipts) else "sent"
        except WriterUnavailable as error:
            if receipts:
                return "partial"
            return "unanswered" if isinstance(error, OutcomeUnknown) else "failed"


def nodes_of_rule(node: Node, rule_name: str) -> list[str]:
    """Returns the nodes of the shared cameras that a rule covers, and then their spares."""
    rule = node.config.notifications.get(rule_name)
    views = node.host.shared_cameras()
    names: set[str] = set()
    spares: set[str] = set()
    for camera, listed in node.pipeline_manager.shared.items():
        if rule is not None and rule.covers(camera):
            names.update(listed)
            if camera in views:
                spares.update(views[camera].spares)
    return sorted(names) + sorted(spares - names)
