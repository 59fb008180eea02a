"""What the last release's manual documents still holds: additions pass, removals and changes fail.

Edit ``interface.json`` only for a break that has its upgrade step; CONTRIBUTING.md has the rules.
"""

import json
import sys
from pathlib import Path

import pytest

from tests.compatibility.interface import _signature, breaks, describe, documented_names

RELEASED = json.loads(Path(__file__).with_name("interface.json").read_text())


@pytest.mark.parametrize("part", RELEASED)
def test_released_interface_holds(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CACHE", "DATA", "CONFIG"):  # the developer's own models must not shadow any
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path))
    released = RELEASED[part]
    assert released
    assert breaks(released, describe(part, released)) == []


def test_only_the_names_on_a_page_are_documented() -> None:
    page = "`edgesdk.core.ring.RingWriter` takes no Sink\nfrom edgesdk import Camera"
    assert documented_names(page) == {"edgesdk.core.ring:RingWriter", "edgesdk:Camera"}


def test_a_lost_module_or_name_is_a_break() -> None:
    released = {"edgesdk.lost:Camera": None, "edgesdk:Lost": None, "edgesdk:Camera": None}
    problems = breaks(released, describe("python", released))
    assert problems == ["edgesdk.lost:Camera: removed", "edgesdk:Lost: removed"]


def test_a_missing_dependency_does_not_hide_a_module(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "edgesdk.testing.conformance", raising=False)
    monkeypatch.setitem(sys.modules, "pytest", None)
    with pytest.raises(ModuleNotFoundError, match="pytest"):
        documented_names("edgesdk.testing.conformance")


@pytest.mark.parametrize(
    ("changed", "problem"),
    [
        (lambda a, b=1, *, c="x": 0, None),
        (lambda a, b=1, d=2, *, e=3, c="x", **more: 0, None),
        (lambda a=0, b=1.0, c="x": 0, None),
        (lambda a, b=2, *, c="x": 0, "the default of b was 1, is 2"),
        (lambda a, b=1, *, c: 0, "the default of c was 'x', is removed"),
        (lambda a, *, b=1, c="x": 0, "parameter b is removed or moved"),
        (lambda a, d=0, b=1, *, c="x": 0, "parameter b is removed or moved"),
        (lambda a, b=1: 0, "parameter c is removed or moved"),
        (lambda a, b=1, *, c="x", d: 0, "new parameter d is required"),
    ],
)
def test_only_compatible_signatures_pass(changed: object, problem: str | None) -> None:
    released = {"f": _signature(lambda a, b=1, *, c="x": 0)}
    assert breaks(released, {"f": _signature(changed)}) == ([f"f: {problem}"] if problem else [])


def test_additions_pass_and_removals_and_changes_fail() -> None:
    released = {"kept": None, "gone": None, "code": 2, "run": {"parameters": [], "required": []}}
    now = {"kept": None, "new": 1, "code": 3, "run": {"parameters": [], "required": ["--to"]}}
    assert breaks(released, now) == ["gone: removed", "code: was 2, is 3", "run: --to is required"]
