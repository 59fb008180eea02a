"""Tests node-to-node communication between two instances of the production transport."""

from __future__ import annotations

import contextlib
import os
import queue
import tempfile
import time
from typing import Any

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import Reply, Transport
from edgesdk.cluster.transport.group_format import TOKEN_BYTES, EncodedImage, GroupHeader
from edgesdk.errors import ClusterError
from edgesdk.support.durations import format_seconds

_MESSAGE_BYTES = 40  # as an offer has
_IMAGE_BYTES = 60_000


def check_two_nodes(seconds: float = 10.0) -> str:
    """Connects two nodes of a temporary cluster, and exchanges a message and a frame group.

    Both nodes run in this process, on loopback. Returns a summary. Each step may take *seconds*.
    Raises ClusterError, which names the failed step and the cause.
    """
    events: queue.SimpleQueue[Any] = queue.SimpleQueue()
    start_s = time.monotonic()
    with contextlib.ExitStack() as stack:

        def start(name: str, **callbacks: Any) -> Transport:
            credentials = Credentials.load(authority.add(name).bundle)
            node = Transport(credentials, ("127.0.0.1", 0), **callbacks)
            stack.callback(node.close)
            node.start()
            return node

        def result_of(step: str) -> Any:
            try:
                return events.get(timeout=seconds)
            except queue.Empty:
                causes = "; ".join(str(failure.error) for failure in first_node.failures())
                message = f"{step} failed: no response within {seconds:g} s"
                if causes:
                    message += f" ({causes})"
                raise ClusterError(message) from None

        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="edgesdk-"))
        authority = Authority.create(f"{folder}/cluster", "self-test")
        first_node = start("one", joined=events.put)
        second_node = start(
            "two",
            received=lambda peer, data: events.put(data),
            arrived=lambda group: group.reply(bytes(group.parts[0][:8])),
        )

        first_node.reach(*second_node.address)
        peer = result_of("meeting")
        message = b"\x01" + os.urandom(_MESSAGE_BYTES)
        image = os.urandom(_IMAGE_BYTES)
        first_node.send(peer.number, message)
        is_message_intact = result_of("sending a message") == message

        header = GroupHeader(1, 1, 0, "raw", (EncodedImage(100, 200, 3, len(image)),))
        first_node.deliver(
            peer,
            os.urandom(TOKEN_BYTES),
            header,
            [image],
            time_left_ns=int(seconds * 1e9),
            done=events.put,
        )
        outcome = result_of("sending a frame group")
        if not isinstance(outcome, Reply):
            raise ClusterError(f"sending a frame group failed: {outcome.reason}: {outcome.message}")
        if not is_message_intact or outcome.body != image[:8]:
            raise ClusterError(
                "two nodes connected, but the received data differs from the data sent"
            )
    elapsed_s = time.monotonic() - start_s
    return (
        "two nodes connected and exchanged a message and a frame group in "
        f"{format_seconds(elapsed_s)}"
    )
