"""The fields that an operator declares are those that it produces, and SQL can read them."""

import re
from pathlib import Path

import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.graph.operators import OPERATORS
from edgesdk.history.sql.query import ResultTables

ZONE = [(0, 0), (1, 0), (1, 1)]


@edge.operator(version=1)
def nobody(frame) -> edge.Detections:
    return edge.Detections.empty()


@edge.operator(version=1)
def nothing(tracks) -> list[edge.Event]:
    return []


@edge.app(deadline="30s")
def measured(camera):
    tracks = camera.apply(nobody).track()
    return {
        "count": tracks.count(),
        "zone_count": tracks.zone_count(polygon=ZONE),
        "line_count": tracks.line_count(line=[(0, 0), (1, 1)]),
        "dwell": tracks.dwell(polygon=ZONE),
        "reported_events": tracks.apply(nothing),
        "window": tracks.window(seconds=1),
    }


COUNTER_FIELDS = {
    "tracks": [{"total", "new"}],
    "zone": [{"now", "inside"}, {"now", "tracks"}],
    "line": [{"in", "out", "crossed"}],
    "events": [{"total", "events"}],
}


@pytest.mark.parametrize("kind", [kind for kind, spec in OPERATORS.items() if spec.counts])
def test_a_counter_has_the_fields_that_events_are_made_from(kind):
    spec = OPERATORS[kind]
    assert any(fields <= spec.fields.keys() for fields in COUNTER_FIELDS[spec.counts])


def test_no_module_outside_the_graph_lists_counters_by_name():
    package = Path(edge.__file__).parent
    names = "|".join(kind for kind, spec in OPERATORS.items() if spec.counts and kind != "count")
    naming = [
        str(file.relative_to(package))
        for file in sorted(package.rglob("*.py"))
        if "graph" not in file.relative_to(package).parts
        and re.search(f'"({names})"', file.read_text())
    ]
    # The core lies below the graph. The others read stored results, also those of release 0.3.
    assert naming == [
        "core/results.py",
        "history/events/packed_results.py",
        "history/events/result_columns.py",
    ]


@pytest.mark.slow
def test_declared_fields_are_produced_and_queried(tmp_path):
    pytest.importorskip("duckdb")
    config, out = Config(node=NodeConfig(state=str(tmp_path))), tmp_path / "out.jsonl"
    with edge.start_node(config, [measured], {"c": "synthetic:"}, frames=1, out=out) as node:
        (record,) = node.results()
    declared = {kind: set(spec.fields) for kind, spec in OPERATORS.items() if spec.fields}
    assert {kind: set(one) - {"type"} for kind, one in record["outputs"].items()} == declared
    sql = 'SELECT "window".aggregate, "window".seconds, line_count."in" FROM measured'
    assert list(map(tuple, ResultTables([out]).query(sql).rows)) == [("mean", 1.0, 0)]
