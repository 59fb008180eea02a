"""Stores a node's copies of the models that deployments pin.

A copy comes from an administrator, a peer or the node's own registry, always as a model stream, and
is kept only if it has the :func:`~edgesdk.models.registry.pin_of` that was asked for. It has no
name on the node, so it neither hides another model nor is hidden by one.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec

from edgesdk.cluster.models.stream import (
    CHUNK_BYTES,
    ModelChunk,
    ModelStream,
    decoded,
    encoded,
    require_room,
    unpacked,
)
from edgesdk.cluster.transport.client import Addressee
from edgesdk.errors import ClusterError, DigestMismatch, EdgeError, ModelNotFound, WireError
from edgesdk.models.card import CATALOGUE, ModelCard
from edgesdk.models.download import storage_error
from edgesdk.models.registry import ModelRegistry

log = logging.getLogger(__name__)

MAX_UPLOAD_BYTES = CHUNK_BYTES + 1024
_UNUSED_S = 7 * 86400  # another node may share the cache, and be offline

Download = Callable[[Addressee, str, Path], object]
"""Writes a peer's stream for a pin to a file. Raises EdgeError and OSError."""


class _Upload(msgspec.Struct, frozen=True, array_like=True):
    pin: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    chunk: ModelChunk


def upload_model(
    pin: str,
    stream: ModelStream,
    put: Callable[[bytes], int],
    progress: Callable[[int, int], object],
    chunk_bytes: Callable[[], int] = lambda: CHUNK_BYTES,
) -> None:
    """Sends what a node lacks of *stream* to *put*, which calls its :meth:`PinnedModels.put`.

    *progress* receives the bytes sent so far and the total. *chunk_bytes* returns the size of the
    next chunk. Raises EdgeError.
    """
    offset = put(encoded(_Upload(pin, ModelChunk(stream.id, stream.size))))
    while offset < stream.size:
        try:
            data = stream.read(offset, min(CHUNK_BYTES, chunk_bytes()))
        except OSError as error:
            raise ModelNotFound(f"{error.filename}: {error.strerror}") from None
        received = put(encoded(_Upload(pin, ModelChunk(stream.id, stream.size, offset, data))))
        if received == offset:
            raise DigestMismatch(f"the files of {stream.name} changed while they were uploaded")
        offset = received
        progress(offset, stream.size)


class PinnedModels:
    """Holds the pinned models in the cache of *registry*. Thread-safe.

    *has_runtime* returns whether this node could run a model.
    """

    def __init__(
        self, registry: ModelRegistry, download: Download, has_runtime: Callable[[ModelCard], bool]
    ) -> None:
        self._registry = registry
        self._download = download
        self._root = registry.pinned_folder("")
        self._has_runtime = has_runtime

    def put(self, body: Any) -> int:
        """Accepts a chunk from :func:`upload_model`, and returns the offset to resume at.

        Once the model is here, that is the stream's size. Raises EdgeError.
        """
        upload = decoded(body, _Upload)
        pin = upload.pin
        chunk = upload.chunk
        if not chunk.data and self._ensure_copy(pin):
            return chunk.size

        part = self._root / f".{pin}.{chunk.stream.encode().hex()}.part"
        with self._writing():
            with part.open("ab") as file:
                if not file.tell():
                    require_room(self._root, chunk.size)
                if file.tell() == chunk.offset:
                    file.write(chunk.data)
                received = file.tell()
            if received < chunk.size:
                return received
            try:
                self._install(pin, part.replace)
            except DigestMismatch as error:
                raise DigestMismatch(f"a model arrived damaged ({error}); deploy again") from None
        return chunk.size

    def fetch(self, pin: str, name: str, peers: Sequence[Addressee]) -> None:
        """Fetches the model *name* from the first of *peers* that has it, unless it is here.

        A model of the catalogue may also come from its publisher, and is not fetched if it cannot
        run here. Raises ModelError, NetworkUnavailable and Cancelled.
        """
        if self._ensure_copy(pin):
            return
        published = list(filter(in_catalogue, self._registry.pinned(pin)))[:1]
        if published and not self._has_runtime(published[0]):
            return

        for peer in peers:
            try:
                with self._writing():
                    self._install(pin, partial(self._download, peer, pin))
                log.info("fetched model %s from %s", name, peer.node_id)
                return
            except (DigestMismatch, WireError) as error:  # noqa: PERF203
                log.warning("%s sent a damaged copy of the model %s: %s", peer.node_id, name, error)
            except (ClusterError, ModelNotFound) as error:
                log.debug("no model from %s: %s", peer.node_id, error)

        self._registry.pull(published)
        if not self._ensure_copy(pin):
            raise ModelNotFound(
                f"neither this node nor a reachable peer has the pinned version of the model "
                f"{name}; deploy the application again from its source"
            )

    def prune(self, needed: Collection[str]) -> None:
        """Marks the *needed* pins as used, and deletes what no node has used for a week.

        That includes unfinished transfers.
        """
        for path in self._root.glob("*"):
            with suppress(OSError):
                if path.name in needed:
                    os.utime(path)
                elif time.time() - path.stat().st_mtime > _UNUSED_S:
                    if path.is_dir():
                        shutil.rmtree(path)
                    else:
                        path.unlink()

    def _ensure_copy(self, pin: str) -> bool:
        """Returns whether the model is here and intact, and copies it if it is the registry's.

        A user or an upgrade may change the registry's model, but a restart or a rollback needs this
        version.
        """
        folder = self._registry.pinned_folder(pin)
        for card in self._registry.pinned(pin):
            is_copy = card.path.parent == folder
            if not _is_intact(card):
                if is_copy:
                    shutil.rmtree(folder, ignore_errors=True)
                continue
            if not is_copy:
                # A type of file that cannot be transferred is used in place.
                with suppress(WireError), self._writing():
                    self._install(pin, ModelStream.from_card(card).save)
            return True
        return False

    def _install(self, pin: str, write_stream: Callable[[Path], object]) -> None:
        with tempfile.TemporaryDirectory(dir=self._root) as temporary:
            stream = Path(temporary, "stream")
            files = Path(temporary, "model")
            write_stream(stream)
            unpacked(stream, files, pin)
            target = self._registry.pinned_folder(pin)
            shutil.rmtree(target, ignore_errors=True)
            files.replace(target)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            self._root.mkdir(parents=True, exist_ok=True)
            yield
        except OSError as error:
            raise storage_error(error, self._root) from None


def in_catalogue(card: ModelCard) -> bool:
    return card.path.parent == CATALOGUE


def _is_intact(card: ModelCard) -> bool:
    """Returns whether at least one file of *card* is present, and all that are pass their check."""
    has_file = False
    try:
        for variant in card.variants:
            if card.is_present(variant):
                card.check_file(variant)
                has_file = True
    except EdgeError:
        return False
    return has_file
