"""Runs aio-rtsp-toolkit's ``rtsp-server`` so that it sends each frame only once.

It queues a frame again if the first attempt is not confirmed within 50 ms, although that attempt
may have succeeded. On a busy machine, its stream is then damaged.
"""

import asyncio
import concurrent.futures
import sys

from aio_rtsp_toolkit.server_streaming import QUEUE_PUT_POLL_INTERVAL, RtspStreamingMixin
from server_demo import main


def put_once(_session, loop, queue, item, stop_event):
    attempt = asyncio.run_coroutine_threadsafe(queue.put(item), loop)
    while not stop_event.is_set():
        if concurrent.futures.wait([attempt], QUEUE_PUT_POLL_INTERVAL).done:
            return True
    attempt.cancel()
    return False


if __name__ == "__main__":
    RtspStreamingMixin._threadsafe_queue_put = put_once
    sys.exit(main())
