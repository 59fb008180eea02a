"""Packing keeps every value, and SQL finds it before and after."""

import json
import math
import random
import time

import pytest

from edgesdk.capture.recording.files import hour_folder
from edgesdk.graph.operators import OPERATORS
from edgesdk.history.events.packed_results import PackedResults
from edgesdk.history.packer import BackgroundPacker
from edgesdk.history.sql import packing
from edgesdk.history.sql.catalog import ResultCatalog, common_outputs
from edgesdk.history.sql.packing import forget_packed, pack_hour
from edgesdk.history.sql.query import ResultTables
from edgesdk.history.sql.result_sql import column_names, connect
from edgesdk.history.store.column_types import BUILT_IN, JSON, ListType, StructType
from edgesdk.history.store.line_types import line_types
from tests.history.stored import HOUR, NOW, SECOND
from tests.waiting import wait_for

START = NOW // HOUR * HOUR
NAMES = ["a", "A", "b", "type", "items", "time", "State", "it's", 'q"', "", "é", "x.y", "\0", "now"]
SCALARS = [
    *(None, True, False, 0, -7, 2**53 + 1, -(2**63), 2**64 - 1, 10**37, 10**50),
    *(0.1, -0.0, 1e300, 5e-324, math.nan, math.inf, "", "7", "null", "a\0b", "\U0001f697\n'\""),
]


def store(root, outputs, hour=0, app="gate", first=0):
    """Appends one record for each of *outputs*, and returns the hour's folder."""
    folder = hour_folder(root / "door", START + hour * HOUR)
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / f"{app}.jsonl").open("a") as file:
        for number, one in enumerate(outputs, first):
            utc_ns = START + hour * HOUR + number * SECOND + 123
            record = {"schema": 1, "app": app, "camera": "door", "incarnation": 1, "state": "ok"}
            record |= {"sequence": hour * 10_000 + number, "rung": 0, "outputs": one}
            record |= {"captured": {"utc_ns": utc_ns, "mono_ns": 5}, "timings_ns": {"total": 1}}
            print(json.dumps(record, separators=(",", ":")), file=file)
    return folder


def rows(root, sql):
    result = ResultTables(root).query(sql)
    assert not result.warnings
    return result.rows


def detections(**attributes):
    item = {"box": [1.0, 2.0, 3.0, 4.0], "score": 0.9, "label_id": 2, "label": "car", "track_id": 7}
    return {"type": "detections", "items": [item | attributes]}


def random_value(rng, depth=0):
    choice = rng.random()
    if choice < 0.6 or depth > 3:
        return rng.choice(SCALARS)
    if choice < 0.75:
        return [random_value(rng, depth + 1) for _ in range(rng.randrange(3))]
    return {name: random_value(rng, depth + 1) for name in rng.sample(NAMES, rng.randrange(3))}


def random_output(rng):
    """Returns a function that makes the values of one output: mostly of one shape."""
    fields = {name: rng.sample(SCALARS, 2) for name in rng.sample(NAMES, 3)}
    constant = rng.choice(SCALARS)

    def some_fields():
        return {name: rng.choice(values) for name, values in fields.items() if rng.random() < 0.7}

    shapes = [
        lambda: constant,
        lambda: random_value(rng),
        some_fields,
        dict,
        lambda: detections(**some_fields()),
        lambda: detections(**{rng.choice(["box", "label_id", "Score"]): random_value(rng)}),
        lambda: {**some_fields(), "type": rng.choice(list(BUILT_IN))},
        lambda: {"type": "count", "now": 1, "total": rng.choice([2, 2**60]), "new": []},
        lambda: {"type": "embedding", "vector": [0.123456, -1.0]},
    ]
    usual, rare = rng.choices(shapes, k=2)
    return lambda: rare() if rng.random() < 0.05 else usual()


def restored(value, column):
    """Returns what a value that SQL returned for *column* stands for."""
    if value is None:
        return None
    if isinstance(column, ListType):
        return [restored(one, column.item) for one in value]
    if isinstance(column, StructType) and column.fields:
        fields = {name: restored(value[name], one) for name, one in column.fields.items()}
        return fields | ({"type": column.kind} if column.kind else {})
    return json.loads(value) if column == JSON or isinstance(column, StructType) else value


def comparable(value):
    """An absent field equals null, and NaN equals itself. A boolean is not a number."""
    if isinstance(value, dict):
        return {name: comparable(one) for name, one in value.items() if one is not None}
    if isinstance(value, list):
        return list(map(comparable, value))
    return (repr(value),) if isinstance(value, bool) or value != value else value


def read_outputs(root):
    groups = ResultCatalog(root, connect()).groups("gate", None)
    types = common_outputs(group.outputs for group in groups)
    result = ResultTables(root).query("SELECT * FROM gate ORDER BY sequence")
    columns = [name.replace('"', "") for name in column_names(types).values()]
    assert result.columns[9:-2] == columns
    return [
        {name: restored(one, types[name]) for name, one in zip(types, row[9:-2], strict=True)}
        for row in result.rows
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(10), 97, 139])
def test_random_records_are_equal_after_packing(tmp_path, seed):
    rng = random.Random(seed)
    makers = {name: random_output(rng) for name in rng.sample(NAMES, 4)}
    written, folders = [], []
    for hour in range(3):
        outputs = [
            {name: make() for name, make in makers.items() if rng.random() < 0.9}
            for _ in range(rng.choice([1, 4, 30]))
        ]
        written += outputs
        folders.append(store(tmp_path, outputs, hour))
    assert comparable(read_outputs(tmp_path)) == comparable(written)
    for folder in folders:
        assert pack_hour(folder) == 1
        assert comparable(read_outputs(tmp_path)) == comparable(written)
    assert not list(tmp_path.rglob("*.jsonl"))
    for file in tmp_path.rglob("*.parquet"):
        PackedResults(file).columns()
    assert rows(tmp_path, "SELECT count(*) >= 0 FROM detections") == [(True,)]


@pytest.mark.slow
@pytest.mark.parametrize("packed", [False, True])
def test_values_of_a_single_frame_can_be_queried(tmp_path, packed):
    quiet = {"cars": {"type": "detections", "items": []}, "alarm": None, "counts": {}}
    heads = {"colour": [{"label_id": 1, "label": "red", "score": 0.5}]}
    rare = {
        "cars": detections(plate="XY123ZZ", kmh=41.5),
        "alarm": "gate-blocked",
        "counts": {"car": 1, "stamp": 2**63 + 1},
        "kind": {"type": "classification", "items": [], "heads": heads},
    }
    folders = [store(tmp_path, [quiet] * 700 + [rare] + [quiet] * 700), store(tmp_path, [quiet], 1)]
    if packed:
        assert sum(map(pack_hour, folders)) == 2
    assert rows(
        tmp_path,
        "SELECT cars.items[1].plate->>'$', cars.items[1].kmh::DOUBLE, counts.stamp, "
        "kind.heads->>'$.colour[0].label' FROM gate WHERE alarm = 'gate-blocked'",
    ) == [("XY123ZZ", 41.5, 2**63 + 1, "red")]
    assert rows(tmp_path, "SELECT sum(counts.car), count(*) FROM gate") == [(1, 1402)]


def test_built_in_types_have_the_fields_that_their_operators_declare():
    for kind, spec in OPERATORS.items():
        if spec.fields:
            assert list(BUILT_IN[kind].fields) == list(spec.fields)


def test_lines_stay_if_the_packed_file_differs(tmp_path, monkeypatch, caplog):
    folder = store(tmp_path, [{"n": 1}, {"n": 2.5}])
    store(tmp_path, [{"n": 1}], app="other")
    before = (folder / "gate.jsonl").read_bytes()

    def first_line_only(file):
        types = line_types(file)
        types.apps["gate"] = {"n": "BIGINT"}
        return types

    monkeypatch.setattr(packing, "line_types", first_line_only)
    assert pack_hour(folder) == 1
    assert "record 2 differs" in caplog.text
    assert (folder / "gate.jsonl").read_bytes() == before
    assert [file.name[:5] for file in sorted(folder.iterdir())] == ["gate.", "other"]


@pytest.mark.slow
def test_late_results_and_a_kill_before_the_deletion_leave_each_record_once(tmp_path):
    folder = store(tmp_path, [{"n": 1}, {"n": 2}])
    lines = (folder / "gate.jsonl").read_bytes()
    pack_hour(folder)
    (folder / "gate.jsonl").write_bytes(lines)
    store(tmp_path, [{"n": 3}], first=2)
    pack_hour(folder)
    store(tmp_path, [{"n": 4, "late": "yes"}], first=3)
    pack_hour(folder)
    expected = [(1, None), (2, None), (3, None), (4, "yes")]
    assert rows(tmp_path, "SELECT n, late FROM gate ORDER BY n") == expected


@pytest.mark.slow
def test_a_torn_line_is_kept_until_a_span_is_forgotten(tmp_path):
    folder = store(tmp_path, [{"n": {}}])
    with (folder / "gate.jsonl").open("ab") as file:
        file.write(b'{"app":"gate","outp\0\0\xff\n')
    store(tmp_path, [{"n": {}}], first=1)
    assert pack_hour(folder) == 1
    (file,) = folder.iterdir()
    assert packing.read_metadata(connect(), str(file)).damaged.endswith(b"\xff\n")
    assert forget_packed(file, START, START + SECOND) == 1
    assert not packing.read_metadata(connect(), str(file)).damaged
    assert rows(tmp_path, "SELECT sequence, n FROM gate") == [(1, "{}")]


def test_events_are_found_in_an_output_whose_type_changes(tmp_path):
    folder = store(tmp_path, [{"cars": detections()}, {"cars": "offline"}])
    pack_hour(folder)
    (file,) = folder.iterdir()
    assert PackedResults(file).columns().tracks["cars"].track.tolist() == [7]
    assert rows(tmp_path, "SELECT label FROM detections") == [("car",)]


def test_remembered_types_follow_appends_and_rewrites(tmp_path):
    file = store(tmp_path, [{"n": 1}]) / "gate.jsonl"
    assert line_types(str(file), remember=True).apps == {"gate": {"n": "BIGINT"}}
    store(tmp_path, [{"n": 1.5}])
    assert line_types(str(file), remember=True).apps == {"gate": {"n": "DOUBLE"}}
    file.write_bytes(b"")
    store(tmp_path, [{"m": "text"}] * 5)
    assert line_types(str(file), remember=True).apps == {"gate": {"m": "VARCHAR"}}


@pytest.mark.slow
def test_a_file_that_cannot_be_packed_does_not_hold_up_the_others(tmp_path, caplog):
    odd = store(tmp_path, [{"n": 1}])
    with (odd / "gate.jsonl").open("a") as file:
        print('{"app":"gate","captured":{"utc_ns":1},"width":"wide"}', file=file)
    store(tmp_path, [{"n": 1}], app="other")
    packer = BackgroundPacker(time.monotonic)
    packer.start([odd, store(tmp_path, [{"n": 1}], 1)])
    wait_for(lambda: list(tmp_path.rglob("*.jsonl")) == [odd / "gate.jsonl"], "the other files")
    packer.close()
    assert "gate.jsonl failed, and is tried again each hour" in caplog.text


def test_a_node_without_duckdb_warns_once(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("edgesdk.history.packer.find_spec", lambda name: None)
    packer = BackgroundPacker(time.monotonic)
    packer.start([])
    packer.start([store(tmp_path, [{"n": 1}])])
    assert caplog.text.count("pip install duckdb") == 1
