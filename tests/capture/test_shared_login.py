"""The streams of one account take turns at logging in, so that a wrong password cannot lock it."""

from contextlib import closing

import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.network import shared_login
from edgesdk.capture.network.shared_login import LoginTable, SharedLogin
from edgesdk.capture.policies.logins import AccountState
from edgesdk.capture.policies.reconnection import ReconnectionDelays
from edgesdk.site.sharing.accounts import SharedAccounts, shut_out_peers
from edgesdk.site.sharing.claims import ClaimState
from edgesdk.site.sharing.failover import PeerClaim


class _Waits(Exception):
    pass


def _wait(seconds):
    raise _Waits


class Recorder:
    """A mock of a recorder's channels and of the workers that read them, on a simulated clock."""

    def __init__(self, table, monkeypatch, channels):
        self.table = table
        self.now_s = 1000.0
        monkeypatch.setattr(shared_login.time, "monotonic", lambda: self.now_s)
        urls = (f"rtsp://me:word@nvr.invalid/{number}" for number in range(channels))
        self.logins = [SharedLogin(table.path, parse_source(url)) for url in urls]
        self.delays = [ReconnectionDelays(lambda: 0.0) for _ in self.logins]
        self.due_s = dict.fromkeys(range(channels), 0.0)  # of those that do not stream
        self.refused = set()
        self.refusals_s = []
        self.reported = set()

    def run(self, seconds):
        for _ in range(4 * seconds):
            self.now_s += 0.25
            for channel in [one for one, due_s in self.due_s.items() if due_s <= self.now_s]:
                self._connect(channel)

    def _connect(self, channel):
        def open_stream():
            if channel in self.refused:
                self.refusals_s.append(self.now_s)
                raise CameraRefusal("refused", 401)

        try:
            self.logins[channel].connect(open_stream, _wait, lambda _: self.reported.add(channel))
            del self.due_s[channel]
        except _Waits:
            pass
        except CameraRefusal:
            self.due_s[channel] = self.now_s + self.delays[channel].after_failure(401, 0)


@pytest.fixture
def recorder(monkeypatch):
    with closing(LoginTable()) as table:
        yield Recorder(table, monkeypatch, 8)
        monkeypatch.undo()


def test_all_channels_together_log_in_as_seldom_as_one(recorder):
    recorder.refused = set(range(8))
    recorder.run(1900)
    assert len(recorder.refusals_s) == 4
    assert len(recorder.reported) >= 7

    recorder.refused = set()
    recorder.run(60)
    assert not recorder.due_s


def test_a_channel_without_the_right_keeps_no_other_out(recorder):
    recorder.refused = {0}
    recorder.run(11)
    assert list(recorder.due_s) == [0]

    for _ in range(30):
        recorder.run(7)
        recorder.due_s[5] = 0.0  # its connection has dropped
        recorder.run(1)
        assert 5 not in recorder.due_s


def test_a_channel_that_has_streamed_through_anothers_refusals_returns_at_once(recorder):
    recorder.run(5)
    recorder.refused, recorder.due_s[0] = {0}, 0.0
    recorder.run(200)
    recorder.due_s[5] = 0.0
    recorder.run(1)
    assert list(recorder.due_s) == [0]


def test_channels_that_all_drop_after_a_change_of_the_password_add_one_login(recorder):
    recorder.run(5)
    recorder.refused, recorder.due_s[0] = set(range(8)), 0.0
    recorder.run(200)
    before = len(recorder.refusals_s)
    recorder.due_s |= {channel: recorder.now_s + 12 * channel for channel in range(1, 8)}
    recorder.run(100)
    assert len(recorder.refusals_s) == before + 1


def test_the_others_wait_for_a_refusal_that_takes_seconds():
    account = AccountState()
    assert [account.take_turn(1, 100.0), account.take_turn(2, 104.0)] == ["go", "wait"]


def test_an_attempt_with_two_schemes_uses_up_two_logins():
    account = AccountState()
    attempts_s = []
    for now_s in range(100, 1900):
        if account.take_turn(1, now_s) == "go":
            attempts_s.append(now_s)
            account.note_refusal(1, now_s, logins=2)
    assert attempts_s == [100, 181]


@pytest.mark.parametrize(("peer", "logins"), [("z", 3), ("a", 1)])
def test_two_nodes_with_channels_of_one_recorder_share_its_four_logins(recorder, peer, logins):
    accounts = SharedAccounts("m", recorder.table)
    sources = {name: parse_source(f"rtsp://me:word@nvr.invalid/{name}") for name in "01"}
    refused = PeerClaim(ClaimState.RUNNING, 0, 0, is_refused=True)
    recorder.refused = set(range(8))
    recorder.run(2)
    accounts.update(sources, {"0": {}, "1": {peer: refused}}, edited=sources)
    recorder.run(1900)
    assert len(recorder.refusals_s) == logins

    recorder.refused = set()
    accounts.update(sources, {"0": {}, "1": {peer: refused._replace(is_refused=False)}}, sources)
    recorder.run(2)
    assert not recorder.due_s


def test_two_nodes_without_an_editor_have_two_logins_each(recorder):
    sources = {name: parse_source(f"rtsp://me:word@nvr.invalid/{name}") for name in "01"}
    claims = {"0": {}, "1": {"a": PeerClaim(ClaimState.RUNNING, 0, 0, is_refused=True)}}
    recorder.refused = set(range(8))
    recorder.run(2)
    SharedAccounts("m", recorder.table).update(sources, claims, edited=())
    recorder.run(1900)
    assert len(recorder.refusals_s) == 2


@pytest.mark.parametrize("peers", ["a", "abcde"])
def test_a_right_password_is_soon_tried_again_whatever_the_peers_have(recorder, peers):
    sources = {name: parse_source(f"rtsp://me:word@nvr.invalid/{name}") for name in "01"}
    refused = dict.fromkeys(peers, PeerClaim(ClaimState.RUNNING, 0, 0, is_refused=True))
    recorder.refused = set(range(8))
    recorder.run(2)
    recorder.refused = set()
    SharedAccounts("m", recorder.table).update(sources, {"0": {}, "1": refused}, edited=())
    recorder.run(85)
    assert not recorder.due_s


def test_a_peer_that_lacks_the_right_to_one_channel_is_not_shut_out():
    running = PeerClaim(ClaimState.RUNNING, 0, 0)
    assert not shut_out_peers([{"a": running}, {"a": running._replace(is_refused=True)}])
