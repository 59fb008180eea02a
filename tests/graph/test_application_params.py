"""Keyword parameters of applications, from Python, a configuration file and ``--param``."""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pytest

import edgesdk as edge
from edgesdk.errors import ConfigError, GraphError, UsageError
from edgesdk.graph.application_params import convert_params
from edgesdk.graph.parameters import Points
from edgesdk.node.host.settings import parse_params
from edgesdk.runtime.loader import load_with_params

APP = """
import edgesdk as edge

@edge.operator(version=1)
def constant(frame, *, value: int) -> edge.Measurement:
    return edge.Measurement("constant", {"value": value})

@edge.app(deadline="30s")
def app(camera, *, value: int, fps: float = 5):
    return camera.sample(fps=fps).apply(constant, value=value)
"""
NODE = """[node]
state = "state"
[cameras.door]
uri = "synthetic:?width=64&height=64"
[apps.door]
app = "{app}"
isolation = "{isolation}"
[apps.door.params]
{params}
"""


class Side(enum.Enum):
    LEFT = "left"


@dataclass
class Limits:
    low: int = 0


def typed(
    camera,
    count: int = 1,
    *,
    score: "float | None" = None,
    mode: Literal["a", "b"] = "a",
    names: Sequence[str] = (),
    size: tuple[int, int] = (1, 1),
    zones: dict[str, Points] | None = None,
    side: Side = Side.LEFT,
    limits: Limits | None = None,
    file: Path | None = None,
    unresolved: "OnlyForTypeCheckers" = None,  # noqa: F821
    plain=None,
): ...


def write_node(folder, params, app="app.py:app", isolation="thread"):
    (folder / "app.py").write_text(APP)
    (folder / "node.toml").write_text(NODE.format(app=app, isolation=isolation, params=params))
    return folder / "node.toml"


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("count", 3, 3),
        ("score", 1, 1.0),
        ("size", [2, 3], (2, 3)),
        ("zones", {"a": [[0, 1]]}, {"a": [[0.0, 1.0]]}),
        ("side", "left", Side.LEFT),
        ("limits", {"low": 2}, Limits(2)),
        ("file", "a.txt", Path("a.txt")),
        ("unresolved", [1], [1]),
        ("plain", "x", "x"),
    ],
)
def test_a_value_is_converted_to_its_annotation(key, value, expected):
    assert repr(convert_params("app", typed, {key: value})) == repr({key: expected})


@pytest.mark.parametrize(
    ("params", "key"),
    [
        ({"count": 1.5}, "count"),
        ({"count": True}, "count"),
        ({"score": "high"}, "score"),
        ({"score": float("nan")}, "score"),
        ({"mode": "c"}, "mode"),
        ({"names": "person"}, "names"),
        ({"names": ["a", 2]}, "names[1]"),
        ({"size": [1]}, "size"),
        ({"zones": {"a": [[0, "x"]]}}, "zones.a[0][1]"),
        ({"side": "up"}, "side"),
        ({"limits": {"lwo": 2}}, "limits.lwo"),
        ({"camera": 1}, "camera"),
    ],
)
def test_an_error_names_the_key(params, key):
    with pytest.raises(GraphError) as raised:
        convert_params("app", typed, params)
    assert str(raised.value).split()[2].rstrip(":") == key


@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_errors_in_a_file_have_their_lines(tmp_path, isolation):
    file = write_node(tmp_path, 'value = "one"\nfsp = 2', isolation=isolation)
    with pytest.raises(ConfigError) as raised:
        edge.check_node(file)
    first, second = str(raised.value).splitlines()
    assert "node.toml:9: apps.door.params.value" in first
    assert "node.toml:10: apps.door.params.fsp" in second


@pytest.mark.parametrize(
    ("params", "place"),
    [
        ('score = 0.4\nclasses = ["persn"]', "10: apps.door.params.classes"),
        ("zones.porch = [\n[0, 0],\n[640, 0],\n[1, 1]]", "11: apps.door.params.zones.porch[1][0]"),
        ("zones.porch = [[0, 0], [0, 0], [0, 0]]", "9: apps.door.params.zones"),
        ("zones.tracks = [[0, 0], [0, 1], [1, 1]]", "9: apps.door.params.zones.tracks"),
        ("zones.a = [[0, 0], [0, 1], [1, 1]]\nlines.a = [[0, 0], [1, 1]]", "10: apps.door.params"),
    ],
)
def test_errors_of_watch_point_to_the_file(tmp_path, params, place):
    with pytest.raises(ConfigError) as raised:
        edge.check_node(write_node(tmp_path, params, app="edgesdk.programs:watch"))
    assert f"node.toml:{place}" in str(raised.value)


def test_a_parameter_without_a_default_is_required(tmp_path):
    with pytest.raises(ConfigError, match="--param value="):
        edge.check_node(write_node(tmp_path, ""))


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_a_reload_applies_parameters_and_survives_wrong_ones(tmp_path, isolation):
    with edge.start_node(write_node(tmp_path, "value = 1", isolation=isolation)) as node:
        values = (r["outputs"]["output"]["value"] for r in node.results() if r.get("outputs"))
        assert next(values) == 1
        write_node(tmp_path, "value = 2", isolation=isolation)
        assert node.reload().apps_changed == ["door"]
        assert 2 in values
        write_node(tmp_path, "value = []", isolation=isolation)
        with pytest.raises(ConfigError):
            node.reload()
        write_node(tmp_path, "# a comment\nvalue = 2", isolation=isolation)
        assert not node.reload()


def test_options_are_toml_or_text():
    options = ["a=1", "b=car", 'c=["x"]', "z.p=[[0, 1]]", "z.q=true", "u=http://h/?x=1"]
    assert parse_params(options) == {
        "a": 1,
        "b": "car",
        "c": ["x"],
        "z": {"p": [[0, 1]], "q": True},
        "u": "http://h/?x=1",
    }


@pytest.mark.parametrize("options", [["a"], ["=1"], ["a=[x]"], ["a=1", "a=2"], ["a b=1"]])
def test_malformed_options_are_refused(options):
    with pytest.raises(UsageError, match="--param"):
        parse_params(options)


def test_each_application_gets_the_options_that_it_has():
    addresses = ["edgesdk.programs:watch", "edgesdk.programs:people"]
    assert [app.params for app in load_with_params(addresses, {"fps": 2})] == [{"fps": 2}, {}]
    with pytest.raises(GraphError, match="fsp"):
        load_with_params(addresses, {"fsp": 2})
