"""The house: arrows run one way, imports are cheap, nothing is installed at the top by accident."""

import ast
import functools
import graphlib
import importlib.metadata
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

# What each part may import of edgesdk.
BASE = {"errors", "values", "redaction", "records", "core"}
BASE |= {"durations", "files", "spreadsheet", "toml"}  # these know of nothing
BASE |= {"child", "deprecated", "private_keys", "stores", "verbs"}
SURFACES = {"cli", "schemas", "__init__", "__main__"}  # these may import all
ALLOWED = {
    "deprecated": set(),
    "child": {"errors"},
    "errors": {"deprecated"},
    "stores": {"errors", "files"},
    "values": set(),
    "redaction": set(),
    "durations": set(),
    "files": set(),
    "spreadsheet": set(),
    "verbs": set(),
    "private_keys": set(),
    "toml": {"errors", "redaction"},
    "records": {"errors", "redaction"},
    "log": {"redaction"},
    "listen": {"errors"},
    "sensors": set(),
    "snapshot": {"records", "values"},
    "config": BASE | {"config_checks", "listen"},
    "config_checks": BASE | {"capture", "listen"},
    "core": {"deprecated", "errors", "values"},
    "capture": BASE,
    "models": BASE | {"inference"},
    "inference": BASE,
    "identity": set(),
    "graph": BASE | {"identity", "models"},
    "sinks": BASE,
    "programs": BASE | {"graph"},
    "camera": BASE,
    "isolation": BASE | {"capture", "config", "graph", "inference", "sinks", "snapshot"},
    "scripts": BASE | {"camera", "capture", "graph", "inference"},
    "backends": BASE | {"inference", "models"},
    "runtime": BASE
    | {"balance", "capture", "models", "inference", "graph", "sinks", "config", "log", "snapshot"}
    | {"identity", "isolation"},
    "web": BASE | {"snapshot", "listen", "sensors"},
    "balance": {"errors", "core"},
    "planner": BASE,
    "provision": BASE
    | {"capture", "cluster", "config", "listen", "planner", "runtime", "sinks"}
    | {"graph", "host", "models", "profiling", "snapshot"},
    "profiling": BASE | {"capture", "config", "graph", "inference", "models", "planner", "runtime"},
    "sim": {"errors", "core", "balance", "planner"},
    "cluster": BASE
    | {"balance", "config", "graph", "identity", "inference", "listen", "models", "runtime"}
    | {"snapshot"},
    "integrations": BASE
    | {"capture", "config", "graph", "models", "runtime", "snapshot"}
    | {"cluster", "inference", "web", "sinks"},
    "history": BASE | {"capture", "config", "graph", "isolation", "models", "runtime", "sinks"},
    "portal": BASE
    | {"capture", "graph", "inference", "models"}
    | {"cluster", "planner", "programs", "provision", "scripts", "web"}
    | {"config", "host"},
    "host": BASE | {"config", "graph", "inference", "listen", "runtime"},
    "deployment": BASE
    | {"capture", "cluster", "config", "graph", "history", "models", "runtime", "snapshot"},
    "assembly": BASE
    | {"capture", "deployment", "diagnostics", "inference", "isolation"}
    | {
        "cluster",
        "config",
        "graph",
        "history",
        "integrations",
        "models",
        "runtime",
        "sinks",
        "snapshot",
        "web",
    },
    "demo": BASE | {"cluster", "config", "host", "listen", "models", "runtime", "snapshot", "web"},
    "diagnostics": BASE
    | {"capture", "cluster", "config", "inference", "integrations", "models", "runtime"}
    | {"snapshot"},
    "testing": BASE | {"inference"},
}
HEAVY = ("av", "cv2", "openvino", "onnxruntime", "ai_edge_litert", "starlette", "uvicorn", "typer")


@functools.cache
def parsed(file: Path) -> ast.Module:
    """The file's syntax tree, type-checking blocks left out."""
    tree = ast.parse(file.read_text(encoding="utf-8"))
    for node in ast.walk(tree):
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test):
            node.body = []
    return tree


def modules_imported_by(file: Path) -> set[str]:
    """The parts of edgesdk that a file imports at any depth."""
    names = set()
    for node in ast.walk(parsed(file)):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.add(node.module)
            if node.module == "edgesdk":
                names |= {f"edgesdk.{alias.name}" for alias in node.names}
    return {name.split(".")[1] for name in names if name.startswith("edgesdk.")}


def parts() -> set[str]:
    """The packages and modules right below edgesdk."""
    top = (ROOT / "edgesdk").iterdir()
    found = {p.stem for p in top if p.suffix == ".py" or (p / "__init__.py").exists()}
    return found | {"backends"}


def files_of(part: str) -> list[Path]:
    folder = ROOT / "backends" if part == "backends" else ROOT / "edgesdk" / part
    return sorted(folder.rglob("*.py")) or [folder.with_suffix(".py")]


def test_each_part_has_its_place() -> None:
    assert parts() == ALLOWED.keys() | SURFACES


@pytest.mark.parametrize("part", sorted(ALLOWED))
def test_imports_follow_the_arrows(part: str) -> None:
    files = files_of(part)
    known = parts()
    wrong = {
        f"{file.relative_to(ROOT)} imports edgesdk.{name}"
        for file in files
        for name in modules_imported_by(file) & known
        if name not in ALLOWED[part] | {part, "__init__"}
    }
    assert not wrong


# Modules that a part names in a string although it may not import them, each with its reason.
NAMED_ON_PURPOSE = {
    # A script is an application too, and its sandbox is built on the graph.
    "edgesdk/graph/application.py": {"camera", "scripts"},
    # Plug-ins: the built-in backends are loaded by name, like those of other packages.
    "edgesdk/inference/discovery.py": {"backends"},
    # Names of loggers, not imports.
    "edgesdk/log.py": {"cluster", "integrations", "models", "web"},
    # Recognises the command line of a job that release 9540f5f started; never runs it.
    "edgesdk/host/process.py": {"cli"},
}


def modules_named_by(file: Path) -> set[str]:
    """The parts of edgesdk in a file's strings: dynamic imports and subprocess commands."""
    nodes = list(ast.walk(parsed(file)))
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    texts = [
        node.value.decode("latin-1") if isinstance(node.value, bytes) else node.value
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes)
        if id(node) not in docstrings
    ]
    pattern = r"(?:^|\bfrom |\bimport |-m )edgesdk\.(\w+)"
    return {name for text in texts for name in re.findall(pattern, text)}


def test_modules_named_in_strings_follow_the_arrows() -> None:
    known, wrong = parts(), {}
    for part in ALLOWED.keys() - {"deprecated"}:  # its tables name every replacement
        for file in files_of(part):
            if names := (modules_named_by(file) & known) - ALLOWED[part] - {part}:
                wrong[str(file.relative_to(ROOT))] = names
    assert wrong == NAMED_ON_PURPOSE


def test_the_command_line_has_no_import_cycles() -> None:
    graph: dict[str, set[str]] = {}
    for file in files_of("cli"):
        found = graph.setdefault(f"edgesdk.cli.{file.stem}", set())
        for node in ast.walk(parsed(file)):
            if isinstance(node, ast.ImportFrom) and node.module:
                found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which lists the cycle


def test_no_public_class_name_stands_twice() -> None:
    homes: dict[str, list[str]] = {}
    for part in parts():
        for file in files_of(part):
            for node in parsed(file).body:
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    homes.setdefault(node.name, []).append(str(file.relative_to(ROOT)))
    assert {name: files for name, files in homes.items() if len(files) > 1} == {}


@pytest.mark.parametrize("part", sorted(ALLOWED))
def test_to_follow_an_import_takes_eight_files_at_most(part: str) -> None:
    modules = {file: imports_within(part, file) for file in files_of(part)}

    def depth(file: Path, above: tuple[Path, ...] = ()) -> int:
        if file in above:
            return 0
        below = [depth(other, (*above, file)) for other in modules[file]]
        return 1 + max(below, default=0)

    assert max(map(depth, modules)) <= 8


def imports_within(part: str, file: Path) -> list[Path]:
    """The files of the same part that *file* imports when it is loaded."""
    found = []
    for node in parsed(file).body:
        if isinstance(node, ast.ImportFrom) and node.module:
            names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
            for name in names:
                other = ROOT / Path(*name.split(".")).with_suffix(".py")
                if name.startswith(f"edgesdk.{part}.") and other.is_file():
                    found.append(other)
    return found


def test_importing_edgesdk_loads_no_heavy_library() -> None:
    code = "import sys, edgesdk; print(*sys.modules)"
    loaded = run_python(code).split()
    assert "edgesdk" in loaded
    assert not set(HEAVY) & {name.split(".")[0] for name in loaded}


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
