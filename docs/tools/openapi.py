"""Builds OpenAPI documents from the routes of the node, the detector pool and the portal.

An operation's description is its handler's docstring. Query parameters are written there as
````name=````. For request and response bodies, see openapi_bodies.py.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import MagicMock

import openapi_node
import openapi_pool
import openapi_portal
from openapi_bodies import add_bodies

from edgesdk import __version__
from edgesdk.fleet.portal.api import ROUTES
from edgesdk.fleet.portal.app import make_portal_app
from edgesdk.integrations.codeproject import make_codeproject_app
from edgesdk.node.web.app import make_app

_BEARER = {"token": {"type": "http", "scheme": "bearer"}}
_PARAMETER = re.compile(r"\{(\w+)(?:(:int)|:path)?\}")
_GUARD_ERRORS = "Only 414 (path too long) and 421 (wrong host name) are plain text."


def documents() -> dict[str, Any]:
    """Returns the OpenAPI documents by name."""
    unused = MagicMock()  # the applications are built only to list their routes
    node = _document(
        "Node",
        "Served on `[web] listen` or `run --web`, on loopback. `/metrics`, `/healthz` and "
        "`/readyz` are open to all local users. The other routes admit the node's user, root, and "
        "clients with the token in `web.token` in the state folder. On `[web] remote`, every route "
        "needs that token or a session, from the portal's routes `/api/login`, `/api/invitation` "
        "and `/api/logout`. `[web] monitoring` serves only the three open routes. Errors are plain "
        "text.",
    )
    node["security"] = [{}, {"token": []}]
    for method, path, handler in _routes(
        make_app(unused, unused, "127.0.0.1", unused, cluster=unused, editor=unused)
    ):
        if handler.__name__ != "page":
            _add(node, method, path, handler)

    pool = _document(
        "Detector pool",
        "The CodeProject.AI and DeepStack protocol, served on `[serve] http`. It has no "
        "authentication. Detection errors are answered with status 200 and `success: false`. "
        "Other errors are JSON with `success`, `error` and `code`. " + _GUARD_ERRORS,
    )
    for method, path, handler in _routes(make_codeproject_app(unused, unused, unused)):
        _add(pool, method, path, handler)

    portal = _document(
        "Portal",
        "Programs send `Authorization: Bearer TOKEN`; create a token under *Settings*. Each route "
        "names the lowest role that may use it. Errors are JSON with the message in `error`. "
        + _GUARD_ERRORS,
    )
    ruled = {(route.method, route.path): route for route in ROUTES}
    for method, path, handler in _routes(make_portal_app(unused)):
        if route := ruled.get((method, path)):
            operation = _add(portal, method, path, route.answer)
            operation["description"] += f" Role: {route.role}."
            operation["security"] = [{"token": []}]
        elif path.startswith("/api/"):
            _add(portal, method, path, handler)

    add_bodies(node, openapi_node)
    add_bodies(pool, openapi_pool)
    add_bodies(portal, openapi_portal)
    portal["paths"]["/api/imports"]["post"]["requestBody"]["required"] = False  # with url=
    return {"node": node, "pool": pool, "portal": portal}


def _document(title: str, description: str) -> dict[str, Any]:
    return {
        "openapi": "3.1.0",
        "info": {"title": title, "version": __version__, "description": description},
        "paths": {},
        "components": {"securitySchemes": _BEARER, "schemas": {}},
    }


def _routes(app: Any) -> Iterator[tuple[str, str, Callable[..., Any]]]:
    while not hasattr(app, "routes"):  # middleware
        app = getattr(app, "app", None) or app._app
    for route in app.routes:
        for method in sorted(route.methods - {"HEAD"}):
            yield method, route.path, route.endpoint


def _add(document: Any, method: str, path: str, handler: Callable[..., Any]) -> dict[str, Any]:
    text = " ".join(inspect.cleandoc(handler.__doc__ or "").split("\n\n")[0].split())
    if not text:
        raise SystemExit(f"{method} {path}: give {handler.__qualname__} a docstring")
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": _type(whole)}
        for name, whole in _PARAMETER.findall(path)
    ]
    query = dict.fromkeys(re.findall(r"``([a-z_]+)=", text))
    parameters += [{"name": name, "in": "query", "schema": _type("")} for name in query]
    template = _PARAMETER.sub(r"{\1}", path)
    segments = re.findall(r"\w+", template.removeprefix("/api"))
    operation = {
        "operationId": "_".join([method.lower(), *segments]),
        "description": text.replace("``", "`"),
        "parameters": parameters,
    }
    document["paths"].setdefault(template, {})[method.lower()] = operation
    return operation


def _type(whole: str) -> dict[str, str]:
    return {"type": "integer" if whole else "string"}
