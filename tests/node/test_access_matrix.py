"""Every peer request and message has a decision for each kind of caller, which a node applies."""

from contextlib import suppress
from datetime import datetime, timedelta, timezone
from queue import SimpleQueue
from types import SimpleNamespace

import httpx
import pytest

import edgesdk as edge
from edgesdk.balance import messages
from edgesdk.cluster.enrolment.join import JoinServer, enrol
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.certificates import make_key
from edgesdk.cluster.pki.credentials import Credentials, subject_of
from edgesdk.cluster.pki.renewal_policy import OnlineAuthority
from edgesdk.cluster.transport.endpoint import BOTH_ROLES, Handler, NodeClient, Transport, request
from edgesdk.config import parse_config
from edgesdk.errors import PeerError
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

ONLY_ADMINISTRATORS = """
    assign cameras.select deploy.model deploy.publish deploy.put deploy.status deploy.try
    history.forget history.preview history.query invite lease program.put reload results.read
    roster scripts.end state.give state.take status
"""
ONLY_NODES = "identity.left status.own"
ALSO_RESTRICTED = """
    box delta history.members live_traffic model models models.loaded models.wanted revocations
    revoke search.crop search.model search.text search.upload who
"""
BOTH = """
    activity camera.diagnosis camera.handover camera.heads camera.own_watch camera.watch
    camera.paths camera.takes_ground
    cameras.entry cameras.images cameras.index cameras.list cameras.live cameras.owners
    clients.frames deploy.program deploy.records history.copies
    history.counts history.erase history.holders history.non_recipients
    history.recipients history.segment history.tracks history.view not_ready notifications.send
    places.status pool search.rank search.site site.summary
"""
FROM_RESTRICTED_TOO = "places.update places.wanted"
# The node itself is a restricted one here, whose own commands must keep working.
CALLERS = {
    **dict.fromkeys(ONLY_ADMINISTRATORS.split(), ("administrator",)),
    **dict.fromkeys(ONLY_NODES.split(), ("node", "itself")),
    **dict.fromkeys(BOTH.split(), ("administrator", "node", "itself")),
    **dict.fromkeys(
        f"{ALSO_RESTRICTED} {FROM_RESTRICTED_TOO}".split(),
        ("administrator", "node", "itself", "restricted"),
    ),
}
ALSO_SENT_TO_RESTRICTED = """
    activity camera.diagnosis camera.own_watch camera.paths cameras.images cameras.list
    cameras.live clients.frames history.segment history.tracks history.view not_ready
    places.status pool search.rank
"""
# Whether each kind of message passes to and from a restricted node. Only nodes exchange any.
KINDS = {
    **dict.fromkeys(messages.BALANCER_KINDS, True),
    messages.CLAIMS_KIND: False,
    messages.LIVE_TRAFFIC_KIND: True,
    messages.PROFILE_KIND: True,
    messages.ALARM_KIND: False,
}
UNDECIDED_KIND = 0x70
DEFAULT_BYTES = 1 << 20
MAX_BYTES = {
    "camera.heads": (4 << 20) + 1024,
    "camera.own_watch": 256 << 10,
    "camera.watch": 256 << 10,
    "cameras.select": 8 << 20,
    "clients.frames": 3 << 20,
    "deploy.model": (1 << 20) + 1024,
    "history.copies": 8 << 20,
    "history.view": 64 << 10,
    "notifications.send": 4 << 20,
    "places.update": 8 << 20,
}
REFUSALS = {
    "malformed message from a peer: Expected": "camera.diagnosis cameras.images",
    "malformed handover: Expected": "camera.handover",
    "malformed request for score heads: Expected": "camera.heads",
    "malformed request for a model: Expected": "models.wanted",
    "malformed list of models: Expected": "box",
    "malformed lease request: Expected": "lease",
    "invalid request: Expected": "camera.watch camera.own_watch camera.paths",
    "malformed deployment message: Expected": (
        "cameras.list cameras.select deploy.program deploy.publish deploy.records deploy.try"
    ),
    # These check the caller or a setting before they read the body.
    "only a node can ask": "clients.frames",
    "only this node's own machine": "history.counts",
    "does not accept programs": "deploy.model deploy.put program.put",
}
HOST = "127.0.0.1"


def join_restricted(authority, inviter, name):
    server = JoinServer(
        authority, inviter, host=lambda: HOST, bind=HOST, seeds=list, is_restricted=True
    )
    bundle = authority.folder / f"{name}.bundle"
    try:
        enrol(server.invite(), name, bundle)
    finally:
        server.close()
    return Credentials.load(bundle)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Yields a running node's handlers, each caller's credentials, and a function to ask it."""
    folder = tmp_path_factory.mktemp("access")
    authority = Authority.create(folder / "ca", "site")
    ordinary = Credentials.load(authority.add("b").bundle)
    client = authority.add("camera", role="client").bundle
    callers = {
        "administrator": Credentials.load(authority.operator_bundle),
        "node": ordinary,
        "restricted": join_restricted(authority, ordinary, "pc"),
        "itself": join_restricted(authority, ordinary, "a"),
        "client": Credentials.parse(client.read_bytes(), client),
    }
    port = free_port()
    config = f"""
        node.state = "state"
        history.path = "history"
        [cluster]
        bundle = "ca/a.bundle"
        authority = "ca"
        listen = "{HOST}:{port}"
        discovery = false
    """

    def ask(caller, verb, body):
        return request(callers[caller], (HOST, port), verb, body, timeout=PATIENCE)

    transports = []
    create = Transport.__init__

    def record(self, *arguments, **options):
        transports.append(self)
        create(self, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Transport, "__init__", record)
        running = edge.start_node(parse_config(config, directory=folder))
    with running:
        handlers = transports[0]._server._handlers
        yield SimpleNamespace(
            handlers=handlers, callers=callers, ask=ask, authority=authority, address=(HOST, port)
        )


def test_every_verb_and_message_kind_has_a_decision(site):
    assert site.handlers.keys() == CALLERS.keys()
    kinds = {kind for name, kind in vars(messages).items() if name.endswith("_KIND")}
    assert kinds <= KINDS.keys()


@pytest.mark.parametrize("caller", ["administrator", "node", "restricted", "itself", "client"])
def test_a_caller_reaches_only_its_verbs(site, caller, monkeypatch):
    reached = set()
    for verb, handler in list(site.handlers.items()):
        mock = Handler(lambda caller, body: reached.add(body), handler.roles)
        monkeypatch.setitem(site.handlers, verb, mock)
    monkeypatch.setitem(site.handlers, "new", Handler(mock.answer, BOTH_ROLES))

    if caller == "client":  # the node ends each of its connections
        for verb in site.handlers:
            with suppress(PeerError):
                site.ask(caller, verb, verb)
    else:  # a connection for each verb would exceed the listener's rate of handshakes
        with NodeClient(site.callers[caller], site.address, timeout=PATIENCE) as client:
            for verb in site.handlers:
                with suppress(PeerError):
                    client.request(verb, verb)
    expected = {verb for verb, callers in CALLERS.items() if caller in callers}
    assert reached == (expected if caller in ("restricted", "client") else {"new", *expected})


def test_a_delta_opens_no_other_verb_to_a_restricted_node(site):
    for verb in BOTH.split():
        with pytest.raises(PeerError, match="invited with --no-cameras"):
            site.ask("restricted", "delta", [verb, None, b""])


@pytest.fixture
def pair(site):
    """Yields an ordinary and a restricted transport that have met, with what each receives."""
    ends = []
    for caller in ("node", "restricted"):
        end = SimpleNamespace(peers=SimpleQueue(), kinds=SimpleQueue(), verbs=set())
        mock = Handler(lambda caller, body, end=end: end.verbs.add(body), BOTH_ROLES)
        end.transport = Transport(
            site.callers[caller],
            (HOST, 0),
            joined=end.peers.put,
            received=lambda peer, data, end=end: end.kinds.put(data[0]),
            handlers=dict.fromkeys(["new", *CALLERS], mock),
        )
        end.transport.start()
        ends.append(end)
    ends[0].transport.reach(*ends[1].transport.address)
    for end in ends:
        end.peer = end.peers.get(timeout=PATIENCE)
    yield ends
    for end in ends:
        end.transport.close()


def test_a_restricted_node_is_sent_only_work_and_questions_about_itself(pair):
    ordinary, restricted = pair
    for verb in ["new", *CALLERS]:
        with suppress(PeerError):
            ordinary.transport.ask(ordinary.peer, verb, verb, PATIENCE)
    assert restricted.verbs == {*ALSO_RESTRICTED.split(), *ALSO_SENT_TO_RESTRICTED.split()}


def test_only_open_kinds_of_message_pass_to_and_from_a_restricted_node(pair):
    last = messages.LIVE_TRAFFIC_KIND
    expected = [*(kind for kind, is_open in KINDS.items() if is_open), last]
    for sender, receiver in (pair, reversed(pair)):
        for kind in (*KINDS, UNDECIDED_KIND, last):
            sender.transport.send(sender.peer.number, bytes([kind]))
        assert [receiver.kinds.get(timeout=PATIENCE) for _ in expected] == expected


def test_the_restriction_survives_renewal_and_rotation(site):
    authority = OnlineAuthority(site.authority.folder)
    first = join_restricted(authority, site.callers["node"], "laptop")
    later = datetime.now(timezone.utc) + timedelta(days=360)
    renewed = authority.renew(first.certificate, make_key().public_key(), later)
    assert subject_of(renewed).is_restricted
    assert authority.rotate("laptop").subject.is_restricted
    assert not authority.rotate("b").subject.is_restricted


def test_each_verb_keeps_its_largest_size(site):
    for verb, handler in site.handlers.items():
        assert handler.max_bytes == MAX_BYTES.get(verb, DEFAULT_BYTES), verb


def test_a_malformed_body_is_refused_in_the_verbs_own_words(site):
    for refusal, verbs in REFUSALS.items():
        for verb in verbs.split():
            with pytest.raises(PeerError, match=refusal):
                site.ask("administrator", verb, 7)


def test_a_request_without_a_body_ignores_one(site):
    assert site.ask("administrator", "deploy.status", {}) == site.ask(
        "administrator", "deploy.status", None
    )


def test_a_restricted_node_feeds_only_the_doors_that_name_it(tmp_path):
    authority = Authority.create(tmp_path / "ca", "site")
    inviter = Credentials.load(authority.add("a").bundle)
    board = join_restricted(authority, inviter, "board")
    port = free_port()
    cluster = f'[cluster]\nlisten = "{HOST}:%d"\ndiscovery = false\nbundle = "ca/%s.bundle"\n'
    owner = f"""node.state = "a"
        web.listen = "{HOST}:0"
        places.shop.doors = [{{ camera = "door", line = "gate", node = "board" }}]
        places.hall.doors = [{{ camera = "yard", line = "gate" }}]
        {cluster % (port, "a")}"""
    guest = f"""node.state = "board"
        web.listen = "{HOST}:0"
        places.own.doors = [{{ camera = "door", line = "gate" }}]
        places.mistyped.doors = [{{ camera = "dor", line = "gate" }}]
        places.foreign.doors = [{{ camera = "till", line = "gate", node = "a" }}]
        cameras.door.uri = "synthetic:?width=64&height=64&fps=1"
        cameras.yard.uri = "synthetic:?width=64&height=64&fps=1"
        {cluster % (free_port(), "board")}seeds = ["{HOST}:{port}"]"""

    with edge.start_node(parse_config(owner, directory=tmp_path)) as node:
        wanted = request(board, (HOST, port), "places.wanted", "id", timeout=PATIENCE)
        assert [counter[:2] for counter, _ in wanted] == [["board", "door"]]

        def faults(url=node.url):
            places = httpx.get(f"{url}/past/places", timeout=PATIENCE).json()
            return {place["name"]: " ".join(place["problems"]) for place in places}

        with edge.start_node(parse_config(guest, directory=tmp_path)) as restricted:
            # Only the board can tell that its camera lacks the line.
            wait_for(lambda: "has no line 'gate'" in faults()["shop"], every=0.5)
            # Its list of cameras is another message, which may arrive before or after that.
            wait_for(lambda: 'add node = "board"' in faults()["hall"], every=0.5)
            assert "--no-cameras" in faults(restricted.url)["foreign"]
            assert "--no-cameras" not in faults(restricted.url)["own"]
            assert "did you mean 'door'?" in faults(restricted.url)["mistyped"]
