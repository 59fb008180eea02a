"""A yard that was recorded and analysed yesterday, with a line at 70 % of its width.

In the first minute a person crosses it at 3.2 s. In the second, one vanishes just before it. The
third is not recorded.
"""

from contextlib import closing, contextmanager

from edgesdk import start_node
from edgesdk.cli.replay import Span, run_over
from edgesdk.config import load_config
from edgesdk.history.replay.configured import configured_applications
from edgesdk.history.store.archive import Archive
from tests.history.corrections.yard import PERSON, Yard, image_of
from tests.history.scenes import record
from tests.history.stored import SECOND
from tests.history.web_nodes import START
from tests.integrations.home_assistant.mock_camera import MockCamera

START_MS = START // 10**6
GATE_TALLY = {
    "camera": "yard",
    "lines": ["gate"],
    "watched": [[START_MS, START_MS + 130_000]],
    "crossings": [[START_MS + at_ms, "gate", "out", "person"] for at_ms in (3200, 63_200, 123_200)],
}


def write_gate(folder):
    """Returns the node's file."""
    folder.mkdir(exist_ok=True)
    Yard(folder)
    for start_s, last in ((0, 40), (60, 26)):

        def draw(number, last=last):
            return image_of([PERSON] if number <= last else [], number)

        at_ns = START + start_s * SECOND
        hour = record(folder / "history/yard", at_ns, 8, draw=draw, incarnation=1 + start_s).parent

    file = folder / "node.toml"
    text = file.read_text().replace('path = "history"', 'path = "history"\nfree = "0%"')
    file.write_text(f'web.listen = "127.0.0.1:0"\n{text}')
    config = load_config(file)
    span = Span(Archive(folder / "history"), START, START + 100 * SECOND)
    run_over(
        span, configured_applications(config, span, []), [], out=hour / "yard.jsonl", config=config
    )
    return file


@contextmanager
def recorded_gate(folder):
    """Yields the address of a node with that history. Its live camera shows no object."""
    file = write_gate(folder)
    with closing(MockCamera()) as camera:
        file.write_text(file.read_text().replace('"synthetic:"', f'"{camera.url}"\nkeep = "7d"'))
        with start_node(file) as node:
            yield node.url
