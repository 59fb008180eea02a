"""Reads HTTP cameras: a continuous MJPEG stream, or one snapshot per request."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Generator, Iterator
from functools import partial

import httpx

from edgesdk.capture.frames import CameraRefusal, DecodedFrame, Silent, write_nothing
from edgesdk.capture.jpeg import JpegSplitter
from edgesdk.capture.network.http_client import (
    CameraClient,
    NotJpeg,
    client_of,
    http_error,
    media_type_of,
)
from edgesdk.capture.policies.arrivals import ReceivedPacket
from edgesdk.capture.readers.images import ImageDecoder, still_image_codec
from edgesdk.capture.readers.receiver import Receiver
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.source import Source
from edgesdk.errors import CaptureError, without_traceback

__all__ = ["CameraClient", "HlsPlaylist", "HttpReader", "NotJpeg", "http_error"]

# A JPEG at maximum quality has about one byte per pixel, so anything larger is invalid.
BYTES_PER_PIXEL_MAX = 3
MIN_IMAGE_LIMIT_BYTES = 1 << 20
# Consecutive undecodable frames after which the connection is closed.
MAX_DAMAGED_IMAGES = 30
# The maximum delay before retrying a busy camera, regardless of the snapshot interval.
BUSY_RETRY_S = 1.0
# If no JPEG starts within this many bytes, the response is another video format.
_MAX_BYTES_BEFORE_JPEG = 1 << 14
PLAYLIST_SIGNATURE = b"#EXTM3U"


class HlsPlaylist(NotJpeg):
    """The server responds with an HLS playlist."""


class HttpReader:
    """Reads JPEGs from a server regardless of its headers, and snapshots in other formats.

    A response with one image is a snapshot, which is requested again at each interval. A response
    with more is a stream. An occasional failed snapshot only loses that frame. *sleep* waits for
    the next snapshot.

    The frames of a stream are decoded only by their ``load`` while *defer* returns true, and not at
    all while the decoder is too far behind.

    Raises:
        CaptureError: the server returned an error or timed out.
        NotJpeg: the server sends another format, which FFmpeg may support.
    """

    def __init__(
        self,
        source: Source,
        sleep: Callable[[float], None],
        recorder: Recorder | None = None,
        *,
        defer: Callable[[], bool] = lambda: False,
    ) -> None:
        self.damaged = 0
        self._source = source
        self._recorder = recorder
        self._sleep = sleep
        self._defer = defer
        self._bytes_max = max(MIN_IMAGE_LIMIT_BYTES, source.max_pixels * BYTES_PER_PIXEL_MAX)
        self._decoder = ImageDecoder(source)
        self.converter = self._decoder.converter
        self._damaged_run = 0  # consecutive images

        # Both are false until a response has ended, or has delivered a second image.
        self._is_snapshot_camera = False
        self._is_stream = False
        self._receiver: Receiver[bytes] | None = None

        self._client = client_of(source)
        self._start_s = time.monotonic()
        self._images = self._read_images()
        try:
            self._first_image = next(self._images)
        except BaseException:
            self.close()
            raise

    @property
    def codec(self) -> str:
        return self._decoder.codec

    def __iter__(self) -> Iterator[DecodedFrame]:
        for image in self._received_images():
            frame = self._frame_of(image)
            if frame is None:
                continue

            if self._recorder is not None:
                age_ns = time.monotonic_ns() - image.arrived_ns
                frame.recorded = self._recorder.write_image(
                    image.data, self.codec, self._decoder.coded_size, age_ns
                )
            frame.taken_ns = image.arrived_ns
            frame.delay_ns = image.delay_ns
            frame.is_snapshot = self._is_snapshot_camera
            frame.frame_rate = 1.0 / self._source.interval if self._is_snapshot_camera else 0.0
            yield frame

    def _frame_of(self, image: ReceivedPacket[bytes]) -> DecodedFrame | None:
        """Returns the frame of *image*, decoded now or by its ``load``; None if it is damaged."""
        # A stream's frames are recorded without decoding, at the size of the last decoded one.
        can_defer = self._is_stream and self._decoder.size != (0, 0)
        if can_defer and (image.is_skipped or self._defer()):
            load = partial(self._load, image.data)
            return DecodedFrame(
                *self._decoder.size, write_nothing, is_skipped=image.is_skipped, load=load
            )
        return self._load(image.data)

    def _received_images(self) -> Iterator[ReceivedPacket[bytes]]:
        """Yields the images. Only those of a stream can queue up, and so need a receiver."""
        for image in itertools.chain([self._first_image], self._images):
            yield image
            if self._is_stream:
                self._receiver = Receiver(self._images, self._disconnect, self._sleep)
                yield from self._receiver
                return

    def _load(self, data: bytes) -> DecodedFrame | None:
        """Decodes an image, or returns None if it is damaged."""
        frame = self._decoder.decode(data)
        if frame is not None:
            self._damaged_run = 0
            return frame

        self.damaged += 1
        self._damaged_run += 1
        if self._damaged_run >= MAX_DAMAGED_IMAGES:
            raise self._error(f"{MAX_DAMAGED_IMAGES} consecutive frames were damaged or truncated")
        return None

    def _read_images(self) -> Generator[ReceivedPacket[bytes], None, None]:
        """Yields each image with the time at which it was fully received."""
        source = self._source
        max_silence_s = source.interval + 2 * source.timeout
        snapshot_number = 0  # snapshot n is due n intervals after the start
        last_image_s = time.monotonic()
        was_refused = False
        while True:
            image_count = 0
            try:
                for data in self._images_of(self._get()):
                    image_count += 1
                    was_refused = False
                    last_image_s = time.monotonic()
                    self._is_stream = image_count > 1
                    yield ReceivedPacket(
                        data, len(data), is_key=True, stamp_ns=None, arrived_ns=time.monotonic_ns()
                    )
            except CaptureError as error:
                if isinstance(error, CameraRefusal) and error.status == httpx.codes.UNAUTHORIZED:
                    if was_refused:
                        raise  # more attempts could lock the account
                    was_refused = True
                # Fail if the first request fails or a stream breaks, so that it is reconnected. A
                # snapshot camera may be temporarily busy.
                if not self._is_snapshot_camera or time.monotonic() - last_image_s > max_silence_s:
                    raise
            if image_count > 1:
                raise self._error("the server ended the stream")

            self._is_snapshot_camera = True
            # Keep the original schedule: a slow response skips the snapshots that it overlapped.
            elapsed_intervals = int((time.monotonic() - self._start_s) / source.interval)
            snapshot_number = max(snapshot_number + 1, elapsed_intervals)
            due_s = self._start_s + snapshot_number * source.interval
            wait_s = max(0.0, due_s - time.monotonic())
            self._sleep(wait_s if image_count else min(wait_s, BUSY_RETRY_S))

    def _get(self) -> httpx.Response:
        try:
            return self._client.get()
        except CaptureError as error:
            raise self._error(error) from None

    def _images_of(self, response: httpx.Response) -> Iterator[bytes]:
        """Yields the images of one response, including damaged ones, and closes it."""
        timeout_s = 2 * self._source.timeout
        media_type = media_type_of(response)
        # Some cameras keep the connection open after a snapshot, or append a thumbnail.
        is_finite = self._is_snapshot_camera or "content-length" in response.headers
        is_single_image = is_finite and media_type.startswith("image/")

        splitter = JpegSplitter(self._bytes_max)
        still_image = bytearray()
        image_count = 0
        failure: CaptureError | None = None
        try:
            for jpeg in self._split_body(response, splitter, still_image, timeout_s):
                image_count += 1
                yield jpeg
                if is_single_image:
                    return
        except CaptureError as error:
            failure = without_traceback(error)
        except (httpx.HTTPError, httpx.StreamError, OSError) as error:
            failure = http_error(error, timeout_s)
        finally:
            response.close()

        # A short body or a connection that stays open also ends a snapshot. The decoder determines
        # whether it is complete.
        remaining_images = [bytes(still_image)] if still_image else splitter.finish()
        for image in remaining_images:
            image_count += 1
            yield image

        is_snapshot = image_count == 1 and not media_type.startswith("multipart/")
        if failure is not None and not is_snapshot:
            raise self._error(failure)
        if not image_count:
            message = (
                f"no image in the response of type {media_type!r}; expected JPEGs, a PNG, WebP or "
                "BMP"
            )
            is_page = media_type == "text/html"
            raise self._error(NotJpeg(message, cause="web page" if is_page else None))

    def _split_body(
        self,
        response: httpx.Response,
        splitter: JpegSplitter,
        still_image: bytearray,
        timeout_s: float,
    ) -> Iterator[bytes]:
        """Feeds the body to *splitter*, and yields the JPEGs that it completes.

        A PNG, WebP or BMP is collected in *still_image* instead. Raises Silent after *timeout_s*
        without a JPEG.
        """
        deadline_s = time.monotonic() + timeout_s
        has_jpeg = False
        searched_bytes = 0
        for chunk in response.iter_bytes():  # which decompresses: some cameras ignore "identity"
            if not searched_bytes and chunk.startswith(PLAYLIST_SIGNATURE):
                raise HlsPlaylist("the response is an HLS playlist; expected JPEGs")
            if still_image or (not has_jpeg and still_image_codec(chunk)):
                still_image.extend(chunk)
                if len(still_image) > self._bytes_max:
                    raise CaptureError(f"an image is larger than {self._bytes_max} bytes")
                continue

            for jpeg in splitter.feed(chunk):
                # Only a complete image resets the timeout, not a trickle of bytes.
                deadline_s = time.monotonic() + timeout_s
                has_jpeg = True
                yield jpeg

            searched_bytes += len(chunk)
            has_jpeg_started = has_jpeg or splitter.has_partial_image
            if searched_bytes > _MAX_BYTES_BEFORE_JPEG and not has_jpeg_started:
                return
            if time.monotonic() > deadline_s:
                raise Silent(f"silent for {timeout_s:g} s")

    def _error(self, problem: object) -> CaptureError:
        """Returns *problem*, a message or an error whose type is kept, with the redacted source."""
        text = f"{self._source.redacted}: {self._source.conceal(str(problem))}"
        if isinstance(problem, CameraRefusal):
            return CameraRefusal(text, problem.status, problem.logins)
        if isinstance(problem, CaptureError):
            return type(problem)(text, cause=problem.cause)
        return CaptureError(text)

    def close(self) -> None:
        """Closes the connection and frees the decoder. Idempotent."""
        self._decoder.close()
        if self._receiver is None:
            self._disconnect()
        else:
            self._receiver.close()

    def _disconnect(self) -> None:
        self._images.close()
        self._client.close()
