"""What is really written obeys the schemas in docs/, and these are what the code says."""

import json
from pathlib import Path

import jsonschema
import msgspec
import numpy as np
import pytest

from edgesdk.cli.schemas import DOCUMENTS, schema
from edgesdk.config import Config
from edgesdk.support import toml
from edgesdk.support.records import CaptureTime, ResultRecord, encode
from edgesdk.values import Classification, Detections, Embedding, Measurement, RawOutputs

ROOT = Path(__file__).parents[2]
SCHEMAS = ROOT / "docs" / "schemas"

APPLICATION = """
import edgesdk as edge

@edge.operator(version=1)
def brightness(pixels):
    return edge.Measurement("brightness", {"mean": float(pixels.mean())})

@edge.app(deadline="60s")
def light(camera: edge.Camera):
    return {"light": camera.sample(fps=10).gate(threshold=0.001).apply(brightness)}
"""


def check(name: str, document: str | bytes) -> dict:
    stored = json.loads((SCHEMAS / f"{name}.json").read_text())
    value = json.loads(document)
    jsonschema.Draft202012Validator(stored).validate(value)
    return value


@pytest.mark.parametrize("name", DOCUMENTS)
def test_a_schema_is_one_and_asks_for_the_version(name):
    made = schema(name)
    jsonschema.Draft202012Validator.check_schema(made)
    assert made["$schema"] == "https://json-schema.org/draft/2020-12/schema"
    assert 1 in made["properties"]["schema"]["enum"]


def document(ended: tuple[int, str, str], code: int = 0) -> str:
    """What a command printed: one document and nothing else."""
    assert ended[0] == code, ended[2]
    assert ended[1].count("\n") == 1
    return ended[1]


@pytest.mark.slow
def test_a_run_and_its_results_are_documents_whose_counts_add_up(in_process, tmp_path):
    (tmp_path / "app.py").write_text(APPLICATION)
    camera = "a=synthetic:?width=160&height=120&fps=30&frames=30"
    run = in_process("run", "app.py:light", "--camera", camera, "--out", "out.jsonl", "--json")
    summary = check("run", document(run))
    frames = summary["applications"]["light"]["cameras"]["a"]["frames"]
    assert frames["captured"] == 30
    assert frames["captured"] == frames["skipped_sample"] + frames["held"] + frames["passed"]
    lines = (tmp_path / "out.jsonl").read_text().splitlines()
    assert len(lines) > 5
    assert len({check("result", line)["id"] for line in lines}) == len(lines)


def test_a_failure_is_an_error_document_with_its_exit_code(in_process):
    error = check("error", document(in_process("graph", "missing.py:app", "--json"), code=2))
    assert error["error"]["exit_code"] == 2


@pytest.mark.slow
def test_other_commands_print_one_document_with_its_version(in_process, tmp_path):
    (tmp_path / "app.py").write_text(APPLICATION)
    card = ROOT / "examples" / "models" / "colour.toml"
    for words in (
        ("models", "add", card),
        ("graph", "app.py:light"),
        ("models", "list"),
        ("models", "show", "colour"),
        ("models", "verify", "colour"),
    ):
        assert json.loads(document(in_process(*words, "--json")))["schema"] == 1, words


def make_result(**outputs: object) -> bytes:
    record = ResultRecord(
        app="a",
        camera="c",
        incarnation=1,
        sequence=1,
        state="ok",
        captured=CaptureTime(utc_ns=1, mono_ns=1),
        width=1,
        height=1,
        outputs=outputs,
    )
    return encode(record)


DETECTIONS = Detections(
    np.array([[1, 2, 3, 4]], np.float32),
    np.array([0.5], np.float32),
    np.array([1], np.int32),
    ("person",),
    attributes={"colour": ("red",)},
)


@pytest.mark.parametrize(
    "value",
    [
        DETECTIONS,
        Detections.empty(),
        Classification((1,), ("cat",), (0.5,)),
        Embedding(np.zeros(3, np.float32)),
        RawOutputs({"x": np.zeros((1, 2), np.uint8)}),
        Measurement("count", {"now": 1, "total": 2}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_serialised_values_obey_the_schema_of_outputs(value):
    check("result", make_result(value=value.to_json()))


@pytest.mark.parametrize(
    "wrong",
    [
        {"type": "detections"},
        {"type": "detections", "items": [{"box": [1, 2, 3]}]},
        {"type": "embedding", "vector": ["x"]},
    ],
)
def test_an_output_that_contradicts_its_type_fails_the_schema(wrong):
    with pytest.raises(jsonschema.ValidationError):
        check("result", make_result(value=wrong))


def without_required(part):
    """A schema that lets keys be absent: the contract shows those it began with."""
    if isinstance(part, dict):
        return {key: without_required(v) for key, v in part.items() if key != "required"}
    return [without_required(v) for v in part] if isinstance(part, list) else part


@pytest.mark.parametrize(
    ("heading", "name"), [("# Result records", "result"), ("## Run summary", "run")]
)
def test_the_examples_in_the_manual_obey(heading, name):
    text = (ROOT / "docs/reference/result-records.md").read_text()
    example = json.loads(text.split(heading)[1].split("```json\n")[1].split("```")[0])
    made = schema(name)
    jsonschema.Draft202012Validator(without_required(made)).validate(example)
    assert example.keys() <= made["properties"].keys()


def test_the_example_configuration_obeys():
    config = (ROOT / "examples" / "agent" / "node.toml").read_text()
    check("config", msgspec.json.encode(toml.loads(config)))


def test_a_card_of_the_catalogue_obeys_the_schema_of_cards():
    files = (ROOT / "edgesdk" / "models" / "catalogue").glob("*.toml")
    cards = [card for file in files if "task" in (card := toml.loads(file.read_text()))]
    assert cards
    for card in cards:
        check("model-card", json.dumps(card).encode())


def test_a_config_with_an_unknown_key_disobeys():
    with pytest.raises(jsonschema.ValidationError):
        check("config", b'{"schema": 1, "nod": {}}')
    check("config", msgspec.json.encode(msgspec.to_builtins(Config())))
