"""A plugin that shortens the collection, which every worker repeats."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
from _pytest.assertion import rewrite

_ALL_SLOW = re.compile(r"^pytestmark = .*pytest\.mark\.slow", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Avoids importing a file none of whose tests would be selected."""
    if not collection_path.match("test_*.py"):
        return None

    source = collection_path.read_text("utf-8")
    if config.option.markexpr == "not slow" and _ALL_SLOW.search(source):
        return True
    if config.option.markexpr == "realtime" and "mark.realtime" not in source:
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Has each worker put its share of the test files into pytest's bytecode cache.

    In a new clone, each would otherwise rewrite the assertions of all files, for 20 s.
    """
    config = session.config
    if not hasattr(config, "workerinput") or config.args_source != config.ArgsSource.TESTPATHS:
        return

    number = int(config.workerinput["workerid"].removeprefix("gw"))
    files = sorted(Path(__file__).parent.rglob("test_*.py"))
    for file in files[number :: config.workerinput["workercount"]]:
        cached = rewrite.get_cache_dir(file) / (file.stem + rewrite.PYC_TAIL)
        is_current = cached.exists() and cached.stat().st_mtime > file.stat().st_mtime
        if is_current or pytest_ignore_collect(file, config):
            continue
        with suppress(SyntaxError, OSError):  # the collection reports it, or needs no cache
            fingerprint, code = rewrite._rewrite_test(file, config)
            cached.parent.mkdir(exist_ok=True)
            rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, fingerprint, cached)
