"""Cameras of the portal's own network, found by ONVIF; the devices are stand-ins."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread

import pytest

from edgesdk.capture import onvif_discovery
from edgesdk.capture.onvif import ask_onvif, ask_onvif_service
from edgesdk.errors import PortalError
from edgesdk.fleet.portal.cameras import onvif
from edgesdk.fleet.portal.lists.reader import read_camera_list
from tests.capture.onvif_camera import MEDIA, MEDIA2, Profile, onvif_camera
from tests.cluster.namespaces import needs_namespaces

MATCH = """<e:Envelope xmlns:e="http://www.w3.org/2003/05/soap-envelope"
 xmlns:d="http://schemas.xmlsoap.org/ws/2005/04/discovery"><e:Body><d:ProbeMatches><d:ProbeMatch>
 <d:XAddrs>http://127.0.0.2:{port}/onvif/device_service</d:XAddrs>
 </d:ProbeMatch></d:ProbeMatches></e:Body></e:Envelope>"""


@contextmanager
def device(*answers: bytes) -> Iterator[tuple[str, int]]:
    """Answers one probe, as the members of the group would."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.bind(("127.0.0.1", 0))

        def answer() -> None:
            probe, sender = channel.recvfrom(65535)
            assert b"NetworkVideoTransmitter" in probe
            for text in answers:
                channel.sendto(text, sender)

        thread = Thread(target=answer)
        thread.start()
        yield channel.getsockname()
        thread.join()


@pytest.mark.slow
def test_a_camera_that_answers_is_listed_with_its_login(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        onvif_camera("me", "p@ss", "rtsp://192.0.2.1/main") as port,
        device(
            b"<broken",
            b"<?xml version='1.0' encoding='nonsense'?><a/>",
            MATCH.format(port=99999).encode(),
            MATCH.format(port=port).encode(),
        ) as group,
    ):
        monkeypatch.setattr(onvif_discovery, "_GROUP", group)
        (camera,) = read_camera_list(onvif.onvif_list("me", "p@ss", seconds=0.5)).cameras
    assert camera.uri == "rtsp://me:p%40ss@192.0.2.1/main"
    assert (camera.width, camera.name) == (1920, "Hikvision DS-2CD 127.0.0.1")


@pytest.mark.slow
def test_a_wrong_login_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        onvif_camera("me", "p@ss", "rtsp://192.0.2.1/main") as port,
        device(MATCH.format(port=port).encode()) as group,
    ):
        monkeypatch.setattr(onvif_discovery, "_GROUP", group)
        with pytest.raises(PortalError, match=r"can be used.*password"):
            onvif.onvif_list("me", "wrong", seconds=0.5)


@pytest.mark.slow
def test_a_device_without_an_address_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        onvif_camera("me", "p@ss", "rtsp://[::1/x") as port,
        device(MATCH.format(port=port).encode()) as group,
    ):
        monkeypatch.setattr(onvif_discovery, "_GROUP", group)
        with pytest.raises(PortalError, match=r"can be used.*invalid"):
            onvif.onvif_list("me", "p@ss", seconds=0.5)


def test_a_silent_network_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with device() as group:
        monkeypatch.setattr(onvif_discovery, "_GROUP", group)
        with pytest.raises(PortalError, match="no ONVIF camera"):
            onvif.onvif_list("", "", seconds=0.1)


RECORDER = [
    Profile("spare", codec=""),
    Profile("sub", "rtsp://0.0.0.0:8554/1/sub", width=640),
    Profile("main", "rtsp://0.0.0.0:8554/1/main", "H265", 3840),
    Profile("second", "rtsp://0.0.0.0:8554/2/main", source="lens2"),
]


@pytest.mark.parametrize("media_apart", [False, True])
@pytest.mark.parametrize("services", [[], [MEDIA], [MEDIA2], [MEDIA, MEDIA2]])
def test_every_usable_profile_is_found(services, media_apart):
    with onvif_camera("me", "pw", RECORDER, services=services, media_apart=media_apart) as port:
        camera = ask_onvif("rtsp://me:pw@127.0.0.1/", ports=(port,), timeout=60)
    main = ("H265", 3840) if MEDIA2 in services else ("", 0)
    found = [(stream.codec, stream.width, stream.channel) for stream in camera.streams]
    assert found == [("H264", 640, ""), (*main, ""), ("H264", 1920, "lens2")]


def test_each_channel_becomes_a_camera_with_its_largest_stream(monkeypatch):
    with onvif_camera("me", "pw", RECORDER, services=[MEDIA2]) as port:
        service = f"http://127.0.0.1:{port}/onvif/device_service"
        monkeypatch.setattr(onvif, "_discover", lambda seconds: [[service]])
        rows = json.loads(onvif.onvif_list("me", "pw"))
    assert [(row["key"], row["name"][-9:], row["url"]) for row in rows] == [
        (f"127.0.0.1:{port}", "channel 1", "rtsp://me:pw@127.0.0.1:8554/1/main"),
        (f"127.0.0.1:{port}/lens2", "channel 2", "rtsp://me:pw@127.0.0.1:8554/2/main"),
    ]


@pytest.mark.slow
def test_the_preview_numbers_inputs_and_names_devices_that_failed(portal, monkeypatch):
    used = [Profile(f"p{n}", f"rtsp://127.0.0.1:1/{n}", source=f"in{n}") for n in (3, 16)]
    inputs = [f"in{n}" for n in range(1, 17)]
    with (
        onvif_camera("me", "other", "rtsp://127.0.0.1:1/x") as locked,
        onvif_camera("me", "pw", used, services=[MEDIA2], inputs=inputs, digest=True) as recorder,
    ):
        services = [
            [f"http://127.0.0.1:{port}/onvif/device_service"] for port in (locked, recorder)
        ]
        monkeypatch.setattr(onvif, "_discover", lambda seconds: services)
        login = {"user": "me", "password": "pw"}
        found = portal.client("admin").post("/api/imports?source=a&onvif=1", json=login).json()
    assert [row["name"].split()[-1] for row in found["preview"]] == ["3", "16"]
    assert found["mistakes"] == ["row 1: 127.0.0.1: wrong user name or password"]


def test_a_device_with_only_https_is_read(tmp_path):
    files = tmp_path / "certificate", tmp_path / "key"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=camera -out {} -keyout {}"
    subprocess.run(command.format(*files).split(), check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*files)
    with onvif_camera("me", "pw", "rtsp://127.0.0.1/main", tls=tls) as port:
        camera = ask_onvif_service([f"https://127.0.0.1:{port}/onvif"], "me", "pw", timeout=60)
    assert camera.streams[0].uri == "rtsp://127.0.0.1/main"


def test_all_advertised_ports_are_tried_on_the_sender_only():
    addresses = "https://10.0.0.5/d http://[fe80::1]:81/d ftp://x/ http://10.0.0.5:8000/onvif/d"
    answer = f'<XAddrs xmlns="discovery">{addresses}</XAddrs>'.encode()
    assert onvif_discovery._services(answer, "10.0.0.5") == [
        "http://10.0.0.5:8000/onvif/d",
        "http://10.0.0.5:81/d",
        "https://10.0.0.5:443/d",
    ]


# In a network namespace of its own: one device behind each of two interfaces, neither of which has
# the default route, and a third device that is in both networks.
TWO_NETWORKS = """
import socket, subprocess, threading
from edgesdk.fleet.portal.cameras.onvif import find_cameras

def device(own, addresses):
    channel = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    channel.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    channel.setsockopt(socket.IPPROTO_IP, 49, 0)  # IP_MULTICAST_ALL: only the joined interface
    channel.bind(("", 3702))
    member = socket.inet_aton("239.255.255.250") + socket.inet_aton(own)
    channel.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
    out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    out.bind((own, 0))
    urls = " ".join(f"http://{address}/onvif/device_service" for address in addresses)
    match = f"<a xmlns='d'><Address>urn:uuid:same</Address><XAddrs>{urls}</XAddrs></a>".encode()

    def serve():
        while True:
            out.sendto(match, channel.recvfrom(65535)[1])

    threading.Thread(target=serve, daemon=True).start()

subprocess.run("ip link set lo up".split(), check=True)
for n in (1, 2):
    for line in (f"link add a{n} type veth peer name b{n}", f"link set a{n} up",
                 f"link set b{n} up", *(f"addr add 10.{n}.0.{k}/24 dev a{n}" for k in (1, 2))):
        subprocess.run(["ip", *line.split()], check=True)
    device(f"10.{n}.0.1", [f"10.{n}.0.1"])
    device(f"10.{n}.0.2", ["10.1.0.2", "10.2.0.2"])
print(*find_cameras(1.5))
"""


@pytest.mark.slow
@needs_namespaces
def test_devices_behind_every_interface_are_found_once():
    command = ["unshare", "--net", sys.executable, "-c", TWO_NETWORKS]
    found = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    assert found == [f"http://{host}:80/" for host in ("10.1.0.1", "10.1.0.2", "10.2.0.1")]
