"""Posts records to an HTTP server."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote

from edgesdk.errors import UsageError
from edgesdk.sinks.base import (
    THREAD_NAME,
    DeliveryReport,
    OutcomeUnknown,
    RecordWriter,
    Sink,
    WriterUnavailable,
)
from edgesdk.sinks.outbox import DiskOutbox, OutboxEntry, OutboxLimits
from edgesdk.sinks.silence import Silence, origin_of
from edgesdk.support.redaction import credentials, redact_url, split_url

if TYPE_CHECKING:
    import httpx

_CONNECT_S = 5.0
_ANSWER_S = 10.0
_POST_S = 30.0
_LONGEST_RETRY_AFTER_S = 300.0
# Only these are about the content (RFC 9110, 15.5). Any other 4xx is about the address, the
# credentials or the method, and would discard the whole outbox while a proxy restarts.
_REFUSES_RECORD = (400, 409, 413, 422)


class WebhookSink(Sink):
    """Posts records to *url*, up to *batch* at a time: ``{"schema": 1, "records": [...]}``.

    A 2xx response is an acknowledgement. 400, 409, 413 and 422 reject the content: the batch is
    halved until the rejected record is found, which is discarded and counted. Anything else,
    including 401, 403 and 404, is retried with backoff, or after ``Retry-After`` if the server
    sends it. Redirects are not followed. A user and password in *url* are sent as basic
    authentication. *headers* are added to each request and never logged. Records are buffered in
    the file *outbox*.

    Raises UsageError for an invalid URL, and SinkError if the outbox is in use.
    """

    def __init__(
        self,
        url: str,
        *,
        outbox: Path,
        batch: int = 32,
        headers: Mapping[str, str] | None = None,
        name: str | None = None,
        limits: OutboxLimits | None = None,
    ) -> None:
        writer = WebhookWriter(url, batch, dict(headers or {}))
        super().__init__(
            name or f"webhook:{writer.target}",
            writer,
            DiskOutbox(outbox, limits or OutboxLimits()),
        )


class WebhookWriter(RecordWriter):
    """Sends the requests of a :class:`WebhookSink`, which describes the arguments."""

    kind = "webhook"

    def __init__(self, url: str, batch: int, headers: dict[str, str]) -> None:
        self.target = redact_url(url)
        self.secrets = credentials(url) | frozenset(headers.values())
        expected = "expected http://host/path or https"
        try:
            parts = split_url(url)
        except ValueError as error:
            raise UsageError(f"webhook {self.target!r}: {error}; {expected}") from None
        if parts.scheme not in ("http", "https") or parts.port == 0:
            raise UsageError(f"webhook {self.target!r}: {expected}")
        if not 1 <= batch <= 1000:
            raise UsageError(f"webhook {self.target!r}: batch = {batch}: expected 1 to 1000")
        self.batch_records = batch

        # Keep the credentials out of the URL, which libraries log.
        self._user = unquote(parts.username or "")
        self._password = unquote(parts.password or "")
        self._url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
        self._headers = {**headers, "Content-Type": "application/json"}
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._client: httpx.AsyncClient | None = None
        self._task: asyncio.Task[DeliveryReport] | None = None
        self._aborted = False

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
        with self._lock:
            if self._aborted:
                raise WriterUnavailable("closing")
            task = self._loop.create_task(self._deliver(entries))
            self._task = task
        try:
            return self._loop.run_until_complete(task)
        except asyncio.CancelledError:
            raise OutcomeUnknown("closing") from None
        finally:
            with self._lock:
                self._task = None

    def abort(self) -> None:
        with self._lock:
            self._aborted = True
            if self._task is not None and self._loop is not None:
                self._loop.call_soon_threadsafe(self._task.cancel)

    def close(self) -> None:
        if self._loop is None:
            return
        if self._client is not None:
            self._loop.run_until_complete(self._client.aclose())
        self._loop.close()
        self._loop = None
        self._client = None

    async def _deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        """Posts *entries*, splitting the batch in half if the server rejects it."""
        delivery = DeliveryReport()
        unsent_batches = [list(entries)]
        while unsent_batches:
            batch = unsent_batches.pop()
            try:
                refusal = await self._post(batch)
            except WriterUnavailable as unavailable:
                delivery.away = unavailable
                return delivery
            if refusal is None:
                delivery.done += [entry.sequence for entry in batch]
            elif len(batch) == 1:
                delivery.refused[batch[0].sequence] = f"{refusal} (record {batch[0].id})"
            else:
                half = len(batch) // 2
                unsent_batches += [batch[half:], batch[:half]]
        return delivery

    async def _post(self, entries: Sequence[OutboxEntry]) -> str | None:
        """Returns None if acknowledged or the reason if rejected; else raises WriterUnavailable."""
        import httpx
        from socksio import SOCKSError

        body = b'{"schema":1,"records":[' + b",".join(e.payload for e in entries) + b"]}"
        try:
            status, headers = await asyncio.wait_for(self._request(body), _POST_S)
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError, SOCKSError) as error:
            raise WriterUnavailable(str(error) or type(error).__name__) from None
        except (httpx.HTTPError, asyncio.TimeoutError) as error:
            is_timeout = isinstance(error, httpx.TimeoutException | asyncio.TimeoutError)
            silence = Silence(origin_of(self._url), "timeout" if is_timeout else "closed")
            raise OutcomeUnknown(str(error) or type(error).__name__, silence=silence) from None

        if 200 <= status < 300:
            return None
        text = f"the server returned {status} {httpx.codes.get_reason_phrase(status)}".rstrip()
        if status in _REFUSES_RECORD:
            return text
        if 300 <= status < 400:
            location = redact_url(headers.get("Location", "nowhere"))
            text += f", to {location}; use that address for the sink"
        pause_s = _retry_after(headers.get("Retry-After", ""))
        if status == httpx.codes.GATEWAY_TIMEOUT:
            raise OutcomeUnknown(text, pause_s, silence=Silence(origin_of(self._url), "gateway"))
        raise WriterUnavailable(text, pause_s)

    async def _request(self, body: bytes) -> tuple[int, httpx.Headers]:
        import httpx

        from edgesdk.support.web.proxies import proxy_for

        if self._client is None:
            logging.getLogger("httpx").addFilter(_not_of_a_sink)
            timeout = httpx.Timeout(_ANSWER_S, connect=_CONNECT_S)
            self._client = httpx.AsyncClient(
                transport=httpx.AsyncHTTPTransport(proxy=proxy_for(self._url)),
                timeout=timeout,
                headers=self._headers,
                auth=(self._user, self._password) if self._user or self._password else None,
            )
        # Read only the response headers, because the body may be unbounded.
        async with self._client.stream("POST", self._url, content=body) as response:
            return response.status_code, response.headers


def _not_of_a_sink(record: logging.LogRecord) -> bool:
    """Filters out log records from sink threads: httpx logs full URLs, including tokens."""
    return not (record.threadName or "").startswith(THREAD_NAME)


def _retry_after(value: str) -> float:
    return min(float(value), _LONGEST_RETRY_AFTER_S) if value.isascii() and value.isdigit() else 0.0
