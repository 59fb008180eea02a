"""A node that cannot reach a notification service asks those that have the rule."""

from types import SimpleNamespace
from unittest.mock import Mock

from edgesdk.integrations.notifications.message import Notification, local_time
from edgesdk.integrations.notifications.relay import Relay
from edgesdk.support.snapshot import SharedCameraView


def test_a_spare_sends_what_no_listed_node_can():
    mock_node = Mock()
    mock_node.config.notifications = {"phone": SimpleNamespace(covers=lambda camera: True)}
    mock_node.pipeline_manager.shared = {"door": ("a", "b", "c")}
    mock_node.host.shared_cameras.return_value = {"door": SharedCameraView(spares=("d",))}
    relay = Relay(mock_node, lambda peer, body: "sent" if peer == "d" else "failed")
    notification = Notification(
        rule="phone", node="a", time=local_time(0), event="problem", title="door", message="off"
    )
    assert relay.send(notification, set())
