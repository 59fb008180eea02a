"""The CodeProject.AI and DeepStack HTTP API, for Blue Iris, Agent DVR and other NVRs.

Clients post an image and receive bounding boxes in pixel coordinates. Most clients only parse
responses with status 200, so a failure is reported as ``success: false`` with a reason, and is sent
before the client times out.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import socket
import time
from collections.abc import AsyncGenerator, Callable
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from starlette.applications import Starlette
from starlette.datastructures import UploadFile
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from edgesdk import __version__
from edgesdk.errors import EdgeError, ModelNotFound
from edgesdk.inference.discovery import discover
from edgesdk.integrations.detection import Answer
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.support.images.files import decode_image
from edgesdk.support.time_units import MILLISECOND, SECOND
from edgesdk.support.web.guard import HostGuard

if TYPE_CHECKING:
    from edgesdk.integrations.detection import DetectionService
    from edgesdk.models import ModelRegistry
    from edgesdk.models.card import ModelCard
    from edgesdk.values import Detections

_Image = NDArray[np.uint8]

log = logging.getLogger(__name__)

_MAX_IMAGE_BYTES = 24 << 20
_MAX_PIXELS = 64 << 20
_DEADLINE_S = 2.0
_DEADLINE_MARGIN_S = 0.1  # lets the service's own answer for a missed deadline arrive first
_DEFAULT_SCORE = 0.4
_MAX_DETECTIONS = 20
# Only these decoders face the network.
_ACCEPTED_FORMATS = re.compile(rb"\xff\xd8|\x89PNG|BM|RIFF....WEBP", re.DOTALL)
# General-purpose models of CodeProject.AI and DeepStack, whose names Blue Iris and Viseron request
# by default. Specialized ones, such as ipcam-animal, have classes that the default model lacks.
_GENERAL_PURPOSE = re.compile(
    r"(ipcam[-_])?(general|combined|dark)([-_]v\d+)?|yolo(v5|v8|11)[nsmlx]", re.I
)


class NamedModels:
    """Resolves names among the detectors of *registry*. *default* returns the default model."""

    def __init__(self, registry: ModelRegistry, default: Callable[[], ModelCard]) -> None:
        self._registry = registry
        self._default = default
        self._succeeded: dict[str, bool] = {}  # by digest, as of the last request

    def card(self, name: str | None) -> ModelCard:
        """Returns the model for *name*, ignoring case, or the default one for None or an alias.

        Raises ModelNotFound for another name, and whatever finding the default model raises.
        """
        if name is None:
            return self._default()

        detector_names = list(self._detectors())
        if name in detector_names:
            return self._registry.resolve(name)
        for detector_name in detector_names:
            if detector_name.lower() == name.lower():
                return self._registry.resolve(detector_name)

        if _GENERAL_PURPOSE.fullmatch(name):
            return self._default()
        raise ModelNotFound(
            f"there is no model named {name[:64]!r}: add one with edgesdk models add, or request "
            f"one of: {', '.join([*self.names(), 'ipcam-combined (the default model)'])}"
        )

    def names(self) -> list[str]:
        """Lists the detectors that can run now. Blue Iris requests every listed model for each
        image, so aliases are left out."""
        uploads = (self._registry.cache / "frigate").resolve()
        names = []
        for name, card in self._detectors().items():
            is_installed = any(card.is_present(variant) for variant in card.variants)
            is_upload = card.directory.parent == uploads  # Frigate's models have no class names
            if is_installed and not is_upload and self._can_run(card):
                names.append(name)
        return names

    def record(self, card: ModelCard, *, succeeded: bool) -> None:
        """Records that a request for *card* was answered, here or on a peer, or that it failed."""
        self._succeeded[card.digest] = succeeded

    def _detectors(self) -> dict[str, ModelCard]:
        cards = {}
        for entry in self._registry.list():
            if entry.card and entry.card.task == "detect":
                cards[entry.name] = entry.card
        return cards

    def _can_run(self, card: ModelCard) -> bool:
        return self._succeeded.get(card.digest, _has_runtime(card))


def _has_runtime(card: ModelCard) -> bool:
    backend_names: set[str] = set()
    for variant in card.variants:
        if card.is_present(variant):
            backend_names.update(variant.backends)

    for entry in discover():
        served_names = {entry.name, *getattr(entry.backend, "runs_variants_of", ())}
        if backend_names & served_names and entry.probe().available:
            return True
    return False


class _Detector:
    """Answers HTTP requests through *service*, always within *deadline_s* and a short margin."""

    def __init__(
        self, service: DetectionService, named_models: NamedModels, deadline_s: float, tiles: bool
    ) -> None:
        self._service = service
        self._named_models = named_models
        self._deadline_s = deadline_s
        self._tiles = tiles

    async def answer(self, request: Request, start_ns: int) -> Answer:
        client = f"http/{request.client.host if request.client else ''}"
        try:
            image, min_score = await asyncio.wait_for(_read(request), self._deadline_s)
        except (EdgeError, HTTPException, ClientDisconnect, asyncio.TimeoutError) as error:
            message = str(error) or "timed out while receiving the image"
            return self._refuse(client, "malformed", message)

        # Without a default model, it is either still loading or has failed for good.
        missing_default_reason = "failed" if self._service.no_default else "loading"
        try:
            model_name = request.path_params.get("model")
            card = await asyncio.to_thread(self._named_models.card, model_name)
        except ModelNotFound as error:
            return self._refuse(client, "no model", str(error))
        except EdgeError as error:
            return self._refuse(client, missing_default_reason, str(error))

        return await self._detect(card, image, min_score, client, start_ns)

    def _refuse(self, client: str, reason: str, message: str) -> Answer:
        self._service.refuse(client, reason)
        return Answer(None, reason, message)

    async def _detect(
        self, card: ModelCard, image: _Image, min_score: float, client: str, start_ns: int
    ) -> Answer:
        self._service.load(card)
        loop = asyncio.get_running_loop()
        future_answer: asyncio.Future[Answer] = loop.create_future()

        def on_answer(answer: Answer) -> None:
            if answer.reason in ("", "failed"):
                self._named_models.record(card, succeeded=not answer.reason)
            if not future_answer.done():
                future_answer.set_result(answer)

        self._service.detect(
            card,
            ImageRegion(image, "BGR", None),
            client=client,
            deadline_ns=start_ns + round(self._deadline_s * SECOND),
            done=lambda answer: loop.call_soon_threadsafe(on_answer, answer),
            score=min_score,
            tiles=self._tiles,
        )
        try:
            return await asyncio.wait_for(future_answer, self._deadline_s + _DEADLINE_MARGIN_S)
        except asyncio.TimeoutError:
            return Answer(None, "busy", "no node finished before the deadline")


def make_codeproject_app(
    service: DetectionService,
    registry: ModelRegistry,
    default: Callable[[], ModelCard],
    *,
    deadline_s: float = _DEADLINE_S,
    tiles: bool = False,
    loopback: str | None = None,
) -> Starlette:
    """Creates the ASGI application.

    default: returns the model card for ``/v1/vision/detection`` and the general-purpose aliases.
    deadline_s: the response deadline, in seconds.
    tiles: split large images into overlapping tiles to detect small objects.
    loopback: the address, if it listens on loopback. Foreign host names are then refused.
    """
    named_models = NamedModels(registry, default)
    detector = _Detector(service, named_models, deadline_s, tiles)

    async def detect(request: Request) -> JSONResponse:
        """Detects objects in an image, with the default model or the one named in the path.
        General-purpose names such as ``ipcam-combined`` select the default model, and other unknown
        names fail. The multipart form has the file ``image`` (JPEG, PNG, BMP or WebP, at most 24
        MB) and, optionally, ``min_confidence`` (0 to 1, default 0.4). Returns up to 20
        ``predictions`` in pixel coordinates, highest confidence first. A failed detection has
        status 200, ``success: false`` and an ``error``.
        """
        start_ns = time.monotonic_ns()
        return _predictions_response(await detector.answer(request, start_ns), start_ns)

    async def infer(request: Request) -> JSONResponse:
        """Detects objects for ZoneMinder's pyzm client. Takes the same form as
        ``/v1/vision/detection`` and returns ``detections``, each with ``label``, ``confidence`` and
        ``box`` (x1, y1, x2, y2 in pixels), and ``error``.
        """
        answer = await detector.answer(request, time.monotonic_ns())
        detections = [
            {"label": label, "confidence": score, "box": box}
            for label, score, box in _rows(answer.detections)
        ]
        return JSONResponse({"detections": detections, "error": answer.message or None})

    async def models(request: Request) -> JSONResponse:
        """Lists the detection models that ``/v1/vision/custom/{model}`` can run."""
        names = await asyncio.to_thread(named_models.names)
        return JSONResponse({"success": True, "models": names, **_module_fields("list")})

    async def status(request: Request) -> JSONResponse:
        """Reports that the server is running. The version and update routes also return the edgesdk
        version.
        """
        document: dict[str, Any] = {"success": True}
        if request.url.path != "/v1/status/ping":
            document |= {"version": __version__, "message": "edgesdk", "updateAvailable": False}
        return JSONResponse(document)

    async def unknown(request: Request, error: Exception) -> JSONResponse:
        message = f"{request.url.path} is not supported: edgesdk only provides object detection"
        return JSONResponse({"success": False, "error": message, "code": 404}, 404)

    async def failed(request: Request, error: Exception) -> JSONResponse:
        log.error("%s: %s: %s", request.url.path, type(error).__name__, error)
        return JSONResponse({"success": False, "error": "see edgesdk's log", "code": 500}, 500)

    methods = ["GET", "POST"]
    return Starlette(
        routes=[
            Route("/v1/vision/detection", detect, methods=["POST"]),
            Route("/v1/vision/custom/list", models, methods=methods),
            Route("/v1/vision/custom/{model}", detect, methods=["POST"]),
            Route("/infer", infer, methods=["POST"]),
            Route("/v1/status/ping", status, methods=methods),
            Route("/v1/status/version", status, methods=methods),
            Route("/v1/status/updateavailable", status, methods=methods),
        ],
        middleware=[Middleware(HostGuard, names=_own_names(loopback))] if loopback else [],
        exception_handlers={404: unknown, 405: unknown, Exception: failed},
    )


def _own_names(address: str) -> list[str]:
    """Returns names for this machine that a web page cannot own. Container engines with a virtual
    machine forward the last two to the host's loopback."""
    return [address, socket.gethostname(), "host.docker.internal", "host.containers.internal"]


class _BoundedRequest(Request):
    """Limits the body size, with or without a Content-Length header."""

    async def stream(self) -> AsyncGenerator[bytes, None]:
        size = 0
        async for piece in super().stream():
            size += len(piece)
            if size > _MAX_IMAGE_BYTES:
                raise EdgeError(
                    f"the image is larger than the limit of {_MAX_IMAGE_BYTES >> 20} MB"
                )
            yield piece


async def _read(request: Request) -> tuple[_Image, float]:
    """Returns the form's image, BGR ``[height, width, 3]``, and the minimum confidence."""
    min_score = _DEFAULT_SCORE
    data = b""
    bounded = _BoundedRequest(request.scope, request.receive)
    async with bounded.form(max_files=1, max_fields=16) as form:
        for name, value in form.multi_items():
            if isinstance(value, UploadFile):
                data = await value.read()
            elif name in ("min_confidence", "minconfidence"):
                min_score = _score(value)
            elif name == "type" and value != "object":
                raise EdgeError(f"edgesdk only detects objects, not type {value[:32]!r}")
            elif name == "url":
                raise EdgeError("edgesdk does not fetch image URLs: set ml_gateway_mode to image")

    if not data:
        raise EdgeError("the form has no file called image")
    return await asyncio.to_thread(_decode_image, data), min_score


def _score(text: str) -> float:
    try:
        score = float(text.replace(",", "."))  # Windows clients format it for their locale
    except ValueError:
        score = math.nan
    if not 0 <= score <= 1:
        raise EdgeError(f"min_confidence is {text[:32]!r}, expected 0 to 1")
    return score


def _decode_image(data: bytes) -> _Image:
    if not _ACCEPTED_FORMATS.match(data):
        raise EdgeError("the image cannot be decoded: expected JPEG, PNG, BMP or WebP")
    return decode_image(data, _MAX_PIXELS)


def _rows(detections: Detections | None) -> list[tuple[str, float, list[int]]]:
    """Returns the label, the score and the box in whole pixels of each detection."""
    if detections is None:
        return []
    boxes = detections.boxes.round().astype(int).tolist()
    return list(zip(detections.labels, detections.scores.tolist(), boxes, strict=True))


def _predictions_response(answer: Answer, start_ns: int) -> JSONResponse:
    detections = answer.detections
    if detections is None:
        return _empty_response(answer.message, start_ns)

    # Frigate's DeepStack client fails on more than 20 predictions, and stops reading at the first
    # one with low confidence.
    detections = detections.select(np.argsort(-detections.scores, kind="stable")[:_MAX_DETECTIONS])
    predictions = []
    for label, score, box in _rows(detections):
        sides = dict(zip(("x_min", "y_min", "x_max", "y_max"), box, strict=True))
        predictions.append({"label": label, "confidence": round(score, 4), **sides})

    elapsed_ms = answer.elapsed_ns // MILLISECOND
    label_list = ", ".join(sorted(set(detections.labels))) or "nothing"
    return _detection_response(
        start_ns,
        answer.node,
        success=True,
        message=f"Found {label_list}",
        predictions=predictions,
        count=len(predictions),
        inferenceMs=elapsed_ms,
        processMs=elapsed_ms,
    )


def _empty_response(reason: str, start_ns: int) -> JSONResponse:
    return _detection_response(start_ns, success=False, error=reason, predictions=[], count=0)


def _detection_response(start_ns: int, node: str = "", **fields: Any) -> JSONResponse:
    elapsed_ms = (time.monotonic_ns() - start_ns) // MILLISECOND
    module = _module_fields("detect", node)
    return JSONResponse({**fields, "code": 200, **module, "analysisRoundTripMs": elapsed_ms})


def _module_fields(command: str, node: str = "") -> dict[str, str]:
    return {
        "command": command,
        "moduleId": "edgesdk",
        "moduleName": "edgesdk",
        "executionProvider": node or "edgesdk",
    }
