"""The document that ``edgesdk manage --json`` prints."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from edgesdk.fleet.control.observer import Loss

Count = Annotated[int, msgspec.Meta(ge=0)]


class RateDocument(msgspec.Struct, frozen=True, kw_only=True):
    """An application's final rates: *eta* is the mean over its streams.

    The counts are the streams that fell short for lack of capacity, and for outside causes (the
    camera, the network or the camera's other users).
    """

    eta: Annotated[float, msgspec.Meta(ge=0, le=1)]
    short_of_machine: Count
    short_outside: Count


class ManageDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk manage --json``. *machines* is the planned count per type.

    The fields after *streams* describe the final state. If *applied* is false, only *where* is set,
    as planned. *where* maps each ``class/camera`` to its machine. *eta* is the mean fraction of the
    desired rates in the last period, *spent_usd* the amount due, and *released* whether the
    launched instances were terminated.
    """

    schema: Literal[1] = 1
    command: Literal["manage"] = "manage"
    applied: bool
    provider: str
    usd_per_hour: Annotated[float, msgspec.Meta(ge=0)]
    machines: dict[str, Count]
    streams: Count
    where: dict[str, str] = {}
    migrations: Count = 0
    eta: float | None = None
    programs: dict[str, RateDocument] = {}
    losses: list[Loss] = []
    spent_usd: float = 0.0
    released: bool = False
    seconds: float = 0.0
