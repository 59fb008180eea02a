"""No client can use up the rate, memory or connections of the others."""

import pytest

from edgesdk.integrations.clients.protocol import MAX_IMAGE_BYTES, Refusal, Status
from edgesdk.integrations.clients.quota import MAX_CONNECTIONS, ClientQuota, connection_to_evict


def admit_until_refused(quota, client, image_bytes, now_ns=0):
    for admitted in range(10_000):
        try:
            quota.admit(client, image_bytes, now_ns)
        except Refusal as refusal:  # noqa: PERF203
            return admitted, refusal.status
    pytest.fail("nothing was refused")


def test_each_client_has_its_own_rate():
    quota = ClientQuota(10, now_ns=0)
    assert admit_until_refused(quota, "door", 0) == (10, Status.LIMITED)
    assert admit_until_refused(quota, "yard", 0) == (10, Status.LIMITED)
    assert admit_until_refused(quota, "door", 0, now_ns=550_000_000) == (5, Status.LIMITED)


def test_a_client_leaves_memory_for_others_and_gets_its_own_back():
    quota = ClientQuota(1000, now_ns=0)
    admitted, status = admit_until_refused(quota, "door", MAX_IMAGE_BYTES)
    assert status == Status.BUSY
    quota.admit("yard", MAX_IMAGE_BYTES, 0)
    quota.release("yard", MAX_IMAGE_BYTES)
    for _ in range(admitted):
        quota.release("door", MAX_IMAGE_BYTES)
    assert admit_until_refused(quota, "door", MAX_IMAGE_BYTES) == (admitted, Status.BUSY)


def test_the_client_with_most_connections_makes_room():
    full = ["door", *["stolen"] * (MAX_CONNECTIONS - 1)]
    assert connection_to_evict(full) is None
    assert connection_to_evict([*full, "yard"]) == MAX_CONNECTIONS - 1
    assert connection_to_evict([*full, "stolen"]) == MAX_CONNECTIONS
