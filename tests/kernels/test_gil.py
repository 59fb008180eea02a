"""Short C calls keep the GIL; those that wait or take long release it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from edgesdk.core import generate
from edgesdk.core._native import lib

NATIVE = Path(__file__).parents[2] / "native"


@pytest.mark.filterwarnings("error::UserWarning")
def test_exactly_the_listed_wrappers_are_rewritten(tmp_path: Path) -> None:
    headers = [*NATIVE.glob("include/edgesdk/*.h"), *NATIVE.glob("kernels/include/edgesdk/*.h")]
    generate.main(str(tmp_path / "native.c"), *map(str, headers))
    source = (tmp_path / "native.c").read_text()
    wrappers = dict(re.findall(r"^_cffi_f_(\w+)\((.*?)^}", source, re.MULTILINE | re.DOTALL))
    assert wrappers.keys() == {name for name in dir(lib) if name.startswith("edge_")}
    rewritten = {name for name, body in wrappers.items() if "ALLOW_THREADS" not in body}
    listed = "|".join(generate.RELEASES_GIL_IF)
    assert rewritten == {name for name in wrappers if re.fullmatch(listed, name)}
    assert {"edge_sched_submit", "edge_ring_take", "edge_tracker_step"} <= rewritten
    assert not [name for name in rewritten if re.search("wait|open|image", name)]
