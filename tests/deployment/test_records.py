"""Which deployment records a node accepts, and what they tell it to run."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.deployment.records import DeploymentRecord, Release, sign
from edgesdk.deployment.store import DeploymentStore
from edgesdk.errors import MalformedMessage, SinkError

ONE, TWO, THREE = (Release(version=c * 64, size=0, address="m:a") for c in "123")


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder, self.authority = folder, Authority.create(folder / "ca", "site")
        self.operator = Credentials.load(self.authority.operator_bundle)
        self.node = Credentials.load(self.authority.add("gate").bundle)
        self.blank = DeploymentRecord(cluster=self.node.fingerprint, name="people")
        self.first = self.blank.first_step(1000).finished(ONE)

    def store(self) -> DeploymentStore:
        return DeploymentStore(self.folder / "state", self.node)


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_an_unfinished_rollout_names_only_the_nodes_that_passed(site: Site) -> None:
    stopped = site.first.first_step(0).pinned("a", TWO).pinned("b", TWO)
    again = stopped.first_step(0).pinned("a", THREE)
    assert [again.release_for(node) for node in "abc"] == [THREE, TWO, ONE]
    assert again.revision > stopped.revision > site.first.revision  # although the clock is behind
    assert site.blank.pinned("a", ONE).release_for("b") is None
    assert site.blank.pinned("a", ONE).release_for("b", running=TWO) == TWO
    done = again.finished(THREE)
    assert (done.release_for("b"), done.previous) == (THREE, ONE)
    assert done.finished(THREE).previous == ONE
    assert done.finished(None).release_for("a", running=THREE) is None


def test_a_stored_record_without_models_still_opens_and_verifies(site: Site) -> None:
    """Release 7956fbe8 wrote no such key, in the signed payload or in the running release."""
    document = msgspec.to_builtins(site.first)
    del document["current"]["models"]
    entry = {"signed": sign(document, site.operator), "running": document["current"]}
    file = site.folder / "state" / f"deployments-{site.node.fingerprint[:16]}.json"
    file.parent.mkdir()
    file.write_bytes(msgspec.json.encode({"schema": 1, "applications": {"people": entry}}))
    store = site.store()
    stored = store.entries["people"]
    assert (store.problem, store.distrust(stored.signed)) == ("", "")
    assert stored.running == stored.signed.record().current == ONE


def test_only_an_administrators_unaltered_record_is_accepted(site: Site, tmp_path: Path) -> None:
    good = sign(site.first, site.operator)
    other = Site(tmp_path / "other")
    for signed, reason in (
        (sign(site.first, site.node), "gate is not an administrator"),
        (sign(site.first, other.operator), "another cluster"),
        (sign(other.first, site.operator), "another cluster"),
        (replace(good, payload=good.payload.replace(b"m:a", b"m:b")), "signature is invalid"),
        (replace(good, certificate=b"none"), "not trusted"),
    ):
        with pytest.raises(MalformedMessage, match=reason):
            site.store().offer(signed)
    with pytest.raises(MalformedMessage, match="expired"):
        good.verify(site.node, datetime.now(timezone.utc) + timedelta(days=10_000))
    assert not site.store().entries
    assert site.store().offer(good)


def test_an_earlier_record_never_returns_even_after_a_restart(site: Site) -> None:
    site.store().offer(sign(site.first.first_step(0).finished(None), site.operator))
    assert not site.store().offer(sign(site.first, site.operator))
    assert site.store().entries["people"].signed.record().removed


def test_a_revoked_administrator_neither_deploys_nor_blocks_the_others(site: Site) -> None:
    leaver = Credentials.load(site.authority.add("leaver", role="operator").bundle)
    store, last = site.store(), site.first.first_step(1 << 62).finished(TWO)
    store.offer(sign(last, leaver))
    site.authority.remove("leaver")
    site.node.revocations.offer(site.authority.revoked_der)
    with pytest.raises(MalformedMessage, match="removed"):
        store.offer(sign(last.finished(THREE), leaver))
    assert not store.offer(sign(site.first, site.operator))  # from a peer, it may be a replay
    assert store.offer(sign(site.first, site.operator), direct=True)


@pytest.mark.parametrize(("text", "reason"), [('{"schema": 2}', "version 2"), ("{", "remove it")])
def test_a_newer_or_damaged_store_is_left_alone(site: Site, text: str, reason: str) -> None:
    signed = sign(site.first, site.operator)
    site.store().offer(signed)
    (file,) = (site.folder / "state").glob("deployments-*.json")
    file.write_text(text)
    with pytest.raises(SinkError, match=reason):
        site.store().offer(signed)
    assert file.read_text() == text
