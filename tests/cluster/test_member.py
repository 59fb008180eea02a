"""What a member says of itself as it starts, and does about peers that break their word."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk.balance import CancelGroup, SendGroup
from edgesdk.cluster.member import Member
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.status import MemberStatus
from edgesdk.config import parse_config
from edgesdk.models import load_card
from edgesdk.runtime import Node
from edgesdk.support.listen import free_port
from tests.cluster.agents import APPLICATION
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.realtime]

ROOT = Path(__file__).parents[2]

PEER = """
import sys, time
sys.path.append({root!r})  # behind the installed edgesdk, which has the native module
from edgesdk.cluster.pki.credentials import Credentials
from tests.cluster.impostor import Impostor
with Impostor(Credentials.load({bundle!r}), {model}, [("127.0.0.1", {port})]):
    print("up", flush=True)
    sys.stdin.read()
"""


class Watched(Member):
    """A member that remembers when it decided what."""

    def __init__(self, *words: Any, **options: Any) -> None:
        super().__init__(*words, **options)
        self.decided: list[tuple[int, Any]] = []

    def _apply(self, action: Any) -> Any:
        self.decided.append((time.monotonic_ns(), action))
        return super()._apply(action)

    def of(self, kind: type) -> list[tuple[int, Any]]:
        return [(at, action) for at, action in list(self.decided) if isinstance(action, kind)]


CONFIG = """
[node]
name = "mine"
threads = 1
state = "state"
cache = "cache"
[cluster]
bundle = "{bundle}"
listen = "127.0.0.1:{port}"
discovery = false
[cameras.door]
uri = "synthetic:?width=320&height=240&fps=10"
[apps.bright]
app = "app.py:bright"
[emulated]
name = "slow"
[emulated.models.cells]
base = "300ms"
"""


class Pair:
    """A node with a third of the accelerator that it needs, and a peer that promises all and
    answers nothing. *told*: what the node said of itself while it loaded its model, and after."""

    def __init__(self, folder: Path, card: str) -> None:
        authority = Authority.create(folder / "operator")
        mine, other = (authority.add(name).bundle for name in ("mine", "other"))
        port = free_port()
        (folder / "app.py").write_text(APPLICATION.format(deadline="800ms", card=card, more=""))
        config = parse_config(CONFIG.format(bundle=mine, port=port), directory=folder)
        assert config.cluster is not None
        self.member = Watched(config.cluster, Credentials.load(mine))
        self.node = Node(config=config, member=self.member)
        self.told: list[MemberStatus] = []
        model = int(load_card(Path(card)).digest[:16], 16)
        code = PEER.format(root=str(ROOT), bundle=str(other), model=model, port=port)
        self.peer = subprocess.Popen(
            [sys.executable, "-c", code],
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.peer.stdout is not None
        assert self.peer.stdout.readline() == "up\n"

    def loading(self, what: str, part: float | None) -> None:
        if what == "loading cells":
            wait_for(self.member.peers, "they meet")
            self.told.append(self.member.status())


@pytest.fixture
def pair(cards: Any, tmp_path: Path) -> Iterator[Pair]:
    made = Pair(tmp_path, cards.cells)
    try:
        made.node.start(made.loading)
        made.told.append(made.member.status())
        yield made
    finally:
        made.peer.kill()
        made.peer.communicate()
        made.node.stop()


def test_a_node_is_a_member_while_its_models_load_and_reports_them(pair: Pair) -> None:
    assert [(status.loading, status.residents) for status in pair.told] == [
        (["cells"], []),
        ([], ["cells"]),
    ]


def test_groups_of_a_silent_peer_are_placed_again_at_the_promised_end(pair: Pair) -> None:
    wait_for(lambda: pair.member.of(CancelGroup), "a promise is given up")
    promised = {action.group.id: action.ends_ns for _, action in pair.member.of(SendGroup)}
    at, given_up = pair.member.of(CancelGroup)[0]
    assert at > promised[given_up.group.id]


def test_groups_of_a_killed_peer_are_placed_again_at_once(pair: Pair) -> None:
    member = pair.member

    def in_flight() -> set[int]:
        asked = list(member.offload_client._open_groups.values())
        return {a.group.id for a in asked if a.call is not None and a.current_send is not None}

    wait_for(in_flight, "a group is on its way")
    pair.peer.kill()
    waiting = in_flight()
    # benchmarks/cluster_events.py says how soon.
    wait_for(lambda: not (waiting & in_flight()), "all are taken back")
    wait_for(lambda: not member.peers(), "the peer is no member")
    assert pair.node.summary().applications["bright"].cameras["door"].frames.failed == 0
