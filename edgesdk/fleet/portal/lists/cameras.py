"""Converts the rows of a list into cameras, and reports what is wrong with each."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import quote, urljoin, urlsplit

from edgesdk.fleet.portal.cameras.addresses import (
    AddressFault,
    address_fault,
    public_name,
    public_text,
)
from edgesdk.fleet.portal.cameras.tags import stored_tags
from edgesdk.fleet.portal.lists import values
from edgesdk.fleet.portal.lists.columns import ColumnChoice
from edgesdk.fleet.portal.lists.listed import CameraList, ListedCamera
from edgesdk.fleet.portal.lists.names import normalised_name
from edgesdk.fleet.portal.lists.table import ListRow
from edgesdk.support.redaction import redact

_MAX_TEXT = 300
_MAX_ADDRESS = 8000
_RESOLUTION = re.compile(r"([\d,. ]+?) ?[x\u00d7*] ?([\d,. ]+)", re.IGNORECASE)
_RANGES = {
    "heading": (-360, 360),
    "width": (0, 100_000),
    "height": (0, 100_000),
    "fps": (0, 1000),
}


class _Invalid(Exception):
    """A row cannot be imported. The message is the reason."""


class _KeyUse(NamedTuple):
    """The camera that has a key: its address, and the label of its row."""

    uri: str
    row_label: str


class RowConverter:
    """Adds rows to the list *into*, as cameras or as mistakes.

    local: allow local sources and private networks.
    base: the URL against which relative addresses are resolved.
    swap: exchange latitude and longitude.
    """

    def __init__(
        self, into: CameraList, choice: ColumnChoice, *, local: bool, base: str, swap: bool
    ) -> None:
        self._swap = swap
        self._camera_list = into
        self._choice = choice
        self._local = local
        self._base = base
        self._columns = choice.columns
        self._first_use: dict[str, _KeyUse] = {}
        self._warnings: list[str] = []

    def add(self, row: ListRow) -> None:
        self._warnings.clear()
        cells = {
            name: " ".join(text.split())
            for name, column in self._columns.items()
            if (text := row.cells.get(column))
        }
        if "tags" in cells:
            cells["tags"] = ",".join(row.cells[self._columns["tags"]].strip().splitlines())
        try:
            camera = self._camera(row, cells)
        except _Invalid as error:
            self._camera_list.mistakes.append(f"{row.label}: {error}")
            return

        position = self._position(cells)
        self._camera_list.cameras.append(camera)
        self._camera_list.warnings += [f"{row.label}: {text}" for text in self._warnings]
        if isinstance(position, str):
            self._camera_list.unplaced.append(f"{row.label}: {camera.name} {position}")
        else:
            camera.lat, camera.lon = position

    def _camera(self, row: ListRow, cells: dict[str, str]) -> ListedCamera:
        if row.error:
            raise _Invalid(row.error)
        if "name" in cells and (cross_street := row.cells.get(self._choice.cross_street)):
            cells["name"] += f" / {cross_street}"
        if values.is_blank(cells.get("place", "")):
            cells.pop("place", None)

        uri, snapshot = self._addresses(cells, row.cells)
        # The name may not reveal either address.
        name = public_name(self._text(cells, "name"), uri)
        name = public_text(public_name(name, snapshot or uri))
        if row.view and row.view != name:
            name = f"{name} ({public_text(row.view)[:80]})"

        return ListedCamera(
            row=row.number,
            uri=self._with_login(uri, uri, row),
            snapshot=self._with_login(snapshot, uri, row),
            name=name,
            heading=self._number(cells, "heading"),
            place=public_text(self._text(cells, "place")),
            country=public_text(self._text(cells, "country")),
            width=int(self._number(cells, "width") or 0),
            height=int(self._number(cells, "height") or 0),
            fps=self._number(cells, "fps"),
            tags=stored_tags(public_text(self._text(cells, "tags"))),
            licence=redact(self._text(cells, "licence")) if "licence" in cells else "",
            key=self._key(cells.get("key", "")[:_MAX_ADDRESS] or uri, uri, row),
        )

    def _with_login(self, address: str, uri: str, row: ListRow) -> str:
        """Adds the row's credentials to an *address* on the host of *uri* that has none."""
        if self._choice.login is None or "@" in address or "://" not in address:
            return address
        user, password = (row.cells.get(column, "").strip() for column in self._choice.login)
        host = urlsplit(address).hostname
        if not user or not host or host != urlsplit(uri).hostname:
            return address
        return address.replace("://", f"://{quote(user, safe='')}:{quote(password, safe='')}@", 1)

    def _key(self, key: str, uri: str, row: ListRow) -> str:
        """Returns a unique key for a camera. Raises _Invalid if the camera is listed twice."""
        first_use = self._first_use.get(key)
        if first_use is not None and first_use.uri != uri:
            # Ids may restart in each region, and the views of a site share its id.
            if not row.view:
                self._warnings.append(
                    f"its id {public_text(key)[:80]!r} is in {first_use.row_label} already, so it "
                    "is identified by its address"
                )
            key = f"{key} {uri}"
            first_use = self._first_use.get(key)
        if first_use is not None:
            raise _Invalid(f"{public_text(key)[:80]!r} is in {first_use.row_label} already")
        self._first_use[key] = _KeyUse(uri, row.label)
        return key

    def _addresses(self, cells: Mapping[str, str], row: Mapping[str, str]) -> tuple[str, str]:
        """Returns the address, and the snapshot address if it differs. One valid address suffices.

        *cells* are by field, and *row* by the list's own column names. Raises _Invalid.
        """
        address_cells = [cells.get(name, "") for name in ("uri", "snapshot")]
        address_cells = [text for text in address_cells if not values.is_blank(text)]
        faults = {}  # by address; None for a valid one
        for text in address_cells or [_cam2_address(row)]:
            address = self._resolve_address(values.address_of(text) or text)
            faults[address] = self._address_fault(address)

        usable = [address for address, fault in faults.items() if fault is None]
        for fault in filter(None, faults.values()):
            if not usable or fault.needs_admin:
                raise _Invalid(fault.message)
            self._warnings.append(f"{fault.message}; its other address is used")

        if pages := [address for address in usable if values.is_page(address)]:
            remedy = "; its other address is used" if pages != usable else ""
            self._warnings.append(f"{public_text(pages[0])!r} seems to be a web page{remedy}")
            usable = [address for address in usable if address not in pages] or usable
        snapshot = usable[1] if len(usable) > 1 else ""
        return usable[0], snapshot

    def _resolve_address(self, address: str) -> str:
        if self._base and _is_relative(address):
            with suppress(ValueError):
                return urljoin(self._base, address)
        return address

    def _address_fault(self, address: str) -> AddressFault | None:
        if len(address) > _MAX_ADDRESS:
            message = f"its address has {len(address)} characters: expected at most {_MAX_ADDRESS}"
            return AddressFault(message)
        if _is_relative(address):
            return AddressFault("its address is relative: set the base URL of the list")
        return address_fault(address, local=self._local)

    def _position(self, cells: Mapping[str, str]) -> tuple[float, float] | str:
        """Returns latitude and longitude, or why the camera has none."""
        if self._choice.projected:
            return "has projected coordinates"

        lat_field, lon_field = ("lon", "lat") if self._swap else ("lat", "lon")
        has_lat = not values.is_blank(cells.get(lat_field, ""))
        has_lon = not values.is_blank(cells.get(lon_field, ""))
        if has_lat and has_lon:
            lat = values.degrees(cells[lat_field], "NS")
            lon = values.degrees(cells[lon_field], "EW")
        elif point := self._point(cells.get("position", "")):
            lat, lon = reversed(point) if self._swap else point
            lat_field = "position"
            lon_field = "position"
        elif has_lat or has_lon:
            return "has no position: it has only a latitude or a longitude"
        else:
            return "has no position"

        for name, value, limit in ((lat_field, lat, 90), (lon_field, lon, 180)):
            if not abs(value) <= limit:  # also if it is NaN
                error = self._range_error_text(cells, name, -limit, limit)
                hint = "; is it the longitude?" if abs(value) <= 180 else ""
                return f"has no position: {error}{hint}"
        if lat == lon == 0:  # lists use 0,0 for "unknown"
            return "has no position"
        return lat, lon

    def _point(self, text: str) -> tuple[float, float] | None:
        if values.is_blank(text):
            return None
        if point := values.geometry(text):
            return point
        if point := values.pair(text):
            return (point[1], point[0]) if self._choice.lon_first else point
        return None

    def _number(self, cells: Mapping[str, str], name: str) -> float | None:
        text = cells.get(name, "")
        if not text or values.is_blank(text):
            return None
        if name in ("width", "height"):
            if resolution := _RESOLUTION.fullmatch(text[:40]):
                width_text, height_text = resolution.groups()
                text = width_text if name == "width" else height_text
            value = values.whole_number(text)
        else:
            value = values.number(text)

        low, high = _RANGES[name]
        if low <= value <= high:
            return value
        if not (name == "heading" and math.isnan(value)):  # often "Northbound"
            self._warnings.append(
                f"{self._range_error_text(cells, name, low, high)}; it is ignored"
            )
        return None

    def _text(self, cells: Mapping[str, str], name: str) -> str:
        text = cells.get(name, "")
        if len(text) > _MAX_TEXT:
            self._warnings.append(f"{self._columns[name]} is cut to {_MAX_TEXT} characters")
        return text[:_MAX_TEXT]

    def _range_error_text(self, cells: Mapping[str, str], name: str, low: int, high: int) -> str:
        excerpt = public_text(cells[name][:_MAX_ADDRESS])[:40]
        return f"{self._columns[name]} is {excerpt!r}: expected a number from {low} to {high}"


def _is_relative(address: str) -> bool:
    return ":" not in address.partition("/")[0] and values.is_address(address)


def _cam2_address(row: Mapping[str, str]) -> str:
    """Builds a URL from the three address columns of the CAM2 database."""
    fields = {normalised_name(name): value for name, value in row.items()}
    host = fields.get("ip")
    path = fields.get("imagepath") or fields.get("videopath")
    if not host or not path:
        return ""
    return f"http://{host}:{fields.get('port') or 80}/{path.lstrip('/')}"
