"""A node whose application reports its own events: totals, floods, isolation and recounts."""

import json
from contextlib import closing

import pytest

from edgesdk import start_node
from edgesdk.core.results import measurement_items
from edgesdk.graph.operators.reporting.event_count import MAX_PER_MINUTE
from tests.integrations.home_assistant.mock_camera import PORCH, MockCamera
from tests.node.shop import write_shop
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

APPLICATIONS = """
import edgesdk as edge

@edge.operator(version=1, state=set)
def arrivals(known: set, tracks: edge.Detections) -> list[edge.Event]:
    new = set(tracks.track_ids.tolist() if len(tracks) else ()) - known
    known |= new
    return [edge.Event("arrival", [track], {"door": "main"}) for track in new]

@edge.app
def app(camera, *, model: str):
    return {"visits": camera.sample(fps=5).detect(model).track().apply(arrivals)}

@edge.operator(version=1)
def noise(frame) -> list[edge.Event]:
    return [edge.Event("noise")] * 100

@edge.app(deadline="60s")
def flood(camera):
    return {"noise": camera.apply(noise)}
"""


@pytest.fixture
def camera():
    with closing(MockCamera()) as made:
        made.people = [PORCH]
        yield made


def write_node(folder, camera, tables=""):
    (folder / "apps.py").write_text(APPLICATIONS)
    file = write_shop(folder, camera, tables=tables)
    text = file.read_text().replace("edgesdk.programs:watch", "apps.py:app")
    file.write_text(text.replace("title =", 'keep = "1d"\ntitle ='))
    return file


def first_event(node):
    """Returns the output of the first result of the door that has an event."""
    outputs = (one["outputs"] for one in node.results() if one["app"] == "door" and one["outputs"])
    return next(one for one in outputs if one["visits"]["events"])


@pytest.mark.parametrize("setting", ["", 'isolation = "process"'])
def test_the_total_continues_after_a_restart(tmp_path, camera, setting):
    file = write_node(tmp_path, camera, setting)
    for total in 1, 2:
        with start_node(file) as node:
            outputs = first_event(node)
        assert outputs["visits"]["total"] == total

    firmware = {item["name"]: item for item in measurement_items(outputs)[1]}
    assert firmware[b"visits.total"]["integer"] == 2
    assert firmware[b"visits.events.0.label"]["text"] == b"arrival"
    assert firmware[b"visits.events.0.fields.door"]["text"] == b"main"


def test_a_flood_is_a_problem_and_harms_no_other_application(tmp_path, camera, caplog):
    file = write_node(tmp_path, camera, '[apps.loud]\napp = "apps.py:flood"')
    with start_node(file) as node:
        assert first_event(node)["visits"]["total"] == 1

        def floods():
            return [one for one in node.node.snapshot().problems() if one.kind == "event_flood"]

        (problem,) = wait_for(floods, "the problem")
    assert "application loud" in problem.text
    assert caplog.text.count(problem.text) == 1
    assert f"'noise' has over {MAX_PER_MINUTE} events per minute" in problem.text


def test_a_recount_shows_what_a_corrected_program_counts(tmp_path, camera, in_process):
    file = write_node(tmp_path, camera)
    with start_node(file) as node:
        first_event(node)
        later = (record for record in node.results() if record["outputs"])
        for _ in range(10):  # so that the video has the event's frame
            next(later)

    def counted(*options):
        code, output, errors = in_process("counts", "--config", str(file), "--json", *options)
        assert code == 0, errors
        (counter,) = json.loads(output)["counters"]
        return counter["total"]["classes"]

    period = "--from", "yesterday"
    assert counted(*period) == counted(*period, "--recompute") == {"arrival": [1, 0]}
    (tmp_path / "corrected.py").write_text(APPLICATIONS.replace('"arrival"', '"visit"'))
    file.write_text(file.read_text().replace("apps.py", "corrected.py"))
    assert counted(*period, "--recompute") == {"visit": [1, 0]}
    assert counted(*period) == {"arrival": [1, 0]}
