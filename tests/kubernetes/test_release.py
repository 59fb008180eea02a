"""The chart installed for real: its manager and portal run as pods."""

import json
import os
import re
import subprocess
from contextlib import contextmanager

import httpx
import pytest

from tests.kubernetes.cluster import CHART, NODE, kubectl
from tests.kubernetes.site import APPLICATION, Results, fleet_file, wait_for_move
from tests.waiting import wait_for


def local_volume(namespace, folder, component):
    """A volume for a claim of the chart. Unlike to a hostPath, fsGroup applies to it."""
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"{namespace.name}-{component}"},
        "spec": {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "claimRef": {"namespace": namespace.name, "name": f"edgesdk-{component}"},
            "local": {"path": str(folder / component)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    }


@pytest.fixture
def release(namespace, image, tmp_path):
    """Installs or upgrades the chart with the given values."""
    for component in ("manager", "portal"):
        (tmp_path / component).mkdir()
        kubectl("apply", "-f", "-", text=json.dumps(local_volume(namespace, tmp_path, component)))
    # Without kube-proxy, the API server's Service does not work.
    api = {"KUBERNETES_SERVICE_HOST": NODE, "KUBERNETES_SERVICE_PORT": "6443"}
    env = [{"name": name, "value": value} for name, value in api.items()]

    def apply(**values):
        values |= {"image": image, "files": {"walk.py": APPLICATION}, "env": env}
        (tmp_path / "values.json").write_text(json.dumps(values))
        namespace.helm("upgrade", "--install", "edgesdk", CHART, "-f", tmp_path / "values.json")

    yield apply
    print(namespace.kubectl("logs", "--tail=50", "-l", "!edgesdk/fleet", "--ignore-errors"))


def test_a_fleet_is_installed_upgraded_and_uninstalled(namespace, release, cameras, tmp_path):
    results = Results(tmp_path / "manager" / "fleet")
    release(fleet=fleet_file(cameras.uris("door"), cpu=0.1), agents={"graceSeconds": 30})
    results.wait_for_more("door")
    both = fleet_file(cameras.uris("door", "yard"), cpu=0.1)
    release(fleet=both, agents={"graceSeconds": 30})
    results.wait_for_more("door", "yard")
    (first,) = results.nodes("door")
    release(fleet=both, agents={"graceSeconds": 10})
    wait_for_move(namespace, results, "door", first)
    results.assert_unbroken("door")
    results.assert_unbroken("yard")
    namespace.helm("uninstall", "edgesdk")
    wait_for(lambda: not namespace.fleet_objects() and not namespace.get("pods"))


@contextmanager
def portal_of(namespace):
    """Yields a client that has signed in as the admin, as the chart's notes describe."""
    namespace.kubectl("rollout", "status", "deploy/edgesdk-portal", "--timeout=120s")
    link = wait_for(
        lambda: re.search(r"/login#(\S+)", namespace.kubectl("logs", "deploy/edgesdk-portal"))
    )
    command = ["kubectl", "-n", namespace.name, "port-forward", "deploy/edgesdk-portal", "8090"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE) as forward,
        httpx.Client(base_url="http://127.0.0.1:8090", timeout=60) as client,
    ):
        try:
            forward.stdout.readline()
            assert client.get("/api/cameras").status_code == 401
            sign_in = {"invitation": link[1], "password": "p" * 10}
            client.post("/api/invitation", json=sign_in).raise_for_status()
            yield client
        finally:
            forward.kill()


def test_a_portal_job_waits_for_its_quota_and_leaves_nothing(namespace, release, cameras):
    # The job is too large for the portal's pod, and its own pod asks this node for little.
    machines = "[machines.box]\nexisting = true\nlimit = 9\ncapacity = { cpu = 4000, memory = 9 }"
    small = {"container": {"resources": {"requests": {"cpu": "100m", "memory": "100M"}}}}
    portal = {"enabled": True, "machines": machines, "args": ["--program", "walk.py:walk"]}
    namespace.kubectl("create", "quota", "one", "--hard=pods=1")
    release(portal=portal, agents=small)
    names = [f"camera{i}" for i in range(len(os.sched_getaffinity(0)))]
    listed = "".join(f"{name},{uri}\n" for name, uri in cameras.uris(*names).items())
    with portal_of(namespace) as admin:
        imported = admin.post("/api/imports?source=a&store=1", content=f"name,url\n{listed}")
        ids = [camera["id"] for camera in admin.get("/api/cameras").json()["cameras"]]
        assert len(ids) == len(names), imported.text
        wanted = {"program": "walk", "cameras": ids, "fps": 30, "seconds": 5}
        estimate = admin.post("/api/estimates", json=wanted)
        assert estimate.json().get("place") == "rented", estimate.text
        job = f"/api/jobs/{admin.post('/api/jobs', json=wanted).json()['id']}"
        wait_for(lambda: "exceeded quota" in admin.get(job).text, "the reason", every=0.5)
        namespace.kubectl("delete", "quota", "one")
        active = ("starting", "running", "stopping")
        wait_for(lambda: admin.get(job).json()["state"] not in active, "the job's end", every=0.5)
        assert not admin.get(job).json()["reason"]
        records = list(map(json.loads, admin.get(f"{job}/results.jsonl").text.splitlines()))
    assert {record["camera_id"] for record in records if record["state"] == "ok"} == set(ids)
    assert not namespace.fleet_objects()
