"""The layout: imports point downwards, folders stay small, and importing edgesdk is cheap."""

import ast
import collections
import functools
import gc
import graphlib
import importlib.metadata
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

# The layers that each layer may import. A module belongs to the layer with the longest matching
# prefix, so "node" excludes "node.web".
BASE = {"errors", "values", "core", "support"}
MODELS = {"inference", "models", "models.comparison"}
RUNTIME = BASE | MODELS | {"capture", "config", "graph", "runtime"}
FLEET = RUNTIME | {"cluster", "deployment", "fleet", "node.host", "planner", "sinks"}
ALLOWED = {
    "errors": {"support"},
    "values": set(),
    "support": {"errors", "values"},
    "support.web": BASE,
    "core": {"errors", "values", "support"},
    "config": BASE | {"capture"},
    "camera": BASE,
    "capture": BASE,
    "inference": BASE,
    "models": BASE | {"inference", "support.web"},
    "models.comparison": BASE | {"inference", "models"},
    "backends": BASE | {"inference", "models"},
    "testing": BASE | {"graph", "inference"},
    "graph.identity": {"support"},
    "graph": BASE | {"graph.identity", "models"},
    "programs": BASE | {"graph"},
    "sinks": BASE | {"support.web"},
    "balance": {"errors", "core", "support"},
    "planner": BASE,
    "sim": {"errors", "core", "support", "balance", "planner"},
    "runtime.isolation": BASE | {"capture", "config", "graph", "inference", "sinks"},
    "runtime.scripts": BASE | {"camera", "capture", "graph", "inference"},
    "runtime": RUNTIME
    | {"balance", "graph.identity", "runtime.isolation", "runtime.scripts", "sinks"},
    "cluster": RUNTIME - {"capture"} | {"balance", "graph.identity"},
    "history": RUNTIME | {"runtime.isolation", "sinks", "support.web"},
    "integrations": RUNTIME | {"balance", "cluster", "sinks", "support.web"},
    "deployment": RUNTIME | {"cluster", "history"},
    "site": set(),
    "site.sharing": RUNTIME | {"balance", "cluster", "history"},
    "site.presence": RUNTIME | {"balance", "cluster", "integrations", "site.sharing"},
    "site.places": RUNTIME | {"cluster", "history", "integrations"},
    "site.search": RUNTIME | {"cluster", "history"},
    "site.edits": RUNTIME | {"cluster", "deployment", "site.sharing"},
    "site.deletion": RUNTIME | {"cluster", "history", "site.edits"},
    "node.web": BASE | {"support.web"},
    "node.host": RUNTIME | {"history"},
    "node.diagnostics": RUNTIME | {"cluster", "integrations", "node.host"},
    "node.demo": RUNTIME | {"cluster", "node.host", "node.web", "support.web"},
    "node.tour": RUNTIME | {"cluster", "history", "node.host", "site.edits"},
    "node": RUNTIME
    | {"cluster", "deployment", "history", "integrations", "runtime.isolation", "sinks"}
    | {"node.diagnostics", "site.places", "site.presence", "site.sharing", "site.edits"}
    | {"node.web", "site.deletion", "site.search", "support.web"},
    "fleet.profiling": RUNTIME | {"planner"},
    "fleet.providers": FLEET,
    "fleet": FLEET | {"fleet.profiling", "fleet.providers"},
    "fleet.portal": FLEET | {"fleet.providers", "programs", "runtime.scripts", "support.web"},
}
ENTRY_POINTS = {"cli", "__init__", "__main__"}  # these may import every layer
HEAVY = ("av", "cv2", "openvino", "onnxruntime", "ai_edge_litert", "starlette", "uvicorn", "typer")

# Layers that a file names in a string although it may not import them, each with its reason.
NAMED_ON_PURPOSE = {
    # Recognises a script by the module that it imports.
    "graph.loading": {"camera"},
    # Keeps the former paths of moved names in operator ids.
    "graph.source_digest": {"inference", "node"},
    # Plug-ins: the built-in backends are loaded by name, like those of other packages.
    "inference.discovery": {"backends"},
    # Names of loggers, not imports.
    "support.log": {"cluster", "integrations", "models", "node.web"},
    # Recognises a built-in application by its address.
    "runtime.watch_forwarding": {"programs"},
    "site.edits.overlay": {"programs"},
    "history.replay.segment_applications": {"programs"},
}


def module_name(file: Path) -> str:
    """Returns the dotted name of *file* below edgesdk."""
    name = ".".join(file.relative_to(ROOT).with_suffix("").parts)
    return name.removeprefix("edgesdk.").removesuffix(".__init__")


FILES = {
    module_name(file): file
    for folder in ("edgesdk", "backends")
    for file in sorted((ROOT / folder).rglob("*.py"))
}


def layer_of(module: str) -> str | None:
    """Returns None for a name that is in no layer, such as ``__version__``."""
    while module and module not in ALLOWED.keys() | ENTRY_POINTS:
        module = module.rpartition(".")[0]
    return module or None


def modules_of(layer: str) -> list[str]:
    return [module for module in FILES if layer_of(module) == layer]


@functools.cache
def syntax_tree(module: str) -> ast.Module:
    """Returns the module's syntax tree without its type-checking blocks."""
    tree = ast.parse(FILES[module].read_text(encoding="utf-8"))
    for node in statements(tree):
        if isinstance(node, ast.If) and is_type_checking(node.test):
            node.body = []
    return tree


def is_type_checking(condition: ast.expr) -> bool:
    return "TYPE_CHECKING" in (getattr(condition, "id", ""), getattr(condition, "attr", ""))


def statements(tree: ast.Module) -> list[ast.AST]:
    """Returns all nested statements, in a tenth of the time that ``ast.walk`` takes."""
    found = [tree]
    for node in found:
        for field in ("body", "orelse", "finalbody", "handlers", "cases"):
            found += getattr(node, field, ())
    return found


@pytest.fixture(scope="module", autouse=True)
def release_syntax_trees():
    """Their millions of objects would slow down every garbage collection, also in later tests."""
    gc.disable()
    yield
    syntax_tree.cache_clear()
    gc.enable()


@functools.cache
def imports_of(module: str, *, at_load: bool = False) -> set[str]:
    """Returns the modules of edgesdk that *module* imports; with *at_load*, not in functions."""
    tree = syntax_tree(module)
    names = set()
    for node in tree.body if at_load else statements(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                is_module = submodule.removeprefix("edgesdk.") in FILES
                names.add(submodule if is_module else node.module)
    return {name.removeprefix("edgesdk.") for name in names if name.startswith("edgesdk.")}


def layers_named_by(module: str) -> set[str]:
    """Returns the layers in a module's strings: dynamic imports and subprocess commands."""
    nodes = list(ast.walk(syntax_tree(module)))
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    layers = set()
    for node in nodes:
        if not isinstance(node, ast.Constant) or id(node) in docstrings:
            continue
        text = node.value.decode("latin-1") if isinstance(node.value, bytes) else str(node.value)
        for name in re.findall(r"(?:^|\bfrom |\bimport |-m )edgesdk\.([\w.]+)", text):
            layers.add(layer_of(name))
    return layers - {None}


def test_each_module_is_in_a_layer() -> None:
    assert [module for module in FILES if layer_of(module) is None] == []
    assert [layer for layer in ALLOWED if not modules_of(layer)] == []


def test_the_package_has_at_most_25_top_level_entries() -> None:
    entries = {module.partition(".")[0] for module in FILES}
    assert len(entries - {"__init__", "__main__", "backends"}) <= 25


def test_a_folder_has_at_most_20_modules() -> None:
    counts = collections.Counter(file.parent for file in FILES.values() if file.stem != "__init__")
    assert [folder for folder, n in counts.items() if n > 20 and folder.name != "cli"] == []


@pytest.mark.parametrize("layer", sorted(ALLOWED))
def test_imports_point_downwards(layer: str) -> None:
    forbidden = [
        f"{module} imports {imported}"
        for module in modules_of(layer)
        for imported in imports_of(module)
        if layer_of(imported) not in ALLOWED[layer] | {layer}
    ]
    assert forbidden == []


@pytest.mark.slow
def test_modules_named_in_strings_point_downwards() -> None:
    forbidden = {}
    for layer, allowed in ALLOWED.items():
        for module in modules_of(layer):
            if layers := layers_named_by(module) - allowed - {layer}:
                forbidden[module] = layers
    assert forbidden == NAMED_ON_PURPOSE


def test_every_imported_module_exists() -> None:
    for module in FILES:
        assert imports_of(module) - FILES.keys() <= {"core._native"}, module


@pytest.mark.parametrize("package", ["cli", "cluster", "fleet", "history", "models", "runtime"])
def test_a_package_has_no_import_cycles(package: str) -> None:
    graph = {module: imports_of(module) for module in FILES if module.startswith(f"{package}.")}
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which lists the cycle


def test_the_helpers_of_the_node_do_not_import_it_even_for_types() -> None:
    statement = re.compile(r"^ *from edgesdk\.runtime(\.node)? import .*\bNode\b", re.MULTILINE)
    modules = modules_of("runtime")
    importers = {module for module in modules if statement.search(FILES[module].read_text("utf-8"))}
    assert importers - {"runtime.node"} == {"runtime", "runtime.agent"}


def test_public_class_names_are_unique() -> None:
    homes = collections.defaultdict(list)
    for module in FILES:
        for node in syntax_tree(module).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                homes[node.name].append(module)
    assert {name: modules for name, modules in homes.items() if len(modules) > 1} == {}


@pytest.mark.parametrize("layer", sorted(ALLOWED))
def test_an_import_chain_within_a_layer_has_at_most_eight_files(layer: str) -> None:
    members = {module for module in modules_of(layer) if FILES[module].stem != "__init__"}

    @functools.cache
    def depth(module: str) -> int:
        return 1 + max(map(depth, imports_of(module, at_load=True) & members), default=0)

    assert max(map(depth, modules_of(layer))) <= 8


def test_importing_edgesdk_loads_no_heavy_library() -> None:
    code = "import sys, edgesdk; print(*sys.modules)"
    loaded = run_python(code).split()
    assert "edgesdk" in loaded
    assert not set(HEAVY) & {name.split(".")[0] for name in loaded}


def test_the_commands_for_local_recordings_do_not_need_the_cluster_extra() -> None:
    commands = "export, forget, history, recount, replay"
    loaded = run_python(f"import sys; from edgesdk.cli import {commands}; print(*sys.modules)")
    assert not {"cryptography", "zeroconf"} & set(loaded.split())


def test_backends_are_installed_inside_edgesdk_only() -> None:
    code = (
        "import sys, edgesdk.backends; print('backends' in sys.modules, edgesdk.backends.__name__)"
    )
    assert run_python(code).split() == ["False", "edgesdk.backends"]
    installed = {path.parts[0] for path in importlib.metadata.files("edgesdk") or []}
    assert installed
    assert "backends" not in installed


def run_python(code: str) -> str:
    # Not from the checkout: its folder edgesdk/ has no native module and must not be found first.
    done = subprocess.run(
        [sys.executable, "-c", code], cwd="/", capture_output=True, text=True, check=True
    )
    return done.stdout
