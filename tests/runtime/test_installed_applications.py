"""Which applications a node of a cluster has installed, as its configuration changes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from edgesdk.config import Config, parse_config
from edgesdk.graph import FrameInfo, FrameView
from edgesdk.runtime import Node
from edgesdk.runtime.execution.request import OperatorCall

SOURCE = """
import edgesdk as edge

@edge.operator(version={version})
def {name}(pixels) -> edge.Measurement:
    return edge.Measurement("{name}", {{"of": list(pixels.shape)}})

@edge.app(deadline="60s")
def app(camera: edge.Camera):
    return {{"found": camera{detect}.apply({name})}}
"""


class Placer:
    """A cluster that does nothing."""

    def join(self, node: Node) -> None:
        """Nobody is there."""

    def attach(self) -> None:
        """It needs nothing."""

    def place(self, request: Any) -> None:
        """It never answers."""

    def close(self) -> None:
        """Nothing is under way."""


def write(folder: Path, name: str, *, version: int = 1, detect: str = "") -> None:
    text = SOURCE.format(name=name, version=version, detect=detect)
    (folder / f"{name}.py").write_text(text)


def config(folder: Path, apps: Sequence[str], *, cameras: Sequence[str] = ()) -> Config:
    text = "".join(f'[apps.{app}]\napp = "{app}.py:app"\n' for app in apps)
    for camera in cameras:
        text += f'[cameras.{camera}]\nuri = "synthetic:?width=96&height=64&fps=5"\n'
    return parse_config(text, directory=folder)


def operator_registry(node: Node) -> dict[str, str]:
    """Ids by name."""
    found = (
        node.inference.operator_registry.find(key) for key in node.inference.operator_registry.ids
    )
    return {operator.name: operator.digest for operator in found if operator is not None}


def standing(start: Config, **options: Any) -> Node:
    return Node(config=start, standing=True, **options)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in ("one", "two"):
        write(tmp_path, name)
    return tmp_path


@pytest.mark.slow
def test_applications_without_cameras_are_installed_with_the_ids_that_others_know(
    folder: Path,
) -> None:
    with standing(config(folder, ["one"]), member=Placer()) as idle:
        without = operator_registry(idle)
    with standing(config(folder, ["one"], cameras=["door", "yard"]), member=Placer()) as busy:
        assert operator_registry(busy) == without
        assert list(without) == ["one"]


def test_installed_applications_follow_the_configuration(folder: Path) -> None:
    with standing(config(folder, ["one", "two"]), member=Placer()) as node:
        before = operator_registry(node)
        assert set(before) == {"one", "two"}
        node.apply(config(folder, ["one"]))
        assert operator_registry(node) == {"one": before["one"]}
        write(folder, "two", version=2)
        node.apply(config(folder, ["one", "two"], cameras=["door"]))
        after = operator_registry(node)
        assert after["one"] == before["one"]
        assert after["two"] != before["two"]


def test_an_application_that_cannot_be_compiled_here_is_left_out(folder: Path) -> None:
    write(folder, "three", detect='.detect("no such model")')
    with standing(config(folder, ["one", "three"]), member=Placer()) as node:
        assert set(operator_registry(node)) == {"one"}


def test_a_node_alone_installs_nothing(folder: Path) -> None:
    with standing(config(folder, ["one"], cameras=["door"])) as node:
        assert operator_registry(node) == {}
        assert node.inference.operator_registry.executors == {}


@pytest.mark.slow
def test_calls_from_peers_reach_the_current_worker_of_an_isolated_application(folder: Path) -> None:
    text = '[apps.one]\napp = "one.py:app"\nisolation = "process"\n'
    isolated, file = parse_config(text, directory=folder), folder / "one.py"
    view = FrameView(np.zeros((64, 96, 3), np.uint8), box=(0, 0, 10, 20))
    call = OperatorCall((view,), FrameInfo(1, 1, 1, 1, 96, 64))
    with standing(isolated, member=Placer()) as node:
        pids = set()
        for _ in range(2):
            operator = node.inference.operator_registry.find(operator_registry(node)["one"])
            assert operator is not None
            assert operator.infer([call])[0].fields == {"of": [20, 10, 3]}
            pids.add(node.health()["one"].pid)
            file.write_text(f"{file.read_text()}\n# edited")
            node.apply(isolated)
        assert len(pids) == 2
