"""Writes the C source of the cffi module from the public headers.

Run by CMake as ``generate.py OUTPUT HEADER...``. The cffi declarations are extracted from each
header between ``/* cffi: begin */`` and ``/* cffi: end */``, so the interface is defined only once.
Between these markers a header may use only syntax that cffi can parse: no attributes, and no
preprocessor directives except ``#define NAME <integer>``. ``EDGE_API`` is removed. cffi cannot
expand the ``EDGE_ERRORS`` X-macro, so its error numbers are declared individually.

cffi releases the GIL around every call. For a call of microseconds, the thread switch that follows
costs more than the call, so the wrappers of those in :data:`RELEASES_GIL_IF` are rewritten.
"""

import re
import sys
import warnings
from pathlib import Path

BEGIN = "/* cffi: begin */"
END = "/* cffi: end */"

RELEASES_GIL_IF = {
    r"edge_sched_\w+": "0",
    r"edge_(version|strerror|bell_ring|results_lost)": "0",
    r"edge_(results|measurements)_publish": "0",
    r"edge_grey_shrink": "(double)x1.width * x1.height * x2 * x2 > 100000",
    r"edge_ring_(commit|abort|epoch|take|skip|retain|release|get_info)": "0",
    r"edge_ring_(wanted|pause|skip_paused|set_chroma_offset|chroma_offset)": "0",
    r"edge_ring_(set_detections|detections)": "0",
    r"edge_packets_(take|keyframe_wanted)": "0",
    r"edge_boxes_select": "x0->count > 200",
    r"edge_yolo_detect": "(double)x0->rows * x0->columns * x3 > 400000",
    r"edge_boxes_(overlap|measure)": "x1 > 200",
    r"edge_(mosaic_unpack|regions_show)": "x4 > 1000",
    r"edge_regions_merge": "x1->count > 200",
    r"edge_grey_(measure|normalise|compare)": "(double)x0.width * x0.height > 40000",
    r"edge_motion_(changes|blobs|objects)": "(double)x0.width * x0.height > 40000",
    r"edge_motion_affects": "(double)x0.width * x0.height * x4 > 2000000",
    r"edge_tracker_step": "x0->count + x1->count > 100",
}
"""Functions that never block, by a pattern of their names. Each has the C condition, over its
arguments x0, x1..., under which it is slow enough to release the GIL. Other functions always do."""

# Matches how cffi releases the GIL around a call to one of {names}. Group 1 is the code in between.
_WRAPPER = (
    r"Py_BEGIN_ALLOW_THREADS(\s+_cffi_restore_errno\(\);\s+\{{ (?:result = )?(?:{names})\(.*"
    r"\s+_cffi_save_errno\(\);\s+)Py_END_ALLOW_THREADS"
)


def keep_gil(source: str) -> str:
    """Applies :data:`RELEASES_GIL_IF` to cffi's C *source*. An entry that matches no wrapper only
    causes a warning, because the module still works if another cffi writes them differently.
    """
    for names, condition in RELEASES_GIL_IF.items():
        source, count = re.subn(
            _WRAPPER.format(names=names),
            rf"{{ PyThreadState *saved = ({condition}) ? PyEval_SaveThread() : NULL;\g<1>"
            r"if (saved != NULL) PyEval_RestoreThread(saved); }",
            source,
        )
        if count == 0:
            warnings.warn(f"no cffi wrapper matches {names}; it releases the GIL", stacklevel=1)
    return source


def declarations(header: Path) -> str:
    """Returns the text of *header* between its cffi markers; several pairs are joined."""
    text = header.read_text(encoding="utf-8")
    _, *sections = text.split(BEGIN)
    parts = [section.partition(END)[0] for section in sections]

    errors = re.findall(r"X\((EDGE_E_\w+), (\d+),", text)
    parts += [f"#define {name} {number}" for name, number in errors]
    return re.sub(r"\bEDGE_API\b", "", "\n".join(parts))


def main(output: str, *headers: str) -> None:
    import cffi

    header_paths = sorted(map(Path, headers), key=_include_order)
    builder = cffi.FFI()
    for header in header_paths:
        builder.cdef(declarations(header))

    includes = "\n".join(f"#include <edgesdk/{header.name}>" for header in header_paths)
    builder.set_source("edgesdk.core._native", includes)
    builder.emit_c_code(output)

    file = Path(output)
    file.write_text(keep_gil(file.read_text(encoding="utf-8")), encoding="utf-8")


def _include_order(header: Path) -> tuple[int, str]:
    # Types that the other headers use come first.
    return (0 if header.name == "edgesdk.h" else 1, header.name)


if __name__ == "__main__":
    main(*sys.argv[1:])
