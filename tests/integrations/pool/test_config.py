"""The pool's ``node.toml``, and what the commands print on a node that is not its host."""

from __future__ import annotations

from pathlib import Path

import pytest
from rich.console import Console

from edgesdk.cli import top
from edgesdk.cluster.pki.authority import Authority, default_folder, pool_authority
from edgesdk.errors import BundleError, ConfigError
from edgesdk.integrations.pool.config import MARKER, read_tables, write_tables
from edgesdk.support.snapshot import MembershipView, PoolDocument

TABLES = {"web": {"listen": "127.0.0.1:7481"}}


def test_the_marker_of_an_earlier_release_is_replaced(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'schema = 1\n[web]\nlisten = "127.0.0.1:7480"\n'
        "# What stands below this line is yours, and stays.\n[serve]\ntiles = true\n"
    )
    write_tables(file, TABLES)
    assert read_tables(file) == {**TABLES, "serve": {"tiles": True}}
    assert file.read_text().endswith(f"\n{MARKER}\n[serve]\ntiles = true\n")
    written = file.stat().st_ino
    write_tables(file, TABLES)
    assert file.stat().st_ino == written  # so a restart works on a full disk


def test_a_file_that_is_not_utf8_is_reported_with_its_line(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_bytes(b"[serve]\n# caf\xe9\n")
    with pytest.raises(ConfigError, match=r"node.toml:2: .* UTF-8"):
        write_tables(tmp_path / "node.toml", TABLES)


def test_a_joined_node_refers_administration_to_the_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    pool_authority().parent.mkdir(parents=True)
    pool_authority().with_name("node.bundle").touch()
    with pytest.raises(BundleError, match="where edgesdk serve runs"):
        Authority(default_folder())


def test_a_removed_node_does_not_claim_to_be_searching(monkeypatch: pytest.MonkeyPatch) -> None:
    own = MembershipView(valid=False, expires=0, warnings=("attic was removed",))
    status = PoolDocument(node="attic", membership=own, problems=own.warnings)
    monkeypatch.setattr(top, "pool_status", lambda _: status)
    console = Console(record=True)
    console.print(top.read_pool()[1])
    assert console.export_text().splitlines()[1:] == ["attic is not connected to the pool"]
