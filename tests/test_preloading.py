"""A process that is forked from the preloaded parent behaves like one that was started cold."""

import json
import os
import signal
import subprocess

import pytest

from edgesdk.support.child import python_command
from tests.waiting import PATIENCE

DESCRIBE = """import json, os, signal
print(json.dumps({
    "is_preloaded": "edgesdk.runtime" in sys.modules,
    "parent": os.getppid(),
    "leads_a_session": os.getsid(0) == os.getpid(),
    "arguments": sys.argv,
    "command": open("/proc/self/cmdline").read(),
    "folder": os.getcwd(),
    "colour": os.environ.get("COLOUR"),
    "descriptors": sorted(os.listdir("/proc/self/fd")),
    "signals": [str(signal.getsignal(number)) for number in range(1, 16)],
    "input": input(),
}))
sys.exit(3)
"""


def describe(command, folder, **variables):
    result = subprocess.run(
        command,
        input="a line\n",
        capture_output=True,
        text=True,
        cwd=folder,
        env=os.environ | {"COLOUR": "red", **variables},
        start_new_session=True,
    )
    assert result.returncode == 3, result.stderr
    return json.loads(result.stdout)


def test_only_its_imports_differ_from_a_cold_start(tmp_path):
    command = python_command(DESCRIBE, "first", "second word")
    forked = describe(command, tmp_path)
    cold = describe(command, tmp_path, PYTHONHASHSEED="1")  # which a fork cannot imitate
    assert (forked.pop("is_preloaded"), cold.pop("is_preloaded")) == (True, False)
    assert forked == cold


@pytest.mark.cold_start
def test_the_marker_starts_it_cold(tmp_path):
    assert not describe(python_command(DESCRIBE), tmp_path)["is_preloaded"]


@pytest.mark.slow
def test_an_inference_worker_finds_the_mocks_of_the_moment(tmp_path, monkeypatch):
    code = "print('edgesdk.inference.worker_process' in sys.modules, __import__(sys.argv[1]).NAME)"
    for folder, module in (("first", "early"), ("first", "late"), ("second", "early")):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / f"{module}.py").write_text(f"NAME = {folder!r}")
        monkeypatch.setenv("PYTHONPATH", str(tmp_path / folder))
        output = subprocess.check_output(python_command(code, module), text=True)
        assert output == f"True {folder}\n"


def test_a_signal_ends_it():
    with subprocess.Popen(python_command("input()"), stdin=subprocess.PIPE) as process:
        process.terminate()
        assert process.wait(PATIENCE) == -signal.SIGTERM


def test_a_missing_folder_is_the_usual_error(tmp_path):
    with pytest.raises(FileNotFoundError):
        subprocess.run(python_command("pass"), cwd=tmp_path / "missing")
