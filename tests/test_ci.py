"""CI skips a step only if all its inputs have passed before, and holds the tests to a budget."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
CI = ROOT / ".ci"
if not CI.exists():
    pytest.skip("a source distribution has no .ci", allow_module_level=True)

STEP_DEFINITIONS = (CI / "steps").read_text()
STEPS = set(re.findall(r"(?m)^step_(\S+)\(\)", STEP_DEFINITIONS))
# The steps `lint` and `newest` fail, and so does the one in $FAILING.
MOCK_STEPS = """echo "output of $1"
case $1 in lint | newest | "$FAILING") exit 1 ;; esac
"""
# The real step `native`, which installs nothing. Debian's tools list one package.
MOCK_DEBIAN = """packages() { :; }
apt-cache() { echo gcc; }
xargs() { echo "gcc ${GCC_VERSION:-12}"; }
"""
MOCK_CHECK = """#!/bin/sh
[ "$1" = compilers ] || exit 0
echo "checked $(cat native/ring.c)${TESTS:-}"
[ ! -e README.md ] && [ ! -e {folder}/broken ] || exit 1
[ ! -e {folder}/edits ] || echo edited > {folder}/checkout/native/ring.c
"""


class Checkout:
    """A repository with ``.ci/run`` and the script *steps*, and a cache of its own."""

    def __init__(self, folder, steps):
        self.folder = folder / "checkout"
        self._environment = {"XDG_CACHE_HOME": str(folder / "cache")}
        self.write(".ci/steps", steps)
        shutil.copy(CI / "run", self.folder / ".ci")
        for name in ("README.md", "pyproject.toml", "constraints.txt"):
            self.write(name)
        subprocess.run(["git", "init", "-q"], cwd=self.folder, check=True)

    def write(self, name, text=""):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def run(self, *arguments, **variables):
        return subprocess.run(
            ["bash", ".ci/run", *arguments],
            cwd=self.folder,
            env=os.environ | self._environment | variables,
            capture_output=True,
            text=True,
        )

    def checks_native(self, **variables):
        """Returns whether the step ``native`` ran, and was not skipped."""
        result = self.run("native", **variables)
        assert result.returncode == 0, result.stdout
        has_run = "checked" in result.stdout
        assert has_run != ("skipped" in result.stdout)
        return has_run


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path, MOCK_STEPS)


@pytest.fixture
def native(tmp_path):
    """A checkout in which the step ``native`` has passed."""
    if not shutil.which("rsync"):
        pytest.skip("needs rsync")
    *definitions, call = STEP_DEFINITIONS.splitlines(keepends=True)
    checkout = Checkout(tmp_path, "".join([*definitions, MOCK_DEBIAN, call]))
    checkout.write("native/ring.c", "first")
    checkout.write("native/check.sh", MOCK_CHECK.replace("{folder}", str(tmp_path)))
    (checkout.folder / "native/check.sh").chmod(0o755)
    assert checkout.checks_native()
    return checkout


@pytest.mark.slow
def test_the_c_checks_run_again_only_when_one_of_their_inputs_changes(native):
    native.write("edgesdk/node.py", "changed")
    assert not native.checks_native()
    for name in ("native/ring.c", "native/new.h", "examples/firmware/detect.c"):
        native.write(name, "changed")
        assert native.checks_native()
    (native.folder / "native/new.h").unlink()
    assert native.checks_native()
    assert native.checks_native(GCC_VERSION="13")
    assert not native.checks_native(GCC_VERSION="13")


@pytest.mark.slow
def test_an_edit_during_the_c_checks_does_not_count_as_checked(native, tmp_path):
    native.write("native/ring.c", "second")
    (tmp_path / "edits").touch()
    assert "checked second\n" in native.run("native", TESTS="only_some").stdout
    assert "checked edited" in native.run("native").stdout


@pytest.mark.slow
def test_a_failure_of_the_c_checks_is_never_skipped(native, tmp_path):
    native.write("native/ring.c", "second")
    (tmp_path / "broken").touch()
    assert [native.run("native").returncode for _ in range(2)] == [1, 1]


def test_a_plain_run_has_every_step_with_python_tests_of_its_own(checkout):
    steps = set(checkout.run("--dry-run").stdout.splitlines()[-1].split())
    assert steps >= {"tests", "slow-tests", "browser", "upgrade", "kubernetes", "client"}
    assert steps >= {"realtime", "interop"}


@pytest.mark.slow
def test_one_run_shows_every_failure(checkout):
    result = checkout.run(FAILING="tests")
    assert result.returncode == 1
    assert "== lint failed:\noutput of lint\n" in result.stdout
    assert result.stdout.endswith("== tests failed:\noutput of tests\nFAILED: lint tests\n")
    assert re.search(r"(?m)^browser .* passed$", result.stdout)


@pytest.mark.slow
def test_all_runs_every_step_and_only_newest_may_fail(checkout):
    result = checkout.run("--all")
    assert set(re.findall(r"output of (\S+)", result.stdout)) == STEPS
    assert (result.returncode, result.stdout.splitlines()[-1]) == (1, "FAILED: lint")


def check_budget(folder, unit_samples, **cpu_s):
    """Compares a report of the folders in *cpu_s* with a budget of 100 for each of three."""
    cases = [
        f'<testcase classname="tests.{name}.test_x" name="test_y" time="{seconds}"><properties>'
        f'<property name="cpu_s" value="{seconds / len(unit_samples)}"/>'
        f'<property name="unit_s" value="{unit_s}"/></properties></testcase>'
        for name, seconds in cpu_s.items()
        for unit_s in unit_samples
    ]
    (folder / "report.xml").write_text(f"<testsuite>{''.join(cases)}</testsuite>")
    (folder / "budget").write_text("# units\ntests/cli 100\ntests/sim 100\ntests/node 100\n")
    command = [sys.executable, CI / "budget", "budget", "report.xml"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("unit_s", "cpu_s", "excess"),
    [
        (1, {"cli": 140, "sim": 100, "node": 100}, ""),
        (3, {"cli": 300, "sim": 300, "node": 300}, ""),  # a slow machine
        (1, {"cli": 220, "sim": 100, "node": 100}, "tests/cli, total"),
        (1, {"cli": 140, "sim": 140, "node": 140}, "total"),
    ],
)
def test_the_budget_only_warns_and_only_of_a_clear_excess(tmp_path, unit_s, cpu_s, excess):
    result = check_budget(tmp_path, [unit_s], **cpu_s)
    assert "tests.cli.test_x::test_y" in result.stdout
    assert result.returncode == 0
    assert re.findall(r"warning: (.+?) took", result.stderr) == ([excess] if excess else [])


def test_the_budget_warns_of_single_and_of_new_folders(tmp_path):
    result = check_budget(tmp_path, [1], cli=190, sim=100, node=100, new=20)
    assert result.returncode == 0
    assert "warning: tests/cli, tests/new took" in result.stderr


@pytest.mark.parametrize("unit_samples", [[1, 1, 1, 2, 2], [1, 1, 2, 2, 2]])
def test_a_core_with_two_speeds_uses_the_same_units(tmp_path, unit_samples):
    cpu_s = 100 * sum(unit_samples) / len(unit_samples)
    result = check_budget(tmp_path, unit_samples, cli=cpu_s, sim=cpu_s, node=cpu_s)
    assert result.returncode == 0
    assert result.stdout.splitlines()[-1].split()[1] == "300"


def test_a_pause_of_the_machine_hides_no_excess(tmp_path):
    assert "total took" in check_budget(tmp_path, [1, 1, 1, 11], cli=420).stderr


def test_every_test_that_is_left_to_all_exists():
    entries = re.findall(r"(?m)^(tests/\S+)::(\w+)", (CI / "only-with-all").read_text())
    assert entries
    for path, name in entries:
        assert f"def {name}(" in (ROOT / path).read_text()
    for path in re.findall(r"(?m)^tests/[^:\s]+$", (CI / "only-with-all").read_text()):
        assert (ROOT / path).exists()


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
