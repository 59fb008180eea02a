"""The systemd unit that ``edgesdk serve --install`` writes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from edgesdk.config import load_config
from edgesdk.host.service import service_unit


@pytest.fixture
def unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "my state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "100%"))
    monkeypatch.setattr(sys, "argv", [shutil.which("true")])
    file = tmp_path / "node.toml"
    file.write_text(
        '[serve]\nmqtt = "mqtt://me:s3cret@broker"\n'
        f'frigate = ["ipc://{tmp_path}/frigate/zmq_detector"]'
    )
    return service_unit("serve", file, load_config(file))


def test_it_may_write_its_own_folders_and_tells_no_secret(unit: str, tmp_path: Path) -> None:
    (folders,) = [line for line in unit.splitlines() if line.startswith("ReadWritePaths=")]
    assert f'"{tmp_path}/my state/edgesdk"' in folders
    assert f'"{tmp_path}/frigate"' in folders
    assert "s3cret" not in unit


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make another user's folder")
def test_root_may_use_the_folder_of_the_recorders_user(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    own, theirs = tmp_path / "own", tmp_path / "theirs"
    theirs.mkdir()
    file.write_text(
        f'[node]\nstate = "{own}"\ncache = "{own}"\n'
        f'[serve]\nfrigate = ["ipc://{theirs}/zmq_detector"]'
    )
    assert "\nCapabilityBoundingSet=\n" in service_unit("serve", file, load_config(file))
    os.chown(theirs, 1000, 1000)
    assert "=CAP_CHOWN CAP_DAC_OVERRIDE\n" in service_unit("serve", file, load_config(file))


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd's own check")
def test_systemd_finds_no_mistake_in_it(unit: str, tmp_path: Path) -> None:
    file = tmp_path / "edgesdk.service"
    file.write_text(unit)
    command = ["systemd-analyze", "verify", "--man=no", file]
    checked = subprocess.run(command, capture_output=True, text=True)
    assert (checked.returncode, checked.stderr) == (0, "")
