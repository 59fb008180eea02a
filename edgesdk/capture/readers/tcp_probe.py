"""Finds out whether a camera that is read over UDP sends its video over TCP again."""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from itertools import count

from edgesdk.capture.readers.ffmpeg_open import open_container
from edgesdk.capture.source import Source
from edgesdk.errors import CaptureError
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.backoff import backoff_delay

# The first pause outlasts the check of a camera by ``edgesdk doctor``.
_FIRST_PAUSE_S = 8.0
_LONGEST_PAUSE_S = 600.0

probed_locations: set[str] = set()
"""The streams that were probed, and have not had TCP since. Their later connections get no probe,
since one may have ended the connection, or have taken the camera's only TCP session."""


class TcpProbe:
    """Requests *source* on a second connection from time to time.

    Attributes:
        succeeded: Set once video has arrived over TCP.
    """

    def __init__(self, source: Source) -> None:
        self.succeeded = threading.Event()
        pauses_s = (backoff_delay(n, _FIRST_PAUSE_S, _LONGEST_PAUSE_S) for n in count(1))
        self._loop = BackgroundLoop(
            "TCP probe",
            partial(_probe, source, self.succeeded),
            partial(next, pauses_s),
            delay_s=_FIRST_PAUSE_S,
        )

    def start(self) -> None:
        self._loop.start()

    def stop(self) -> None:
        self._loop.stop()


def _probe(source: Source, succeeded: threading.Event) -> None:
    import av

    probed_locations.add(source.location)
    with suppress(CaptureError, av.error.FFmpegError), open_container(source) as container:
        if any(packet.size for packet in container.demux()):
            succeeded.set()
