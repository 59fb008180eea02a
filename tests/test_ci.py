"""CI skips a step only if its inputs are unchanged since it passed."""

import copy
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
CI = ROOT / ".ci"
if not CI.exists():
    pytest.skip("a source distribution has no .ci", allow_module_level=True)

STEPS = runpy.run_path(str(CI / "select"))["STEPS"]
INPUTS = {step: inputs for step, inputs in STEPS.items() if isinstance(inputs, list)}
ALWAYS = {"tests", "lint", "docs", "demo", "python-3.13"}
# The steps `lint` and `newest` fail, and the one in $ENDLESS does not end by itself.
MOCK_STEPS = """echo "output of $1"
case $1 in lint | newest) exit 1 ;; "$ENDLESS") sleep 600 ;; esac
"""


class Checkout:
    """A repository with CI's scripts, in which every step has passed."""

    def __init__(self, folder):
        self.folder = folder
        self.git("init")
        (folder / ".ci").mkdir()
        for script in ("run", "select"):
            shutil.copy(CI / script, folder / ".ci")
        self.write(".ci/steps", MOCK_STEPS)
        self.write("native/src/ring.c")
        self.commit()
        assert self.run("--record", *INPUTS).returncode == 0
        self.commit()

    def git(self, *arguments):
        settings = ("user.name=test", "user.email=test@example.invalid", "commit.gpgsign=false")
        options = [word for setting in settings for word in ("-c", setting)]
        command = ["git", *options, *arguments]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)

    def commit(self):
        self.git("add", "-A")
        self.git("commit", "-m", "Change")

    def write(self, name, text=""):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def run(self, *arguments):
        command = ["bash", ".ci/run", *arguments]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True)

    def selected(self):
        """Returns the steps that would run, besides those that always do."""
        steps = set(re.findall(r"(?m)^run +(\S+)", self.run("--dry-run").stdout))
        assert steps >= ALWAYS
        return steps - ALWAYS


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return Checkout(tmp_path_factory.mktemp("checkout"))


@pytest.fixture
def checkout(original, tmp_path):
    checkout = copy.copy(original)
    checkout.folder = shutil.copytree(original.folder, tmp_path / "checkout")
    return checkout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "steps"),
    [
        ("docs/index.md", set()),
        ("native/src/ring.c", {"native", "client", "upgrade"}),
        ("edgesdk/node/web/page/new.js", {"browser"}),
        ("edgesdk/fleet/providers/kubernetes/provider.py", {"kubernetes"}),
        ("constraints.txt", set(INPUTS)),
        (".ci/steps", set(INPUTS)),
    ],
)
def test_a_change_selects_its_steps_however_long_ago_it_was_committed(checkout, file, steps):
    checkout.write(file, "changed")
    assert checkout.selected() == steps
    checkout.commit()
    checkout.write("README.md", "a later change")
    checkout.commit()
    assert checkout.selected() == steps


@pytest.mark.slow
def test_moving_an_input_away_is_a_change(checkout):
    checkout.git("mv", "native/src/ring.c", "ring.c")
    assert "native" in checkout.selected()


@pytest.mark.slow
@pytest.mark.parametrize("record", ["", f"native {'0' * 40}\n<<<<<<< a conflict\n"])
def test_without_a_usable_record_nothing_is_skipped(checkout, record):
    checkout.write(".ci/passed", record)
    assert checkout.selected() == set(INPUTS)


@pytest.mark.slow
def test_a_pass_with_uncommitted_inputs_is_not_recorded(checkout):
    checkout.write("native/src/ring.c", "broken")
    checkout.commit()
    checkout.write("native/src/ring.c", "mended")
    assert "is not recorded" in checkout.run("--record", "native").stdout
    checkout.git("restore", "native")
    assert "native" in checkout.selected()


@pytest.mark.slow
def test_a_failure_stops_the_other_steps(checkout, monkeypatch):
    monkeypatch.setenv("ENDLESS", "tests")
    result = checkout.run()
    assert result.returncode == 1
    assert "output of lint" in result.stdout
    assert "tests was stopped" in result.stdout
    assert "docs starts" not in result.stdout


@pytest.mark.slow
def test_all_runs_every_step_and_only_newest_may_fail(checkout):
    result = checkout.run("--all")
    assert set(re.findall(r"output of (\S+)", result.stdout)) == set(STEPS)
    assert (result.returncode, result.stdout.splitlines()[-1]) == (1, "FAILED: lint")


def test_every_step_is_defined():
    assert set(re.findall(r"(?m)^step_(\S+)\(\)", (CI / "steps").read_text())) == set(STEPS)


@pytest.mark.parametrize("step", INPUTS)
def test_the_inputs_of_a_step_exist_and_include_its_test_helpers(step):
    inputs = [ROOT / name for name in INPUTS[step]]
    assert [path for path in inputs if not path.exists()] == []

    tests = [path for path in inputs if path.is_relative_to(ROOT / "tests")]
    files = {file for path in tests for file in (path, *path.rglob("*")) if file.suffix == ".py"}
    for file in files:
        for module in re.findall(r"from (tests\.[\w.]+) import", file.read_text("utf-8")):
            assert (ROOT / f"{module.replace('.', '/')}.py") in files, f"{file} imports it"


def test_a_docstring_may_name_only_what_its_function_or_class_has(tmp_path):
    (tmp_path / "rates.py").write_text(
        "def limit(rate, max_rate):\n"
        '    """Returns *rate*, but no more than *most*."""\n'
        "class Meter:\n"
        '    """Adds up *total*.\n\n    period: in seconds.\n    """\n'
        "    total: int\n"
    )

    command = [sys.executable, CI / "docstrings", tmp_path]
    check = subprocess.run(command, capture_output=True, text=True)

    assert check.returncode == 1
    assert re.findall(r"of (\w+) names '(\w+)'", check.stderr) == [
        ("limit", "most"),
        ("Meter", "period"),
    ]
