"""The job supervisor outlasts a database that fails for a while."""

import sqlite3

import pytest

from edgesdk.fleet.portal.jobs.supervisor import Jobs
from tests.waiting import wait_for


@pytest.mark.slow
@pytest.mark.parametrize("method", ["_active", "_set"])
def test_a_job_waits_for_the_database_and_then_runs(demo_portal, method):
    def fail(*arguments, **fields):
        raise sqlite3.OperationalError("disk I/O error")

    guest = demo_portal.client()
    wanted = {"program": "image_archival", "cameras": [1], "fps": 2, "seconds": 600}
    with pytest.MonkeyPatch.context() as patch:
        original = getattr(Jobs, method)

        def fail_in_the_supervisor(jobs, *arguments, **fields):
            return (fail if jobs._loop.is_current else original)(jobs, *arguments, **fields)

        patch.setattr(Jobs, method, fail_in_the_supervisor)
        job = guest.post("/api/jobs", json=wanted).json()["id"]
        degraded = wait_for(lambda: guest.get("/readyz").json()["degraded"], skip_s=1)
    assert degraded == ["background task 'job supervisor' keeps failing"]

    wait_for(lambda: not guest.get("/readyz").json()["degraded"], skip_s=1)
    wait_for(lambda: guest.get(f"/api/jobs/{job}").json()["state"] != "starting", every=0.1)
    assert guest.get(f"/api/jobs/{job}").json()["state"] == "running"
