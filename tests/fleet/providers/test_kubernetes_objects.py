"""How machine types become pods, and pods become machines. tests/kubernetes has a real cluster."""

import math
import sys

import pytest

from edgesdk.config import parse_config
from edgesdk.errors import ConfigError, ProviderError, UsageError
from edgesdk.fleet.providers.kubernetes.api import KubernetesApi, unknown_fields
from edgesdk.fleet.providers.kubernetes.objects import (
    KubernetesSettings,
    MachineTemplate,
    pod_shapes,
)
from edgesdk.fleet.providers.kubernetes.pods import JobFacts, host_of, pod_facts
from edgesdk.fleet.providers.sources import kubernetes_jobs, kubernetes_settings
from edgesdk.planner.plan_file import problem_of, read_plan_input

GIVEN = read_plan_input(
    """
[machines.box]
existing = true
limit = 1
capacity = { cpu = 0.3, memory = 2 }
[machines.listed]
price = "ec2:us-east-1/c5.xlarge"
[machines."m4.large"]
regions = { eu-west-1 = 0.1 }
capacity = { cpu = 2, memory = 8 }
[machines.GPU_1]
usd_per_hour = 1
capacity = { cpu = 4, memory = 8, accelerator = 1 }
[machines.GPU_1.kubernetes]
node_selector = { pool = "gpu" }
resources = { "nvidia.com/gpu" = 1 }
tolerations = [{ key = "nvidia.com/gpu", operator = "Exists" }]
runtime_class = "nvidia"
""",
    file="fleet.toml",
    form="toml",
)
PROBLEM = problem_of(GIVEN)
SHAPES = pod_shapes(PROBLEM, GIVEN.machines)


def template(kind, **settings):
    return MachineTemplate(KubernetesSettings(image="i", **settings), "fleet", kind, SHAPES[kind])


def test_a_priced_type_selects_its_instance_and_leaves_room_for_the_system():
    assert SHAPES["box"].requests == SHAPES["box"].limits == {"cpu": "300m", "memory": "2000M"}
    assert not SHAPES["box"].placement
    assert list(SHAPES["listed"].placement["nodeSelector"].values()) == ["c5.xlarge", "us-east-1"]
    large = SHAPES["m4.large@eu-west-1"]
    assert list(large.placement["nodeSelector"].values()) == ["m4.large", "eu-west-1"]
    assert (large.requests["cpu"], large.limits["cpu"]) == ("1400m", "2000m")


def test_an_accelerator_type_and_the_users_fields_reach_the_pod():
    more = {"volumes": [{"name": "models", "emptyDir": {}}], "securityContext": {"runAsUser": 7}}
    made = template("GPU_1", pod=more, name="x" * 63, agent={"node": {"threads": 2}})
    job = made.job(name := made.name("01234567"))
    pod = job["spec"]["template"]["spec"]
    assert name == f"{'x' * 28}-gpu-1-01234567"
    assert not unknown_fields(job)
    assert (pod["nodeSelector"], pod["runtimeClassName"]) == ({"pool": "gpu"}, "nvidia")
    assert pod["tolerations"] == [{"key": "nvidia.com/gpu", "operator": "Exists"}]
    assert pod["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] == "1"
    assert {"identity", "shm", "models"} <= {volume["name"] for volume in pod["volumes"]}
    assert {"runAsUser": 7, "runAsNonRoot": True}.items() <= pod["securityContext"].items()
    node = parse_config(made.config(name)).node
    assert (node.name, node.threads, node.programs) == (name, 2, True)
    assert made.digest() != template("GPU_1").digest() == template("GPU_1").digest()


RUNNING = {"podIP": "10.0.0.2", "containerStatuses": [{"name": "agent", "started": True}]}


def deleted(grace_s):
    return {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_s}


def agent(**state):
    return {"containerStatuses": [{"name": "agent", "state": state}]}


@pytest.mark.parametrize(
    ("metadata", "status", "state", "reason"),
    [
        ({}, RUNNING, "ready", ""),
        ({}, RUNNING | {"podIP": "fd00::2", "podIPs": [{"ip": "10.0.0.2"}]}, "ready", ""),
        ({}, RUNNING | {"podIP": "fd00::2"}, "booting", "no IPv4 address"),
        (deleted(120), RUNNING, "leaving", "was deleted"),
        (deleted(0), RUNNING, "gone", "by force"),
        (deleted(120), {}, "gone", "was deleted"),
        ({}, agent(waiting={"reason": "ImagePullBackOff"}), "booting", "ImagePullBackOff"),
        ({}, agent(terminated={"exitCode": 137, "reason": "OOMKilled"}), "gone", "memory limit"),
        (
            {},
            agent(terminated={"exitCode": 2, "message": "a\nrtsp://u:pw@h\x1b"}),
            "gone",
            "2: rtsp",
        ),
        ({}, {"phase": "Failed", "reason": "Evicted", "message": "no disk"}, "gone", "no disk"),
    ],
)
def test_a_pods_status_gives_the_machines_state(metadata, status, state, reason):
    pod = pod_facts({"metadata": {"name": "m", **metadata}, "status": status})
    host = host_of(JobFacts("m", "box"), pod)
    assert host.state == state
    assert reason in host.reason
    assert "pw" not in host.reason
    assert host.reason.isprintable()
    assert state != "booting" or host.boot_limit_s == math.inf


def test_invalid_settings_are_refused_before_any_request(tmp_path, monkeypatch):
    def open_with(**settings):
        settings = KubernetesSettings(kubeconfig=str(tmp_path / "absent"), **settings)
        kubernetes_jobs(settings, PROBLEM, GIVEN.machines, tmp_path, None, print)

    (tmp_path / "k.toml").write_text("lease_second = 1")
    with pytest.raises(ConfigError, match="lease_seconds"):
        kubernetes_settings(tmp_path / "k.toml")
    with pytest.raises(UsageError, match="lowercase"):
        kubernetes_settings(None, "i", "../other")
    with pytest.raises(UsageError, match="--image is missing"):
        open_with()
    with pytest.raises(ConfigError, match="threads"):
        open_with(image="i", agent={"node": {"threads": 0}})
    with pytest.raises(ProviderError, match="set KUBECONFIG"):
        open_with(image="i")
    (tmp_path / "broken").write_text("users: [{token: hunter2")
    with pytest.raises(ProviderError, match="it is not YAML; set"):
        KubernetesApi(str(tmp_path / "broken"))
    monkeypatch.setitem(sys.modules, "lightkube", None)
    for module in ("provider", "api"):
        monkeypatch.delitem(sys.modules, f"edgesdk.fleet.providers.kubernetes.{module}")
    with pytest.raises(ProviderError, match=r"lightkube is missing.*\[kubernetes\]"):
        open_with(image="i")
