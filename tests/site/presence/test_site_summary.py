"""A site's summary has each camera and each problem once."""

from edgesdk.node.diagnostics.activity import CameraActivity, NodeActivity
from edgesdk.node.diagnostics.site_summary import summarise_site
from edgesdk.support.snapshot import AbsentNode


def node(name, state, *, is_shared, reason="", **fields):
    camera = CameraActivity(name="door", state=state, reason=reason, is_shared=is_shared)
    return NodeActivity(node=name, cameras=[camera], **fields)


def test_a_standby_is_neither_a_camera_nor_a_problem():
    standby = node("a", "standby", is_shared=True, reason="it runs on b")
    owner = node("b", "streaming", is_shared=True)
    board = node("c", "reconnecting", is_shared=False, reason="refused")
    site = summarise_site([standby, owner, board], (), {})
    assert site.headline == "3 of 3 nodes and 1 of 2 cameras work"
    assert site.problems == ["camera door on c: refused"]
    assert [row.cameras for row in site.nodes] == [0, 1, 1]


def test_a_problem_that_several_nodes_report_is_listed_once():
    listed = {"x": ("node x is off",), "b": ("node b cannot record door",)}
    nodes = [node(name, "streaming", is_shared=True, listed_problems=listed) for name in "ab"]
    site = summarise_site(nodes, [AbsentNode("x", shared=("door",))], {})
    assert site.problems == [
        "node x is off or cannot be reached, so it cannot take over door; start it, or remove it "
        "from the cluster",
        "node b cannot record door",
    ]


def test_a_shared_camera_is_missed_once_when_all_its_nodes_are_off():
    absent = [AbsentNode(name, shared=("door",)) for name in "xy"]
    site = summarise_site([NodeActivity(node="a")], absent, {})
    assert site.headline == "1 of 3 nodes and 0 of 1 camera work"
