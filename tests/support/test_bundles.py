"""A bundled program never starts itself again. A launcher is the mock of PyInstaller's."""

import sys
from pathlib import Path

import pytest

import edgesdk as edge
from edgesdk.errors import UsageError
from edgesdk.support import child, pyinstaller


def test_a_worker_does_not_reach_the_programs_code(tmp_path, monkeypatch):
    hook = Path(pyinstaller.hook_folders()[0], "rthooks", "pyi_rth_edgesdk.py")
    launcher = tmp_path / "program"
    launcher.write_text(f"#!{sys.executable}\n{hook.read_text()}\nraise SystemExit('it ran')")
    launcher.chmod(0o700)
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", str(launcher))
    monkeypatch.setattr(child, "_bundle_runs_workers", True)
    assert child.Child("binascii:hexlify").call(b"a", 60) == b"61"


def test_a_bundle_without_the_hooks_is_refused(monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    # The test of released module paths imports the hook, and may have run in this process.
    monkeypatch.setattr(child, "_bundle_runs_workers", False)
    with pytest.raises(UsageError, match="bundled without edgesdk's hooks"):
        list(edge.run("edgesdk.programs:motion_estimation", "synthetic:?frames=1"))
