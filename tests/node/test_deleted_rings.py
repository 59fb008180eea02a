"""A node and a firmware whose files in /dev/shm are deleted, as systemd does at a logout."""

import os
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import edgesdk
from edgesdk.core.ring import FrameProperties, PixelFormat, RingFull, RingWriter
from tests.node.test_disk_faults import brightness
from tests.waiting import wait_for

RING = f"logout-{os.getpid()}"
IMAGE = np.zeros((48, 64, 3), np.uint8)


def publish_until(writer, condition):
    def publish():
        times_ns = time.monotonic_ns(), time.time_ns()
        with suppress(RingFull):
            writer.publish(IMAGE, FrameProperties(64, 48, PixelFormat.BGR, 192, *times_ns))
        return condition()

    wait_for(publish, every=0.05)


def await_results(node, writer):
    counts = node.node.ledger.channel("brightness", "own").counts
    before = counts.ok
    publish_until(writer, lambda: counts.ok >= before + 10)


@pytest.mark.slow
def test_a_ring_camera_survives_the_deletion_and_restarts_on_both_sides(caplog):
    def start():
        return edgesdk.start_node(None, [brightness], {"own": f"ring:{RING}"}, standing=False)

    file = Path(f"/dev/shm/edgesdk.ring.{RING}")
    with RingWriter(RING, slot_bytes=IMAGE.nbytes) as writer:
        with start() as node:
            await_results(node, writer)
            file.unlink()
            file.with_name(f"edgesdk.bell.{node.node.dispatcher._bell.name}").unlink()
            publish_until(writer, lambda: file.exists() and "enable-linger" in caplog.text)
            await_results(node, writer)

        with start() as node:
            await_results(node, writer)
            writer.close(unlink=False)
            file.unlink()
            with RingWriter(RING, slot_bytes=IMAGE.nbytes) as next_writer:
                await_results(node, next_writer)
    assert not file.exists()
