"""Interprets single cells: addresses, numbers and positions."""

from __future__ import annotations

import html
import math
import re
import unicodedata

_NO_VALUE = frozenset(
    ["", "-", "--", "\u2013", "\u2014", "?", "n/a", "#n/a", "na", "nan", "null", "none", "unknown"]
) | {"not reported", "<null>", "point empty"}

# Addresses.
_ABSOLUTE = re.compile(r"[a-z][a-z0-9]{1,9}://|(?:file|gst|v4l2|ring|synthetic):(?!\s)", re.I)
_RELATIVE = re.compile(r"(?:\.{0,2}/[\w/]\S*|[\w./-]+\.(?:jpe?g|png|m3u8)(?:\?\S*)?)\Z", re.I)
_EMBEDDED = re.compile(r"""(?:https?|rtsps?)://[^\s"'<>]+""", re.I)
_IMG = re.compile(r"""<img\b[^<>]{0,500}?\bsrc\s*=\s*["']?([^\s"'<>]+)""", re.I)
_VIDEO = re.compile(
    r"^(?!http)\w+:|\.(?:m3u8|mpd|mjpe?g|mp4|flv|webm|ts|stream)(?:$|[?#/])|mjpe?g|video\.cgi", re.I
)
_IMAGE = re.compile(r"\.(?:jpe?g|png|gif|webp|bmp)(?:$|[?#&;])", re.I)
_PAGE = re.compile(
    r"^http[^?]*?(?:\.(?:s?html?|pdf)(?:$|[?#])|youtube\.com|youtu\.be|/embed(?:$|[/?])|/#)"
    r"|^[^:?]*\.s?html?(?:$|[?#])",
    re.I,
)
DECORATION = re.compile(r"(?<![a-z])(?:icon|logo|banner|spacer|pushpin)s?(?![a-z])", re.I)
"""Matches the names of images that are not a camera's."""

# Numbers and positions.
_GROUPED = re.compile(r"[1-9]\d{0,2}(?:[,. '\u2019]\d{3})+(?:[.,]0{1,2})?")  # such as 1,280
_UNIT = re.compile(r" ?(?:px|pixels?|fps|hz|°|deg)\Z", re.I)
_ACCOUNTING = re.compile(r"\(([\d.]+)\)|([\d.]+)-")  # how spreadsheets may format negative numbers
_PART = r"(\d{1,3}(?:[.,]\d+)?)"
_MINUTES = "'\u2032\u2019"
_SECONDS = '"\u2033\u201d'
# Such as 41°30'15"N. Its groups: a sign or hemisphere, degrees, minutes, seconds, a hemisphere.
_ANGLE = re.compile(
    rf"([NSEW+-]?) ?{_PART}(?:[°º˚d: ]+(?:{_PART}(?:[{_MINUTES}m: ]+"
    rf"(?:{_PART}[{_SECONDS}{_MINUTES}]*)?)?)?)? ?([NSEW]?)"
)
_REAL = r"[-+]?\d+(?:\.\d+)?(?:[eE][-+]?\d+)?"
# Well-known text, such as SRID=4326;POINT(-93.5 41.5). Its groups: the SRID, x and y.
_WKT = re.compile(rf"(?:SRID=(\d+);)?[A-Z]{{5,18}}(?: ?[ZM]+)?[ (]+({_REAL}) ({_REAL})", re.I)
_GEOJSON = re.compile(rf"""coordinates["']?: ?[\[( ]+({_REAL}), ?({_REAL})""")
_BRACKETED = re.compile(r"[(\[]([^()\[\]]+)[)\]]\Z")
_PAIR_SEPARATORS = (r" ?[;/|] ?", ", ", ",", r"(?<=[NS]),? ?", r",? (?=[EW])", " ")
WEB_MERCATOR = ("3857", "102100", "102113", "900913")
"""The codes of the only projection that is converted to degrees."""
_EARTH_RADIUS_M = 6378137.0


def is_blank(text: str) -> bool:
    """Returns whether a cell is empty, or a placeholder such as ``N/A``."""
    return text.lower() in _NO_VALUE


def is_address(text: str) -> bool:
    """Returns whether a cell is an absolute address or the path of an image or stream."""
    return bool(_ABSOLUTE.match(text) or _RELATIVE.match(text))


def addresses_in(text: str) -> list[str]:
    """Returns the addresses in prose, HTML or a formula, those of ``<img>`` elements first."""
    addresses = []
    for address in _IMG.findall(text) + _EMBEDDED.findall(text):
        if "&amp;" in address:
            address = html.unescape(address)
        if "(" not in address:
            address = address.rstrip(").,")  # the punctuation of the text around it
        addresses.append(address)
    return list(dict.fromkeys(addresses))


def address_of(text: str) -> str:
    """Returns the address that a cell is or contains; empty if there is none."""
    if is_address(text):
        return text
    addresses = addresses_in(text) if "://" in text else []
    return min(addresses, key=lambda address: bool(DECORATION.search(address)), default="")


def address_kind(address: str) -> str:
    """Returns ``image``, ``video`` or ``page``; empty if the address does not show its kind."""
    for kind, pattern in (("page", _PAGE), ("image", _IMAGE), ("video", _VIDEO)):
        if pattern.search(address):
            return kind
    return ""


def is_page(address: str) -> bool:
    """Returns whether an address seems to lead to a web page."""
    return not address.endswith((".jpg", ".m3u8")) and bool(_PAGE.search(address))


def number(text: str) -> float:
    """Parses a number with a decimal point or comma, and perhaps a unit; NaN if there is none."""
    try:
        return float(text)
    except ValueError:
        text = _UNIT.sub("", unicodedata.normalize("NFKC", text[:100])).lstrip("'")
    text = text.replace("\u2212", "-").replace(",", ".")
    if negative := _ACCOUNTING.fullmatch(text):
        text = f"-{negative[1] or negative[2]}"
    try:
        return float(text)
    except ValueError:
        return math.nan


def whole_number(text: str) -> float:
    """Parses a count, in which ``1,280`` and ``1.280`` can only be thousands."""
    text = _UNIT.sub("", text)
    if _GROUPED.fullmatch(text):
        return float(re.sub(r"[.,]0{1,2}\Z|\D", "", text))
    return number(text)


def degrees(text: str, hemispheres: str = "NSEW") -> float:
    """Parses decimal degrees, or degrees, minutes and seconds; NaN if *text* is neither, or names a
    hemisphere that is not in *hemispheres*."""
    value = number(text)
    if not math.isnan(value):
        return value
    match = _ANGLE.fullmatch(text.replace("\u2212", "-"))
    if not match:
        return math.nan

    prefix, *parts, suffix = match.groups()
    whole_degrees, minutes, seconds = (number(part or "0") for part in parts)
    hemisphere = (suffix or prefix).strip("+-")
    if minutes >= 60 or seconds >= 60 or hemisphere not in hemispheres:
        return math.nan
    sign = -1 if {prefix, suffix} & {"-", "S", "W"} else 1
    return sign * round(whole_degrees + minutes / 60 + seconds / 3600, 7)


def geometry(text: str) -> tuple[float, float] | None:
    """Returns latitude and longitude of the first point of a WKT or GeoJSON geometry."""
    if "(" in text and (match := _WKT.match(text)):
        x = float(match[2])
        y = float(match[3])
        return from_web_mercator(x, y) if match[1] in WEB_MERCATOR else (y, x)
    if match := _GEOJSON.search(text):
        return float(match[2]), float(match[1])
    return None


def pair(text: str) -> tuple[float, float] | None:
    """Returns the two coordinates of a cell such as ``(41.5, -93.5)``, in the order written."""
    if match := _BRACKETED.search(text[-100:]):  # Socrata puts the street address before them
        text = match[1].strip()
    if len(text) > 100 or re.fullmatch(r"-?\d+,\d+", text):  # one number with a decimal comma
        return None
    for separator in _PAIR_SEPARATORS:
        parts = re.split(separator, text)
        if len(parts) == 2:
            first = degrees(parts[0].strip())
            second = degrees(parts[1].strip())
            if not math.isnan(first + second):
                return first, second
    return None


def from_web_mercator(x: float, y: float) -> tuple[float, float]:
    """Returns latitude and longitude of a point in metres."""
    lat = math.atan(math.sinh(max(-20.0, min(20.0, y / _EARTH_RADIUS_M))))
    return round(math.degrees(lat), 7), round(math.degrees(x / _EARTH_RADIUS_M), 7)
