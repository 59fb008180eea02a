"""A query reads only the hours that it needs, and one damaged file does not fail it."""

import os
import shutil
from datetime import datetime, timezone

import duckdb
import msgspec
import pytest

from edgesdk.errors import UsageError
from edgesdk.history.questions import answer_query
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.sql.query import QueryResult, ResultTables, ask, combined, lacks_results
from edgesdk.history.sql.result_sql import connect
from edgesdk.history.sql.scope import query_scope
from edgesdk.history.store.archive import Archive
from tests.history.sql.test_packing import START, detections, rows, store
from tests.history.stored import DAY, HOUR

HOURS = (0, 1, 2, 30)


def moment(hours):
    return f"TIMESTAMPTZ '{datetime.fromtimestamp(START / 1e9 + hours * 3600, timezone.utc)}'"


T1, T2 = moment(1), moment(2)
ALL = None
# The hours of `gate` that each query may read.
QUERIES = {
    f"FROM gate WHERE time >= {T2}": {2, 30},
    f"FROM gate WHERE {T1} > time AND n > 0": {0},
    f"FROM GATE g WHERE g.time BETWEEN {T1} AND {T1} + INTERVAL 5 MINUTE": {1},
    f"FROM gate WHERE time < {T1} OR time >= {moment(30)}": {0, 30},
    f"FROM gate WHERE date_trunc('day', time) = date_trunc('day', {moment(30)})": {30},
    f"FROM gate WHERE time::DATE = {moment(30)}::DATE": {30},
    f"FROM gate WHERE {moment(30)} - time < INTERVAL 1 HOUR": {30},
    f"FROM gate WHERE epoch(time) >= epoch({T2})": {2, 30},
    "FROM gate WHERE time > now() + INTERVAL 100 YEAR": set(),
    "FROM gate WHERE time > current_date + INTERVAL 100 YEAR": set(),
    f"FROM (SELECT time, unnest(cars.items) FROM gate) WHERE time >= {T2}": {2, 30},
    f"WITH t AS (SELECT * FROM gate) FROM t WHERE time >= {T2}": {2, 30},
    f"FROM gate, unnest(cars.items) WHERE time >= {T2}": {2, 30},
    f"FROM other o LEFT JOIN gate g USING (sequence) WHERE g.time >= {T2}": {2, 30},
    f"FROM gate WHERE time >= {T2} OR n = 0": ALL,
    f"FROM gate WHERE time >= {T2} + to_seconds(0 * len(json_serialize_plan('FROM x')))": ALL,
    f"FROM gate WHERE NOT time < {T2} OR minute(time) = 0": ALL,
    "FROM gate WHERE time >= (SELECT max(time) FROM other)": ALL,
    f"FROM gate a, gate b WHERE a.time >= {T2}": ALL,
    f"FROM other o ASOF JOIN gate g ON o.time > g.time WHERE g.time >= {T2}": ALL,
    f"FROM other o JOIN gate g USING (camera) WHERE o.time >= {T2}": ALL,
    f"FROM (SELECT * FROM gate ORDER BY time LIMIT 3) WHERE time >= {T1}": ALL,
    f"FROM (SELECT time, lag(n) OVER (ORDER BY time) FROM gate) WHERE time >= {T2}": ALL,
    f"FROM (SELECT min(time) AS time FROM gate) WHERE time >= {T2}": ALL,
    f"FROM (SELECT * REPLACE (time + INTERVAL 2 DAY AS time) FROM gate) WHERE time >= {T2}": ALL,
    f"FROM (SELECT * FROM other JOIN gate USING (camera)) WHERE time >= {T2}": ALL,
    f"FROM gate WHERE time >= {T2} AND n > (SELECT min(n) FROM gate)": ALL,
    f"FROM other WHERE EXISTS (FROM (SELECT n FROM gate) WHERE time >= {T2} AND n = 0)": ALL,
}


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    root = tmp_path_factory.mktemp("history")
    for hour in HOURS:
        store(root, [{"n": hour, "cars": detections()}] * 2, hour)
        folder = store(root, [{"m": hour}], hour, "other")
        if hour != 2:
            pack_hour(folder)
    return root


@pytest.fixture(scope="module")
def parser():
    with connect() as database:
        yield database


@pytest.fixture(scope="module")
def unpruned_tables(history):
    return ResultTables(Archive(history).results())


@pytest.mark.slow
@pytest.mark.parametrize("sql", QUERIES)
def test_a_query_reads_the_hours_that_can_affect_it(history, parser, unpruned_tables, sql):
    days = {(START + hour * HOUR) // DAY * DAY for hour in HOURS}
    scope = {name.lower(): hours for name, hours in query_scope(parser, sql, days).items()}
    needed = scope["gate"]
    if needed is not None:
        needed = {hour for hour in HOURS if START + hour * HOUR in needed}
    assert needed == QUERIES[sql]
    unpruned = unpruned_tables.query(sql).rows
    assert sorted(rows(history, sql), key=repr) == sorted(unpruned, key=repr)


@pytest.mark.slow
def test_a_list_of_files_is_read_whole(history):
    sql = f"SELECT count(*) FROM gate WHERE time >= {T2}"
    assert ResultTables(Archive(history).results()).query(sql).rows == [(4,)]


def test_other_days_and_tables_are_not_listed_or_opened(history, monkeypatch):
    listed = []
    listdir = os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listed.append(str(path)) or listdir(path))
    assert (
        rows(history, f"SELECT label FROM detections WHERE time >= {moment(30)}") == [("car",)] * 2
    )
    hours = [path for path in listed if len(os.path.relpath(path, history).split("/")) == 3]
    assert len(hours) == 2  # and one that shows that anything is stored


@pytest.mark.slow
def test_an_error_lists_tables_as_a_query_must_name_them(tmp_path):
    store(tmp_path, [{"n": 1}], app="front-door")
    with pytest.raises(UsageError, match='available tables: "front-door"'):
        rows(tmp_path, "FROM people")


def test_a_column_or_table_that_the_span_lacks_is_null_or_empty(tmp_path):
    pack_hour(store(tmp_path, [{"alarm": "on", "cars": detections(plate="X"), "n": "text"}]))
    store(tmp_path, [{"n": 1}], app="retired")
    for day in range(1, 5):
        store(tmp_path, [{"cars": detections(), "n": 2}], 24 * day)
    recent = f"WHERE time >= {moment(96)}"
    sql = f"SELECT alarm, cars.items[1].plate, n + 1 FROM gate {recent}"
    assert rows(tmp_path, sql) == [(None, None, 3)]
    assert rows(tmp_path, f"SELECT sum(n) FROM retired {recent}") == [(None,)]
    with pytest.raises(UsageError, match="available tables: gate, retired") as raised:
        rows(tmp_path, f"FROM gat {recent}")
    assert lacks_results(str(raised.value))
    assert rows(tmp_path, "SHOW TABLES") == [("gate",), ("retired",)]


@pytest.fixture(scope="module")
def packed_hours(tmp_path_factory):
    root = tmp_path_factory.mktemp("packed")
    folders = [store(root, [{"n": n} for n in range(50)], hour) for hour in range(3)]
    store(root, [{"m": 1}], app="other")
    for folder in folders:
        pack_hour(folder)
    return root


@pytest.mark.slow
@pytest.mark.parametrize("damaged_hour", [0, 1])
@pytest.mark.parametrize("damage", ["empty", "truncated", "overwritten", "other columns"])
def test_a_damaged_hour_is_skipped_with_a_warning(packed_hours, tmp_path, damage, damaged_hour):
    shutil.copytree(packed_hours, tmp_path, dirs_exist_ok=True)
    file = sorted(tmp_path.rglob("gate.*"))[damaged_hour]
    data = file.read_bytes()
    footer = int.from_bytes(data[-8:-4], "little") + 8
    overwritten = data[:4] + b"\xff" * (len(data) - 4 - footer) + data[-footer:]
    file.write_bytes({"truncated": data[:-9], "overwritten": overwritten}.get(damage, b""))
    if damage == "other columns":
        duckdb.connect().execute(f"COPY (SELECT 1 AS x) TO '{file}'")
    result = ResultTables(tmp_path).query("SELECT count(*), sum(n) FROM gate")
    assert result.rows == [(100, 2450)]
    assert [warning.partition(" was skipped")[0] for warning in result.warnings] == [str(file)]
    assert rows(tmp_path, "SELECT m FROM other") == [(1,)]


@pytest.mark.slow
def test_applications_whose_names_differ_in_case_are_separate_tables(tmp_path):
    store(tmp_path, [{"n": 1}], app="Gate")
    store(tmp_path, [{"n": 2}], app="gate")
    assert rows(tmp_path, 'SELECT n FROM "Gate"') == [(1,)]
    assert rows(tmp_path, "SELECT n FROM gate") == [(2,)]


@pytest.mark.cold_start
def test_a_history_whose_path_has_special_characters(tmp_path):
    root = tmp_path / "it's [a] site=1"
    pack_hour(store(root, [{"n": 1}]))
    store(root, [{"n": 2}], 1)
    assert rows(root, "SELECT sum(n) FROM gate") == [(3,)]


@pytest.mark.slow
def test_output_of_the_query_process_is_not_taken_for_its_reply(history, tmp_path, monkeypatch):
    noise = "import atexit, os\nos.write(1, b'starting')\natexit.register(os.write, 1, b'100%')\n"
    (tmp_path / "sitecustomize.py").write_text(noise)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert ask(history, "SELECT count(*) FROM gate").rows == [(8,)]


@pytest.mark.slow
def test_large_integers_and_rare_fields_cross_the_cluster(tmp_path):
    store(tmp_path, [{"n": 2**64 - 1, "m": 2**70}])
    answer = answer_query(str(tmp_path), {"sql": "SELECT n, m FROM gate"})
    answer = msgspec.msgpack.decode(answer)
    assert answer == {"columns": ["n", "m"], "rows": [[2**64 - 1, str(2**70)]], "warnings": []}
    many = QueryResult(["v"], [({"a": 1},)] * 30_000 + [({"a": 1, "plate": "X"},)])
    assert combined({"node": many}, "SELECT max(v.plate) FROM rows").rows == [("X",)]


def test_all_lines_share_one_scan_and_a_named_line_has_its_own(tmp_path):
    def line(*ids):
        crossings = [{"track_id": track, "label": "car", "direction": "in"} for track in ids]
        return {"type": "line_count", "in": 0, "out": 0, "crossed": ids, "crossings": crossings}

    outputs = [{f"it's {n}": line(*range(1, n % 3 + step)) for n in range(12)} for step in (0, 1)]
    pack_hour(store(tmp_path, outputs))
    tables = ResultTables(tmp_path)
    expected = [(name, t) for one in outputs for name in one for t in one[name]["crossed"]]
    assert sorted(tables.query("SELECT line, track_id FROM crossings").rows) == sorted(expected)
    sql = "SELECT count(*) FILTER (line = 'it''s 2'), count(*) FROM crossings"
    assert tables.query(sql).rows == [(3, len(expected))]
    ((view,),) = tables.query("SELECT sql FROM duckdb_views() WHERE view_name = 'crossings'").rows
    assert view.count("read_parquet") == 1


@pytest.mark.slow
def test_an_answer_is_cut_at_its_limit_of_bytes(history):
    result = ask(history, "SELECT repeat('x', 1000000) FROM range(100)")
    assert len(result.rows) == 31
    assert "ends after 31 rows" in result.warnings[0]
