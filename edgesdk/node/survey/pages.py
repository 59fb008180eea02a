"""Serves a node's pages for a study. The first has a stored frame instead of a live one."""

from __future__ import annotations

from urllib.parse import urlencode

from starlette.concurrency import run_in_threadpool
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from edgesdk.node.survey.editor import StudyEditor
from edgesdk.node.survey.stretches import stretches_of
from edgesdk.node.survey.study import Study
from edgesdk.node.web.access import AccessGuard, WebAccess
from edgesdk.node.web.editing import editing_routes
from edgesdk.node.web.history import history_routes
from edgesdk.node.web.routing import application, json_response, page_routes
from edgesdk.support.listen import parse_listen
from edgesdk.support.time_units import MILLISECOND
from edgesdk.support.web.guard import HostGuard
from edgesdk.support.web.server import HttpServer


def study_server(study: Study, editor: StudyEditor, listen: str) -> HttpServer:
    """Returns the server for *study*, not started yet. It admits only this user and root."""
    camera = study.manifest.camera
    stretches = stretches_of(study.manifest.files)
    periods_ms = [(one.start_ns // MILLISECOND, one.end_ns // MILLISECOND) for one in stretches]
    width, height = study.manifest.files[0].file.options.size
    pages = page_routes()
    (recordings_page,) = (route for route in pages if route.path == "/past")

    async def status(request: Request) -> Response:
        facts = {"title": "", "width": width, "height": height, "nodes": [], "watch": None}
        notes = await run_in_threadpool(editor.notes)
        return json_response(
            {
                "node": study.folder.name,
                "cameras": {camera: {"camera": facts, "applications": {}}},
                "may_edit": True,
                "study": {"camera": camera, "periods": periods_ms, "notes": notes},
            }
        )

    async def first_page_script(request: Request) -> Response:
        return Response('import "/study.js";\n', media_type="text/javascript")

    async def recordings(request: Request) -> Response:
        if request.query_params:
            response: Response = await recordings_page.endpoint(request)
            return response
        first_ms, last_ms = periods_ms[0][0], periods_ms[-1][1]
        span_ms = max(60_000, last_ms - first_ms)
        view = {"camera": camera, "at": first_ms, "paused": 1, "span": span_ms}
        return RedirectResponse(f"/past?{urlencode({**view, 'end': first_ms + span_ms})}")

    routes = [
        Route("/cameras", status),
        Route("/page.js", first_page_script),
        Route("/past", recordings),
        *(route for route in pages if route.path != "/cluster"),
        *editing_routes(editor),
        *history_routes(editor.history),
    ]
    guards = [
        Middleware(HostGuard, names=[parse_listen(listen)[0]]),
        Middleware(AccessGuard, access=WebAccess()),
    ]
    remedy = "choose another port with --web, such as --web 127.0.0.1:8091"
    return HttpServer(application(routes, guards), listen, remedy=remedy)
