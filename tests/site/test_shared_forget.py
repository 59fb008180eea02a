"""``forget`` covers all nodes of a shared camera, or fails and names those that it left out."""

import io
import time
from contextlib import ExitStack

import pytest
import typer

from edgesdk import start_node
from edgesdk.cli.forget import forget
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.requests import request
from edgesdk.config import load_config
from edgesdk.errors import HistoryError, PeerError, UsageError
from edgesdk.history.counts.copies import mark_as_shared
from edgesdk.history.store import location
from edgesdk.site.deletion import peers as shared_forget
from edgesdk.support.listen import free_port
from edgesdk.support.time_units import DAY, HOUR
from tests.history.stored import StoringNode, store_video
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

RECORDED_NS = time.time_ns() - 2 * HOUR
NODE = """
node = {{ name = "{name}", state = "{name}-state" }}
history = {{ path = "{name}", free = "0%" }}
{camera}
[cluster]
bundle = "ca/{name}.bundle"
listen = "127.0.0.1:{port}"
seeds = ["127.0.0.1:{seed}"]
discovery = false
"""


class Site:
    """The editor a shares door with b. c has its *own* door, or has shared that of a before."""

    def __init__(self, folder, stack, *, own):
        self.folder, self.stack, self.nodes = folder, stack, {}
        self.authority = Authority.create(folder / "ca")
        first = free_port(4)
        self.ports = dict(zip("abc", range(first, first + 3), strict=True))
        door = f'cameras.door = {{ uri = "http://127.0.0.1:{first + 3}/%s", keep = "9y"%s }}'
        cameras = {"a": door % ("", ', nodes = ["a", "b"]'), "c": door % ("c", "") if own else ""}
        StoringNode(folder / "c", folder / "c-state", {"door": DAY}).folders.folder("door")
        self.videos = {name: store_video(folder / name / "door", RECORDED_NS) for name in "abc"}
        for name in "" if own else "ac":
            mark_as_shared(folder / name / "door", "door", ("a", "c"))
        for name, port in self.ports.items():
            self.authority.add(name)
            text = NODE.format(name=name, port=port, seed=first, camera=cameras.get(name, ""))
            (folder / f"{name}.toml").write_text(text + 'authority = "ca"' * (name == "a"))
            config = load_config(folder / f"{name}.toml")
            self.nodes[name] = stack.enter_context(start_node(config))

        wait_for(lambda: (folder / "b/door/.shared.json").exists())
        for name in "abc":
            wait_for(lambda name=name: self._knows_the_site(name))

    def _knows_the_site(self, name):
        state = self.folder / f"{name}-state"
        roster = "".join(file.read_text() for file in state.glob("roster-*.json"))
        return roster.count('"node"') == 2 and any(state.glob("site/cameras-*.json"))

    def forget(self, name, **options):
        """Without a *name*, it runs on the machine of c, without a file."""
        # All nodes share this machine's note here, and each reload writes it again.
        note = location.read_note(load_config(self.folder / "c.toml"))
        with pytest.MonkeyPatch.context() as patch:
            if name is None:
                patch.setattr(location, "read_note", lambda config: note)
            forget("door", "100y", "1m", config=name and self.folder / f"{name}.toml", **options)

    def left(self):
        return "".join(name for name, video in self.videos.items() if video.exists())


@pytest.fixture
def make_site(tmp_path):
    with ExitStack() as stack:
        yield lambda own: Site(tmp_path, stack, own=own)


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_joined_node_names_and_covers_all_nodes_also_while_it_is_stopped(
    make_site, monkeypatch, capsys
):
    site = make_site(own=False)
    site.forget("b", dry_run=True)
    assert capsys.readouterr().out.count("would delete 1 frame") == 3

    site.nodes["b"].close()
    monkeypatch.setattr("sys.stdin", Terminal("n\ny\n"))
    with pytest.raises(typer.Exit):
        site.forget("b")
    assert "Delete this on b, a, c?" in capsys.readouterr().err
    assert site.left() == "abc"
    site.forget("b")
    assert site.left() == ""


def test_a_former_node_cannot_delete_on_the_others(make_site):
    site = make_site(own=False)
    with pytest.raises(HistoryError, match=r"a: .*does not know c.*; b: .*does not know c"):
        site.forget(None)
    assert site.left() == "ab"


def test_a_node_that_is_off_is_named_and_a_camera_of_the_same_name_stays(make_site):
    site = make_site(own=True)
    body = {"camera": "door", "start_ns": 0, "end_ns": RECORDED_NS + HOUR, "dry_run": False}

    def erase(caller, node):
        credentials = Credentials.load(site.folder / f"ca/{caller}.bundle")
        address = "127.0.0.1", site.ports[node]
        return request(credentials, address, "history.erase", body, timeout=PATIENCE)

    with pytest.raises(PeerError, match="does not know c"):
        erase("c", "a")
    assert erase("a", "c") == erase("operator", "c") == {}

    site.nodes["b"].close()
    with pytest.raises(HistoryError, match="may still hold recordings of door: b: "):
        site.forget("a")
    assert site.left() == "bc"
    site.nodes["a"].close()
    site.forget("c")
    assert site.left() == "b"


def test_one_node_alone_deletes_only_on_request(make_site):
    site = make_site(own=True)
    with pytest.raises(UsageError, match="--local excludes"):
        site.forget("a", local=True, cluster=True)
    site.forget("a", local=True)
    assert site.left() == "bc"
    with pytest.raises(HistoryError, match="of door: b: --history names another folder"):
        site.forget(None, history=site.folder / "a")


def test_an_absent_disk_is_named_and_does_not_stop_the_others(make_site, monkeypatch):
    def check_mounted(config, root):  # a mock of the disks of a and b
        if root.name in "ab":
            raise UsageError("not mounted")

    site = make_site(own=False)
    monkeypatch.setattr("edgesdk.history.store.location.check_mounted", check_mounted)
    site.nodes["a"].close()
    with pytest.raises(HistoryError, match=r"a: not mounted; b: .*not mounted"):
        site.forget("a")
    assert "ab" in site.left()


def test_only_the_editor_deletes_on_an_older_release(make_site, monkeypatch):
    with monkeypatch.context() as patch:  # a mock of release 0.10, which lacks these verbs
        patch.setattr(shared_forget, "shared_forget_verbs", lambda config, node: {})
        site = make_site(own=False)
    with pytest.raises(HistoryError, match="a: its edgesdk is too old"):
        site.forget("b", dry_run=True)
    site.forget("a")
    assert site.left() == ""


def test_without_its_file_and_its_node_it_names_the_nodes_that_it_cannot_find(make_site):
    site = make_site(own=False)
    site.nodes["c"].close()
    with pytest.raises(HistoryError, match=r"a: its address is unknown.*--config"):
        site.forget(None)
    assert site.left() == "ab"
