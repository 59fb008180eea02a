"""MkDocs hook: publishes the files outside docs/ that pages link to, under ``repository/``.

Pages link to examples and top-level files by their paths in the repository, so that they can be
read there as plain Markdown. MkDocs cannot follow such a link by itself.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
_LINK = re.compile(r"(?<=\]\()(?![a-z]+:)([^)#\s]+)")
_LANGUAGES = {".py": "python", ".h": "c", ".service": "ini"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds a page for each file or folder that is linked to, and points the links at it."""
    waiting = [ROOT / name for name in ("SECURITY.md", "CONTRIBUTING.md", "CHANGELOG.md")]
    top_level, seen = set(waiting), set(waiting)

    def relinked(text: str, folder: Path, uri: str) -> str:
        def target(link: re.Match[str]) -> str:
            path = (folder / link[0]).resolve()
            if not path.exists():
                return link[0]  # the strict build reports it
            if DOCS not in path.parents and path not in seen:
                seen.add(path)
                waiting.append(path)
            return os.path.relpath(_uri(path), Path(uri).parent)

        return _LINK.sub(target, text)

    for page in files.documentation_pages():
        folder = (DOCS / page.src_uri).parent
        page.content_string = relinked(page.content_string, folder, page.src_uri)
    while waiting:
        path = waiting.pop()
        text = relinked(_markdown(path), path if path.is_dir() else path.parent, _uri(path))
        level = InclusionLevel.INCLUDED if path in top_level else InclusionLevel.NOT_IN_NAV
        files.append(File.generated(config, _uri(path), content=text, inclusion=level))
    return files


def _uri(path: Path) -> str:
    if DOCS in path.parents:
        return str(path.relative_to(DOCS))
    name = str(path.relative_to(ROOT)).removesuffix(".md").replace("README", "readme-file")
    return f"repository/{name.removeprefix('.')}.md"


def _markdown(path: Path) -> str:
    title = f"# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        names = sorted(p.name for p in path.iterdir() if p.name != "__pycache__")
        return title + "".join(f"- [{name}]({name})\n" for name in names)
    try:
        text = path.read_text(encoding="utf-8")
    except UnicodeDecodeError:
        return f"{title}This is a binary file.\n"
    if path.suffix == ".md":
        return text
    return f"{title}````{_LANGUAGES.get(path.suffix, path.suffix[1:])}\n{text}\n````\n"
