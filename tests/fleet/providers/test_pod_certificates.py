"""A pod's certificate arrives in a mounted Secret, and its manager renews and revokes it."""

import os
from datetime import datetime, timedelta, timezone

import pytest
from cryptography import x509

from edgesdk.cluster.enrolment.certificate_keeper import CertificateKeeper
from edgesdk.cluster.enrolment.lease import lease_verbs
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.errors import BundleError
from edgesdk.fleet.providers.interface import Host
from edgesdk.fleet.providers.kubernetes import pod_authority
from edgesdk.fleet.providers.kubernetes.pod_authority import PodAuthority
from edgesdk.fleet.providers.kubernetes.pod_leases import PodLeases
from edgesdk.runtime.lease import ManagerLease

NOW = datetime.now(timezone.utc)


def mount(folder, bundle, version="1", mode=0o440):
    """Lays out, or updates, a Secret's volume as the kubelet does."""
    (folder / f"..{version}").mkdir(parents=True)
    (file := folder / f"..{version}" / "node.bundle").write_bytes(bundle)
    file.chmod(mode)
    (folder / "..new").symlink_to(f"..{version}")
    os.replace(folder / "..new", folder / "..data")
    if not (folder / "node.bundle").is_symlink():
        (folder / "node.bundle").symlink_to("..data/node.bundle")
    return folder / "node.bundle"


def start(bundle, state):
    credentials = Credentials.load(bundle)
    keeper = CertificateKeeper(credentials)
    keeper.copy_if_mounted(state)
    return credentials, keeper


def test_the_lease_brings_a_renewal_revocations_and_peers(tmp_path, monkeypatch):
    authority = PodAuthority(tmp_path / "ca")
    with monkeypatch.context() as patch:
        patch.setattr(pod_authority, "_now", lambda: NOW - timedelta(days=200))
        bundle = mount(tmp_path / "secret", original := authority.issue("b"))
    authority.confirm("b")
    gone = Credentials.parse(authority.issue("gone"), tmp_path / "gone").certificate
    authority.revoke(["gone"])
    own, _ = start(bundle, tmp_path / "state")
    first, reached, bodies, lease = own.certificate, [], [], ManagerLease()
    verb = lease_verbs(lease, own, lambda *peer: reached.append(peer), tmp_path)["lease"]

    def ask(host, body):
        bodies.append((host.id, body))
        return {"leaves_in_s": verb.answer(("", body)).leaves_in_s} if host.id == "b" else {}

    hosts = {name: Host(name, "box", "ready", (name, 7440)) for name in "ab"}
    leases = PodLeases(PodAuthority(tmp_path / "ca"), ask, 0, lambda: None)
    leases.renew(hosts)
    assert reached == [("a", 7440)]
    for credentials in (own, start(bundle, tmp_path / "state")[0]):  # also after a restart
        assert credentials.expires > NOW + timedelta(days=360)
        assert credentials.revocations.revoked(gone.serial_number)
    assert bundle.read_bytes() == original

    bodies.clear()
    leases.renew(hosts)
    assert sorted(bodies) == [("a", {}), ("b", {})], "nothing is sent twice"
    assert not lease.has_ended(900)
    leases.renew({"a": hosts["a"]})
    assert lease.has_ended(900), "a pod that has vanished from the API is released"
    (again := PodAuthority(tmp_path / "ca")).revoke(["b"])
    own.revocations.offer(again.revoked_der)
    assert own.is_revoked
    assert own.revocations.revoked(first.serial_number)


def test_an_updated_secret_is_picked_up_and_a_public_one_refused(tmp_path):
    authority = Authority.create(tmp_path / "ca")
    bundle = mount(tmp_path / "secret", authority.add("n", days=100).bundle.read_bytes())
    own, keeper = start(bundle, tmp_path / "state")
    mount(tmp_path / "secret", authority.rotate("n").bundle.read_bytes(), "2")
    keeper.poll(NOW)
    assert own.expires > NOW + timedelta(days=360)
    with pytest.raises(BundleError, match="defaultMode: 0440"):
        Credentials.load(mount(tmp_path / "public", bundle.read_bytes(), mode=0o644))
    (tmp_path / "ca" / "n.bundle").chmod(0o440)
    with pytest.raises(BundleError, match="chmod 600"):
        Credentials.load(tmp_path / "ca" / "n.bundle")


def test_pods_get_distinct_numbers_and_the_revocation_list_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(pod_authority, "_MAX_REVOKED", 3)
    monkeypatch.setattr(pod_authority, "_NUMBERS", 2)
    numbers = {1}  # the operator's
    for run in range(2):
        authority = PodAuthority(tmp_path)
        for name in (f"pod-{run}-{i}" for i in range(3)):
            numbers.add(Credentials.parse(authority.issue(name), tmp_path / name).number)
        assert PodAuthority(tmp_path).unfinished == authority.names()
        authority.revoke(authority.names())
    assert len(numbers) == 7
    assert len(x509.load_der_x509_crl(authority.revoked_der)) == 3
    assert list(Authority(tmp_path).registry.members) == ["operator"]
