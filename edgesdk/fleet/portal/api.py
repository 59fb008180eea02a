"""The portal's HTTP API. A handler takes a :class:`Call` and returns a JSON document or a response.

The portal's pages use only this API. :data:`ROUTES` lists the role that each route requires.
"""

from __future__ import annotations

from collections.abc import Iterable

from edgesdk.fleet.portal.routes import accounts, cameras, imports, jobs
from edgesdk.fleet.portal.routes.call import Call, Portal, Route
from edgesdk.support.tables.limits import MAX_BYTES as LIST_BYTES

__all__ = ["LIST_BYTES", "ROUTES", "Call", "Portal", "Route"]

ROUTES: Iterable[Route] = (*cameras.ROUTES, *imports.ROUTES, *jobs.ROUTES, *accounts.ROUTES)
