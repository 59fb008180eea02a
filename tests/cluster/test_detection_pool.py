"""A node asks about a detector pool only the peer that has shown that it serves one."""

from unittest.mock import Mock

from msgspec import to_builtins

from edgesdk.cluster.detection_pool import DetectionPool
from edgesdk.support.snapshot import BoxView, PoolView
from tests.waiting import wait_for


def test_only_a_peer_that_asks_for_capacity_is_asked_for_its_pool():
    mock_node = Mock()
    mock_node.inference.box.return_value = BoxView(name="here")
    peers = {number: Mock(number=number) for number in range(8)}
    send = Mock(return_value=to_builtins(PoolView()))
    pool = DetectionPool(mock_node, peers=peers, send=send, supply=Mock())
    assert pool.view() is None

    pool.answer(Mock(number=5), [])
    assert wait_for(pool.view, "the view") == PoolView()
    assert {call.args[0] for call in send.call_args_list} == {peers[5]}
