"""Fixtures for the cluster that ``.ci/kubernetes`` starts. No other cluster is ever contacted."""

import os
import secrets
from contextlib import closing

import pytest

from tests.kubernetes.cluster import Namespace, kubectl
from tests.kubernetes.site import Cameras


@pytest.fixture
def namespace(tmp_path):
    """A new namespace that enforces the restricted Pod Security level."""
    yield from new_namespace(tmp_path)


@pytest.fixture(scope="module")
def empty_namespace(tmp_path_factory):
    """One such namespace for all tests that create nothing."""
    yield from new_namespace(tmp_path_factory.mktemp("namespace"))


def new_namespace(folder):
    if "EDGESDK_TEST_CLUSTER" not in os.environ:
        pytest.skip("needs the cluster of .ci/kubernetes")
    made = Namespace(f"test-{secrets.token_hex(3)}", folder)
    yield made
    print(made.kubectl("get", "jobs,pods", "-o", "wide"))
    made.kubectl("delete", "deployments", "--all")
    # Before their Jobs, or the agents would wait out their grace period for a manager.
    made.kubectl("delete", "pods", "--all", "--grace-period=1", "--wait=false")
    made.kubectl("delete", "jobs", "--all", "--wait=false")
    kubectl("delete", "namespace", made.name, "--wait=false")


@pytest.fixture
def kubeconfig(namespace):
    """A kubeconfig for *namespace* with the chart's Role and nothing else."""
    return namespace.install_role()


@pytest.fixture
def image():
    """The image that runs this environment's edgesdk on the cluster's node."""
    if "EDGESDK_TEST_IMAGE" not in os.environ:
        pytest.skip("needs the kubelet of .ci/kubernetes")
    return os.environ["EDGESDK_TEST_IMAGE"]


@pytest.fixture
def cameras(image):
    with closing(Cameras()) as made:
        yield made
