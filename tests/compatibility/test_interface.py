"""The interface of every release still holds: additions pass, removals and changes fail.

Never edit a file in ``interfaces/`` to make this pass. Keep the old name as a deprecated alias;
CONTRIBUTING.md says how.
"""

import json
from pathlib import Path

import pytest

from tests.compatibility.interface import _signature, breaks, describe

RELEASES = {
    file.stem: json.loads(file.read_text())
    for file in sorted(Path(__file__).with_name("interfaces").glob("*.json"))
}

# The two releases disagree on a default or on the name of a positional parameter here, and 9540f5f
# wins. test_deprecated.py makes the calls of 161d4af.
for name in (
    "edgesdk:Camera.gate",
    "edgesdk:Frames.gate",
    "edgesdk.inference:Caps",
    "edgesdk.inference:Quantisation",
    "edgesdk.models:ModelCard",
    "edgesdk.models:Variant",
    "edgesdk.sinks:Sink",
):
    RELEASES["161d4af"]["python"][name] = None
# The default policy is the same one, which 9540f5f reports as "balancer".
del RELEASES["161d4af"]["commands"]["edgesdk sim --policy default"]


@pytest.mark.parametrize(
    ("release", "part"), [(release, part) for release in RELEASES for part in RELEASES[release]]
)
def test_released_interface_holds(
    release: str, part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CACHE", "DATA", "CONFIG"):  # the developer's own models must not shadow any
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path))
    released = RELEASES[release][part]
    assert released
    assert breaks(released, describe(part, released)) == []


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
