"""Fleets of real pods on a real kubelet, managed under the chart's Role.

The gaps that the tests print are measurements of a busy machine, and are not asserted.
"""

import json
import shutil
import subprocess
from contextlib import closing
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from tests.kubernetes.cluster import CHART, kubectl
from tests.kubernetes.faults import FaultyProxy
from tests.kubernetes.site import FPS, Manager, Results, fleet_file, wait_for_move
from tests.waiting import wait_for

AS_IN_THE_CHART = {"service": "edgesdk-agents", "labels": {"app.kubernetes.io/instance": "edgesdk"}}


@pytest.fixture
def results(tmp_path):
    return Results(tmp_path / "fleet")


@pytest.fixture
def manage(image, kubeconfig, tmp_path):
    managers = []

    def start(fleet, *options, **settings):
        settings = {"image": image, "kubeconfig": str(kubeconfig), **settings}
        managers.append(Manager(tmp_path, fleet, settings, *options))
        return managers[-1]

    yield start
    for manager in managers:
        manager.kill()
        print(manager.log())
        assert "Traceback" not in manager.log()


def pod_name(namespace, machine):
    return namespace.pod(machine)["metadata"]["name"]


def evict(namespace, machine):
    """Evicts a pod through the API that ``kubectl drain`` uses."""
    name = pod_name(namespace, machine)
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    path = f"/api/v1/namespaces/{namespace.name}/pods/{name}/eviction"
    kubectl("create", "--raw", path, "-f", "-", text=json.dumps(body))


def test_a_fleet_survives_drains_and_its_manager(namespace, manage, cameras, results, tmp_path):
    fleet = fleet_file(cameras.uris("door", "yard"))
    manager = manage(fleet, **AS_IN_THE_CHART)
    results.wait_for_more("door", "yard")
    (door,), (yard,) = results.nodes("door"), results.nodes("yard")
    assert door != yard

    # The pods have found each other, and show their health and metrics but no images.
    ip = namespace.pod(door)["status"]["podIP"]
    operator = Credentials.load(tmp_path / "fleet" / "cluster" / "operator.bundle")
    wait_for(
        lambda: [k["node"] for k in request(operator, (ip, 7440), "status")["links"]] == [yard]
    )
    assert ip in json.dumps(namespace.get("endpointslices"))
    with urlopen(f"http://{ip}:9440/metrics") as answer:
        assert b'camera="door"' in answer.read()
    with pytest.raises(HTTPError) as refused:
        urlopen(f"http://{ip}:9440/")
    refused.value.close()

    evict(namespace, door)
    wait_for_move(namespace, results, "door", door)
    print(f"FIGURE an evicted pod's camera missed {results.longest_gap('door')} s")
    results.assert_unbroken("door")

    before = results.nodes("door")
    manager.kill()
    manager = manage(fleet, **AS_IN_THE_CHART)
    manager.wait_for("all 2 streams are assigned")
    results.wait_for_more("door", "yard")
    assert "started" not in manager.log()
    assert results.nodes("door") == before

    # The node of the manager is drained too: the pod waits for the next manager.
    manager.kill()
    namespace.kubectl("delete", "pod", pod_name(namespace, before[-1]), "--wait=false")
    manager = manage(fleet, **AS_IN_THE_CHART)
    wait_for_move(namespace, results, "door", before[-1])
    results.assert_unbroken("door")
    results.assert_unbroken("yard")
    assert results.nodes("yard") == [yard]

    manager.kill()
    assert manage(fleet, "--duration", "2", **AS_IN_THE_CHART).wait() == 0
    assert not namespace.fleet_objects()
    assert not list((tmp_path / "fleet" / "cluster" / "pods").glob("*.pem")), "all are revoked"


@pytest.mark.parametrize("how", ["force-deleted", "killed"])
def test_a_lost_pod_affects_only_its_cameras(namespace, manage, cameras, results, how):
    manage(fleet_file(cameras.uris("door", "yard")))
    results.wait_for_more("door", "yard")
    (door,), (yard,) = results.nodes("door"), results.nodes("yard")
    if how == "killed":
        container = namespace.pod(door)["status"]["containerStatuses"][0]["containerID"]
        kill = ["ctr", "-n", "k8s.io", "tasks", "kill", "-s", "KILL", container.split("/")[-1]]
        subprocess.run(kill, check=True)
    else:
        namespace.kubectl("delete", "pod", pod_name(namespace, door), "--force")
    wait_for(lambda: results.nodes("door")[-1] not in (door, yard), "a new pod", every=0.3)
    results.wait_for_more("door", "yard")
    gaps = [results.longest_gap(camera) for camera in ("door", "yard")]
    print(f"FIGURE a {how} pod's camera missed {gaps[0]} s, the other {gaps[1]} s")
    results.assert_unbroken("yard")
    assert results.nodes("yard") == [yard]


def test_the_only_pod_is_replaced_after_a_forced_deletion(namespace, manage, cameras, results):
    manage(fleet_file(cameras.uris("door"), limit=1))
    results.wait_for_more("door")
    (first,) = results.nodes("door")
    namespace.kubectl("delete", "pod", pod_name(namespace, first), "--force")
    wait_for_move(namespace, results, "door", first)
    print(f"FIGURE the force-deleted only pod's camera missed {results.longest_gap('door')} s")


def test_the_only_pod_hands_over_even_without_room_for_a_second(
    namespace, manage, cameras, results
):
    manager = manage(fleet_file(cameras.uris("door", "yard"), cpu=0.1, limit=1), grace_seconds=40)
    results.wait_for_more("door", "yard")
    (first,) = results.nodes("door")
    # As when a kubelet shuts its node down, nothing in the API announces this.
    namespace.kubectl("exec", pod_name(namespace, first), "--", "sh", "-c", "kill -TERM 1")
    wait_for_move(namespace, results, "door", first)
    print(f"FIGURE the only pod's camera missed {results.longest_gap('door')} s")

    second = results.nodes("door")[-1]
    namespace.kubectl("create", "quota", "one", "--hard=pods=1")
    wait_for(lambda: namespace.get("quota")[0]["status"].get("used"))
    evict(namespace, second)
    manager.wait_for("exceeded quota")
    manager.wait_for("their state is held")
    wait_for_move(namespace, results, "door", second)
    results.wait_for_more("yard")
    for camera in ("door", "yard"):
        results.assert_unbroken(camera)


HOOKED = """
import edgesdk as edge
from walk import tally

@edge.app(deadline="5s")
def walk(camera: edge.Camera):
    return {"tally": camera.apply(tally).to_webhook("URL", name="tally")}
"""


def test_an_evicted_pod_waits_for_its_webhook(namespace, manage, cameras, results, tmp_path):
    (tmp_path / "hooked.py").write_text(HOOKED.replace("URL", cameras.uris("hook")["hook"]))
    cameras.status = 503
    manage(fleet_file(cameras.uris("door")).replace("walk.py", "hooked.py"))
    results.wait_for_more("door")
    (first,) = results.nodes("door")
    evict(namespace, first)
    wait_for(lambda: results.nodes("door")[-1] != first, "the handover", every=0.3)
    results.wait_for_more("door")
    cameras.status = 200
    wait_for_move(namespace, results, "door", first)
    wanted = set(results.tallies("door", "analysed"))
    wait_for(lambda: wanted <= {one["outputs"]["tally"]["analysed"] for one in cameras.accepted})


def test_an_api_outage_stalls_no_stream(namespace, manage, cameras, results):
    with closing(FaultyProxy()) as proxy:
        file = str(namespace.write_kubeconfig(proxy.url))
        manager = manage(fleet_file(cameras.uris("door")), kubeconfig=file, lease_seconds=10)
        results.wait_for_more("door")
        proxy.go_down()
        manager.wait_for("the fleet keeps running")
        beyond_the_lease = cameras.number() + 12 * FPS
        wait_for(lambda: results.tallies("door", "frame")[-1] > beyond_the_lease, every=0.5)
        proxy.is_down = False
        manager.wait_for("can be listed again")
        results.assert_unbroken("door")
        assert "lost" not in manager.log()
        assert len(results.nodes("door")) == 1


def test_pods_end_without_a_manager(namespace, manage, cameras, results):
    manager = manage(fleet_file(cameras.uris("door", "yard")), lease_seconds=20, grace_seconds=10)
    results.wait_for_more("door", "yard")
    manager.kill()
    drained, left = (pod_name(namespace, results.nodes(camera)[0]) for camera in ("door", "yard"))
    command = ["kubectl", "-n", namespace.name, "logs", "-f", drained]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as logs:
        logs.stdout.readline()
        namespace.kubectl("delete", "pod", drained, "--wait=false")
        assert "no manager took over within 5 s" in logs.stdout.read()
    wait_for(lambda: all(job["status"].get("conditions") for job in namespace.get("jobs")))
    assert "no manager has renewed the lease" in namespace.kubectl("logs", left)


def test_a_confined_pod_has_room_for_two_1080p_cameras(namespace, manage, results):
    uri = "synthetic:?width=1920&height=1080&fps=2"
    manage(fleet_file({"one": uri, "two": f"{uri}&seed=2"}, cpu=0.1, limit=1))
    results.wait_for_more("one", "two")
    facts = """
        id -u; grep CapEff /proc/1/status; stat -Lc %a /etc/edgesdk/node.bundle
        grep -c ' / [a-z0-9]* ro,' /proc/mounts; df -Bm --output=size /dev/shm | tail -n 1
        ls /run/secrets /var/run/secrets 2>/dev/null; true
    """
    said = namespace.kubectl(
        "exec", pod_name(namespace, results.nodes("one")[0]), "--", "sh", "-c", facts
    )
    assert said.split() == ["1000", "CapEff:", "0" * 16, "440", "1", "1908M"]


@pytest.mark.parametrize(
    ("machine", "settings", "reason"),
    [
        ('kubernetes.resources = { "example.com/tpu" = 1 }', {}, "Insufficient example.com/tpu"),
        (
            "",
            {"image": "localhost/absent:1", "container": {"imagePullPolicy": "Never"}},
            "ErrImage",
        ),
        ("", {"container": {"args": ["--misspelt"]}}, "exited with code 2"),
    ],
)
def test_the_manager_reports_why_a_pod_does_not_start(manage, cameras, machine, settings, reason):
    manage(fleet_file(cameras.uris("door"), machine), **settings).wait_for(reason)


SCRIPT = """
import cv2
import edgesdk.camera as camera

video = cv2.VideoCapture(0)
while video.read()[0]:
    camera.save(ran=True)
"""


def test_a_script_needs_the_seccomp_profile(namespace, manage, cameras, results, tmp_path):
    (tmp_path / "watch.py").write_text(SCRIPT)
    fleet = fleet_file(cameras.uris("door")).replace("walk.py:walk", "watch.py:script")
    refused = manage(fleet)
    assert refused.wait() == 2
    assert "deploy/seccomp/edgesdk-scripts.json" in refused.log()
    assert not namespace.fleet_objects()
    shutil.copytree(CHART.parents[1] / "seccomp", "/var/lib/kubelet/seccomp", dirs_exist_ok=True)
    manage(fleet, seccomp_profile="edgesdk-scripts.json")
    results.wait_for_more("door")
    assert '"ran": true' in json.dumps(results.of("door")[-1]["outputs"])
