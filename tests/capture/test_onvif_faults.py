"""ONVIF devices whose firmware departs from the standard still list their streams."""

import pytest

from edgesdk.capture.onvif import ask_onvif_service, service_urls
from tests.capture.onvif_camera import MEDIA, Profile, onvif_camera

URI = "rtsp://camera/main"


def ask(password="secret", profiles=URI, **options):
    with onvif_camera("admin", "secret", profiles, **options) as port:
        return ask_onvif_service(service_urls("127.0.0.1", [port]), "admin", password, timeout=60)


@pytest.mark.parametrize("text", [b"A71\xf8\xc3", b"A\x00\x01", b"R&D", b"&#1;", b"&nbsp;", b"<"])
def test_any_bytes_may_be_in_the_device_information(text):
    camera = ask(rewrite=lambda _, response: response.replace(b"DS-2CD", text))
    assert [stream.uri for stream in camera.streams] == [URI]
    assert camera.make == ("" if text == b"<" else "Hikvision")


def test_a_token_in_another_encoding_and_an_unescaped_url_are_kept():
    token = "主码流".encode("gbk").decode(errors="surrogateescape")
    camera = ask(profiles=[Profile(token, f"{URI}?channel=1&subtype=0")])
    assert [stream.uri for stream in camera.streams] == [f"{URI}?channel=1&subtype=0"]


@pytest.mark.parametrize(
    "operation",
    ["GetDeviceInformation", "GetServices", "GetCapabilities", "GetVideoSourceConfigurations"],
)
@pytest.mark.parametrize("length", [0, 200])
def test_an_optional_request_may_fail(operation, length):
    def cut(asked, response):
        return response[:length] if asked == operation else response

    services = [MEDIA] if operation == "GetServices" else []
    assert [stream.uri for stream in ask(rewrite=cut, services=services).streams] == [URI]


@pytest.mark.parametrize("operation", ["GetDeviceInformation", "GetServices"])
def test_an_optional_request_may_be_forbidden(operation):
    def forbid(asked, response):
        return b"<Envelope>NotAuthorized</Envelope>" if asked == operation else response

    assert [stream.uri for stream in ask(rewrite=forbid).streams] == [URI]


def test_a_clock_that_cannot_be_read_is_taken_to_be_right():
    def cut(asked, response):
        return response[:200] if asked == "GetSystemDateAndTime" else response

    assert ask(rewrite=cut, zone_hours=0).streams


@pytest.mark.parametrize("zone_hours", [0, 10, -3.5, 5.75])
@pytest.mark.parametrize("password", ["secret", "wrong"])
def test_local_time_told_as_utc_costs_one_more_failed_login(zone_hours, password):
    rejected = []
    camera = ask(password, zone_hours=zone_hours, rejected=rejected)
    assert (bool(camera.streams), camera.is_refused) == (password == "secret", password == "wrong")
    assert len(rejected) == bool(zone_hours) + (password == "wrong")
