"""Certificates renew themselves, by the rules, through crashes and wrong clocks."""

import shutil
from datetime import datetime, timedelta, timezone

import pytest

from edgesdk import start_node as start_whole_node
from edgesdk.cluster.administration import remove_member
from edgesdk.cluster.enrolment import certificate_keeper, renewal
from edgesdk.cluster.enrolment.certificate_keeper import CertificateKeeper
from edgesdk.cluster.enrolment.renewal import request_renewal
from edgesdk.cluster.pki.authority import Authority, default_folder
from edgesdk.cluster.pki.certificates import make_key
from edgesdk.cluster.pki.credentials import Credentials, Keys
from edgesdk.cluster.pki.renewal_policy import OnlineAuthority
from edgesdk.cluster.roster import Roster
from edgesdk.cluster.transport.endpoint import Peer, request
from edgesdk.errors import BundleError, PeerError, UsageError
from edgesdk.support.listen import free_port
from tests.waiting import wait_for

DAY = timedelta(days=1)


def ago(days):
    return datetime.now(timezone.utc) - days * DAY


class Pool:
    """A pool that was created *days* ago, with the nodes nvr and attic, and not run since."""

    def __init__(self, folder, start_node, days):
        self.folder, self.start_node, self.keepers = folder, start_node, []
        self.authority = Authority.create(folder / "pool" / "authority", now=ago(days))
        self.own = self.authority.add("nvr", out=folder / "pool/node.bundle", now=ago(days)).bundle
        self.bundle = self.authority.add("attic", out=folder / "attic", now=ago(days)).bundle

    def run(self, bundle, seeds=(), authority=None):
        node = self.start_node(Credentials.read(bundle))
        node.keeper = CertificateKeeper(node.transport.credentials, seeds, authority)
        self.keepers.append(node.keeper)
        node.keeper.start(node.transport, None)
        return node

    def serve(self):
        return self.run(self.own, authority=self.authority.folder)


@pytest.fixture
def pool_of(tmp_path, start_node, monkeypatch):
    monkeypatch.setattr(certificate_keeper, "_PERIOD_S", 0.02)
    made = []

    def make(days):
        made.append(Pool(tmp_path, start_node, days))
        return made[-1]

    yield make
    for keeper in (keeper for pool in made for keeper in pool.keepers):
        keeper.close()


def refusal(credentials, address):
    with pytest.raises(PeerError) as refused:
        request_renewal(credentials, address)
    return refused.value.cause


@pytest.mark.parametrize("days", [130, 3 * 365, 25 * 365])
def test_a_pool_works_again_however_long_it_was_off(pool_of, days):
    pool = pool_of(days)
    before = Credentials.read(pool.bundle)
    nvr = pool.serve()
    attic = pool.run(pool.bundle, [f"127.0.0.1:{nvr.address[1]}"])
    nvr.wait(lambda: [peer.expires > ago(-360) for peer in nvr.transport.peers()] == [True])
    after = Credentials.load(pool.bundle)
    assert (after.number, after.fingerprint) == (before.number, before.fingerprint)
    assert after.key.public_key() != before.key.public_key()
    operator = Credentials.load(pool.authority.operator_bundle)
    assert request(operator, attic.address, "who")["node"] == "attic"
    wait_for(lambda: not attic.keeper.view().warnings and not nvr.keeper.view().warnings)


def test_a_certificate_that_is_not_due_is_left_alone(pool_of):
    pool = pool_of(100)
    files = {file: file.read_bytes() for file in (pool.own, pool.bundle)}
    request_renewal(Credentials.read(pool.bundle), pool.serve().address)
    assert files == {file: file.read_bytes() for file in files}


@pytest.mark.slow
def test_only_the_newest_certificate_with_its_key_is_renewed(pool_of, tmp_path):
    pool = pool_of(400)
    address, copy = pool.serve().address, shutil.copy(pool.bundle, tmp_path / "copy")
    keyless = Credentials.read(copy)
    keyless.keys = Keys(keyless.certificate, make_key(), keyless.authority)
    assert refusal(keyless, address) == "protocol"
    request_renewal(Credentials.read(pool.bundle), address)
    assert refusal(Credentials.read(copy), address) == "identity"
    stale = pool.run(copy, [f"127.0.0.1:{address[1]}"]).keeper
    wait_for(lambda: any("is a clone" in warning for warning in stale.view().warnings))


def test_a_removed_node_is_not_renewed_after_the_list_forgot_it_or_its_name_was_reused(pool_of):
    pool = pool_of(3 * 365)
    pool.authority.remove("attic", now=ago(2 * 365))
    pool.authority.add("attic")
    pool.authority.rotate("attic", revoke=True)
    assert refusal(Credentials.read(pool.bundle), pool.serve().address) == "removed"


def test_a_node_that_expired_long_ago_is_known_to_be_removed(pool_of, tmp_path):
    pool = pool_of(3 * 365)
    own, attic = Credentials.read(pool.own), Credentials.read(pool.bundle)
    roster, serial = Roster(tmp_path, own), attic.certificate.serial_number
    roster.note(Peer(attic.number, "attic", "", ("127.0.0.1", 1), "", attic.expires, 0, serial))
    assert not roster.is_removed("attic")
    pool.authority.remove("attic")
    own.revocations.offer(pool.authority.revoked_der)
    assert roster.is_removed("attic")


def test_a_certificate_of_another_cluster_is_not_renewed(pool_of, cluster):
    with pytest.raises(PeerError, match="another cluster"):
        OnlineAuthority(pool_of(400).authority.folder).renew(
            cluster.credentials(1).certificate, make_key().public_key(), ago(0)
        )


@pytest.mark.slow
def test_a_renewal_that_was_cut_off_is_repeated(pool_of, monkeypatch):
    pool = pool_of(400)
    address, write = pool.serve().address, renewal.write_whole

    def fail_for_the_bundle(file, *words, **options):
        if file == pool.bundle:
            raise BundleError("power cut")
        write(file, *words, **options)

    with monkeypatch.context() as patch:
        patch.setattr(renewal, "write_whole", fail_for_the_bundle)
        for _ in range(2):
            with pytest.raises(BundleError, match="power cut"):
                request_renewal(Credentials.read(pool.bundle), address)
    request_renewal(Credentials.read(pool.bundle), address)
    assert Credentials.load(pool.bundle).node_id == "attic"
    assert len(Authority(pool.authority.folder).registry.members["attic"][0].certificates) == 2


@pytest.mark.parametrize("wrong_days", [-40 * 365, -3 * 365, 3 * 365, 56 * 365])
def test_a_wrong_clock_leaves_nothing_invalid_behind(pool_of, wrong_days):
    pool = pool_of(10)
    keeper = CertificateKeeper(Credentials.read(pool.own), authority=pool.authority.folder)
    keeper.poll(ago(wrong_days))
    assert keeper.view().valid == (wrong_days < 0)
    assert keeper.view().valid or "clock" in keeper.view().warnings[0]
    pool.authority.add("gone")
    pool.authority.remove("gone", now=ago(wrong_days))
    assert request(Credentials.load(pool.bundle), pool.serve().address, "who")["node"] == "nvr"


@pytest.mark.slow
def test_a_pool_created_with_a_clock_in_the_future_recovers(pool_of, monkeypatch):
    monkeypatch.setattr(certificate_keeper, "_SETTLE_S", -1)
    monkeypatch.setattr(certificate_keeper, "_UPKEEP_S", 0.05)
    pool = pool_of(-3 * 365)
    nvr = pool.serve()
    pool.run(pool.bundle, [f"127.0.0.1:{nvr.address[1]}"])
    assert nvr.wait(nvr.names) == {"attic"}


def test_an_authority_restored_from_a_backup_catches_up(pool_of, tmp_path):
    pool = pool_of(400)
    folder = pool.authority.folder
    shutil.copytree(folder, tmp_path / "backup")
    later = pool.authority.add("later", out=tmp_path / "later", now=ago(300)).bundle
    pool.authority.remove("attic")
    Credentials.read(pool.own).revocations.offer(pool.authority.revoked_der)
    shutil.copytree(tmp_path / "backup", folder, dirs_exist_ok=True)
    address = pool.serve().address
    request_renewal(Credentials.read(later), address)
    assert Credentials.load(later).expires > ago(-360)
    attic = Credentials.read(pool.bundle)
    request_renewal(attic, address)
    assert attic.is_revoked
    assert Authority(folder).add("newest").subject.number > Credentials.read(later).number


def test_an_offline_authority_gets_a_warning_whose_advice_works(pool_of, caplog):
    pool = pool_of(280)
    node = pool.run(pool.bundle)
    wait_for(lambda: "edgesdk cluster rotate attic" in caplog.text)
    assert str(pool.bundle) in node.keeper.view().warnings[0]
    shutil.copy(pool.authority.rotate("attic").bundle, pool.bundle)
    wait_for(lambda: not node.keeper.view().warnings)
    operator = Credentials.load(pool.authority.operator_bundle)
    assert request(operator, node.address, "who")["expires"] > ago(-360).timestamp()


@pytest.mark.parametrize("fault", ["expired", "early", "removed", "damaged"])
def test_a_node_starts_with_an_invalid_bundle(pool_of, tmp_path, fault):
    pool = pool_of({"expired": 400, "early": -400}.get(fault, 0))
    if fault == "removed":
        pool.authority.remove("attic")
        Credentials.read(pool.bundle).revocations.offer(pool.authority.revoked_der)
    elif fault == "damaged":
        pool.bundle.write_bytes(b"")
    (tmp_path / "node.toml").write_text(
        f'schema = 1\n[node]\nstate = "state"\n[serve]\n[cluster]\nbundle = "attic"\n'
        f'discovery = false\nlisten = "127.0.0.1:{free_port()}"\n'
    )
    with start_whole_node(tmp_path / "node.toml") as running:
        now = running.node.snapshot()
    assert now.ready
    assert not now.membership.valid
    assert now.membership.warnings


def test_the_pools_authority_is_the_default_and_keeps_its_own_node(pool_of, tmp_path, monkeypatch):
    pool = pool_of(0)
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "edgesdk").symlink_to(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("EDGESDK_CLUSTER", raising=False)
    monkeypatch.chdir(tmp_path)
    nvr, attic = pool.serve(), pool.run(pool.bundle)
    attic.transport.reach(*nvr.address)
    nvr.wait(nvr.names)
    with pytest.raises(UsageError, match="own identity"):
        remove_member(Authority(default_folder()), "nvr")
    remove_member(Authority(default_folder()), "attic")
    assert nvr.wait(lambda: nvr.left) == [("attic", "removed")]
    wait_for(lambda: any("was removed" in one for one in attic.keeper.view().warnings))
