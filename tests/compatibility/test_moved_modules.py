"""The former path of each moved module still imports, and only private ones warn."""

import importlib
import json
import pickle
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from edgesdk.graph.source_digest import _library_name
from edgesdk.support.aliases import new_paths, released_path
from edgesdk.support.moved_modules import MOVED_MODULES, PUBLIC_PATHS, SPLIT_OFF
from tests.compatibility.write_modules import public_modules

RELEASED = json.loads(Path(__file__).with_name("modules.json").read_text())


def run_python(*arguments, cwd="/"):
    return subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_each_released_path_keeps_its_names_and_its_place_in_operator_ids():
    faults = []
    for path, entry in RELEASED.items():
        module = importlib.import_module(path)
        for name in entry.get("names", ()):
            if not hasattr(module, name):
                faults.append(f"{path}.{name} is gone")
        if "id" in entry and released_path(module.__name__) != entry["id"]:
            faults.append(f"operator ids no longer name {path} as {entry['id']}")
    assert faults == []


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
        ("from edgesdk.cluster.pki import Credentials", "edgesdk.cluster.pki.credentials"),
        ("from edgesdk.inference.host import *; memory_limit", "edgesdk.core.limits"),
        ("from edgesdk.balance import Send", "edgesdk.balance.SendMessage"),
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


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_former_path_hides_no_new_package():
    from edgesdk.fleet.portal import jobs

    assert importlib.import_module("edgesdk.portal.jobs") is not jobs
    assert sys.modules["edgesdk.fleet.portal"].jobs is jobs


def test_a_pickle_with_a_former_path_loads():
    from edgesdk.support.records import ResultRecord

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        assert pickle.loads(b"cedgesdk.records\nResultRecord\n.") is ResultRecord


def test_operator_ids_name_a_moved_function_by_its_released_path():
    from edgesdk.support.durations import parse_space

    assert _library_name(parse_space) == "edgesdk.durations.parse_space"


@pytest.mark.parametrize("origin", SPLIT_OFF)
def test_a_split_changes_neither_imports_nor_operator_ids(origin):
    for part in SPLIT_OFF[origin]:
        assert part in MOVED_MODULES[origin]
        assert released_path(f"edgesdk.{part}") == RELEASED[f"edgesdk.{origin}"]["id"]


def test_only_documented_and_exported_modules_are_pinned(tmp_path, monkeypatch):
    files = {
        "__init__.py": "from mock_release.home import Door\n__all__ = ['Door', 'listed']",
        "home.py": "class Door: ...",
        "listed.py": "",
        "documented.py": "",
        "internal.py": "__all__ = []",
    }
    (tmp_path / "mock_release").mkdir()
    for name, text in files.items():
        (tmp_path / "mock_release" / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)

    pinned = public_modules(importlib.import_module("mock_release"), ["mock_release.documented"])
    assert pinned == {f"mock_release.{name}" for name in ("home", "listed", "documented")}
