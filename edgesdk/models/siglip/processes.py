"""Runs the search model in child processes, which end when they have not been used for a while."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import ModelError, ModelNotFound
from edgesdk.models.siglip import files
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.child import Child, ChildFailure, ChildTimeout, Priority

CALL_TIMEOUT_S = 60.0
"""The limit of the wait for earlier calls, and again of a call itself."""
KEEP_S = 90.0
"""How long a process outlasts its last call."""

_ENCODERS = "edgesdk.models.siglip.encoders"
_ONE_THREAD = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
_MAX_REPLY_BYTES = 1 << 20


class SearchModel:
    """Embeds crops and texts with the model in *cache*. Thread-safe. Methods raise EdgeError.

    Crops get only the CPU time that nothing else uses. Someone waits for a text, so it does not
    queue behind them.
    """

    def __init__(self, cache: Path) -> None:
        self.cache = cache
        self._images = _Process(cache, "serve_images", "idle")
        self._texts = _Process(cache, "serve_texts", "normal")

    @property
    def is_installed(self) -> bool:
        return files.is_installed(self.cache)

    def embed_image(self, jpeg: bytes) -> bytes | None:
        """Returns the vector of a crop; None if it is damaged."""
        vector: bytes | None = self._images.call(jpeg)
        return vector

    def embed_text(self, text: str) -> tuple[bytes, bool]:
        """Returns the vector of *text*, and whether its end was too long to be read."""
        vector, is_cut = self._texts.call(text)
        return vector, is_cut

    def close(self) -> None:
        self._images.close()
        self._texts.close()


class _Process:
    def __init__(self, cache: Path, function: str, priority: Priority) -> None:
        self._cache = cache
        self._function = f"{_ENCODERS}:{function}"
        self._priority = priority
        self._lock = threading.Lock()
        self._child: Child | None = None
        self._was_used = False
        self._expiry = BackgroundLoop("search model", self._end_if_unused, self._time_to_keep)

    def call(self, request: object) -> Any:
        if not self._lock.acquire(timeout=CALL_TIMEOUT_S):
            raise ModelError("the search model is busy; try again later")
        try:
            return msgspec.msgpack.decode(self._exchange(msgspec.msgpack.encode(request)))
        except ChildTimeout:
            self._end()
            raise ModelError("the search model gets too little CPU time on this node") from None
        except (ChildFailure, OSError) as error:
            self._end()
            if self._expiry.is_stopped:
                raise ModelError("the node with the search model is stopping") from None
            raise ModelError(
                f"the search model has failed ({error}); to repair its files, run: "
                f"{files.INSTALL_COMMAND}"
            ) from None
        finally:
            self._was_used = True
            self._lock.release()
            self._expiry.start()
            self._expiry.wake()

    def _exchange(self, request: bytes) -> bytes:
        deadline_s = time.monotonic() + CALL_TIMEOUT_S
        if self._child is None or not self._child.is_running:
            self._end()
            self._child = self._start()
        self._child.send(request, deadline_s)
        return self._child.receive(deadline_s)

    def _start(self) -> Child:
        if self._expiry.is_stopped or not files.is_installed(self._cache):
            raise ModelNotFound("this node does not have the search model")
        files.require_packages()
        child = Child(
            self._function, _ONE_THREAD, priority=self._priority, max_reply_bytes=_MAX_REPLY_BYTES
        )
        child.send(os.fsencode(files.model_folder(self._cache)))
        return child

    def _time_to_keep(self) -> float | None:
        return None if self._child is None else KEEP_S

    def _end_if_unused(self) -> None:
        with self._lock:
            if not self._was_used:
                self._end()
            self._was_used = False

    def _end(self) -> None:
        if self._child is not None:
            self._child.kill()
            self._child.close()
            self._child = None

    def close(self) -> None:
        self._expiry.stop()
        if child := self._child:
            child.kill()  # ends a call that holds the lock
        with self._lock:
            self._end()
