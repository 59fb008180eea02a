"""The provider against a real API server and controllers, under the chart's Role.

No pod runs: the tests write the status that a kubelet would, and the agents are mocks.
"""

import json
from contextlib import ExitStack, closing, suppress
from itertools import pairwise

import pytest

from edgesdk.errors import ProviderError, UsageError
from edgesdk.fleet.providers.kubernetes.api import KubernetesApi
from edgesdk.fleet.providers.kubernetes.objects import KubernetesSettings, PodShape
from edgesdk.fleet.providers.kubernetes.provider import KubernetesJobs
from tests.kubernetes.faults import LOST, FaultyProxy
from tests.waiting import wait_for

SHAPE = PodShape({"cpu": "10m"}, {"cpu": "10m"}, 1 << 20, {"nodeSelector": {"simulated": "yes"}})


@pytest.fixture
def proxy(kubeconfig):
    with closing(FaultyProxy()) as made:
        yield made


@pytest.fixture
def told():
    return []


@pytest.fixture
def fleet(namespace, proxy, told, tmp_path):
    """Opens a provider that reaches the API server through *proxy*."""
    file = str(namespace.write_kubeconfig(proxy.url))
    with ExitStack() as stack:

        def open_fleet(folder="fleet", duration=None, **settings):
            provider = KubernetesJobs(
                KubernetesSettings(**{"image": "edgesdk:1", **settings}),
                {"c5.xlarge@us-east-1": SHAPE, "box": SHAPE},
                tmp_path / folder,
                duration=duration,
                report=told.append,
                api=KubernetesApi(file, page=2),
                ask=lambda host, body: {},
            )
            return stack.enter_context(closing(provider))

        yield open_fleet


def make_ready(namespace, provider, machine):
    agent = {"name": "agent", "image": "", "imageID": "", "restartCount": 0, "ready": True}
    status = {
        "phase": "Running",
        "podIP": "10.88.200.1",
        "containerStatuses": [agent | {"started": True, "state": {"running": {}}}],
    }
    name, patch = namespace.pod(machine)["metadata"]["name"], json.dumps({"status": status})
    namespace.kubectl("patch", "pod", name, "--subresource=status", "-p", patch)
    wait_for(lambda: provider.hosts()[machine].state == "ready")


def deadline(namespace, machine):
    (job,) = namespace.get("jobs", "-l", f"edgesdk/machine={machine}")
    return job["spec"].get("activeDeadlineSeconds")


def test_a_machine_is_a_job_a_pod_and_a_secret_that_go_together(namespace, fleet):
    provider = fleet(service="edgesdk-agents")
    machine = provider.start("c5.xlarge@us-east-1")
    assert provider.hosts()[machine].state == "booting"
    namespace.pod(machine)  # admitted under the restricted level
    assert [one.split("/")[0] for one in namespace.fleet_objects()] == ["Job", "Pod", "Secret"]
    assert "Unschedulable" in wait_for(lambda: provider.hosts()[machine].reason)
    assert deadline(namespace, machine) == 1800
    make_ready(namespace, provider, machine)
    host = provider.hosts()[machine]
    assert (host.kind, host.address) == ("c5.xlarge@us-east-1", ("10.88.200.1", 7440))
    wait_for(lambda: deadline(namespace, machine) is None, "the lease replacing the deadline")
    provider.stop(machine)
    provider.stop(machine)
    assert not provider.hosts()
    assert provider.wait_until_stopped(120)
    assert not namespace.fleet_objects()


def test_a_restart_adopts_its_own_fleet_through_paged_lists(namespace, fleet, proxy):
    first, other = fleet(), fleet("other")
    mine, theirs = {first.start("box") for _ in range(5)}, other.start("box")
    with pytest.raises(UsageError, match="another manager"):
        fleet()
    first.close()
    proxy.fail("GET", "continue=", 410)
    again = fleet(duration=100, lease_seconds=900)
    assert again.hosts().keys() == mine
    assert not proxy.faults
    again.stop(theirs)
    assert f"Job/{theirs}" in namespace.fleet_objects()
    assert other.hosts().keys() == {theirs}
    make_ready(namespace, again, min(mine))
    wait_for(lambda: 1000 <= deadline(namespace, min(mine)) < 1800, "the duration's deadline")


def test_retried_requests_create_each_object_once(namespace, fleet, proxy):
    provider = fleet()
    proxy.fail("POST", "/jobs", 429, LOST, 500, 504, 503, 500)
    proxy.fail("POST", "/secrets", LOST)

    def started():
        with suppress(ProviderError):
            return provider.start("box")

    machine = wait_for(started)
    expected = [f"Job/{machine}", f"Secret/{machine}"]
    wait_for(lambda: namespace.fleet_objects("jobs,secrets") == expected)
    assert provider.hosts().keys() == {machine}
    waits = [b - a for a, b in pairwise(proxy.times("POST", "/jobs"))]
    assert waits[0] >= 1, "Retry-After"


def test_a_crash_between_the_job_and_its_secret_leaves_nothing(namespace, fleet, monkeypatch):
    provider, create = fleet(), KubernetesApi.create

    def crash(api, document):
        if document["kind"] == "Secret":
            raise SystemExit
        return create(api, document)

    monkeypatch.setattr(KubernetesApi, "create", crash)
    with pytest.raises(SystemExit):
        provider.start("box")
    provider.close()
    assert len(namespace.fleet_objects("jobs")) == 1
    assert not fleet().hosts()
    wait_for(lambda: not namespace.fleet_objects())


def test_an_outage_loses_no_machine_and_changes_are_seen_afterwards(namespace, fleet, proxy, told):
    provider = fleet()
    kept, deleted = provider.start("box"), provider.start("box")
    for machine in (kept, deleted):
        make_ready(namespace, provider, machine)
    proxy.go_down()
    wait_for(lambda: any("the fleet keeps running" in words for words in told))
    with pytest.raises(ProviderError, match="does not respond"):
        provider.start("box")
    namespace.kubectl("delete", "job", deleted, "--cascade=foreground")
    assert [host.state for host in provider.hosts().values()] == ["ready", "ready"]
    proxy.is_down = False
    wait_for(lambda: provider.hosts().keys() == {kept})
    assert provider.hosts()[kept].state == "ready"


def test_a_rotated_token_is_read_and_refusals_name_their_remedy(namespace, kubeconfig):
    good = namespace.token.read_text()
    namespace.token.write_text("expired")
    with closing(KubernetesApi(str(kubeconfig))) as api:
        with pytest.raises(ProviderError, match=r"401 .*renew the kubeconfig"):
            api.list("Job", dict)
        namespace.token.write_text(good)
        assert api.list("Job", dict)[0] == {}
        with pytest.raises(ProviderError, match=r"403 .*cannot list.*rbac\.yaml"):
            api.list("Secret", dict)
    elsewhere = KubernetesApi(str(kubeconfig), "default")
    with closing(elsewhere), pytest.raises(ProviderError, match="403"):
        elsewhere.list("Job", dict)


def test_quotas_are_shown_with_their_remedy(namespace, fleet):
    namespace.kubectl("create", "quota", "small", "--hard=pods=0,count/jobs.batch=1")
    wait_for(lambda: len(namespace.get("quota")[0]["status"].get("used", ())) == 2)
    provider = fleet()
    machine = provider.start("box")
    with pytest.raises(ProviderError, match=r"exceeded quota.*raise the namespace's ResourceQuota"):
        provider.start("box")
    reason = wait_for(lambda: provider.hosts()[machine].reason)
    assert reason.startswith("exceeded quota: small")
    assert "ResourceQuota" in reason


def test_a_pending_job_ends_without_its_manager(namespace, fleet):
    provider = fleet(start_seconds=5)
    machine = provider.start("box")
    provider.close()
    wait_for(lambda: "DeadlineExceeded" in json.dumps(namespace.get("jobs")))
    assert namespace.get("jobs")[0]["spec"]["ttlSecondsAfterFinished"] > 0
    assert "DeadlineExceeded" in fleet(start_seconds=5).hosts()[machine].reason


def test_a_new_image_replaces_one_pod_at_a_time(namespace, fleet):
    old = fleet()
    running, pending = [old.start("box"), old.start("box")], old.start("box")
    for machine in running:
        make_ready(namespace, old, machine)
    old.close()
    new = fleet(image="edgesdk:2")
    wait_for(lambda: f"Job/{pending}" not in namespace.fleet_objects("jobs"))
    wait_for(lambda: "leaving" in [host.state for host in new.hosts().values()])
    assert sorted(new.hosts()[machine].state for machine in running) == ["leaving", "ready"]


def test_misspelt_pod_fields_are_refused(fleet):
    with pytest.raises(UsageError, match=r"spec\.template\.spec\.nodeSelecter"):
        fleet(pod={"nodeSelecter": {"a": "b"}})
    with pytest.raises(UsageError, match="tolerations"):
        fleet(pod={"tolerations": "all"})
