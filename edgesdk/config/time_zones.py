"""Finds this machine's time zone, and makes the process use another one.

A zone is a name such as ``Europe/Berlin``, or a POSIX rule such as ``CET-1CEST,M3.5.0,M10.5.0/3``,
which also works on a machine without the time zone database.
"""

from __future__ import annotations

import os
import re
import time
import zoneinfo
from contextlib import suppress
from datetime import datetime
from functools import cache
from pathlib import Path

from edgesdk.errors import ConfigError

TIME_ZONE_FORM = 'a time zone that this machine has, such as "Europe/Berlin"'

_NAME = re.compile(r"[\w+-]+(/[\w+-]+)*", re.ASCII)
_RULE = re.compile(r"(<[\w+-]{3,}>|[A-Za-z]{3,})[+-]?\d[\w<>+:,./-]*", re.ASCII)
_OFFSET = re.compile(
    r"(?:Etc/)?[A-Za-z]{3,}([+-]?)(\d\d??)(?:[:.,]?(\d\d))?(?:[:.,]\d+)?", re.ASCII
)
_UTC = "UTC0"  # what the C library makes of a zone that it does not know
_MAX_FILE_BYTES = 1 << 20

_replaced: list[str | None] = []  # holds the process's own TZ while it uses another


def rule_of(zone: str) -> str:
    """Returns the POSIX rule of *zone*; empty if this machine does not know it."""
    if _NAME.fullmatch(zone):
        for folder in zoneinfo.TZPATH:
            if rule := _rule_in(Path(folder, zone)):
                return rule
    return zone if _RULE.fullmatch(zone) else ""


def _rule_in(file: Path) -> str:
    """Returns the last line of a TZif file, which is its rule (RFC 8536, section 3.3)."""
    with suppress(OSError), file.open("rb") as stream:
        last_line = stream.read(_MAX_FILE_BYTES).removesuffix(b"\n").rpartition(b"\n")[2]
        rule = last_line.decode("ascii", "replace")
        return rule if _RULE.fullmatch(rule) else ""
    return ""


@cache
def _names_by_rule() -> dict[str, str]:
    names = sorted(name for name in zoneinfo.available_timezones() if "/" in name)
    return {rule_of(name): name for name in names if rule_of(name)}


def offset_warning(zone: str) -> str:
    """Returns a warning if *zone* reads like an offset, as ``UTC+2`` does; otherwise nothing.

    Its sign means the reverse (tzset(3)). The rule of a real zone, such as ``JST-9``, is intended.
    """
    match = _OFFSET.fullmatch(zone)
    if match is None or not re.search("[1-9]", zone) or zone in _names_by_rule():
        return ""

    sign, hours, minutes = match.groups("00")
    side = "east" if sign == "-" else "west"
    written_sign = sign or "+"
    posix_sign = "+" if sign == "-" else "-"
    return (
        f'node.time_zone = "{zone}" is {side} of Greenwich, because POSIX reverses the sign. To '
        f'keep that, write "<{posix_sign}{hours:0>2}{minutes}>{written_sign}{hours}:{minutes}". '
        f'Otherwise write a name such as "Europe/Berlin", or for UTC{written_sign}{hours:0>2}:'
        f'{minutes} all year "<{written_sign}{hours:0>2}{minutes}>{posix_sign}{hours}:{minutes}"'
    )


def check_offset(zone: str | None) -> None:
    """Raises ConfigError if *zone* has an :func:`offset_warning`, and is no name of a zone."""
    if zone and not zone.startswith("Etc/") and (warning := offset_warning(zone)):
        raise ConfigError(warning)


def local_zone_name() -> str:
    """Returns a name for the zone in ``TZ``, for libraries that read no rules; or nothing.

    A rule that no zone has gets a zone with its current offset.
    """
    zone = os.environ.get("TZ", "")
    rule = rule_of(zone)
    if rule != zone or not rule:
        return zone if rule else ""
    if rule in _names_by_rule():
        return _names_by_rule()[rule]

    now = datetime.now().astimezone()
    for other_rule, name in _names_by_rule().items():
        is_fixed = "," not in other_rule
        if is_fixed and now.astimezone(zoneinfo.ZoneInfo(name)).utcoffset() == now.utcoffset():
            return name
    return ""


def zone_for_browsers() -> str:
    """Returns the name of the local zone or, if it has none, its present offset as ``+01:00``."""
    zone = local_zone_name() or machine_time_zone()
    return datetime.now().astimezone().isoformat()[-6:] if rule_of(zone) == zone else zone


def machine_time_zone() -> str:
    """Returns the zone of ``TZ`` or ``/etc/localtime``, by its name if it has one."""
    own = _own_variable()
    setting = "/etc/localtime" if own is None else own.removeprefix(":")
    if not setting.startswith("/"):
        return setting if rule_of(setting) else _UTC

    rule = _rule_in(Path(setting)) or _UTC
    name = os.path.realpath(setting).rpartition("zoneinfo/")[2]
    return name if rule_of(name) == rule else rule


def use_time_zone(zone: str | None) -> None:
    """Makes *zone* the local time of this process and its later children; None restores its own."""
    own = _own_variable()
    differs = zone is not None and rule_of(zone) != rule_of(machine_time_zone())
    wanted = zone if differs else own
    _replaced[:] = [own] if differs else []
    if wanted == os.environ.get("TZ"):
        return

    if wanted is None:
        del os.environ["TZ"]
    else:
        os.environ["TZ"] = wanted
    time.tzset()


def _own_variable() -> str | None:
    return _replaced[0] if _replaced else os.environ.get("TZ")
