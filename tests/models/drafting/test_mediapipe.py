"""Mocks of MediaPipe's detectors get their cards from the metadata.

The tables follow metadata_schema.fbs and object_detector_metadata_schema.fbs of MediaPipe.
"""

import math
import zipfile

import flatbuffers
import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema

from edgesdk.cluster.models.stream import ModelStream, unpacked
from edgesdk.inference import LoadOptions, get_backend, open_session
from edgesdk.models.card import load_card
from edgesdk.models.codec import Codec
from edgesdk.models.drafting import mediapipe_reader
from edgesdk.models.drafting.card_draft import draft_card, write_draft
from edgesdk.models.drafting.direct import card_of_file
from tests.models import blobs

LABELS = "background\nred\n30 green\nblue\n"
RED_BOX = (96, 40, 144, 64)
NORMALISATION = {0: ("Uint8", 1), 1: {0: np.float32([0]), 1: np.float32([255])}}
CALIBRATION = {0: ("Uint8", 2), 1: {}}


def pack(root):
    """Builds a FlatBuffer. A dict is a table by field number, and a tuple is a typed scalar."""
    builder = flatbuffers.Builder()

    def offset_of(value):
        if isinstance(value, str):
            return builder.CreateString(value)
        if isinstance(value, np.ndarray):
            return builder.CreateNumpyVector(value)
        if isinstance(value, list):
            items = [offset_of(item) for item in value]
            builder.StartVector(4, len(items), 4)
            for item in reversed(items):
                builder.PrependUOffsetTRelative(item)
            return builder.EndVector()

        slots = {}
        for number, item in value.items():
            is_scalar = isinstance(item, tuple)
            slots[number] = item if is_scalar else ("UOffsetTRelative", offset_of(item))
        builder.StartObject(max(slots, default=0) + 1)
        for number, (kind, item) in slots.items():
            getattr(builder, f"Prepend{kind}Slot")(number, item, 0)
        return builder.EndObject()

    builder.Finish(offset_of(root))
    return np.frombuffer(bytes(builder.Output()), np.uint8)


def mock_detector(path, *, labels=LABELS, anchors=None, scale=1.0, has_nms=False, units=()):
    """Its scores come first, and have the shape of its boxes."""
    anchors = blobs.tflite_anchors() if anchors is None else anchors
    rows = [
        {number: ("Float32", value) for number, value in enumerate((x, y, width, height))}
        for y, x, height, width in anchors
    ]
    decoding = {0: ("Int32", 4), 1: ("Int32", len(rows)), 2: ("Int32", 4), 10: ("Bool", True)}
    decoding |= dict.fromkeys((6, 7, 8, 9), ("Float32", scale))
    custom = {0: "DETECTOR_METADATA", 1: pack({1: {0: {0: rows}}, 2: decoding})}
    score = {0: "score", 4: list(units), 6: [{0: "names.txt", 2: ("Int8", 2)}]}
    graph = {2: [{4: [NORMALISATION]}], 3: [score, {0: "location"}], 9: [] if has_nms else [custom]}

    blobs.tflite_ssd(path, post_processing=has_nms)
    model = schema.ModelT.InitFromPackedBuf(path.read_bytes(), 0)
    model.buffers.append(schema.BufferT())
    model.buffers[-1].data = pack({3: [graph]})
    model.metadata = [schema.MetadataT()]
    model.metadata[0].name = "TFLITE_METADATA"
    model.metadata[0].buffer = len(model.buffers) - 1
    builder = flatbuffers.Builder()
    builder.Finish(model.Pack(builder), b"TFL3")
    path.write_bytes(builder.Output())

    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("calibration.txt", "1,2,3\n4,5,6\n")
        archive.writestr("names.txt", labels)
    return path


def detect(card):
    frame = np.zeros((blobs.SIDE, 2 * blobs.SIDE, 3), np.uint8)
    x1, y1, x2, y2 = RED_BOX
    frame[y1:y2, x1:x2, 0] = 200

    (variant,) = card.variants
    session = open_session(get_backend("litert"), card.model_file(variant), "CPU", LoadOptions(1))
    try:
        codec = Codec(card, variant, session.describe())
        feeds, geometries = codec.encode([(frame, "RGB", None)])
        return codec.decode(session.infer(feeds), geometries, score=0.5)[0]
    finally:
        session.unload()


def test_the_card_finds_the_object(tmp_path):
    path, draft = write_draft(mock_detector(tmp_path / "m.tflite"))
    card = load_card(path)
    assert not draft.doubtful
    assert card.labels == {1: "red", 2: "30 green", 3: "blue"}
    assert card.decode.background == 0

    detections = detect(card)
    assert detections.labels[0] == "red"
    assert detections.scores[0] == pytest.approx(200 / 255, abs=0.01)
    np.testing.assert_allclose(detections.boxes[0], RED_BOX, atol=0.01)


def test_a_first_class_that_is_an_object_is_reported(tmp_path):
    model = mock_detector(tmp_path / "m.tflite", labels="person\n???\ncar\nbus", scale=0.5)
    card = card_of_file(model, tmp_path / "cache")
    assert (card.labels[0], card.decode.background) == ("person", None)
    assert (card.decode.unit, card.decode.variances) == (0.5, (1, 1, 1, 1))
    assert (card.directory / card.decode.anchors_file).is_file()


def test_a_peer_receives_the_anchors(tmp_path):
    card = card_of_file(mock_detector(tmp_path / "m.tflite"), tmp_path / "cache")
    ModelStream.from_card(card).save(tmp_path / "stream")
    received = unpacked(tmp_path / "stream", tmp_path / "peer", card.digest)
    assert detect(received).labels[0] == "red"


def test_a_second_draft_leaves_the_first_cards_anchors(tmp_path):
    first, _ = write_draft(mock_detector(tmp_path / "a.tflite"))
    digest = load_card(first).digest
    write_draft(mock_detector(tmp_path / "b.tflite", anchors=blobs.tflite_anchors() / 2))
    assert load_card(first).digest == digest


def test_a_model_with_nms_gets_its_normalisation_and_labels(tmp_path):
    model = mock_detector(tmp_path / "m.tflite", has_nms=True, units=[CALIBRATION])
    path, draft = write_draft(model)
    (note,) = draft.doubtful
    assert "calibration is not applied" in note
    assert detect(load_card(path)).labels[0] == "red"


def test_an_operators_class_may_be_called_background(tmp_path):
    model = mock_detector(tmp_path / "m.tflite", has_nms=True, labels="background\ncat\ndog")
    assert load_card(write_draft(model)[0]).classes == ("background", "cat", "dog")


@pytest.mark.parametrize(
    ("damage", "task", "note"),
    [
        ({"anchors": blobs.tflite_anchors()[1:]}, "raw", "524 anchors and 4 classes do not fit"),
        ({"anchors": blobs.tflite_anchors() * math.inf}, "raw", "anchor 0 is not finite"),
        ({"anchors": []}, "raw", "0 anchors"),
        ({"scale": 0.0}, "raw", "not positive"),
        ({"labels": "background\ncar"}, "detect", "they describe 2 classes"),
        ({"labels": "a\nb\nc\nd\0"}, "detect", "not printable"),
        ({"labels": "a\n" * 2**20}, "detect", "too long"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_metadata_is_reported(tmp_path, damage, task, note):
    path, draft = write_draft(mock_detector(tmp_path / "m.tflite", **damage))
    assert load_card(path).task == task
    assert note in draft.doubtful[0]


def test_damaged_compressed_labels_are_reported(tmp_path):
    model = mock_detector(tmp_path / "m.tflite")
    data = bytearray(model.read_bytes())
    data[data.rindex(b"PK\1\2") + 10] = zipfile.ZIP_DEFLATED  # the method of the last member
    model.write_bytes(data)
    assert "missing or damaged" in draft_card(model).doubtful[0]


def test_a_huge_or_negative_number_is_no_crash(tmp_path):
    model = mock_detector(tmp_path / "m.tflite", anchors=blobs.tflite_anchors()[:2])
    data = model.read_bytes()
    name = data.index(b"DETECTOR_METADATA")
    for position in range(name - 300, name + 40, 4):
        for number in (b"\xff\xff\xff\x7f", b"\x00\x00\x00\x80"):
            model.write_bytes(data[:position] + number + data[position + 4 :])
            assert not mediapipe_reader.read_statement(model, 0).files


def test_labels_in_the_model_precede_those_beside_it(tmp_path):
    (tmp_path / "labels.txt").write_text("a\nb\nc\nd\n")
    assert '"red"' in draft_card(mock_detector(tmp_path / "m.tflite")).text
