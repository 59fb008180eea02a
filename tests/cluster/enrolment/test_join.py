"""A box joins by a token: once, in time, and only where the token was made."""

from __future__ import annotations

import errno
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from edgesdk.cluster.discovery import DiscoveredNode
from edgesdk.cluster.enrolment import join
from edgesdk.cluster.enrolment.join import (
    VALID_S,
    Invitations,
    JoinServer,
    JoinToken,
    cancel_invitations,
    join_cluster,
)
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.errors import JoinError, UsageError
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE


@pytest.fixture(autouse=True)
def no_discovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.cluster.enrolment.join.browse", lambda *_: ([], []))


@pytest.fixture
def server(tmp_path: Path) -> Iterator[JoinServer]:
    authority = Authority.create(tmp_path / "authority", "home")
    credentials = Credentials.load(authority.add("recorder").bundle)
    made = JoinServer(
        authority,
        credentials,
        host=lambda: "127.0.0.1",
        bind="127.0.0.1",
        seeds=lambda: ["127.0.0.1:7440"],
    )
    yield made
    made.close()


def test_a_box_gets_a_certificate_for_a_key_of_its_own(server: JoinServer, tmp_path: Path) -> None:
    bundle = tmp_path / "box.bundle"
    seeds = join_cluster(JoinToken.parse(str(server.invite())), "attic", bundle)
    assert seeds == ["127.0.0.1:7440"]
    assert Credentials.load(bundle).node_id == "attic"
    assert bundle.stat().st_mode & 0o077 == 0


def test_a_port_in_use_does_not_prevent_joining(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path / "authority", "home")
    credentials = Credentials.load(authority.add("recorder").bundle)
    with socket.create_server(("0.0.0.0", 0)) as other:
        port = other.getsockname()[1]
        server = JoinServer(
            authority, credentials, host=lambda: "127.0.0.1", port=port, seeds=lambda: []
        )
        join_cluster(server.invite(), "attic", tmp_path / "box")
        server.close()


def test_a_token_works_once(server: JoinServer, tmp_path: Path) -> None:
    token, other = server.invite(), server.invite()
    join_cluster(token, "attic", tmp_path / "one")
    with pytest.raises(JoinError, match="already used"):
        join_cluster(token, "attic", tmp_path / "two")
    assert not (tmp_path / "two").exists()
    join_cluster(other, "attic", tmp_path / "two")
    assert Credentials.load(tmp_path / "two").node_id == "attic-2"


def test_a_secret_ends_after_ten_minutes() -> None:
    invitations = Invitations()
    secret = invitations.create(100.0)
    assert not invitations.redeem(secret, 100.0 + VALID_S)
    assert not invitations.any_open(100.0 + VALID_S)


def test_an_impostor_of_the_inviting_machine_learns_nothing(
    server: JoinServer, tmp_path: Path
) -> None:
    token = server.invite()._replace(fingerprint=bytes(10))
    with pytest.raises(JoinError, match="not the machine that printed this token"):
        join_cluster(token, "attic", tmp_path / "box")
    # The secret was not shown, so it is still good.
    join_cluster(server.invite()._replace(secret=token.secret), "attic", tmp_path / "box")


def test_another_member_cannot_pose_as_the_inviter(
    server: JoinServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path / "authority")
    member = Credentials.load(authority.add("camera").bundle)
    impostor = JoinServer(authority, member, host=lambda: "127.0.0.1", seeds=lambda: [])
    admit = Mock()
    monkeypatch.setattr(impostor, "_admit", admit)
    token = server.invite()
    diverted = token._replace(port=impostor.invite().port)
    inviter = server._credentials.certificate.public_bytes(Encoding.DER)
    replayed = server._invitations.proofs(inviter, time.monotonic())
    for proofs in (b"", replayed):
        monkeypatch.setattr(impostor._invitations, "proofs", Mock(return_value=proofs))
        with pytest.raises(JoinError, match="not the machine that printed this token"):
            join_cluster(diverted, "attic", tmp_path / "box")
    impostor.close()
    admit.assert_not_called()
    join_cluster(token, "attic", tmp_path / "box")


def mock_release_0_9(monkeypatch: pytest.MonkeyPatch, message: str) -> None:
    """Omits the last field of a *message*, which release 0.10 has added."""
    encode = msgspec.msgpack.encode

    def encode_without_cameras(value: object) -> bytes:
        is_shortened = isinstance(value, getattr(join, message))
        return encode(msgspec.structs.astuple(value)[:-1] if is_shortened else value)

    monkeypatch.setattr(msgspec.msgpack, "encode", encode_without_cameras)


def test_a_too_old_joiner_is_refused_and_keeps_its_token_and_name(server, tmp_path, caplog):
    token = server.invite()
    with pytest.MonkeyPatch.context() as patch:
        mock_release_0_9(patch, "_Application")
        with pytest.raises(JoinError, match=r"this machine runs an edgesdk older than 0\.10"):
            join_cluster(token, "attic", tmp_path / "box")
    assert "'attic' at 127.0.0.1 cannot join" in caplog.text

    join_cluster(token, "attic", tmp_path / "box")
    assert Credentials.load(tmp_path / "box").node_id == "attic"


def test_a_too_old_inviter_is_refused(server, tmp_path, monkeypatch):
    mock_release_0_9(monkeypatch, "_Admission")
    with pytest.raises(JoinError, match=r"inviter recorder runs an edgesdk older than 0\.10"):
        join_cluster(server.invite(), "attic", tmp_path / "box")
    assert not (tmp_path / "box").exists()


@pytest.mark.parametrize(
    ("proofs", "reason"), [(b"", "older than"), (b"proof 00\n", "token was not sent")]
)
def test_a_token_without_the_mark_needs_a_proof_too(server, tmp_path, monkeypatch, proofs, reason):
    admit = Mock()
    monkeypatch.setattr(server, "_admit", admit)
    monkeypatch.setattr(server._invitations, "proofs", lambda *_: proofs)
    with pytest.raises(JoinError, match=reason):
        join_cluster(server.invite()._replace(secret=bytes(range(10))), "attic", tmp_path / "box")
    admit.assert_not_called()


@pytest.mark.slow
def test_wrong_tokens_are_tried_ten_times_a_minute_at_most(
    server: JoinServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = server.invite()
    monkeypatch.setattr(join, "_check_server", lambda *_: None)  # as a guesser would
    for _ in range(10):
        with pytest.raises(JoinError, match="already used"):
            join_cluster(token._replace(secret=bytes(10)), "attic", tmp_path / "box")
    with pytest.raises(JoinError, match="wait a minute"):
        join_cluster(token, "attic", tmp_path / "box")


def test_without_an_inviting_node_the_message_gives_the_remedy(tmp_path: Path) -> None:
    port = free_port()
    with pytest.raises(JoinError, match="edgesdk invite"):
        join_cluster(JoinToken("127.0.0.1", port, bytes(10), bytes(10)), "attic", tmp_path / "box")


@pytest.mark.parametrize("text", ["", "EDGE-", "EDGE-7K3F", "hello", "EDGE-" + "A" * 43])
def test_half_a_token_is_no_token(text: str) -> None:
    with pytest.raises(UsageError, match="copy the whole token"):
        JoinToken.parse(text)


def test_an_inviter_that_is_not_at_the_tokens_address_is_found_by_discovery(
    server: JoinServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = server.invite()
    announced = DiscoveredNode(token.fingerprint.hex()[:16], "recorder", 7440, "", ("127.0.0.1",))
    monkeypatch.setattr("edgesdk.cluster.enrolment.join.browse", lambda *_: ([], [announced]))
    assert join_cluster(token._replace(host="127.0.0.2"), "attic", tmp_path / "box") == [
        "127.0.0.1:7440"
    ]


@pytest.mark.parametrize("number", [errno.ECONNABORTED, errno.EMFILE])
def test_tokens_are_answered_after_a_failed_accept(
    server: JoinServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    accept = socket.socket.accept

    def fail_once(listener: socket.socket) -> object:
        if threading.current_thread().name != "join":
            return accept(listener)
        monkeypatch.setattr(socket.socket, "accept", accept)
        raise OSError(number, "mock failure")

    monkeypatch.setattr(socket.socket, "accept", fail_once)
    for name in ("attic", "cellar"):
        join_cluster(server.invite(), name, tmp_path / name)
    assert socket.socket.accept is accept


def test_a_token_is_answered_after_a_lack_of_threads(
    server: JoinServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = server.invite()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no thread")))
        with socket.create_connection(("127.0.0.1", token.port), PATIENCE) as connection:
            assert connection.recv(1) == b""
    join_cluster(token, "attic", tmp_path / "box")


def test_a_token_for_many_expires_with_uses_left() -> None:
    invitations = Invitations()
    secret = invitations.create(0, uses=5, valid_s=3600)
    assert [invitations.redeem(secret, now) for now in (1, 3599, 3600)] == [True, True, False]


def test_cancelling_ends_only_earlier_tokens(server: JoinServer, tmp_path: Path) -> None:
    earlier = server.invite()
    cancel_invitations(server._authority.folder)
    later = server.invite()

    with pytest.raises(JoinError, match="cancelled"):
        join_cluster(earlier, "attic", tmp_path / "box")
    join_cluster(later, "attic", tmp_path / "box")
