"""Every build of the C client, against three agents on a LAN of network namespaces.

Run `native/check.sh client` first. Its builds are in $BUILD, by default native/build-check. After
`native/check.sh cameras` instead, test those builds with `-k camera_build` and CAMERA_BUILDS=1.
"""

import os
import platform
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest

from edgesdk.cluster.pki.authority import Authority
from tests.cluster.agents import Cluster
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.integrations.clients.reference_client import jpeg_of, nv12_of, one_bright_cell
from tests.waiting import PATIENCE, wait_for

pytestmark = needs_namespaces

ROOT = Path(__file__).parents[2]
BUILDS = Path(os.environ.get("BUILD", ROOT / "native" / "build-check")).absolute()
EMULATORS = {
    "aarch64": ["qemu-aarch64-static"],
    "armhf": ["qemu-arm-static"],
    "armv5": ["qemu-arm-static", "-cpu", "arm926"],
    "mipsel": ["qemu-mipsel-static"],
    "mips": ["qemu-mips-static"],
}
CAMERA_BUILDS = ["armhf"]
if os.environ.get("CAMERA_BUILDS"):
    CAMERA_BUILDS = ["mipsel", "mips", "armv5", "uclibc", "openssl4", "mbedtls4"]
SANITIZED = ["openssl", "mbedtls", "tsan"]
CAMERA_HOST = 4
PERSON = "detect, has class person"
YEAR_S = 365 * 86400
CLIENT_CAMERA = """
[cameras.lobby]
uri = "client:lobby"
[apps.lobby]
app = "edgesdk.programs:watch"
cameras = ["lobby"]
deadline = "60s"
params = {{ model = "{card}", zones = {{ everywhere = [[0, 0], [1, 0], [1, 1], [0, 1]] }} }}
[cameras.porch]
uri = "client:porch"
[apps.porch]
app = "edgesdk.programs:watch"
cameras = ["porch"]
deadline = "60s"
params = {{ model = "camera", zones = {{ everywhere = [[0, 0], [1, 0], [1, 1], [0, 1]] }} }}
"""


class Camera:
    """Runs the programs of a build on a host that has no node, as the client *door*."""

    def __init__(self, cluster, lan):
        self.cluster, self.lan, self.folder = cluster, lan, cluster.folder
        self.bundle = cluster.authority.add("door", role="client").bundle
        self.lobby = cluster.authority.add("lobby", role="client").bundle
        self.porch = cluster.authority.add("porch", role="client").bundle
        for column in range(4):
            (self.folder / f"{column}.jpg").write_bytes(jpeg_of(one_bright_cell(1, column)))
        (self.folder / "frame.nv12").write_bytes(nv12_of(one_bright_cell(1, 2)))

    def start(self, build, program, *arguments, environment=()):
        # TSan's shadow memory conflicts with the address randomisation of recent kernels.
        prefix = ["setarch", platform.machine(), "-R"] if build == "tsan" else []
        command = [*EMULATORS.get(build, prefix), BUILDS / f"client-{build}" / program, *arguments]
        return subprocess.Popen(
            self.lan.inside(CAMERA_HOST, ["env", *environment, *map(str, command)]),
            cwd=self.folder,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def detect(self, build, *arguments, bundle=None, model=PERSON, **options):
        process = self.start(
            build, "edge_detect", bundle or self.bundle, model, *arguments, **options
        )
        output, errors = process.communicate(timeout=PATIENCE)
        return process.returncode, [line.split() for line in output.splitlines()], errors

    def load(self, build, *options, bundle=None, image="0.jpg", seconds=3, deadline_ms=30_000):
        """Starts 20 requests per second."""
        options += ("--rate", 20, "--seconds", seconds, "--deadline-ms", deadline_ms)
        bundle = bundle or self.bundle
        return self.start(build, "client_load", bundle, "cells", image, "--in-flight", 64, *options)

    def seed(self, name):
        return "--no-discovery", "--seed", "{}:{}".format(*self.cluster.agents[name].address)


def next_request(process):
    """Returns the status, the node and the message of the next request that client_load reports."""
    line = process.stdout.readline()
    assert line, process.stderr.read()
    _, status, _, _, _, node, *message = line.split()
    return status, node, " ".join(message)


def remaining_requests(process):
    """Returns the fields of the remaining lines. The program checks that each request ends once."""
    lines = process.stdout.readlines()
    assert (process.communicate(timeout=PATIENCE)[1], process.returncode) == ("", 0)
    return [line.split() for line in lines]


@pytest.fixture(scope="module")
def camera(cards, tmp_path_factory):
    yield from camera_with_nodes(cards, tmp_path_factory.mktemp("client"))


@pytest.fixture
def own_camera(cards, tmp_path):
    """For a test that changes its cluster for good."""
    yield from camera_with_nodes(cards, tmp_path)


def camera_with_nodes(cards, folder):
    card = folder / "cells.toml"
    card.write_text(Path(cards.cells).read_text().replace('"bright"', '"person"'))
    shutil.copy(Path(cards.cells).with_suffix(".onnx"), folder)
    with Lan(CAMERA_HOST) as lan, Cluster(folder, str(card), lan=lan) as cluster:
        for name in ("one", "two", "three"):
            more = CLIENT_CAMERA.format(card=card) if name == "two" else ""
            cluster.add(name, fps=1, service_ms=10, discovery=True, more=more)
        cluster.start()
        yield Camera(cluster, lan)


@pytest.mark.parametrize("build", [*SANITIZED, "small", "aarch64"])
def test_detect_discovers_the_cluster_and_prints_boxes_in_file_order(camera, build):
    columns = [3, 0, 2, 1] * 3
    code, rows, errors = camera.detect(build, *(f"{column}.jpg" for column in columns))
    assert (code, errors) == (0, "")
    assert [row[:2] for row in rows] == [[f"{column}.jpg", "person"] for column in columns]
    for row, column in zip(rows, columns, strict=True):
        expected = [1, 160 * column, 120, 160 * column + 160, 240]
        assert list(map(float, row[2:])) == pytest.approx(expected, abs=0.1)


@pytest.mark.parametrize("build", CAMERA_BUILDS)
def test_a_camera_build_discovers_the_cluster_and_detects(camera, build):
    test_detect_discovers_the_cluster_and_prints_boxes_in_file_order(camera, build)


@pytest.mark.parametrize("build", CAMERA_BUILDS)
def test_a_camera_build_counts_people_with_the_application_of_a_node(camera, build):
    os.mkfifo(frames := camera.folder / f"{build}.nv12")
    repeat = f"while cat frame.nv12; do :; done >{frames}"
    with (
        subprocess.Popen(["sh", "-c", repeat], cwd=camera.folder),
        camera.start(
            build, "edge_camera", "-b", camera.lobby, "-c", "-f", frames, "-r", 2
        ) as process,
    ):
        wait_for(lambda: "everywhere.now=1" in process.stdout.readline(), every=0)
        process.kill()


@pytest.mark.parametrize("build", CAMERA_BUILDS)
def test_a_camera_build_sends_its_own_boxes_and_gets_counts(camera, build):
    with camera.start(build, "edge_camera", "-b", camera.porch, "-k", "-i", 0, "-r", 5) as process:
        wait_for(lambda: "everywhere.now=1" in process.stdout.readline(), every=0)
        process.kill()


def test_own_boxes_get_counts_under_the_sanitizers(camera):
    test_a_camera_build_sends_its_own_boxes_and_gets_counts(camera, "openssl")


@pytest.mark.parametrize("regions", ["tiles", "1500,700,300,300"])
def test_regions_find_a_small_object(camera, regions):
    image = np.zeros((2160, 3840, 3), np.uint8)
    image[700:1000, 1500:1800] = 255
    (camera.folder / "large.jpg").write_bytes(jpeg_of(image))
    assert camera.detect("mbedtls", "large.jpg") == (0, [], "")
    code, rows, errors = camera.detect("mbedtls", "--regions", regions, "large.jpg")
    assert (code, errors, {row[1] for row in rows}) == (0, "", {"person"})


@pytest.mark.parametrize("build", ["openssl", "mbedtls", "armhf"])
def test_nv12_reaches_a_seed(camera, build):
    options = (*camera.seed("two"), "--nv12", "640x480")
    requests = remaining_requests(camera.load(build, *options, image="frame.nv12", seconds=1))
    assert {(row[1], row[4]) for row in requests} == {("ok", "1")}


@pytest.mark.parametrize("build", ["openssl", "mbedtls"])
@pytest.mark.parametrize("year", [1970, 2070])
def test_the_date_of_the_camera_does_not_matter(camera, build, year, tmp_path):
    clock, source = tmp_path / "clock.so", ROOT / "tests" / "cluster" / "clock.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", clock, source, "-ldl"], check=True)
    offset = (year - 1970) * YEAR_S + 60 - round(time.time())
    environment = [f"LD_PRELOAD={clock}", f"EDGE_TEST_CLOCK_OFF={offset}"]
    date = subprocess.check_output(["env", *environment, "date", "-u", "+%Y"], text=True)
    assert abs(int(date) - year) <= 1
    environment.append("ASAN_OPTIONS=verify_asan_link_order=0")
    code, rows, errors = camera.detect(build, "0.jpg", environment=environment)
    assert (code, len(rows), errors) == (0, 1, "")


def test_bad_files_are_reported_and_the_others_are_processed(camera):
    (camera.folder / "half.jpg").write_bytes((camera.folder / "0.jpg").read_bytes()[:-300])
    code, rows, errors = camera.detect("mbedtls", "half.jpg", "absent.jpg", "frame.nv12", "1.jpg")
    assert (code, [row[0] for row in rows]) == (1, ["1.jpg"])
    for line, reason in zip(
        errors.splitlines(), ("truncated", "No such", "not a JPEG"), strict=True
    ):
        assert reason in line


def test_the_example_of_the_manual_detects(camera):
    page = (ROOT / "docs/reference/c-client.md").read_text()
    [snippet] = re.findall(r"^```c\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    main = (
        "int main(void) { static char a[99999]; return detect_once(a, fread(a, 1, 99999, stdin)); }"
    )
    build, program = BUILDS / "client-openssl", camera.folder / "manual"
    command = ["cc", "-Wall", "-Werror", "-fsanitize=address,undefined", "-o", program, "-xc", "-"]
    command += [f"-I{ROOT}/native/include", f"-I{ROOT}/native/client/include", "-xnone"]
    command += [build / "client/libedgesdk_client.a", build / "libedgesdk.a", "-lssl", "-lcrypto"]
    subprocess.run(command, input=snippet + main, text=True, check=True)

    def output():  # empty if the machine is too busy for the default deadline of 1 s
        command, image = camera.lan.inside(CAMERA_HOST, [program]), jpeg_of(one_bright_cell(0, 0))
        options = {"cwd": camera.bundle.parent, "input": image, "stdout": subprocess.PIPE}
        return subprocess.run(command, check=False, **options).stdout

    assert wait_for(output) == b"person 1.00\n"


def test_the_example_for_a_client_camera_compiles():
    page = (ROOT / "docs/applications/client-cameras.md").read_text()
    snippet = "".join(re.findall(r"^```c\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))
    command = ["cc", "-Wall", "-Werror", "-fsyntax-only", "-xc", "-"]
    command += [f"-I{ROOT}/native/include", f"-I{ROOT}/native/client/include"]
    assert subprocess.run(command, input=snippet, text=True, check=False).returncode == 0


def test_an_unknown_model_is_an_error(camera):
    code, rows, errors = camera.detect("openssl", "0.jpg", model="unicorns")
    assert (code, rows) == (1, [])
    assert "no model is named or meets 'unicorns'" in errors


@pytest.mark.parametrize("build", ["openssl", "mbedtls"])
def test_other_bundles_are_refused_with_the_reason(camera, build, tmp_path):
    code, _, errors = camera.detect(build, "0.jpg", bundle=camera.folder / "one" / "node.bundle")
    assert (code, "not a client's bundle" in errors) == (2, True)
    foreign = Authority.create(tmp_path).add("door", role="client").bundle
    process = camera.load(build, *camera.seed("one"), bundle=foreign, seconds=60, deadline_ms=100)
    with process:
        wait_for(lambda: "another cluster" in next_request(process)[2], every=0)
        process.kill()


@pytest.mark.parametrize("build", ["openssl", "mbedtls"])
def test_a_revoked_client_is_cut_off_and_learns_why(camera, build):
    authority = camera.cluster.authority
    bundle = authority.add(f"stolen-{build}", role="client").bundle
    with camera.load(build, bundle=bundle, seconds=200, deadline_ms=1000) as process:
        wait_for(lambda: next_request(process)[0] == "ok", every=0)
        authority.remove(f"stolen-{build}")
        camera.cluster.agents["one"].ask("revoke", authority.revoked_der)
        wait_for(lambda: "certificate is revoked" in next_request(process)[2], every=0)
        process.kill()


def test_the_camera_example_tracks_people_in_capture_order(camera):
    process = camera.start("mbedtls", "edge_camera", "-b", camera.bundle, "-s", "128x128", "-r", 20)
    numbers = []

    def is_counting():
        fields = dict(f.partition("=")[::2] for f in process.stdout.readline().split())
        numbers.append(int(fields["frame"]))
        return len(numbers) > 10 and int(fields.get("people", 0)) > 0

    wait_for(is_counting, every=0)
    process.terminate()
    assert remaining_requests(process)[-1][0].startswith("frames=")
    assert numbers == sorted(set(numbers))


@pytest.mark.parametrize(
    ("build", "fault"), [("tsan", signal.SIGSTOP), ("mbedtls", signal.SIGKILL)]
)
def test_no_request_is_lost_with_the_only_seed(camera, build, fault):
    seed = camera.cluster.agents["one"]
    process = camera.load(build, *camera.seed("one"), seconds=4)
    assert [next_request(process)[0] for _ in range(10)] == ["ok"] * 10
    seed.signal(fault)
    try:
        requests = remaining_requests(process)
    finally:
        seed.signal(signal.SIGCONT)
        if fault == signal.SIGKILL:  # the other tests share this node
            seed.process.wait()
            seed.start()
        camera.cluster.meet()
    assert {row[1] for row in requests} <= {"ok", "full"}
    assert {row[5] for row in requests} & {"two", "three"}


def test_a_client_outlives_all_nodes_and_avoids_a_removed_one(own_camera):
    cluster = own_camera.cluster
    cluster.authority.remove("three")  # which never hears of it
    bundle = cluster.authority.add("yard", role="client").bundle
    for name in ("one", "two"):
        cluster.agents[name].kill()
    with own_camera.load("openssl", bundle=bundle, seconds=200, deadline_ms=1000) as process:
        wait_for(lambda: "removed from the cluster" in next_request(process)[2], every=0)
        cluster.agents["two"].start()
        assert wait_for(lambda: next_request(process)[1].strip("-"), every=0) == "two"
        process.kill()
