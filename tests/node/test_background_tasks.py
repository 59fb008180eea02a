"""A node's background task that keeps failing is in ``/readyz`` until it has recovered."""

import httpx
import pytest

import edgesdk
from edgesdk.cluster.enrolment.certificate_keeper import CertificateKeeper
from edgesdk.cluster.identities import IdentityExchange
from edgesdk.history.retention.housekeeping import Housekeeper
from edgesdk.integrations.detection import DetectionService
from edgesdk.integrations.frigate.bindings import ModelBindings
from edgesdk.node.config_source import ConfigSource
from edgesdk.runtime.accounting.totals import TotalsStore
from edgesdk.support.listen import free_port
from tests.node.test_start_node import APP, whole_file
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

# A method that each task calls.
METHODS = {
    "pool monitor": (DetectionService, "retry"),
    "identity exchange": (IdentityExchange, "send_departures"),
    "certificate renewal": (CertificateKeeper, "poll"),
    "retention": (Housekeeper, "sweep"),
    "configuration refresh": (ConfigSource, "is_outdated"),
    "totals": (TotalsStore, "_save"),
    "Frigate server": (ModelBindings, "confirm_overdue"),
}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    (folder / "app.py").write_text(APP)
    with edgesdk.start_node(whole_file(folder, free_port(3))) as node:
        node.node.pipeline_manager.identities.in_use.set()
        node.node.pipeline_manager.totals.open()
        yield node


@pytest.mark.parametrize("task", METHODS)
def test_a_task_fails_is_reported_and_recovers(running, task):
    def fail(*arguments):
        raise RuntimeError("mock fault")

    with httpx.Client(base_url=running.url, timeout=PATIENCE, trust_env=False) as client:

        def reports():
            answer = client.get("/readyz")
            assert answer.status_code == 200
            return [text for text in answer.json()["degraded"] if task in text]

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*METHODS[task], fail)
            report = wait_for(reports, "the report", skip_s=10)
        [(fault, remedy)] = [text.split("; ") for text in report]
        assert fault == f"background task {task!r} keeps failing: RuntimeError: mock fault"
        assert "restart the node" in remedy
        wait_for(lambda: not reports(), "the recovery", skip_s=10)
