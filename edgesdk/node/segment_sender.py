"""Sends segments of recorded video to one peer, in chunks that yield to live frames."""

from __future__ import annotations

import io
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import IO, Any

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.connection import Address
from edgesdk.cluster.transport.pacing import BulkPacer
from edgesdk.cluster.transport.requests import BulkClient
from edgesdk.errors import EdgeError
from edgesdk.history.replay.segment_messages import (
    REQUEST_FILE,
    SEGMENT_VERB,
    FillAnswer,
    SegmentStep,
)
from edgesdk.history.replay.segment_offload import SEGMENTS_PER_NODE
from edgesdk.support.node_requests import fan_out

_TIMEOUT_S = 150.0  # a segment may wait for a minute, and run for another
_CANCEL_TIMEOUT_S = 1.0
_PERMISSION_INTERVAL_S = 5.0
_WITHOUT_FRAMES = {"rows": b"", "lead": 0, "stored": [], "heads": b"{}"}


class SegmentSender:
    """Sends the segments of all of a run's cameras to the peer *name*. Thread-safe."""

    def __init__(self, credentials: Credentials, name: str, address: Address) -> None:
        self._slots = threading.Semaphore(SEGMENTS_PER_NODE)
        self._uploading = threading.Lock()
        self._open_segments: set[str] = set()
        self._closed = threading.Event()
        self._connect = partial(
            BulkClient, credentials, address, expected=name, pacer=BulkPacer(), cancel=self._closed
        )

    def process(self, request: Mapping[str, Any], check_permission: Callable[[], None]) -> Any:
        """Returns the untrusted answer to a FillRequest, whose ``files`` are paths.

        *check_permission* raises if the peer may not have the video. It is called every few seconds
        of the upload. Raises EdgeError and OSError.
        """
        segment = secrets.token_hex(16)
        with self._slots:
            self._open_segments.add(segment)
            try:
                return self._exchange(segment, request, check_permission)
            except (EdgeError, OSError):
                self._cancel(segment)
                raise
            finally:
                self._open_segments.discard(segment)

    def close(self) -> None:
        """Ends the uploads, and has the peer drop its segments."""
        self._closed.set()
        fan_out(self._cancel, self._open_segments.copy())

    def _exchange(
        self, segment: str, request: Mapping[str, Any], check_permission: Callable[[], None]
    ) -> Any:
        run = SegmentStep(segment, "run")
        fields = {**request, "files": {}}
        with ExitStack() as stack:
            with self._uploading:
                client = stack.enter_context(self._connect(timeout=_TIMEOUT_S))
                upload = partial(self._upload, client, segment, _throttled(check_permission))

                # No video is sent to a peer that is busy, or lacks the application or a model.
                upload(REQUEST_FILE, io.BytesIO(msgspec.msgpack.encode(fields | _WITHOUT_FRAMES)))
                readiness = client.request(SEGMENT_VERB, run)
                if msgspec.convert(readiness, FillAnswer).busy:
                    return readiness

                upload(REQUEST_FILE, io.BytesIO(msgspec.msgpack.encode(fields)))
                for name, path in request["files"].items():
                    with path.open("rb") as video:
                        upload(name, video)
            return client.request(SEGMENT_VERB, run)

    def _upload(
        self,
        client: BulkClient,
        segment: str,
        check_permission: Callable[[], None],
        name: str,
        file: IO[bytes],
    ) -> None:
        while data := file.read(client.chunk_bytes()):
            check_permission()
            client.transfer(SEGMENT_VERB, SegmentStep(segment, "append", name, data))

    def _cancel(self, segment: str) -> None:
        # The segment expires on a peer that cannot be reached.
        with suppress(EdgeError), self._connect(timeout=_CANCEL_TIMEOUT_S) as client:
            client.request(SEGMENT_VERB, SegmentStep(segment, "cancel"))


def _throttled(check: Callable[[], None]) -> Callable[[], None]:
    """Returns a function that calls *check*, unless it has just done so."""
    due_s = 0.0

    def check_if_due() -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            check()
            due_s = time.monotonic() + _PERMISSION_INTERVAL_S

    return check_if_due
