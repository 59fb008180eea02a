"""New jobs sample keyframes; jobs that an earlier release began keep their operator ids."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from edgesdk.config import load_config
from edgesdk.fleet.portal.jobs.process import JobProcess

PROGRAM: Any = SimpleNamespace(name="motion", address="edgesdk.programs:motion", script=None)


@pytest.mark.parametrize("left", [None, "node.toml", "results.jsonl"])
def test_only_new_jobs_sample_keyframes_also_after_a_restart(
    tmp_path: Path, left: str | None
) -> None:
    if left:
        (tmp_path / left).touch()
    for _ in range(2):
        JobProcess(tmp_path).write(PROGRAM, 0.2, {1: "synthetic:"})
        assert load_config(tmp_path / "node.toml").apps["motion"].keyframes is (left is None)
