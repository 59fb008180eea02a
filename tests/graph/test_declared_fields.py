"""The fields that an operator declares are those that it produces, and SQL can read them."""

import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.graph.operators import OPERATORS
from edgesdk.history.sql.query import ResultTables

ZONE = [(0, 0), (1, 0), (1, 1)]


@edge.operator(version=1)
def nobody(frame) -> edge.Detections:
    return edge.Detections.empty()


@edge.app(deadline="30s")
def measured(camera):
    tracks = camera.apply(nobody).track()
    return {
        "count": tracks.count(),
        "zone_count": tracks.zone_count(polygon=ZONE),
        "line_count": tracks.line_count(line=[(0, 0), (1, 1)]),
        "dwell": tracks.dwell(polygon=ZONE),
        "window": tracks.window(seconds=1),
    }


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
