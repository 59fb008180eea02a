"""An entry gives the same application in every process, from its source files as they are now."""

import importlib
import os
import sys

import msgspec
import pytest

import edgesdk as edge
from edgesdk.config import load_config
from edgesdk.errors import GraphError
from edgesdk.fleet.profiling.profiler import Profiler
from edgesdk.graph import source_files
from edgesdk.graph.source_files import user_modules
from edgesdk.models import ModelRegistry
from edgesdk.runtime.isolation.applications import ApplicationWorkers
from edgesdk.runtime.loader import decode_entries, encode_entries, load_entry
from tests.models.tiny_detector import write_detector
from tests.waiting import wait_for

APPLICATION = """
import edgesdk as edge
{imports}

@edge.operator(version=1)
def judge(frame):
    {late_imports}
    return rule()

@edge.app(deadline="30s")
def site(camera):
    return camera.apply(judge)
"""
RULE = "def rule():\n    return {!r}\n"
NODE = """
node = {{ state = "state" }}
cameras.door.uri = "synthetic:?width=64&height=64&fps=20"
apps.site = {{ app = "{address}", isolation = "{isolation}" }}
"""
# The statement that imports rule(), the file that defines it, and the other files.
IMPORTS = {
    "neighbour": ("from rules import rule", "rules.py", {}),
    "indirect": ("from between import rule", "rules.py", {"between.py": "from rules import rule"}),
    "submodule": (
        "from kit import rules; rule = rules.rule",
        "kit/rules.py",
        {"kit/__init__.py": ""},
    ),
    "package with a sibling": (
        "import kit.sibling; from kit import rule; kit.sibling",
        "kit/rules.py",
        {"kit/__init__.py": "from kit.rules import rule", "kit/sibling.py": ""},
    ),
    "namespace package": ("from kit.rules import rule", "kit/rules.py", {}),
    "by name": ("rule = __import__('rules').rule", "rules.py", {}),
    "another folder": (
        "import sys; sys.path.append('shared'); from rules import rule",
        "shared/rules.py",
        {},
    ),
    "late": ("from rules import rule", "rules.py", {}),
}


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "default-state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def write_file(name, text):
        file = tmp_path / name
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)

    yield write_file
    for name, file in user_modules().items():
        if file.is_relative_to(tmp_path):
            del sys.modules[name]
    sys.modules.pop("kit", None)
    sys.path_importer_cache.pop("shared", None)


def write_program(write, form, file="app.py"):
    statement, rule_file, others = IMPORTS[form]
    imports, late_imports = ("", statement) if form == "late" else (statement, "")
    write(file, APPLICATION.format(imports=imports, late_imports=late_imports))
    write(rule_file, RULE.format("first"))
    for name, text in others.items():
        write(name, text)
    return rule_file


def wait_for_output(node, expected):
    wait_for(lambda: node.node.result_streams["site", "door"].last_outputs == {"output": expected})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "address", "isolation"),
    [
        *((form, "app.py:site", "thread") for form in IMPORTS),
        ("indirect", "app.py:site", "process"),
        ("by name", "app.py:site", "process"),
        ("indirect", "site_app:site", "thread"),
        ("indirect", "site_app:site", "process"),
    ],
)
def test_a_reload_applies_an_edited_module(write, form, address, isolation):
    rule_file = write_program(write, form, "app.py" if ".py" in address else "site_app.py")
    write("node.toml", NODE.format(address=address, isolation=isolation))
    with edge.start_node("node.toml", buffer_results=False) as node:
        wait_for_output(node, "first")
        assert not node.reload()

        write(rule_file, RULE.format("other"))
        assert node.reload().apps_changed == ["site"]
        wait_for_output(node, "other")

        write(rule_file, "def rule(:")
        if form != "late":
            with pytest.raises(GraphError, match=r"rules\.py:1: SyntaxError"):
                node.reload()
        write(rule_file, RULE.format("third"))
        node.reload()
        wait_for_output(node, "third")


@pytest.mark.parametrize("is_imported_meanwhile", [False, True])
def test_an_edit_within_a_second_is_not_hidden_by_bytecode(
    write, monkeypatch, is_imported_meanwhile
):
    set_module = source_files._set_module

    def unload_and_import(name, module):  # as an operator does that imports in its body
        set_module(name, module)
        importlib.import_module("rules")

    if is_imported_meanwhile:
        monkeypatch.setattr(source_files, "_set_module", unload_and_import)
    write_program(write, "neighbour")
    edge.load_application("app.py:site")
    (bytecode,) = os.scandir("__pycache__")
    second_ns = os.stat("rules.py").st_mtime_ns // 10**9 * 10**9
    os.utime(bytecode, ns=(second_ns, second_ns))
    write("rules.py", RULE.format("other"))
    os.utime("rules.py", ns=(second_ns + 1, second_ns + 1))

    edge.load_application("app.py:site")

    assert sys.modules["rules"].rule() == "other"


def test_a_module_that_a_failed_load_has_imported_can_be_mended(write):
    write_program(write, "neighbour")
    write("rules.py", "")
    with pytest.raises(GraphError, match="cannot import name 'rule'"):
        edge.load_application("app.py:site")

    write("rules.py", RULE.format("first"))

    assert edge.load_application("app.py:site").name == "site"


def test_only_changed_modules_and_their_importers_run_again(write):
    write("connection.py", "")
    write("rules.py", RULE.format("first"))
    for name, imports in {"a": "connection, rules", "b": "rules", "c": "connection"}.items():
        write(f"{name}.py", APPLICATION.format(imports=f"import {imports}", late_imports=""))
    before = [edge.load_application(f"{name}.py") for name in "abc"]
    connection = sys.modules["connection"]

    write("rules.py", RULE.format("other"))
    after = [edge.load_application(f"{name}.py") for name in "abc"]

    assert [old is new for old, new in zip(before, after, strict=True)] == [False, False, True]
    assert sys.modules["connection"] is connection
    assert after[0].function.__globals__["rules"] is after[1].function.__globals__["rules"]


def test_a_script_in_a_folder_of_its_own_is_identified_with_its_modules(write):
    write("program/__main__.py", "import cv2, rules")
    scripts = set()
    for text in ("first", "other"):
        write("program/rules.py", RULE.format(text))
        scripts.add(
            edge.load_application("program/__main__.py:script").build().nodes()[-1].params["script"]
        )
    assert len(scripts) == 2


CONFIGURED = """
import os, time
import edgesdk as edge

@edge.operator(version=1)
def look_up(detections: edge.Detections, label) -> edge.Detections:
    time.sleep(0.3 * os.path.exists(os.path.join(os.path.dirname(__file__), "overloaded")))
    return detections

@edge.app(deadline="30s", cameras="other")
def people(camera, *, models, label="person", score=0.1):
    return camera.detect(models["door"], score=score).apply(look_up, label=label)

strict = people.with_params(score=0.8).at_rate(3)
"""
ENTRY = """
[apps.entrance]
app = "app.py:strict"
params = { models = { door = "./site.onnx" }, label = "helmet" }
cameras = ["door"]
deadline = "200ms"
weight = 2
exact = true
[cameras.door]
uri = "%s"
"""


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_an_entry_keeps_all_settings_in_another_folder(write, tmp_path, monkeypatch, isolation):
    write("site/app.py", CONFIGURED)
    write("site/node.toml", ENTRY % "synthetic:")
    write_detector(tmp_path / "site" / "site.onnx", "person")
    entry = msgspec.structs.replace(
        load_config("site/node.toml").apps["entrance"], isolation=isolation
    )
    encoded = encode_entries({"entrance": entry})
    monkeypatch.chdir("/")

    with ApplicationWorkers() as workers:
        application = load_entry("entrance", decode_entries(encoded)["entrance"], workers)
        plan = edge.compile_applications([(application, "door")], ModelRegistry().resolve)

    settings = application.name, application.deadline_ns, application.weight, application.exact
    assert settings == ("entrance", 200_000_000, 2, True)
    assert application.wants("door")
    params = {operator.name: operator.params for operator in plan.operators}
    assert (params["sample"]["fps"], params["filter"]["score"]) == (3, 0.8)
    assert params["look_up"]["label"] == "helmet"


def test_a_profile_is_of_the_application_with_its_parameters(write, tmp_path):
    model = str(write_detector(tmp_path / "site.onnx", "person"))
    operators = set()
    for regions in ("frame", "tiles"):
        params = {"model": model, "regions": regions}
        operators.add(Profiler(["edgesdk.programs:watch"], {}, [1], params=params)._operators())
    assert len(operators) == 2
