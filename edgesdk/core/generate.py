"""Writes the C source of the cffi module from the public headers.

Run by CMake as ``generate.py OUTPUT HEADER...``. The cffi declarations are extracted from each
header between ``/* cffi: begin */`` and ``/* cffi: end */``, so the interface is defined only once.
Between these markers a header may use only syntax that cffi can parse: no attributes, and no
preprocessor directives except ``#define NAME <integer>``. ``EDGE_API`` is removed. cffi cannot
expand the ``EDGE_ERRORS`` X-macro, so its error numbers are declared individually.
"""

import re
import sys
from pathlib import Path

BEGIN, END = "/* cffi: begin */", "/* cffi: end */"


def declarations(header: Path) -> str:
    """Returns the text of *header* between its cffi markers; several pairs are joined."""
    text = header.read_text(encoding="utf-8")
    parts = [rest.split(END, 1)[0] for rest in text.split(BEGIN)[1:]]
    errors = re.findall(r"X\((EDGE_E_\w+), (\d+),", text)
    parts += [f"#define {name} {number}" for name, number in errors]
    return re.sub(r"\bEDGE_API\b", "", "\n".join(parts))


def main(output: str, *headers: str) -> None:
    import cffi

    ordered = sorted((Path(h) for h in headers), key=_include_order)
    builder = cffi.FFI()
    for header in ordered:
        builder.cdef(declarations(header))
    includes = "\n".join(f"#include <edgesdk/{header.name}>" for header in ordered)
    builder.set_source("edgesdk.core._native", includes)
    builder.emit_c_code(output)


def _include_order(header: Path) -> tuple[int, str]:
    # Types that the other headers use come first.
    return (0 if header.name == "edgesdk.h" else 1, header.name)


if __name__ == "__main__":
    main(*sys.argv[1:])
