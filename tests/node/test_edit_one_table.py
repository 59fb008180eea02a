"""An edit of one application parses only that table, and gives the same file."""

from functools import partial
from pathlib import Path

import pytest

from edgesdk.config.editing import edited_content
from edgesdk.config.watch_settings import write_params

APP = 'app = "edgesdk.programs:watch"'
OTHER = f"# before\n[apps.b]\n{APP}\n"
FILES = {
    "a header": f"[apps.a]\n{APP}\nparams.lines.x = [\n[0, 0],\n[1, 1]\n] # kept\n\n{OTHER}",
    "the last table": f"{OTHER}\n[apps.a]\n{APP}",
    "a divided table": f"[apps.a]\n{APP}\n{OTHER}[apps.a.params]\nfps = 3\n[web]",
    "dotted keys": f"[apps]\na.{APP}\nb.{APP}\n",
    "an inline table": f"apps.a = {{ {APP} }}\napps.b.{APP}\n",
}


@pytest.mark.parametrize("layout", FILES)
def test_the_file_is_the_same_as_after_parsing_all_of_it(layout):
    change = partial(
        write_params, app="a", params={"lines": {"x": [[0, 0], [1, 1]], "y": [[0, 1], [1, 0]]}}
    )
    edit = partial(edited_content, Path("node.toml"), FILES[layout].encode())
    assert edit(change, bool, ("apps", "a")) == edit(change, bool) != FILES[layout].encode()


def test_other_applications_are_not_parsed():
    documents = []
    edited_content(
        Path("node.toml"), FILES["a header"].encode(), documents.append, bool, ("apps", "a")
    )
    assert list(documents[0]["apps"]) == ["a"]
