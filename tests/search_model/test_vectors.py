"""The converted search model agrees with Transformers. Run it with ``.ci/run search``."""

import json
import os
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from edgesdk.models.siglip.processes import SearchModel


@pytest.fixture(scope="module")
def model():
    with closing(SearchModel(Path(os.environ["EDGESDK_TEST_SEARCH_CACHE"]))) as opened:
        yield opened


@pytest.fixture(scope="module")
def reference():
    return json.loads(Path(os.environ["EDGESDK_TEST_SEARCH_REFERENCE"]).read_text())


def cosine(vector, unit_vector):
    values = np.frombuffer(vector, np.int8).astype(float)
    return values @ unit_vector / np.linalg.norm(values)


def test_images(model, reference):
    cosines = []
    for file, expected in reference["images"].items():
        cosines.append(cosine(model.embed_image(Path(file).read_bytes()), expected))
    assert min(cosines) > 0.98


def test_texts(model, reference):
    cosines = []
    for text, expected in reference["texts"].items():
        cosines.append(cosine(model.embed_text(text)[0], expected))
    assert min(cosines) > 0.995
