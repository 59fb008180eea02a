"""A node closes its state to other users, but nothing of the owner's, and refuses sudo."""

import json
import stat
import tarfile
from pathlib import Path

import pytest

import edgesdk
from edgesdk.errors import ConfigError
from edgesdk.node.config_source import ConfigSource
from tests.conftest import give_to_another_user

STORES = Path(__file__).parents[1] / "compatibility" / "stores" / "e86a0c78.tar.gz"
NODE = """node.state = "{state}"
history.path = "history"
cameras.door.uri = "synthetic:?width=64&height=64"
apps.motion.app = "edgesdk.programs:motion_estimation"
"""


def configure(folder, state="ssd"):
    (folder / "node.toml").write_text(NODE.format(state=state))
    return folder / "node.toml"


def prepare(folder, state="ssd"):
    ConfigSource(configure(folder, state), lambda: None).read()


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def open_files(folder):
    """Returns the names of the files that another user can read, if that one can enter *folder*."""
    names = set()
    for entry in folder.iterdir():
        if mode_of(entry) & 0o077:
            names |= open_files(entry) if entry.is_dir() else {entry.name}
    return names


def test_a_new_folder_and_the_default_one_are_closed(tmp_path, monkeypatch):
    prepare(tmp_path)
    assert mode_of(tmp_path / "ssd") == 0o700

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "edgesdk").mkdir(0o755)
    (tmp_path / "node.toml").write_text("")
    ConfigSource(tmp_path / "node.toml", lambda: None).read()
    assert mode_of(tmp_path / "edgesdk") == 0o700


@pytest.mark.parametrize("state", ["ssd", "."])
def test_the_owners_folders_keep_their_modes(tmp_path, state):
    folders = [tmp_path / state / name for name in ("", "photos", "site", "travel", "programs")]
    for folder in folders:
        folder.mkdir(exist_ok=True)
        folder.chmod(0o755)
    prepare(tmp_path, state)
    assert {mode_of(folder) for folder in folders} == {0o755}


def test_a_node_writes_nothing_that_others_can_read(tmp_path):
    (tmp_path / "ssd").mkdir(0o755)
    with edgesdk.start_node(configure(tmp_path)) as node:
        next(node.results())
        assert (tmp_path / "ssd/history.json").exists()
        assert not open_files(tmp_path / "ssd")
    assert not open_files(tmp_path / "ssd")


@pytest.mark.parametrize("state", ["state", "shared/editor/state", "shared/standby/state"])
def test_what_release_0_11_left_open_is_closed(tmp_path, state):
    with tarfile.open(STORES) as archive:
        for member in archive:
            path = tmp_path / member.name
            if member.isdir():
                path.mkdir(parents=True, exist_ok=True)
            elif member.isfile():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(archive.extractfile(member).read())
            path.chmod(member.mode)
    assert open_files(tmp_path / state)
    prepare(tmp_path, state)
    assert not open_files(tmp_path / state)


def test_sudo_is_refused_only_for_the_state_of_its_caller(tmp_path, monkeypatch):
    (tmp_path / "ssd").mkdir()
    clock = tmp_path / "ssd/history-clock.json"
    clock.write_text(json.dumps({"schema": 1}))
    monkeypatch.setenv("SUDO_UID", "1000")
    prepare(tmp_path)  # it has always been started with sudo

    user_id = give_to_another_user(clock)
    monkeypatch.setenv("SUDO_UID", str(user_id))
    with pytest.raises(ConfigError, match=f"the user {user_id}, .* without sudo"):
        prepare(tmp_path)

    monkeypatch.delenv("SUDO_UID")  # as in a container whose volume the owner has taken over
    prepare(tmp_path)
