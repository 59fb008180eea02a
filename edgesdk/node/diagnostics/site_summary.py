"""Sums a site up for the page Cluster and ``edgesdk cluster status``. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from edgesdk.cluster.summary import SiteCamera, SiteNode, SiteSummary, describe_losses
from edgesdk.node.diagnostics.activity import NodeActivity
from edgesdk.support.snapshot import AbsentNode, CameraLabel


def summarise_site(
    nodes: Sequence[NodeActivity], absent: Sequence[AbsentNode], reasons: Mapping[str, str]
) -> SiteSummary:
    """*reasons* says why each of the *absent* nodes has not answered."""
    cameras = _camera_rows(nodes)
    problems = describe_losses([one for one in absent if one.is_lost and not one.is_connected])
    for one in absent:
        if one.is_connected:
            problems.append(f"{one.node} did not answer: {reasons[one.node]}")
    for camera in cameras:
        if camera.problem:
            problems.append(
                f"camera {camera.title or camera.name} on {camera.node}: {camera.problem}"
            )
    problems += _node_problems(nodes, absent)

    rows = [_node_row(activity, cameras) for activity in nodes]
    for one in absent:
        state = _absent_state(one)
        rows.append(SiteNode(one.node, state, cameras=len(one.cameras), last_seen=one.last_seen))
        listed_names = {camera.name for camera in cameras}
        unreported = [CameraLabel(name) for name in one.shared if name not in listed_names]
        for label in (*one.cameras, *unreported):
            problem = "" if state == "stopped" else f"its node is {state}"
            cameras.append(
                SiteCamera(label.name, one.node, state, label.title, label.place, problem)
            )

    rows.sort(key=lambda row: (row.state in ("online", "stopped"), *_in_order(row.node)))
    cameras.sort(
        key=lambda camera: (not camera.problem, *_in_order(camera.place, camera.name, camera.node))
    )
    used = [camera for camera in cameras if camera.state not in ("unused", "stopped")]
    return SiteSummary(_headline(rows, used), problems, rows, cameras)


def _in_order(*names: str) -> list[str]:
    """Returns keys by which board-2 sorts before board-10."""
    return [re.sub(r"\d+", lambda digits: digits[0].zfill(9), name) for name in names]


def _absent_state(absent: AbsentNode) -> str:
    if absent.is_connected:
        return "not answering"
    return "offline" if absent.is_lost else "stopped"


def _headline(nodes: Sequence[SiteNode], cameras: Sequence[SiteCamera]) -> str:
    running = sum(node.state in ("online", "problem") for node in nodes)
    expected = sum(node.state != "stopped" for node in nodes)
    text = f"{running} of {expected} node{'s' * (expected != 1)}"
    if not cameras:
        return f"{text} work{'s' * (running == 1)}"
    working = sum(camera.state == "streaming" and not camera.problem for camera in cameras)
    return f"{text} and {working} of {len(cameras)} camera{'s' * (len(cameras) != 1)} work"


def _camera_rows(nodes: Sequence[NodeActivity]) -> list[SiteCamera]:
    """Returns one row per camera. A shared one has that of the node which runs it."""
    rows: dict[tuple[str, str], SiteCamera] = {}
    for activity in nodes:
        for camera in activity.cameras:
            state = "unused" if camera.is_unused else camera.state
            problem = camera.problem
            if state not in ("streaming", "standby", "unused"):
                problem = problem or camera.reason
            row = SiteCamera(
                camera.name,
                activity.node,
                state,
                camera.title,
                camera.place,
                problem,
                camera.fps,
            )
            key = camera.name, "" if camera.is_shared else activity.node
            rows[key] = max(rows.get(key, row), row, key=_precedence)
    return list(rows.values())


def _precedence(camera: SiteCamera) -> tuple[bool, bool]:
    return camera.state == "streaming", camera.state not in ("standby", "unused")


def _node_row(activity: NodeActivity, cameras: Sequence[SiteCamera]) -> SiteNode:
    return SiteNode(
        activity.node,
        "problem" if activity.problems else "online",
        version=activity.version,
        device=activity.device,
        load=activity.load,
        cameras=sum(
            camera.node == activity.node and camera.state != "standby" for camera in cameras
        ),
        free_bytes=activity.free_bytes,
        offloaded=round(sum(activity.offloaded.values()), 2),
    )


def _node_problems(nodes: Sequence[NodeActivity], absent: Sequence[AbsentNode]) -> list[str]:
    """Returns each problem once, although several nodes may have or report it."""
    absent_names = {one.node for one in absent}
    of_listed: list[str] = []
    names_by_problem: dict[str, list[str]] = {}
    for activity in nodes:
        for problem in activity.problems:
            names_by_problem.setdefault(problem, []).append(activity.node)
        for name, problems in activity.listed_problems.items():
            if name not in absent_names:
                of_listed += problems
    own = [f"{', '.join(names)}: {problem}" for problem, names in names_by_problem.items()]
    return [*own, *dict.fromkeys(of_listed)]
