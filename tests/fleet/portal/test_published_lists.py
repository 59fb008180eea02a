"""The same two cameras in the shapes in which authorities publish lists. The data is invented."""

from __future__ import annotations

import io
import json
import tracemalloc
import zipfile
from collections.abc import Callable
from typing import Any

import openpyxl
import pytest

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.reader import CameraList, read_camera_list

HOST = "http://cameras.invalid"
TWO = [("Bridge", 41.5, -93.5), ("Depot", 42.25, -92.75)]
MERCATOR = {"Bridge": (-10408372.39, 5086373.65), "Depot": (-10324882.77, 5198501.79)}


def each(form: str) -> str:
    """Fills in a row for each camera."""
    return "".join(form.format(n=n, y=y, x=x, u=f"{HOST}/{n}") + "\n" for n, y, x in TWO)


def items(make: Callable[[str, float, float, str], Any]) -> list[Any]:
    return [make(n, y, x, f"{HOST}/{n}") for n, y, x in TWO]


def zipped(files: dict[str, str]) -> bytes:
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return data.getvalue()


def read(content: Any, **options: Any) -> CameraList:
    if not isinstance(content, (str, bytes)):
        content = json.dumps(content)
    return read_camera_list(content.encode() if isinstance(content, str) else content, **options)


def places(found: CameraList) -> list[tuple[Any, ...]]:
    return [(c.name, c.lat and round(c.lat, 4), c.lon and round(c.lon, 4)) for c in found.cameras]


def kml(inner: str) -> str:
    marks = each(
        f"<Placemark><name>{{n}}</name>{inner}<Point><coordinates> {{x}},{{y}},0</coordinates>"
        "</Point></Placemark>"
    )
    return f'<kml xmlns="http://www.opengis.net/kml/2.2"><Folder>{marks}</Folder></kml>'


# fmt: off
SHAPES = {
    "unknown names": "Paikka|Kuva|Sijainti\n" + each("{n}|{u}.jpg|{y}, {x}"),
    "no header": each("{n},{u}.jpg,POINT({x} {y})"),
    "title and source": f"Cameras\nSource,{HOST}\n\nname,url,lat,lon\n"
    + each("{n},{u}.jpg,{y},{x}"),
    "page links": "url,links_imageThumbnail,links_imageDisplay,camName,latitude,longitude\n"
    + each("{u}.html,{u}-small.jpg,{u}.jpg,{n},{y},{x}"),
    "state plane and degrees": "label,XPOS,X,Y,Image,Location\n"
    + each('{n},1,1270000.5,225000.5,Link ({u}.jpg),"1 Main St\n({y}, {x})"'),
    "sexagesimal": f"name;url;lat;lon\nBridge;{HOST}/Bridge.jpg;41°30'N;93°30'0\"W\n"
    f"Depot;{HOST}/Depot.jpg;N 42 15.0;-92° 45'\n",
    "decimal commas": "nom;image;Geo Point\n" + each("{n};{u}.jpg;{y}, {x}").replace(".5", ",5"),
    "accounting format": "name,url,lat,lon\n"
    + each("{n},{u}.jpg,{y},({x})").replace("(-", "("),
    "NaN": items(lambda n, y, x, u: {
        "name": n, "url": f"{u}.jpg", "lat": y, "lon": x, "fps": float("nan")}),
    "longitude first": "name,url,coordinates\n" + each('{n},{u}.jpg,"{x}, {y}"'),
    "swapped columns": "name,url,lat,lon\n" + each("{n},{u}.jpg,{x},{y}"),
    "HTML cell": "name,html,DisplayLatitude,DisplayLongitude\n"
    + each("{n},<img src='{u}.jpg'>,{y},{x}"),
    "nested objects": {"data": items(lambda n, y, x, u: {"cctv": {
        "index": "1", "location": {"locationName": n, "latitude": str(y), "longitude": str(x)},
        "imageData": {"imageDescription": "", "streamingVideoURL": "", "static": {
            "referenceImage1UpdateAgoURL": f"{u}-1.jpg", "currentImageURL": f"{u}.jpg"}}}})},
    "location maps": items(lambda n, y, x, u: {
        "camName": n, "map": {"image": f"{u}-map.jpg"}, "links": {"imageDisplay": f"{u}.jpg"},
        "gisx": x, "gisy": y}),
    "header in two rows": "Name,Position,,Link\n,Latitude,Longitude,\n"
    + each("{n},{y},{x},{u}.jpg"),
    "key and value": items(lambda n, y, x, u: {
        "url": f"/Place/{n}", "commonName": n, "lat": y, "lon": x, "additionalProperties": [
            {"key": "available", "value": "true"}, {"key": "imageUrl", "value": f"{u}.jpg"}]}),
    "links as objects": items(lambda n, y, x, u: {
        "cameralabel": n, "web_url": {"url": u}, "imageurl": {"url": f"{u}.jpg"},
        "x_coord": "1270000.5", "y_coord": "225000.5",
        "location": {"latitude": y, "longitude": x}}),
    "regions as a list": {"links": [{"href": HOST}], "regions": items(lambda n, y, x, u: {
        "name": "North",
        "cameras": [{"id": 1, "name": n, "lat": y, "lon": x, "url": f"{u}.jpg"}]})},
    "objects by id": dict(items(lambda n, y, x, u: (n, {
        "title": n, "coord": [y, x], "src": f"{u}.jpg"}))),
    "objects by name": dict(items(lambda n, y, x, u: (n, {"wgs84lat": y, "wgs84lon": x,
        "src": f"{u}.jpg"}))),
    "ArcGIS": {"spatialReference": {"wkid": 102100}, "fields": [{"name": k} for k in "abc"],
        "features": items(lambda n, y, x, u: {"attributes": {"NAME": n, "LINK": f"{u}.jpg"},
            "geometry": dict(zip("xy", MERCATOR[n], strict=True))})},
    "rows as arrays": {
        "meta": {"view": {"columns": [{"name": k} for k in ("Name", "Image", "At")]}},
        "data": items(lambda n, y, x, u: [
            n, [f"{u}.jpg", None], ["{}", str(y), str(x), None, False]])},
    "JSON Lines": each('{{"name": "{n}", "url": "{u}.jpg", "lat": {y}, "lon": {x}}}'),
    "XML": "<response>" + each(
        "<camera><imageUrl>/{n}.jpg</imageUrl><journey><name>SH1</name>"
        "<startLatitude>1.5</startLatitude>"
        "</journey><latitude>{y}</latitude><longitude>{x}</longitude><name>{n}</name>"
        "<thumbUrl>/thumb/{n}.jpg</thumbUrl><viewUrl>/view/{n}</viewUrl></camera>") + "</response>",
    "DATEX II": '<m xmlns="http://datex2.eu/schema/3"><table>' + each(
        '<record id="{n}1"><siteDescription><values><value lang="en">{n}</value></values>'
        "</siteDescription><location><point><latitude>{y}</latitude>"
        "<longitude>{x}</longitude></point>"
        "</location><stillImageUrl><urlLinkAddress>{u}.jpg</urlLinkAddress></stillImageUrl></record>")
    + "</table></m>",
    "KML description": kml("<description><![CDATA[<img src='{u}-logo.png'><a href='{u}'>"
        "<img width=9 src=\"{u}.jpg\"></a>]]></description>"),
    "KMZ data": zipped({"doc.kml": kml(
        '<ExtendedData><Data name="pic"><value>{u}.jpg</value></Data></ExtendedData>')}),
}
# fmt: on


@pytest.mark.parametrize("shape", SHAPES)
def test_shape(shape: str) -> None:
    found = read(SHAPES[shape], base=HOST)
    assert (places(found), found.mistakes) == (TWO, [])
    assert [(c.uri, c.snapshot) for c in found.cameras] == items(lambda *c: (f"{c[3]}.jpg", ""))


@pytest.mark.parametrize(
    ("content", "note"),
    [
        (f"a,b\n{HOST}/1.jpg,{HOST}/2.jpg", "from the column 'a', but 'b' could"),
        (f"name,stream_url\na,{HOST}/1/embed", "web pages"),
        (f"video,image\n{HOST}/1.mp4,{HOST}/1.jpg", "video files"),
        ({"numberMatched": 9, "features": [{"url": HOST}]}, "only a part"),
    ],
)
def test_doubts_are_noted(content: Any, note: str) -> None:
    assert note in " ".join(read(content).notes)


def test_a_web_page_among_cameras_is_reported() -> None:
    rows = [f"{HOST}/a.m3u8,", f"{HOST}/b.m3u8,", f"{HOST}/c.html,{HOST}/c.jpg", f"{HOST}/d/embed,"]
    found = read("\n".join(["video,image", *rows, f"{HOST}/e.m3u8,"]))
    assert found.cameras[2].uri == f"{HOST}/c.jpg"
    assert [text[:5] for text in found.warnings if "web page" in text] == ["row 4", "row 5"]


@pytest.mark.parametrize("position", ['coordinates\n{},"4.5, 52.5"', "lat,lon\n{},4.5,52.5"])
def test_coordinates_can_be_swapped(position: str) -> None:
    assert places(read("url," + position.format(HOST), swap=True))[0][1:] == (52.5, 4.5)


def test_technical_fields_are_not_names_places_or_tags() -> None:
    row = {"$type": "Api.Place", "_id": 1, "url": HOST, "region": 3, "region_name": "North"}
    (camera,) = read([{**row, "MAINROAD": "Mill St", "CROSSROAD": "Elm St"}]).cameras
    assert (camera.name, camera.place, camera.tags) == ("Mill St / Elm St", "North", "")


def test_a_merged_cell_counts_in_each_of_its_rows() -> None:
    book = openpyxl.Workbook()
    for row in (["url", "tags"], [f"{HOST}/1", "north"], [f"{HOST}/2"], [f"{HOST}/3"]):
        book.active.append(row)
    book.active.merge_cells("B2:B3")
    data = io.BytesIO()
    book.save(data)
    assert [camera.tags for camera in read(data.getvalue()).cameras] == ["north", "north", ""]


def test_each_view_is_a_camera_at_its_site() -> None:
    views = [{"Id": i, "Url": f"{HOST}/{i}", "Description": side} for i, side in enumerate("EW")]
    site = {"Id": 7, "Location": "Bridge", "Latitude": 1, "Longitude": 2}
    found = read([{**site, "Views": views}, {**site, "Id": 8, "Views": []}])
    assert places(found) == [("Bridge (E)", 1, 2), ("Bridge (W)", 1, 2)]
    assert [camera.key for camera in found.cameras] == ["0", "1"]
    assert found.mistakes[0].startswith("row 2: it has no address")


def test_every_group_is_read_and_becomes_a_place() -> None:
    camera = {"lat": 1, "lon": 2}
    found = read(
        {
            "North": [{**camera, "url": f"{HOST}/1"}, {**camera, "url": f"{HOST}/2"}],
            "South": {"cameras": [{**camera, "url": f"{HOST}/3"}]},
            "West": [camera],
        }
    )
    assert [camera.place for camera in found.cameras] == ["North", "North", "South"]
    assert len(found.mistakes) == 1


def test_a_row_needs_a_video_or_an_image() -> None:
    rows = [f"{HOST}/a.jpg,{HOST}/a.m3u8", f"{HOST}/b.jpg,N/A", f",{HOST}/c.m3u8"]
    found = read("\n".join(["first,second", *rows, f"{HOST}/d.jpg,rtmp://cameras.invalid/d"]))
    addresses = [(c.uri[len(HOST) :], c.snapshot[len(HOST) :]) for c in found.cameras]
    assert addresses == [("/a.m3u8", "/a.jpg"), ("/b.jpg", ""), ("/c.m3u8", ""), ("/d.jpg", "")]
    assert found.warnings[0].startswith("row 5: its address is 'rtmp")


@pytest.mark.parametrize(
    "width", ["1,280", "1.280", "1\u202f280", "1,280.00", "1280.0", "1280x720"]
)
def test_width(width: str) -> None:
    assert read(f"url;width\n{HOST};{width}").cameras[0].width == 1280


@pytest.mark.parametrize("position", ["X;Y\n{};2683000,5;1248000", "geom\n{};POINT (5e5 4649776)"])
def test_projected_coordinates_are_reported(position: str) -> None:
    found = read("url;" + position.format(HOST))
    assert places(found) == [("cameras.invalid", None, None)]
    assert found.unplaced == ["row 2: cameras.invalid has projected coordinates"]


@pytest.mark.parametrize(
    ("encoding", "name"),
    [("cp1250", "Plzeň náměstí"), ("cp1251", "Невский проспект"), ("cp932", "新宿駅の東口")],
)
def test_a_legacy_encoding_is_guessed_and_can_be_changed(encoding: str, name: str) -> None:
    others = "".join(f"Camera {number};{HOST}?{number}\r\n" for number in range(300))
    data = f"name;url\r\n{name};{HOST}\r\n{others}".encode(encoding)
    found = read(data)
    assert (found.cameras[0].name, found.encoding, found.encoding_guessed) == (name, encoding, True)
    assert read(data, encoding="cp850").cameras[0].name != name


def test_workbook_with_links_and_several_sheets() -> None:
    book = openpyxl.Workbook()
    book.active.append(["Read me"])
    for name, lat, lon in TWO:
        sheet = book.create_sheet(name)
        for row in (["Cameras"], [], ["Name", "Lat", "Lon"], [name, lat, lon], ["Total"]):
            sheet.append(row)
        sheet["A4"].hyperlink = f"{HOST}/{name}.jpg"
    other = book.create_sheet("Other")
    for row in (["camera", "id"], [f'=HYPERLINK("{HOST}/x.jpg","Show")', 7]):
        other.append(row)
    data = io.BytesIO()
    book.save(data)
    found = read(data.getvalue())
    assert places(found) == TWO
    assert found.mistakes[1].startswith("row 5 of Depot: it has no address")
    assert "'Other' has other columns" in found.notes[0]
    (camera,) = read(data.getvalue(), sheet="Other").cameras
    assert (camera.uri, camera.key) == (f"{HOST}/x.jpg", "7")


@pytest.mark.parametrize("field", ["name", "place", "tags", "lat", "width"])
@pytest.mark.parametrize("address", ["http://a:hunter2@h.invalid/", "rtsp://h.invalid/pw_hunter2"])
def test_no_assignment_shows_a_password(field: str, address: str) -> None:
    text = f"url,other,password,lat,lon\n{HOST},{address},hunter2,1,2"
    assert "hunter2" not in repr(read(text, columns={"uri": "url", field: "other"}))


OVERSIZE = {
    "CSV": lambda n: b"name,url\n" + b"a,http://h/\n" * n,
    "JSON": lambda n: b"[" + b'{"url":"http://h/"},' * n + b"{}]",
    "KML": lambda n: b"<kml>" + b"<Placemark>http://h/</Placemark>" * n + b"</kml>",
    "xlsx": lambda n: zipped({"xl/workbook.xml": "", "xl/worksheets/1.xml": "<row></row>" * n}),
}


@pytest.mark.parametrize("kind", OVERSIZE)
def test_an_oversize_list_is_refused_before_it_is_parsed(kind: str) -> None:
    data = OVERSIZE[kind](1_000_100)
    with pytest.raises(PortalError):
        read(OVERSIZE["xlsx"](1))  # loads openpyxl
    tracemalloc.start()
    try:
        with pytest.raises(PortalError, match="over 1000000 rows"):
            read(data)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("name", "xml"),
    [
        ("xl/worksheets/1.xml", "<row>{}</row>"),
        ("xl/data.bin", "<worksheet><sheetData><row>{}</row></sheetData></worksheet>"),
        ("xl/sharedStrings.xml", "<sst><si>{}</si></sst>"),
    ],
)
def test_a_huge_row_is_refused_before_it_is_parsed(name: str, xml: str) -> None:
    with pytest.raises(PortalError, match="a row of the workbook is larger"):
        read(zipped({"xl/workbook.xml": "", name: xml.format("<c/>" * 2_000_000)}))


@pytest.mark.slow
def test_many_wide_rows_in_a_small_workbook_are_refused_before_they_are_parsed() -> None:
    sheet = f"<row>{'<c/>' * 16_000}</row>" * 1000
    with pytest.raises(PortalError, match="cells and formats in a file of this size"):
        read(zipped({"xl/workbook.xml": "", "xl/worksheets/1.xml": sheet}))


def test_an_archive_is_refused_by_its_unpacked_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.support.tables.limits.MAX_BYTES", 1000)
    with pytest.raises(PortalError, match="when unpacked"):
        read(zipped({"doc.kml": " " * 1001}))


@pytest.mark.parametrize(("encoding", "name"), [("Shift_JIS", "入口"), ("KOI8-R", "Вход")])
def test_xml_may_declare_any_encoding(encoding: str, name: str) -> None:
    camera = f"<camera><name>{name}</name><url>{HOST}</url></camera>"
    text = f'<?xml version="1.0" encoding="{encoding}"?><cameras>{camera}</cameras>'
    assert read(text.encode(encoding)).cameras[0].name == name
