"""Clouds, on libcloud's own dummy driver, and on a stand-in that records what it is asked."""

import hashlib
import json
import re
import subprocess
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from libcloud.compute.drivers.dummy import DummyNodeDriver

from edgesdk.cluster.pki.authority import Authority
from edgesdk.errors import ProviderError
from edgesdk.fleet.control.budget import Budget
from edgesdk.fleet.control.manager import release_machines
from edgesdk.fleet.providers.cloud.provider import (
    CloudMachines,
    Wheel,
    cloud_init,
    install_script,
    open_driver,
)
from edgesdk.fleet.providers.interface import LaunchBackoff

WHEEL = Wheel.parse(f"https://host/edgesdk-0.1.0-cp310-abi3-linux_x86_64.whl#sha256={'0' * 64}")


class RecordingStandIn(DummyNodeDriver):
    """The dummy driver, which forgets what it was asked to create: this one keeps it."""

    def __init__(self, creds):
        super().__init__(creds)
        self.asked = []

    def create_node(self, **words):
        self.asked.append(words)
        node = super().create_node(name=words["name"], size=words["size"], image=words["image"])
        node.name = words["name"]
        return node


@pytest.fixture
def driver():
    return RecordingStandIn("0")


@pytest.fixture
def cloud(driver, tmp_path):
    return CloudMachines(
        driver,
        kinds={"small": "s1"} if _has(driver, "s1") else {"small": driver.list_sizes()[0].id},
        image=driver.list_images()[0].id,
        authority=Authority.create(tmp_path / "ca", "test"),
        wheel=WHEEL,
        folder=tmp_path / "bundles",
        seeds=("10.0.0.1:7440",),
    )


def _has(driver, size):
    return any(one.id == size for one in driver.list_sizes())


def test_a_machine_is_created_found_again_and_destroyed(cloud):
    name = cloud.start("small")
    assert re.fullmatch(r"edgesdk-[0-9a-f]{8}-small-1", name)  # of which cluster
    assert cloud.hosts()[name].state == "ready"
    assert cloud.hosts()[name].address[1] == 7440
    cloud.stop(name)
    assert name not in cloud.hosts()


def test_machines_of_others_are_left_alone(cloud, driver):
    assert len(driver.list_nodes()) >= 1
    assert cloud.hosts() == {}


def test_the_instances_of_a_job_are_terminated_despite_failures(cloud, driver, monkeypatch):
    monkeypatch.setattr("edgesdk.fleet.control.manager._RECHECK_S", 0.0)
    account, names = Budget(1.0), [cloud.start("small"), cloud.start("small")]
    for name in names:
        account.record_launch(name, 0.1, 0.0)
    answers = [False, True, True]
    monkeypatch.setattr(driver, "destroy_node", lambda node: answers.pop(0) or 1 / 0)
    release_machines(cloud, account, print)
    assert (answers, list(account.machines)) == ([], [])


def test_a_machine_that_ends_as_it_began_is_not_replaced_at_once(cloud, driver):
    cloud._answers = lambda address: False
    name = cloud.start("small")
    next(node for node in driver.list_nodes() if node.name == name).state = "terminated"
    assert cloud.hosts()[name].state == "gone"
    with pytest.raises(ProviderError, match=f"{name}: .* terminated: retrying later"):
        cloud.start("small")


def test_a_machine_that_the_cloud_forgets_is_gone(cloud, driver):
    name = cloud.start("small")
    assert cloud.hosts()[name].state == "ready"
    (node,) = [n for n in driver.list_nodes() if n.name == name]
    driver.destroy_node(node)
    assert cloud.hosts()[name].state == "gone"


def test_a_machine_that_the_cloud_does_not_list_yet_is_not_rented_again(cloud, driver, monkeypatch):
    listed = driver.list_nodes()
    monkeypatch.setattr(driver, "list_nodes", lambda: listed)  # behind, as EC2's list may be
    driver.nl = list(listed)
    name = cloud.start("small")
    assert cloud.hosts()[name].state == "booting"
    with pytest.raises(ProviderError, match="not listed yet"):
        cloud.stop(name)  # it would cost on, and nobody would know


def test_a_machine_that_is_not_to_be_had_is_asked_for_seldom_and_with_one_certificate(
    cloud, driver, tmp_path, monkeypatch
):
    monkeypatch.setattr(driver, "create_node", lambda ex_userdata, **words: 1 / 0)
    with pytest.raises(ProviderError, match="create_node: division by zero"):
        cloud.start("small")
    for _ in range(5):
        with pytest.raises(ProviderError, match="retrying later"):
            cloud.start("small")
    cloud._backoff = LaunchBackoff(lambda: 1e9)  # an hour later
    with pytest.raises(ProviderError, match="division by zero"):
        cloud.start("small")
    assert len(list((tmp_path / "bundles").iterdir())) == 1


def test_a_name_that_another_managers_machine_has_is_left_to_it(cloud, driver, tmp_path):
    first = cloud.start("small")
    driver.nl.pop()
    (tmp_path / "bundles" / f"{first}.bundle").unlink()
    again = CloudMachines(
        driver,
        kinds={"small": driver.list_sizes()[0].id, "large@north": driver.list_sizes()[0].id},
        image=driver.list_images()[0].id,
        authority=Authority(tmp_path / "ca"),
        wheel=WHEEL,
        folder=tmp_path / "bundles",
    )
    assert again.start("small") == first.removesuffix("-1") + "-2"
    assert "-large@north-" in again.start("large@north")
    assert list((tmp_path / "bundles").glob("*-large-north-3.bundle"))


def test_libclouds_own_dummy_gives_and_takes_machines_under_its_own_names(tmp_path):
    dummy = DummyNodeDriver("0")
    cloud = CloudMachines(
        dummy,
        kinds={"small": dummy.list_sizes()[0].id},
        image=dummy.list_images()[0].id,
        authority=Authority.create(tmp_path / "ca", "test"),
        wheel=WHEEL,
        folder=tmp_path / "bundles",
    )
    before = len(dummy.list_nodes())
    names = [cloud.start("small"), cloud.start("small")]
    assert {cloud.hosts()[name].state for name in names} == {"ready"}
    cloud.stop(names[0])
    assert names[0] not in cloud.hosts()
    assert len(dummy.list_nodes()) == before + 1


def test_a_cloud_that_takes_no_user_data_is_refused_before_it_costs(cloud, driver, monkeypatch):
    monkeypatch.setattr(driver, "create_node", lambda name, size, image: 1 / 0)
    monkeypatch.setattr(driver, "type", "another")
    with pytest.raises(ProviderError, match="accepts no user data"):
        cloud.start("small")


def test_each_machine_gets_a_bundle_of_its_own_by_cloud_init(cloud, driver):
    cloud.start("small")
    cloud.start("small")
    documents = [
        json.loads(words["ex_userdata"].removeprefix("#cloud-config\n")) for words in driver.asked
    ]
    bundles = [document["write_files"][0]["content"] for document in documents]
    assert bundles[0] != bundles[1]
    assert all("PRIVATE KEY" in bundle for bundle in bundles)
    assert documents[0]["write_files"][0]["permissions"] == "0600"


def test_cloud_init_starts_an_agent_that_has_the_seeds():
    document = json.loads(
        cloud_init("BUNDLE", WHEEL, ("10.0.0.1:7440",), 150).removeprefix("#cloud-config\n")
    )
    files = {file["path"]: file["content"] for file in document["write_files"]}
    assert ["shutdown", "-P", "+3"] in document["runcmd"]
    assert 'seeds = ["10.0.0.1:7440"]' in files["/etc/edgesdk/node.toml"]
    assert "agent --config" in files["/etc/systemd/system/edgesdk-agent.service"]


def test_a_rented_machine_installs_nothing_of_ours_by_name():
    document = json.loads(cloud_init("BUNDLE", WHEEL, ()).removeprefix("#cloud-config\n"))
    commands = " ".join(word for command in document["runcmd"] for word in command)
    installed = re.findall(r"pip install (.*)", commands)
    assert installed == [
        f"--constraint wheel/edgesdk/constraints.txt './{WHEEL.file}[cluster,openvino,onnx]'"
    ]


@pytest.mark.parametrize(
    "text",
    [
        "edgesdk",
        "https://host/edgesdk-1-py3-none-any.whl",
        f"https://host/other-1-py3-none-any.whl#sha256={'0' * 64}",
        f"https://host/edgesdk-1';true;'.whl#sha256={'0' * 64}",
    ],
)
def test_a_wheel_without_checksum_or_of_another_name_is_refused(text):
    with pytest.raises(ProviderError, match="sha256"):
        Wheel.parse(text)


@pytest.fixture
def server(tmp_path):
    """Gives out the files of ``tmp_path / "www"`` on loopback."""
    (tmp_path / "www").mkdir()
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path / "www")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as http:
        threading.Thread(target=http.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{http.server_port}"
        http.shutdown()


def _small_wheel(folder):
    """A wheel of the name edgesdk with nothing in it but its constraints."""
    file = folder / "edgesdk-0.1.0-py3-none-any.whl"
    extras = "".join(f"Provides-Extra: {name}\n" for name in ("cluster", "openvino", "onnx"))
    with zipfile.ZipFile(file, "w") as wheel:
        wheel.writestr("edgesdk/constraints.txt", "numpy==2.0\n")
        about = "edgesdk-0.1.0.dist-info"
        wheel.writestr(
            f"{about}/METADATA", f"Metadata-Version: 2.1\nName: edgesdk\nVersion: 0.1.0\n{extras}"
        )
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        wheel.writestr(f"{about}/RECORD", "")
    return file


@pytest.mark.slow
def test_a_machine_installs_the_wheel_that_was_named_and_no_other(server, tmp_path):
    file = _small_wheel(tmp_path / "www")
    right = hashlib.sha256(file.read_bytes()).hexdigest()
    installed = {}
    for sha256 in ("0" * 64, right):  # on one machine, whose environment is made once
        wheel = Wheel(f"{server}/{file.name}", file.name, sha256)
        script = install_script(wheel, str(tmp_path / "venv"))
        done = subprocess.run(["sh", "-c", script], capture_output=True, text=True)
        found = list((tmp_path / "venv").glob("lib/python*/site-packages/edgesdk"))
        installed[sha256] = (done.returncode == 0, len(found))
    assert installed == {"0" * 64: (False, 0), right: (True, 1)}


def test_a_size_or_image_that_is_not_there_is_named(driver, tmp_path):
    with pytest.raises(ProviderError, match="no size 'huge'"):
        CloudMachines(
            driver,
            kinds={"small": "huge"},
            image=driver.list_images()[0].id,
            authority=Authority.create(tmp_path / "ca", "test"),
            wheel=WHEEL,
            folder=tmp_path,
        )


def test_a_refusal_by_the_cloud_is_reported(cloud, driver, monkeypatch):
    monkeypatch.setattr(driver, "list_nodes", lambda: 1 / 0)
    with pytest.raises(ProviderError, match="cloud: list_nodes: division by zero"):
        cloud.hosts()


def test_without_keys_no_driver_is_opened():
    with pytest.raises(ProviderError, match="EDGESDK_CLOUD_KEY"):
        open_driver("ec2", "", "", None)


def test_a_driver_that_libcloud_lacks_is_named():
    with pytest.raises(ProviderError, match="driver nonsense"):
        open_driver("nonsense", "key", "secret", None)


def test_refused_launches_back_off_exponentially_up_to_a_minute():
    now = 0.0
    backoff = LaunchBackoff(lambda: now)
    waited = []
    for _ in range(9):
        backoff.failed("small")
        began = now
        while backoff.waits("small"):
            now += 1.0
        waited.append(now - began)
    assert waited == [1, 2, 4, 8, 16, 32, 60, 60, 60]
    assert not backoff.waits("large")
    backoff.failed("small")
    backoff.succeeded("small")
    assert not backoff.waits("small")
