"""Sends a release's program and models to the nodes of a wave that lack them."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from edgesdk.cluster.broadcast import ClusterNodes
from edgesdk.cluster.models.pinned import upload_model
from edgesdk.cluster.models.stream import ModelStream
from edgesdk.cluster.transport.requests import BulkClient
from edgesdk.deployment.records import converted
from edgesdk.errors import EdgeError
from edgesdk.models.remote import Progress
from edgesdk.runtime.programs import PackedProgram, upload_program
from edgesdk.support.node_requests import fan_out

_PROGRAM_CHUNK_S = 20.0
_MODEL_CHUNK_S = 300.0  # the node verifies the whole model at the first and the last chunk
_SMALL_FILE_BYTES = 16 << 10  # a full wave's copies take about 2 s at 1 Mbit/s


class _LacksLargeFile(EdgeError):
    """Postpones a node's upload until it has the link to itself."""


@dataclass(frozen=True)
class Uploads:
    """Holds what a node may lack of a release: its *program*, and its *models* by pin."""

    cluster: ClusterNodes
    program: PackedProgram
    models: Mapping[str, ModelStream]
    progress: Progress
    _progress_lock: threading.Lock = field(default_factory=threading.Lock)

    def send(self, nodes: Sequence[str]) -> dict[str, EdgeError]:
        """Uploads to *nodes* until one fails, and returns the errors by node.

        All check their copies and receive small files concurrently. Large files go to one node at
        a time, because concurrent uploads on a weak link would time out and displace live frames.
        """
        errors = fan_out(partial(self._send_to, is_alone=False), nodes).errors
        postponed = [node for node, error in errors.items() if isinstance(error, _LacksLargeFile)]
        if len(postponed) < len(errors):
            return {node: error for node, error in errors.items() if node not in postponed}

        for node in postponed:
            try:
                self._send_to(node, is_alone=True)
            except EdgeError as error:  # noqa: PERF203
                return {node: error}
        return {}

    def _send_to(self, node: str, *, is_alone: bool) -> None:
        def put(client: BulkClient, verb: str, chunk: object) -> int:
            return converted(client.transfer(verb, chunk), int)

        def chunk_bytes(client: BulkClient, file_bytes: int) -> int:
            # This is called only once the node has replied that it lacks the file.
            if file_bytes > _SMALL_FILE_BYTES and not is_alone:
                raise _LacksLargeFile(node)
            return client.chunk_bytes()

        def report(title: str, done: int, total: int) -> None:
            with self._progress_lock:  # the callback need not be thread-safe
                self.progress(f"uploading {title} to {node}", done, total)

        if self.program.data:
            with self.cluster.connect_for_upload(node, _PROGRAM_CHUNK_S) as client:
                put_chunk = partial(put, client, "deploy.put")
                next_size = partial(chunk_bytes, client, len(self.program.data))
                upload_program(self.program, put_chunk, next_size, partial(report, "the program"))

        for pin, stream in self.models.items():
            with self.cluster.connect_for_upload(node, _MODEL_CHUNK_S) as client:
                put_chunk = partial(put, client, "deploy.model")
                next_size = partial(chunk_bytes, client, stream.size)
                upload_model(pin, stream, put_chunk, partial(report, stream.name), next_size)
