"""Every TOML block of the manual loads, as the kind of file that it shows."""

import re
import textwrap

import pytest

from edgesdk.config import load_config, parse_config
from edgesdk.fleet.profiling.profile import read_published
from edgesdk.models import load_card
from edgesdk.planner.plan_file import read_plan_input
from edgesdk.runtime.loader import load_entry
from edgesdk.support import toml
from tests.test_docs import PAGES, ROOT

BLOCK = re.compile(r"^( *)```toml\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
BLOCKS = [
    pytest.param(textwrap.dedent(text), id=f"{page.relative_to(ROOT)}-{number}")
    for page in PAGES
    if page.name != "model-cards.md"  # tests/models/test_docs.py loads its cards
    for number, (_, text) in enumerate(BLOCK.findall(page.read_text(encoding="utf-8")), 1)
]

# What the text around a part of a file tells its reader to have already.
CARD_HEAD = 'schema = 1\nname = "part"\ntask = "raw"\n'
CARD_INPUT = "[[inputs]]\nshape = [1, 300, 300, 3]\n"
STREAM = "schema = 1\n[streams.people]\ncount = 1\nneeds = { cpu = 1 }\n"
CLUSTER = '[cluster]\nbundle = "attic.bundle"\n'
SHOP = '[places.shop]\ndoors = [{ camera = "front", line = "entrance" }]\n'


def assert_applications_load(config):
    for name, entry in config.apps.items():
        if entry.app.startswith("edgesdk.programs:"):  # the reader writes the others
            assert load_entry(name, entry).build().outputs


@pytest.mark.parametrize("text", BLOCKS)
def test_a_toml_block_loads(text, tmp_path):
    document = toml.loads(text)
    if "variants" in document:
        (tmp_path / "card.toml").write_text(
            text if "task" in document else CARD_HEAD + text + CARD_INPUT
        )
        assert load_card(tmp_path / "card.toml").variants
    elif "machines" in document:
        text = text if "streams" in document else STREAM + text
        assert read_plan_input(text, file="fleet.toml", form="toml").machines
    elif "figures" in document:
        (tmp_path / "figures.toml").write_text(text)
        assert read_published(tmp_path / "figures.toml").evidence == "published"
    elif "project" in document:
        assert document["project"]["entry-points"]["edgesdk.backends"]
    else:
        if "uri" in document:
            text = f"[cameras.door]\n{text}"
        if "\nnodes = " in text and "cluster" not in document:
            text += CLUSTER
        if 'place = "shop"' in text and "places" not in document:
            text += SHOP
        assert_applications_load(parse_config(text))


@pytest.mark.parametrize(
    "file", sorted(ROOT.glob("examples/**/node.toml")), ids=lambda file: file.parent.name
)
def test_the_configuration_of_an_example_loads(file):
    assert load_config(file).cameras
