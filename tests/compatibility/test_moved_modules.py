"""The former path of each moved module still imports, and only private ones warn."""

import importlib
import pickle
import subprocess
import sys
import warnings

import pytest

from edgesdk.graph.source_digest import _library_name
from edgesdk.support.aliases import new_paths
from edgesdk.support.moved_modules import MOVED_MODULES, PUBLIC_PATHS


def run_python(*arguments, cwd="/"):
    return subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_each_former_path_has_the_names_of_its_new_modules():
    for old in MOVED_MODULES:
        module = importlib.import_module(f"edgesdk.{old}")
        seen = set(vars(module))
        for home in map(importlib.import_module, new_paths(f"edgesdk.{old}")):
            for name, value in vars(home).items():
                if name not in seen and getattr(value, "__module__", "") == home.__name__:
                    assert getattr(module, name) is value, f"{old}.{name}"
            seen |= vars(home).keys()
        assert not hasattr(module, "no_such_name")


@pytest.mark.parametrize(
    ("statement", "warning"),
    [
        ("import edgesdk.records", "edgesdk.support.records"),
        ("from edgesdk import durations", "edgesdk.support.durations"),
        ("from edgesdk.assembly.node import start_node", "edgesdk.node.running"),
        ("from edgesdk.redaction import *", "edgesdk.support.redaction"),
    ],
)
def test_a_private_path_warns_at_the_line_that_imports_it(tmp_path, statement, warning):
    (tmp_path / "program.py").write_text(f"\n{statement}\n")
    done = run_python(tmp_path / "program.py")
    assert done.returncode == 0, done.stderr
    assert "program.py:2: DeprecationWarning" in done.stderr
    assert f"use {warning}" in done.stderr


def test_public_paths_do_not_warn():
    program = [f"import edgesdk.{path}" for path in sorted(PUBLIC_PATHS)]
    program += [f"from edgesdk.{path} import *" for path in ("assembly", "profiling", "web")]
    program += ["start_node, Profiler, WebServer, edgesdk.assembly.ConfigReport"]
    done = run_python("-W", "error::DeprecationWarning", "-c", "\n".join(program))
    assert (done.returncode, done.stderr) == (0, "")


def test_a_former_path_runs_as_a_program(tmp_path):
    done = run_python("-m", "edgesdk.schemas", tmp_path)
    assert done.returncode == 0, done.stderr
    assert list(tmp_path.glob("result*.json"))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_former_path_is_the_same_module():
    former = importlib.import_module("edgesdk.host.unit")
    assert former is importlib.import_module("edgesdk.node.host.unit")
    assert former.__name__ == "edgesdk.node.host.unit"


def test_a_pickle_with_a_former_path_loads():
    from edgesdk.support.records import ResultRecord

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        assert pickle.loads(b"cedgesdk.records\nResultRecord\n.") is ResultRecord


def test_operator_ids_name_a_moved_function_by_its_released_path():
    from edgesdk.support.durations import parse_space

    assert _library_name(parse_space) == "edgesdk.durations.parse_space"
