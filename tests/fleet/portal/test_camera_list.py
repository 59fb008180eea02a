"""Lists of cameras as people have them, right and wrong."""

import json
from typing import Any

import pytest

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.reader import read_camera_list


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
def test_a_table_is_understood_by_its_column_names(encoding: str) -> None:
    text = (
        "sep=;\n\nTitle;Latitude;Longitude;Stream URL;City\n"
        "Brücke;40,5;-86,9;rtsp://cameras.example/1;Lafayette\n"
    )
    (camera,) = read_camera_list(text.encode(encoding)).cameras
    assert (camera.name, camera.lat, camera.lon, camera.place) == (
        "Brücke",
        40.5,
        -86.9,
        "Lafayette",
    )
    assert camera.uri == "rtsp://cameras.example/1"


def test_cam2s_own_columns_make_an_address() -> None:
    text = "cameraID,ip,port,image_path,latitude,longitude\n7,198.51.100.9,8080,/jpg/1.jpg,1,2\n"
    (camera,) = read_camera_list(text.encode()).cameras
    assert camera.uri == "http://198.51.100.9:8080/jpg/1.jpg"
    assert camera.key == "7"


def test_the_column_of_the_addresses_may_be_named() -> None:
    table = b"Kamera;Bild;Alt\nTor;http://cameras.example/1;http://cameras.example/2\n"
    assert read_camera_list(table).columns == {"uri": "Bild", "name": "Kamera"}
    (camera,) = read_camera_list(table, columns={"uri": "Alt", "name": None}).cameras
    assert (camera.uri, camera.name) == ("http://cameras.example/2", "cameras.example")
    unclear = read_camera_list(b"Kamera;Bild\nTor;1\n")
    assert (unclear.columns, unclear.cameras) == ({"uri": ""}, [])
    assert "columns: Kamera, Bild" in unclear.mistakes[0]


@pytest.mark.parametrize("coordinates", [[13.4, 52.5], [[13.4, 52.5], [13.5, 52.6]]])
def test_geojson_points_are_places(coordinates: list[Any]) -> None:
    feature = {
        "type": "Feature",
        "geometry": {"type": "Point or LineString", "coordinates": coordinates},
        "properties": {"name": "Tor", "imageUrl": "https://cameras.example/tor.jpg"},
    }
    document = {"type": "FeatureCollection", "features": [feature]}
    (camera,) = read_camera_list(json.dumps(document).encode()).cameras
    assert (camera.lon, camera.lat, camera.name) == (13.4, 52.5, "Tor")
    assert camera.tags == ""


def test_later_cameras_may_have_fields_that_the_first_lacks() -> None:
    found = read_camera_list(
        b'[{"url": "http://h.example/1"}, {"url": "http://h.example/2", "lat": 3, "lon": 4}]'
    )
    assert [camera.lat for camera in found.cameras] == [None, 3.0]


def test_cameras_of_ones_own_cluster_come_from_a_nodes_configuration() -> None:
    text = """
[node]
name = "hall"
[cameras.door]
uri = "rtsp://user:secret@192.168.1.9/stream"
place = "Hall"
[cameras.firmware]
uri = "ring:cam0"
"""
    found = read_camera_list(text.encode(), local=True)
    assert [(c.name, c.place) for c in found.cameras] == [("door", "Hall"), ("firmware", "")]
    assert not read_camera_list(text.encode()).cameras, "an author may not reach private networks"
    with pytest.raises(PortalError, match="configuration cannot be read"):
        read_camera_list(b"[cameras.door]\nuri = ")


def test_every_error_is_reported_and_the_other_rows_are_kept() -> None:
    rows = [
        "name,url,lat,lon",
        "good,http://cameras.example/a.jpg,1,2",
        "north,http://cameras.example/b.jpg,91,2",
        "half,http://cameras.example/c.jpg,1,",
        "none,,1,2",
        "mine,file:///etc/passwd,1,2",
        "again,http://cameras.example/a.jpg,1,2",
        "words,http://cameras.example/d.jpg,north,2",
        "secret,ftp://me:hunter2@cameras.example/,1,2",
        "inside,rtsp://me:hunter2@192.168.1.9/1,1,2",
        "comma,http://cameras.example/e.jpg,52,5,13,4",
        '"open,http://cameras.example/f.jpg,1,2',
    ]
    found = read_camera_list("\n".join(rows).encode())
    placed = [(camera.name, camera.lat) for camera in found.cameras]
    assert placed == [("good", 1), ("north", None), ("half", None), ("words", None)]
    assert "north has no position: lat is '91'" in found.unplaced[0]
    told = "\n".join(found.mistakes + found.unplaced)
    assert [f"row {row}:" in told for row in range(2, 13)] == [False, *[True] * 10]
    assert "hunter2" not in told
    assert "for admins" in told


def test_an_admin_may_name_local_sources() -> None:
    text = b"name,url\nhall,v4l2:/dev/video0\nscene,synthetic:\n"
    assert len(read_camera_list(text, local=True).cameras) == 2


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"", "no list"),
        (b"hello", "no list"),
        (b"name,url\n", "empty"),
        (b"[1, 2", "cannot be read"),
        (b'{"a": 1}', "no list of cameras"),
        (b"url," * 1000, "1001 columns"),
        (b"\x89PNG\r\n\x1a\n\x00\x00\x00\rIHDR", "not a text file"),
        (b"PK\x03\x04\x14\0a spreadsheet", "spreadsheet as CSV"),
        (b"<!DOCTYPE html><html></html>", "web page"),
        (b'<!DOCTYPE kml [<!ENTITY a "b">]><kml>&a;</kml>', "declares entities"),
        (b'name,url\na,b\nc,"' + b"d\n" * 99999, "line 3: .* quotation mark"),
    ],
)
def test_an_invalid_list_is_refused_with_the_expected_form(data: bytes, words: str) -> None:
    with pytest.raises(PortalError, match=words):
        read_camera_list(data)
