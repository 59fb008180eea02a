"""The manual matches the code: its references are current, its links resolve, its commands run."""

import inspect
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import edgesdk
from edgesdk.cli.main import COMMANDS
from edgesdk.errors import NetworkUnavailable
from edgesdk.integrations.pool.config import pool_folder
from edgesdk.models import ModelRegistry
from tests.samples import share_compiled_models, shorten

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
PAGE_PATTERNS = ("*.md", "docs/**/*.md", "examples/**/*.md", "benchmarks/*.md", "native/*/*.md")
PAGES = sorted(page for pattern in PAGE_PATTERNS for page in ROOT.glob(pattern))
PLAIN_COMMAND = re.compile(r"edgesdk( [\w./:=-]+| '[^']*')+")
BLOCK = re.compile(r"^(<!-- not run: .+ -->\n)?```(\w+)\n((?s:.*?))^```$", re.MULTILINE)


def prose(page):
    return re.sub(r"^ *```.*?^ *```$", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)


def anchors(page):
    headings = re.findall(r"^#+ (.+)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.slow
def test_the_generated_references_are_current(tmp_path):
    subprocess.run([sys.executable, DOCS / "tools" / "generate.py", tmp_path], check=True)
    made = [file for file in tmp_path.rglob("*") if file.is_file()]
    stale = [f.name for f in made if f.read_text() != (DOCS / f.relative_to(tmp_path)).read_text()]
    assert len(made) > 10
    assert not stale, "run: python docs/tools/generate.py"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_their_anchors_exist(page):
    broken = []
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)]*)\)", prose(page)):
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert not broken


def test_only_the_upgrade_pages_describe_earlier_releases():
    # The changelog and the contributors' guide are about releases, and the protocol spans them.
    exempt = ("upgrade", "CHANGELOG", "CONTRIBUTING", "peer-protocol")
    exempt += ("stores", "mixed-releases")
    remark = re.compile(
        r"releases?\s+(before\s+|up\s+to\s+)?0\.\d(?![.\d]\d)|earlier\s+release", re.I
    )
    pages = [page for page in PAGES if not page.name.startswith(exempt)]
    assert not [page.name for page in pages if remark.search(page.read_text(encoding="utf-8"))]


def test_the_overview_names_every_command():
    page = (DOCS / "start/commands.md").read_text(encoding="utf-8")
    assert not [name for name in COMMANDS if not re.search(rf"`(edgesdk )?{name}[` ]", page)]


def test_messages_name_existing_pages():
    named = set()
    for folder in ("edgesdk", "backends", "deploy", "examples", "native/include"):
        for file in (ROOT / folder).rglob("*"):
            if file.suffix in (".py", ".js", ".html", ".yaml", ".yml", ".toml", ".c", ".h"):
                named.update(re.findall(r"docs/[\w/-]+\.md", file.read_text(encoding="utf-8")))
    assert named
    assert not [name for name in named if not (ROOT / name).exists()]


def commands_of(block):
    """Leaves out the shell if *block* needs none, because it would start edgesdk cold."""
    lines = block.splitlines()
    if all(PLAIN_COMMAND.fullmatch(line) for line in lines):
        return [shlex.split(line) for line in lines]
    return [["bash", "-ec", block]]


def follow(pages, folder):
    """Does what a reader of *pages* does in *folder*: saves each block that begins with a file
    name, and runs each shell block. Returns the number of shell blocks."""
    for name in ("docs", "examples", "native", "edgesdk/planner/data"):
        builds = shutil.ignore_patterns("build*")
        shutil.copytree(ROOT / name, folder / name, ignore=builds, dirs_exist_ok=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path}
    environment |= {f"XDG_{kind}_HOME": str(folder / kind) for kind in ("STATE", "CACHE")}
    count = 0
    # As in a clone, the unbuilt package shadows the installed one for scripts beside it.
    (folder / "edgesdk/__init__.py").write_text("raise ImportError('this is the clone')")
    for page in pages:
        directory = folder
        for skipped, language, text in BLOCK.findall((ROOT / page).read_text(encoding="utf-8")):
            if name := re.match(r"# (\S+\.(?:py|toml))\n", text):
                # A node refuses a deadline that it cannot meet, which depends on the CPU's load.
                text = re.sub(r'deadline="\w+"', 'deadline="30s"', text)
                (directory / name[1]).write_text(text)
            elif language == "sh" and not skipped:
                text = text.replace('cp "$(edgesdk sample)"', "cp short.avi")
                for command in commands_of(text):
                    done = subprocess.run(
                        command, cwd=directory, env=environment, text=True,
                        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                    )  # fmt: skip
                    assert done.returncode == 0, f"{page}:\n{text}\n{done.stdout[-3000:]}"
                count += 1
                if entered := re.search(r"&& cd (\w+)$", text):
                    directory /= entered[1]
    return count


@pytest.mark.slow
def test_the_readme_and_the_tutorials_run_as_printed(tmp_path, records):
    # Downloads come from the user's cache, but the reader's own cards and choices stay apart.
    registry = ModelRegistry()
    registry.pull([registry.resolve(name) for name in ("person-ssdlite", "objects-ssd")])
    try:
        short_sample = shorten(registry.asset("vtest.avi"), tmp_path / "short.avi")
    except NetworkUnavailable:
        pytest.skip("the sample video is not in the cache; run: edgesdk sample")
    cache = tmp_path / "CACHE" / "edgesdk"
    shutil.copytree(registry.asset("bikes.mp4").parent, cache / "assets")
    for name in ("person-ssdlite", "objects-ssd"):
        shutil.copytree(registry.resolve(name).directory, cache / "models" / name)
    share_compiled_models(cache)
    # A busy machine may time this model as too slow for a camera, and choose the other.
    ModelRegistry(cache).choose("detect, has class person", "person-ssdlite")
    pages = [
        "README.md",
        "docs/start/quick-start.md",
        "docs/applications/tutorial.md",
    ]
    assert follow(pages[:2], tmp_path) == 1
    assert follow(pages[2:], tmp_path) == 8
    assert records(tmp_path / "tutorial/results.jsonl")[-1]["outputs"]["line"]["out"] == 1
    assert any(r["outputs"]["cars"]["total"] for r in records(tmp_path / "tutorial/cars.jsonl"))

    program = (tmp_path / "people.py").read_text()
    assert '.asset("vtest.avi")' in program
    script = tmp_path / "tutorial/people.py"
    script.write_text(program.replace('ModelRegistry().asset("vtest.avi")', f'"{short_sample}"'))
    homes = {f"XDG_{kind}_HOME": str(tmp_path / kind) for kind in ("STATE", "CACHE")}
    output = subprocess.check_output([sys.executable, script], env=os.environ | homes, text=True)
    lines = output.splitlines()
    assert len(lines) <= 3
    crossings = re.fullmatch(r"in: (\d+), out: (\d+)", lines[-1])
    assert int(crossings[1]) + int(crossings[2]) > 0


@pytest.mark.slow
def test_the_example_of_a_unit_test_passes(tmp_path):
    assert follow(["docs/applications/testing.md"], tmp_path) == 2


@pytest.mark.slow
def test_the_planners_examples_run_as_printed(tmp_path):
    assert follow(["docs/fleets/planning.md"], tmp_path) == 2
    (program,) = re.findall(
        r"```python\n(.*?)```", (DOCS / "fleets/planning.md").read_text(), re.DOTALL
    )
    exec(program, {})


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("cmake") or not shutil.which("pkg-config"), reason="no CMake")
def test_the_c_example_links_as_printed(tmp_path, monkeypatch):
    monkeypatch.setenv("CCACHE_BASEDIR", str(tmp_path))  # or its paths differ in every run
    assert follow(["docs/reference/c-library.md"], tmp_path) == 2
    assert os.access(tmp_path / "camera", os.X_OK)


@pytest.mark.slow
def test_the_c_clients_page_issues_a_bundle_as_printed(tmp_path, in_process, monkeypatch):
    page = (DOCS / "reference/c-client.md").read_text(encoding="utf-8")
    section = page.partition("## Issue a bundle")[2].partition("## Build")[0]
    commands = re.findall(r"(?m)(?:^|`)edgesdk ([^`\n]*door[^`\n]*)", section)
    on_a_node, in_a_pool, with_an_authority, remove, rotate = map(shlex.split, commands)

    def run_in(name, *commands):
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        for command in commands:
            exit_code, _, errors = in_process(*command)
            assert exit_code == 0, f"{command}: {errors}"
        assert list((tmp_path / name).glob("door.bundle"))

    init = ["init", "--camera", "Gate=rtsp://127.0.0.1:9/", "--no-test"]
    run_in("node", init, on_a_node, [*rotate, "--offline"], [*remove, "--offline"])
    run_in("pool", ["cluster", "init", str(pool_folder() / "authority")], in_a_pool)
    run_in("authority", ["cluster", "init", "."], with_an_authority)


def test_the_c_example_of_the_readme_compiles():
    (body,) = re.findall(r"```c\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)
    source = "#include <edgesdk/client.h>\n#include <stdio.h>\n"
    source += f"int detect(const void *jpeg, size_t size) {{ {body} }}"
    command = [
        "cc",
        "-Wall",
        "-Werror",
        "-Iinclude",
        "-Iclient/include",
        "-fsyntax-only",
        "-xc",
        "-",
    ]
    subprocess.run(command, input=source, cwd=ROOT / "native", text=True, check=True)


def test_the_tutorials_programs_are_those_of_the_examples():
    tutorial = (DOCS / "applications/tutorial.md").read_text(encoding="utf-8")
    tutorial = tutorial.partition("## Count cars")[0]  # that program is only in the manual
    examples = "\n".join(path.read_text() for path in (ROOT / "examples").glob("*.py"))
    functions = re.findall(r"(?:@edge[^\n]*\n)(?:def|class) .*?(?=\n\n\n|```)", tutorial, re.DOTALL)
    assert len(functions) >= 5
    for function in functions:
        assert function.strip() in examples


def test_the_table_of_operators_is_the_api():
    classes = {
        "camera": edgesdk.Camera,
        "frames": edgesdk.Frames,
        "detections": edgesdk.DetectionStream,
        "tracks": edgesdk.TrackStream,
        "stream": edgesdk.Stream,
    }
    text = (DOCS / "applications/operators.md").read_text(encoding="utf-8")
    table = text[text.index("| Operator | Returns |") :].partition("\n\n")[0]
    listed = re.findall(r"`(\w+)\.(\w+)\(([^)]*)\)`", table)
    for kind, name, written in listed:
        parameters = inspect.signature(getattr(classes[kind], name)).parameters
        said = [word.strip(" =") for word in written.split(",") if word.strip()]
        own = ["self", "others", "params"]
        assert [w for w in said if w != "..."] == [p for p in parameters if p not in own], name
    public = {
        member
        for kind in classes.values()
        for member, value in vars(kind).items()
        if inspect.isfunction(value) and not member.startswith("_")
    }
    assert {name for _, name, _ in listed} == public
