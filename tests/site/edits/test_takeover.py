"""An editor signs away no entry that it has not seen, and a survivor can become the editor."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import shutil

import pytest

from edgesdk.cli.site import take_over_site
from edgesdk.cluster.enrolment.join import JoinToken, join_cluster
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import load_config
from edgesdk.errors import JoinError, UsageError
from edgesdk.site.edits import invitation
from edgesdk.site.edits.rejoin import rejoin
from edgesdk.site.edits.takeover import take_over
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

RULE = 'notifications.phone.url = "http://phone.invalid/{}"\nnotifications.phone.problems = true\n'


def camera(site, name, **options):
    return site.door(**options).replace("door", name)


def start_pair(nodes, tables):
    nodes.write("a", tables, is_editor=True)
    nodes.write("b")
    nodes.start("a")
    nodes.start("b")
    wait_for(lambda: list((nodes.folder / "b" / "site").glob("cameras-*")), "the entry")


def editor_of_applied_entries(nodes, name):
    """Returns who has signed the entries that *name* runs; None while it applies others."""
    store = nodes.running[name].node.host.source.entries
    applied = store.applied
    return applied.signed.index().editor if applied and not store.pending else None


@pytest.mark.parametrize("has_state", [True, False])
def test_a_restored_editor_keeps_the_edits_that_its_backup_lacks(nodes, has_state):
    start_pair(nodes, nodes.door() + RULE.format("old"))
    state = nodes.folder / "a" / "site"
    shutil.copytree(state, nodes.folder / "backup")
    edited = nodes.door("Gate") + camera(nodes, "till") + RULE.format("new")
    nodes.write("a", edited, is_editor=True)
    nodes.running["a"].reload()
    wait_for(lambda: nodes.view("b", "till"), "the edit")

    nodes.running["a"].close()
    shutil.rmtree(state)
    if has_state:
        shutil.copytree(nodes.folder / "backup", state)
    nodes.write("a", nodes.door() + camera(nodes, "yard") + RULE.format("old"), is_editor=True)
    nodes.start("a")
    wait_for(lambda: "(door, till)" in nodes.warnings("a"), "the warning")
    assert nodes.view("a").title == nodes.view("b").title == "Gate"
    assert nodes.view("b", "till")

    take_over(nodes.folder / "a.toml")
    nodes.running["a"].reload()
    wait_for(
        lambda: nodes.view("b", "yard") and "take-over" not in nodes.warnings("a"), "the merge"
    )
    config = load_config(nodes.folder / "a.toml")
    assert (config.cameras["door"].title, len(config.cameras)) == ("Gate", 3)
    assert config.notifications["phone"].url.endswith("new")
    with pytest.raises(UsageError, match="has the latest settings"):
        take_over(nodes.folder / "a.toml")


def test_a_survivor_that_gets_the_authority_keeps_the_cameras_and_the_cluster(nodes):
    start_pair(nodes, nodes.door())
    with pytest.raises(UsageError, match="a, which edits the shared cameras, is still running"):
        take_over(nodes.folder / "b.toml")
    nodes.running["a"].close()
    nodes.running["b"].close()

    nodes.write("b", is_editor=True)
    nodes.start("b")
    wait_for(lambda: "(door)" in nodes.warnings("b"), "the warning")
    assert nodes.view("b")
    assert take_over(nodes.folder / "b.toml").left_behind is None
    nodes.running["b"].reload()
    wait_for(lambda: "take-over" not in nodes.warnings("b"), "the takeover")
    assert nodes.view("b").nodes == ("a", "b")


def test_the_command_says_that_places_are_not_copied(nodes, capsys):
    start_pair(nodes, nodes.door())
    nodes.running["a"].close()
    nodes.running["b"].close()
    take_over_site(nodes.folder / "b.toml", is_partial=False)
    assert "Places and their alarms are not copied" in capsys.readouterr().out


def test_a_takeover_without_the_authority_keeps_the_site_in_a_new_cluster(nodes):
    others = camera(nodes, "till", nodes=("a", "c"))
    start_pair(nodes, nodes.door() + others + RULE.format("x"))
    site_id = nodes.running["b"].node.host.source.site_id()
    nodes.running["a"].close()
    nodes.running["b"].close()

    file = nodes.folder / "b.toml"
    text = file.read_text()
    with pytest.raises(UsageError, match="no usable entry of till"):
        take_over(file)
    assert file.read_text() == text

    takeover = take_over(file, is_partial=True)
    assert (takeover.left_behind, takeover.backup.read_text()) == (["c"], text)
    config = load_config(file)
    editor_config = load_config(nodes.folder / "a.toml")
    assert config.apps == {"door": editor_config.apps["door"]}
    assert config.notifications == editor_config.notifications
    assert Credentials.load(config.cluster.bundle).fingerprint != site_id
    assert file.stat().st_mode & 0o777 == 0o600

    nodes.start("b")
    nodes.wait_for_owner("b", "b")
    assert nodes.running["b"].node.host.source.site_id() == site_id


@pytest.mark.parametrize("keeps_cluster", [False, True])
def test_a_repaired_editor_is_named_and_rejoins_with_its_own_cameras(nodes, keeps_cluster):
    start_pair(nodes, nodes.door() + camera(nodes, "till", nodes=()) + RULE.format("old"))
    file = nodes.folder / "a.toml"
    with pytest.raises(UsageError, match="not from a node that has taken over"):
        rejoin(file, JoinToken("127.0.0.1", nodes.ports["b"], bytes(10), bytes(10)))
    nodes.running["a"].close()
    nodes.running["b"].close()

    successor = nodes.folder / "b.toml"
    if keeps_cluster:
        nodes.write("b", is_editor=True)
        nodes.authority.remove("a")
    take_over(successor)
    successor.write_text(successor.read_text().replace("invalid/old", "invalid/new"))
    nodes.start("b")
    if not keeps_cluster:
        nodes.start("a")
        wait_for(lambda: "node b is in another cluster" in nodes.warnings("a"), "a's warning")
        wait_for(lambda: "node a is still in the cluster" in nodes.warnings("b"), "b's warning")
        assert all("takeover" in nodes.get(name, "/readyz").text for name in "ab")
        nodes.running["a"].close()

    text = file.read_text()
    token = JoinToken.parse(
        invitation.open_invitation(successor, ["door"], "127.0.0.1", nodes.folder / "log")
    )
    with pytest.raises(JoinError):
        rejoin(file, token._replace(secret=bytes(10)))
    assert rejoin(file, token).backup.read_text() == text
    assert list(load_config(file).cameras) == ["till"]

    nodes.running["b"].reload()
    nodes.start("a")
    nodes.wait_for_owner("b", "a", "b")
    # A node starts with the entries that it has stored, and may know the owner before the edits.
    wait_for(lambda: editor_of_applied_entries(nodes, "a") == "b", "the successor's entries")
    rules = nodes.running["a"].node.config.notifications.values()
    assert {rule.cameras: rule.url[-3:] for rule in rules} == {("till",): "old", ("door",): "new"}
    wait_for(lambda: "cluster" not in nodes.warnings("a") + nodes.warnings("b"), "their end")


@pytest.mark.parametrize(("cameras", "name"), [([], "b-2"), (["door"], "b")])
def test_a_listed_name_is_reused_only_by_an_invitation_for_its_cameras(nodes, cameras, name):
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b")
    nodes.authority.remove("b")
    file = nodes.folder / "a.toml"
    token = invitation.open_invitation(file, cameras, "127.0.0.1", nodes.folder / "log")
    join_cluster(JoinToken.parse(token), "b", nodes.folder / "new.bundle")
    assert Credentials.read(nodes.folder / "new.bundle").node_id == name
    assert load_config(file).cameras["door"].nodes == ("a", "b")
