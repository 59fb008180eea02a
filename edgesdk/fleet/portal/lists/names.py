"""The column names that suggest each field of a camera."""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache

# In order of preference, in lower case without spaces, punctuation or accents. They include those
# of the CAM2 database.
COLUMNS = {
    "uri": "uri streamurl stream rtsp rtspurl videourl mjpegurl m3u8url hls url address link "
    "imageurl snapshoturl stillurl picture image currentimageurl",
    "snapshot": "snapshoturl stillurl snapshot imageurl currentimageurl",
    "name": "name title cameraname camname commonname displayname label cameralabel nom nombre "
    "nome naam navn namn nimi nazwa nazev bezeichnung название наименование 名称 名前 이름 "
    "description locationname cameralocation location caption standort intersection camera kamera "
    "webcam site roadway mainroad mainstreet cameraid id",
    "lat": "lat latitude latitud latitudine breitengrad breite breedtegraad breddegrad "
    "breidd szerokosc широта enlem 緯度 纬度 위도 y ycoord ycoordinate ypos posy gisy northing",
    "lon": "lon lng long longitude longitud longitudine langengrad laengengrad lange "
    "lengtegraad lengdegrad lengd długosc долгота boylam 経度 经度 經度 경도 "
    "x xcoord xcoordinate xpos posx gisx easting",
    "position": "position coordinates coords latlon latlng geopoint2d geopoint point geometry geom "
    "thegeom wkt shape location gps",
    "heading": "heading bearing direction azimuth",
    "place": "place city town nearbyplace municipality ort stadt ville commune ciudad county "
    "borough region state locality suburb municipio district regionname area group",
    "country": "country countrycode",
    "width": "width resolutionwidth imagewidth resolution",
    "height": "height resolutionheight imageheight resolution",
    "fps": "fps framerate",
    "tags": "tags tag type cameratype category",
    "licence": "licence license",
    "key": "key cameraid id uuid objectid",
}
# Words that suggest a field as part of a longer name, such as "DisplayLatitude".
_KEYWORDS = {
    "lat": "lat latitude latitud breitengrad szerokosc широта y",
    "lon": "lon lng long longitude longitud langengrad długosc долгота x",
    "name": "name title label description descr desc location",
}
# Elements that only wrap a value, as in DATEX II.
_WRAPPERS = frozenset(["value", "values", "text", "en"])
_NAMES_BY_FIELD = {field: names.split() for field, names in COLUMNS.items()}


@lru_cache(4096)
def tokenise(name: str) -> tuple[str, ...]:
    """Splits a name at punctuation, capitals and numbers, into lower-case words without accents."""
    decomposed = unicodedata.normalize("NFKD", name)
    unaccented = "".join(char for char in decomposed if not unicodedata.combining(char))
    recomposed = unicodedata.normalize("NFC", unaccented)
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=\d)(?=[A-Za-z])", " ", recomposed)
    return tuple(re.findall(r"[^\W_]+", spaced.lower()))


def normalised_name(name: str) -> str:
    """Returns *name* in the form of :data:`COLUMNS`."""
    return "".join(tokenise(name))


def leaf(column: str) -> str:
    """Returns the last meaningful part of a nested column's dotted name."""
    parts = [part for part in column.split(".") if normalised_name(part) and part not in _WRAPPERS]
    return parts[-1] if parts else column


@lru_cache(4096)
def rank(field: str, column: str) -> float | None:
    """Returns how well the name *column* suits *field*, the lower the better; None: not at all."""
    names = _NAMES_BY_FIELD[field]
    leaf_name = re.sub(r" ?[(\[].*", "", leaf(column[:200]))  # without a unit
    if normalised_name(column) in names:
        return names.index(normalised_name(column))

    # Of a nested object's fields, prefer the outer ones: "name" to "region.name".
    depth = column.count(".")
    if normalised_name(leaf_name) in names:
        return names.index(normalised_name(leaf_name)) + depth / 10
    for index, keyword in enumerate(_KEYWORDS.get(field, "").split()):
        if keyword in tokenise(leaf_name):
            return len(names) + index + depth / 10
    return None


@lru_cache(4096)
def is_known(column: str) -> bool:
    """Returns whether *column* is exactly one of the names in :data:`COLUMNS`."""
    return any(normalised_name(column) in names for names in _NAMES_BY_FIELD.values())
