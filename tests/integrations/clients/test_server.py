"""A real node serves a client that follows the protocol page."""

import io
import socket
import ssl
import struct
from collections import Counter

import httpx
import numpy as np
import pytest
from rich.console import Console

from edgesdk.cli.member_table import members_table
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.integrations.detection import DetectionService
from tests.integrations.clients.reference_client import (
    FEATURES,
    JPEG,
    NODES,
    NV12,
    PING,
    PONG,
    REQUEST,
    REQUEST_WITH_OPTIONS,
    REVOCATIONS,
    WELCOME,
    jpeg_of,
    nv12_of,
    one_bright_cell,
)
from tests.integrations.clients.site import Site
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

IMAGE = one_bright_cell(1, 2)
BOX = [320, 120, 480, 240]
JPEG_IMAGE = jpeg_of(IMAGE)


@pytest.fixture(scope="module")
def site(tmp_path_factory, cards):
    site = Site(tmp_path_factory.mktemp("site"))
    with site.closing:
        site.start("hall", [cards.cells, cards.colours], "client_rate = 10000")
        site.start("attic", more="client_rate = 3")
        with site.client("warm-up") as client:
            served(client, "cells", JPEG_IMAGE)
        yield site


@pytest.fixture
def client(site):
    with site.client("door") as client:
        yield client


def served(client, model, image, **options):
    """Asks until the model is no longer loading, as the protocol page tells a client to."""

    def final_answer():
        answer = client.ask(model, image, **options)
        return None if answer.status in ("loading", "busy", "limited") else answer

    return wait_for(final_answer, "an answer", every=0.05)


@pytest.mark.parametrize("model", ["cells", "detect, has class bright", "detect"])
def test_boxes_are_in_the_pixels_of_the_image(client, model):
    [(label, score, box)] = served(client, model, JPEG_IMAGE).results
    assert (label, score > 0.9) == ("bright", True)
    assert box == pytest.approx(BOX, abs=1)


def test_nv12_gives_the_same_box(client):
    [(_, _, box)] = served(client, "cells", nv12_of(IMAGE), form=NV12, size=(640, 480)).results
    assert box == pytest.approx(BOX, abs=1)


def test_a_classifier_answers_with_the_whole_image(client):
    red = jpeg_of(np.full((40, 60, 3), (0, 0, 255), np.uint8))
    [(label, _, box)] = served(client, "colours", red).results
    assert (label, box) == ("red", [0, 0, 60, 40])


def test_the_limit_keeps_the_best_results_and_reports_the_total(client):
    image = one_bright_cell(0, 0) // 4 * 3 | one_bright_cell(1, 2)
    answer = served(client, "cells", jpeg_of(image), limit=1)
    assert answer.total == 2
    assert [box for _, _, box in answer.results] == [pytest.approx(BOX, abs=1)]


HUGE = JPEG_IMAGE.replace(struct.pack("!BHH", 8, 480, 640), struct.pack("!BHH", 8, 60000, 60000))
THUMBNAIL = jpeg_of(IMAGE[:8, :8])
WITH_THUMBNAIL = b"\xff\xd8\xff\xe2" + struct.pack("!H", 2 + len(THUMBNAIL)) + THUMBNAIL


@pytest.mark.parametrize(
    ("image", "options", "reason"),
    [
        (b"", {}, "not a JPEG"),
        (b"GIF89a", {}, "not a JPEG"),
        (JPEG_IMAGE[:-400], {}, "truncated"),
        (WITH_THUMBNAIL + JPEG_IMAGE[2:-400], {}, "truncated"),
        (HUGE, {}, "60000x60000"),
        (JPEG_IMAGE[:-2] + b"\xff\xda" * 200 + b"\xff\xd9", {}, "scans"),
        (bytes(100), {"form": NV12, "size": (640, 480)}, "not an NV12 image"),
        (b"", {"form": NV12}, "not an NV12 image"),
        (JPEG_IMAGE, {"form": 1}, "the format is 1"),
        (JPEG_IMAGE, {"threshold": float("nan")}, "threshold"),
        (bytes((16 << 20) + 1), {}, "the limit is 16 MiB"),
        (JPEG_IMAGE, {"rectangles": [(640, 0, 700, 10), (5, 5, 5, 9)]}, "640x480"),
    ],
    ids=range(12),
)
def test_an_invalid_request_gets_a_reason_and_the_connection_goes_on(
    client, image, options, reason
):
    answer = client.ask("cells", image, **options)
    assert (answer.status, answer.results) == ("invalid", [])
    assert reason in answer.message
    assert served(client, "cells", JPEG_IMAGE).status == "ok"


def test_missing_data_is_invalid_however_often_it_comes_and_padding_is_not(client):
    whole = jpeg_of(np.random.default_rng(0).integers(0, 256, (240, 320, 3), np.uint8))
    end = whole[-2:]
    part = len(whole) // 5
    zero_filled = whole[: 4 * part] + bytes(len(whole)) + end
    for image in [whole[:part] + end, whole[:part] + whole[-part:]] * 4 + [zero_filled]:
        answer = served(client, "cells", image)
        assert (answer.status, "truncated" in answer.message) == ("invalid", True)
    for image in (whole + bytes(500), whole[:-2] + bytes(16) + end, whole[:-2] + bytes(900) + end):
        assert served(client, "cells", image).status == "ok"


@pytest.mark.parametrize("form", [JPEG, NV12])
@pytest.mark.parametrize("regions", [{"tiles": True}, {"rectangles": [(1500, 700, 1800, 1000)]}])
def test_regions_find_what_the_shrunken_image_loses(client, regions, form):
    image = np.zeros((2160, 3840, 3), np.uint8)
    image[700:1000, 1500:1800] = 255
    data = jpeg_of(image) if form == JPEG else nv12_of(image)
    options = {"form": form, "size": (3840, 2160) if form == NV12 else (0, 0)}
    assert served(client, "cells", data, **options).results == []

    answer = served(client, "cells", data, **options, **regions)
    assert answer.size == (3840, 2160)
    assert answer.results
    for _, _, (x1, y1, x2, y2) in answer.results:
        assert 1500 < (x1 + x2) / 2 < 1800
        assert 700 < (y1 + y2) / 2 < 1000


def test_a_classifier_takes_no_regions(client):
    answer = served(client, "colours", JPEG_IMAGE, tiles=True)
    assert (answer.status, "need a detector" in answer.message) == ("invalid", True)


def test_a_client_cannot_name_files_addresses_or_sizes(client, cards):
    references = [cards.large_cells, "http://127.0.0.1:1/a.onnx", "cells@64x64", "", b"\xff\x00"]
    for reference in [*references, "detect, has class unicorn", "detect, fast"]:
        assert served(client, reference, JPEG_IMAGE).status == "no model", reference


def test_every_request_is_answered_once(client):
    ids = [client.submit("cells", JPEG_IMAGE, budget_s=number % 2 * 60) for number in range(100)]
    answers = [client.answer() for _ in ids]
    assert sorted(answer.id for answer in answers) == ids
    assert {"ok", "late"} <= {answer.status for answer in answers} <= {"ok", "late", "busy"}


@pytest.mark.parametrize("model", ["detect, has class bright", "cells"])
def test_a_node_without_the_model_uses_that_of_its_peer(tmp_path, cards, model):
    site = Site(tmp_path)
    with site.closing:
        site.start("hall", [cards.cells])
        served(site.closing.enter_context(site.client("door")), "cells", JPEG_IMAGE)
        site.start("shed")
        client = site.closing.enter_context(site.client("yard", "shed"))
        [(_, _, box)] = served(client, model, JPEG_IMAGE).results
    assert box == pytest.approx(BOX, abs=1)


def test_a_backlog_of_one_client_does_not_delay_another(tmp_path, cards, monkeypatch):
    detect, running, peaks = DetectionService.detect, [], Counter()

    def count_running(service, *arguments, client, done, **options):
        def finish(answer):
            running.remove(client)
            done(answer)

        running.append(client)
        peaks[client] = max(peaks[client], running.count(client))
        detect(service, *arguments, client=client, done=finish, **options)

    monkeypatch.setattr(DetectionService, "detect", count_running)
    site = Site(tmp_path)
    with site.closing:
        slow = '[emulated]\nname = "slow"\n[emulated.models.cells]\nbase = "200ms"\n'
        site.start("hall", [cards.cells], slow + 'load = "1ms"')
        greedy, modest = (site.closing.enter_context(site.client(n)) for n in ("greedy", "modest"))
        served(greedy, "cells", JPEG_IMAGE)
        for _ in range(30):
            greedy.submit("cells", JPEG_IMAGE)
        greedy.send(PING)
        greedy.receive(PONG)  # so the node has read all of them
        assert modest.ask("cells", JPEG_IMAGE).status == "ok"
        assert sorted(peaks.values()) == [1, 2]


def test_clients_load_a_limited_number_of_models(tmp_path, cards, monkeypatch):
    monkeypatch.setattr("edgesdk.integrations.clients.models._MAX_MODELS", 1)
    site = Site(tmp_path)
    with site.closing:
        site.start("hall", [cards.cells, cards.colours])
        client = site.closing.enter_context(site.client("door"))
        served(client, "cells", JPEG_IMAGE)
        assert "already use 1 other models" in served(client, "colours", JPEG_IMAGE).message
        monkeypatch.setattr("edgesdk.integrations.clients.models._IDLE_S", 0)
        assert served(client, "colours", JPEG_IMAGE).status == "ok"
        loaded = site.nodes["hall"].node.model_manager.models.values()
        assert [model.name for model in loaded] == ["colours"]


def test_the_rate_limit_covers_all_connections_of_one_client_only(site):
    with site.client("greedy", "attic") as first, site.client("greedy", "attic") as second:

        def is_limited():
            return first.ask("cells", b"").status == second.ask("cells", b"").status == "limited"

        wait_for(is_limited, every=0)
        with site.client("polite", "attic") as other:
            assert other.ask("cells", b"").status != "limited"


def test_a_node_introduces_itself_and_its_peers(site, client):
    assert client.receive(WELCOME).endswith(b"\x04hall")
    assert client.receive(FEATURES) == b"\x03"
    attic = b"\x01" + socket.inet_aton("127.0.0.1") + struct.pack("!H", site.addresses["attic"][1])
    assert client.receive(NODES) == attic
    client.send(200, b"of a later version")
    client.send(PING)
    assert client.receive(PONG) == b""


@pytest.mark.parametrize(
    "data",
    [
        struct.pack("!IB", 3, REQUEST) + b"ab",
        struct.pack("!IB", 0, PING),
        struct.pack("!IB", 1, REQUEST_WITH_OPTIONS),
        struct.pack("!IBH", 5, REQUEST_WITH_OPTIONS, 3) + b"ab",
        struct.pack("!IBH13xB", 17, REQUEST_WITH_OPTIONS, 14, 1),
        # The hello of a peer that wants to make calls.
        b"\x00\x06\x95\x01\x02\x01\x01\x00",
    ],
)
def test_anything_but_the_client_protocol_ends_the_connection(client, data):
    client.socket.sendall(data)
    with pytest.raises(ConnectionError):
        client.receive(kind=None)


def test_removal_disconnects_a_client_on_every_node_and_reaches_the_others(site, client):
    with site.client("stolen", "attic") as stolen:
        stolen.receive(WELCOME)
        client.receive(REVOCATIONS)
        site.authority.remove("stolen")
        operator = Credentials.load(site.authority.operator_bundle)
        request(operator, site.addresses["hall"], "revoke", site.authority.revoked_der)
        assert client.receive(REVOCATIONS) == site.authority.revoked_der
        with pytest.raises((ConnectionError, ssl.SSLEOFError)):
            stolen.receive(kind=None)
    with pytest.raises(ssl.SSLError, match="REVOKED"), site.client("stolen") as again:
        again.receive(WELCOME)


def test_clients_appear_in_status_metrics_and_web_ui(site):
    node = site.nodes["hall"]
    with site.client("porch") as client:
        outcomes = Counter(client.ask("cells", image).status for image in (JPEG_IMAGE, b""))
        metrics = httpx.get(f"{node.url}/metrics").text
        [own, *_] = httpx.get(f"{node.url}/cluster/activity").json()["nodes"]
        status = node.node.inference.member.status()
    assert outcomes == {"ok": 1, "invalid": 1}
    assert 'edgesdk_client_connections{client="porch"} 1.0' in metrics
    assert 'edgesdk_client_requests_total{client="porch",outcome="invalid"} 1.0' in metrics
    [view] = [view for view in own["clients"] if view["name"] == "porch"]
    assert (view["answered"], view["model"]) == (1, "cells")
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(members_table([status]))
    [row] = [line for line in console.export_text().splitlines() if line.startswith("porch")]
    assert row.split()[2:] == ["1", "invalid", "1", "cells", "hall"]
