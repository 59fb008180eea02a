"""HTTP routes that read and save the editable parameters of a camera's ``watch``."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from edgesdk.errors import EdgeError, PortalError, UsageError
from edgesdk.node.web.routing import json_response
from edgesdk.support.redaction import redact
from edgesdk.support.web.sign_in import check_origin, read_body
from edgesdk.support.web.views import WatchEditing

MAY_EDIT = "edgesdk.may_edit"
"""The key in a request's scope under which the server with sign-in states the client's right. The
local server admits only clients that have it."""

_MAX_BODY_BYTES = 64 << 10
NO_RIGHT = "your account may not edit; on the node, run: edgesdk account NAME --edit"


def editing_routes(editor: WatchEditing) -> list[Route]:
    """Returns the routes of ``/cameras/NAME/watch`` and ``/cameras/NAME/paths``."""

    async def settings(request: Request) -> Response:
        """Returns the ``classes``, ``score``, ``zones``, ``lines``, ``ignore``, ``ignore_motion``
        and ``ground`` that are set for the camera's ``watch``, and their ``revision``.
        ``refusal`` explains why this client cannot save them, or is empty. Another node's own
        camera is named ``NAME@NODE``.
        """
        try:
            current = await run_in_threadpool(editor.settings, request.path_params["camera"])
        except EdgeError as error:
            return _refusal(error, 404)
        if not request.scope.get(MAY_EDIT, True):
            current = replace(current, refusal=NO_RIGHT)
        return json_response(current)

    async def save(request: Request) -> Response:
        """Writes ``params`` into the configuration file, reloads the node, and returns the new
        settings. The JSON body, of at most 64 KB, also has the ``revision`` that was read. The
        status is 400 for invalid values, 403 without the right to edit or from another origin, and
        409 if they cannot be saved now. With ``dry_run``, it only checks the values, and
        fits a ground for frames of the given ``aspect``.
        """
        if not request.scope.get(MAY_EDIT, True):
            return PlainTextResponse(f"{NO_RIGHT}\n", 403)
        account = account_of(request)
        return await _answer(request, lambda camera, body: editor.save(camera, body, account))

    async def paths(request: Request) -> Response:
        """Returns how many of the camera's latest objects the ``line`` or the ``zone`` in the JSON
        body would count, and ``with_paths`` their paths. A camera without stored tracks has those
        since the first request, which may be ``{}``; repeat it within two minutes. Another node's
        own camera is named ``NAME@NODE``.
        """
        return await _answer(request, editor.paths)

    return [
        Route("/cameras/{camera}/watch", settings),
        Route("/cameras/{camera}/watch", save, methods=["PUT"]),
        Route("/cameras/{camera}/paths", paths, methods=["POST"]),
    ]


async def _answer(request: Request, operation: Callable[[str, bytes], object]) -> Response:
    """Runs *operation* on the camera and the JSON body of *request*."""
    try:
        check_origin(request)
        if request.headers.get("content-type", "").partition(";")[0] != "application/json":
            return PlainTextResponse("expected Content-Type: application/json\n", 415)
        body = await read_body(request, _MAX_BODY_BYTES)
        camera = request.path_params["camera"]
        return json_response(await run_in_threadpool(operation, camera, body))
    except PortalError as error:
        return _refusal(error, error.status)
    except UsageError as error:
        return _refusal(error, 400)
    except EdgeError as error:
        return _refusal(error, 409)


def account_of(request: Request) -> str:
    """Names the client of *request* for the log."""
    if user := request.scope.get("user"):
        return f"account {user}"
    return "a client with the token" if MAY_EDIT in request.scope else "the local user"


def _refusal(error: EdgeError, status: int) -> Response:
    return PlainTextResponse(f"{redact(str(error))}\n", status)
