"""The backend conformance suite. Subclass it to test a custom backend with pytest.

::

    # test_mine.py
    from edgesdk.testing.conformance import BackendConformance

    class TestMine(BackendConformance):
        format = "onnx"              # or "tflite"; or make your own models

        def make_backend(self):
            return MyBackend()

The test models are generated at run time (``pip install onnx`` or ``ai-edge-litert``). A backend
with a custom file format overrides ``BackendConformance.make_models``.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from edgesdk.core.heap import release_memory
from edgesdk.errors import (
    Cancelled,
    CardError,
    DeviceUnavailable,
    DigestMismatch,
    InputMismatch,
    ModelError,
    ModelInvalid,
    ModelUnsupported,
)
from edgesdk.inference import (
    API,
    Backend,
    IOSpec,
    LoadOptions,
    ModelFile,
    Session,
    Tensors,
    Ticket,
    open_session,
    rules,
)
from edgesdk.inference.host import resident_bytes
from edgesdk.inference.session import close, samples
from edgesdk.testing import models as small_models

__all__ = [
    "BackendConformance",
    "ConformanceModels",
    "onnx_models",
    "tflite_models",
]

Answer = Callable[[NDArray[Any]], Tensors]


@dataclass(frozen=True)
class ConformanceModels:
    """The models used to test a backend. A model is None if the format cannot express it.

    cnn: has a batchable float32 input ``image``, and outputs ``scores`` and ``features``.
    answer: returns the expected outputs of cnn for an image.
    heavy: like cnn, with more than 1 MB of weights.
    slow: takes at least 50 ms per inference on one thread.
    mixes_rows: gives a different result for a row in a batch than for that row alone.
    unsupported: contains the operator *unsupported_operator*, which no runtime implements.
    card: ``ModelFile`` fields for a runtime that does not open the file itself, and therefore
        cannot check a card against it.
    """

    cnn: Path
    answer: Answer
    heavy: Path | None = None
    slow: Path | None = None
    mixes_rows: Path | None = None
    unsupported: Path | None = None
    unsupported_operator: str = ""
    card: Mapping[str, Any] = field(default_factory=dict)

    def file(self, path: Path) -> ModelFile:
        """Returns the model at *path* in the form that is passed to the backend."""
        return ModelFile.of(path, **self.card)


def onnx_models(directory: Path) -> ConformanceModels:
    mixes_rows = small_models.onnx_mixes_rows()
    unknown = small_models.onnx_custom_operator("EdgesdkUnknown")
    paths = _write(directory, ".onnx", small_models.onnx_cnn, mixes_rows, unknown)
    answer = partial(small_models.cnn_answer, layout="NCHW")
    return ConformanceModels(answer=answer, unsupported_operator="EdgesdkUnknown", **paths)


def tflite_models(directory: Path) -> ConformanceModels:
    mixes_rows = small_models.tflite_swallows_batch()
    unknown = small_models.tflite_custom_operator()
    paths = _write(directory, ".tflite", small_models.tflite_cnn, mixes_rows, unknown)
    answer = partial(small_models.cnn_answer, layout="NHWC")
    return ConformanceModels(answer=answer, unsupported_operator="edgesdk-unknown", **paths)


def _write(
    directory: Path, suffix: str, cnn: Callable[..., bytes], mixes_rows: bytes, unsupported: bytes
) -> dict[str, Any]:
    files = {"cnn": cnn(), "heavy": cnn(width=128), "slow": cnn(size=768, width=64)}
    files |= {"mixes_rows": mixes_rows, "unsupported": unsupported}
    paths = {}
    for name, data in files.items():
        paths[name] = directory / (name + suffix)
        paths[name].write_bytes(data)
    return paths


def _live_bytes() -> int:
    """Returns the resident set without the heap's freed pages, which look like growth."""
    release_memory()
    return resident_bytes()


class BackendConformance:
    """Conformance tests for a backend. Subclass it as ``Test...`` and define ``make_backend``.

    format: the format of the generated models, ``onnx`` or ``tflite``.
    device: the device to test; by default the backend's first.
    load_cycles, inferences: the number of load/unload cycles and inferences in the leak tests.
    growth_limit: the allowed memory growth in those tests, in bytes.
    """

    format = "onnx"
    device = ""
    options = LoadOptions(threads=1, batches=(1, 2, 4))
    load_cycles = 20
    inferences = 2000
    growth_limit = 12 << 20

    def make_backend(self) -> Backend:
        """Returns the backend under test."""
        raise NotImplementedError("return the backend under test")

    def make_models(self, directory: Path) -> ConformanceModels:
        """Writes the test models to *directory* and returns them."""
        pytest.importorskip("onnx" if self.format == "onnx" else "ai_edge_litert")
        make = {"onnx": onnx_models, "tflite": tflite_models}[self.format]
        return make(directory)

    @pytest.fixture(scope="class")
    @classmethod
    def backend(cls) -> Backend:
        backend = cls().make_backend()
        probe = backend.probe()
        if not probe.available:
            pytest.skip(f"{backend.name} is not available: {probe.detail}")
        return backend

    @pytest.fixture(scope="class")
    @classmethod
    def on(cls, backend: Backend) -> str:
        return cls.device or backend.devices()[0].name

    @pytest.fixture(scope="class")
    @classmethod
    def models(
        cls, backend: Backend, tmp_path_factory: pytest.TempPathFactory
    ) -> ConformanceModels:
        return cls().make_models(tmp_path_factory.mktemp("models"))

    @pytest.fixture(scope="class")
    @classmethod
    def session(cls, backend: Backend, models: ConformanceModels, on: str) -> Iterator[Session]:
        session = open_session(backend, models.file(models.cnn), on, cls.options)
        yield session
        session.unload()

    @pytest.fixture
    def fresh(self, backend: Backend, models: ConformanceModels, on: str) -> Iterator[Session]:
        """Returns a session that a test may unload."""
        session = open_session(backend, models.file(models.cnn), on, self.options)
        yield session
        session.unload()

    # Outputs, descriptions and inputs

    def test_its_probe_names_its_version_and_its_api_is_ours(self, backend: Backend) -> None:
        assert backend.api == API
        assert backend.probe().version
        assert backend.name == backend.name.strip().lower()

    def test_it_supports_its_own_model_on_its_own_device(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        assert backend.supports(models.file(models.cnn), on)
        assert on in [d.name for d in backend.devices()]

    def test_outputs_equal_those_of_the_reference(
        self, session: Session, models: ConformanceModels
    ) -> None:
        for inputs in samples(session.describe().inputs, 3):
            same(session.infer(inputs), models.answer(inputs["image"]))

    def test_equal_inputs_give_equal_bytes(self, backend: Backend, session: Session) -> None:
        if not backend.caps.deterministic:
            pytest.skip("the backend does not declare this capability")
        (inputs,) = samples(session.describe().inputs, 1)
        first = session.infer(inputs)
        second = session.infer(inputs)
        assert {k: v.tobytes() for k, v in first.items()} == {
            k: v.tobytes() for k, v in second.items()
        }

    def test_describe_tells_the_truth_about_names_shapes_and_dtypes(
        self, backend: Backend, session: Session, models: ConformanceModels, on: str
    ) -> None:
        spec = session.describe()
        assert [i.name for i in spec.inputs] == ["image"]
        single = stack(spec, 1)["image"]
        assert {o.name for o in spec.outputs} == models.answer(single).keys()
        assert spec.batches[0] == 1
        assert list(spec.batches) == sorted(set(spec.batches))
        assert (spec.backend, spec.device) == (backend.name, on)
        assert spec.backend_version == backend.probe().version
        assert spec.executed_on
        for batch in spec.batches:
            batched = [
                replace(output, shape=((output.shape[0] or 1) * batch, *output.shape[1:]))
                for output in spec.outputs
            ]
            rules.outputs_match_the_description(batched, session.infer(stack(spec, batch)))

    def test_a_row_of_a_batch_gets_what_it_gets_alone(
        self, session: Session, models: ConformanceModels
    ) -> None:
        spec = session.describe()
        for batch in spec.batches:
            inputs = stack(spec, batch)
            same(session.infer(inputs), models.answer(inputs["image"]))

    def test_a_batch_that_was_not_verified_is_refused(self, session: Session) -> None:
        spec = session.describe()
        assert 3 not in spec.batches
        with pytest.raises(InputMismatch, match="batch of 3"):
            session.infer(stack(spec, 3))

    def test_a_model_that_mixes_rows_is_run_one_by_one(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        model = needs(models.mixes_rows)
        session = open_session(backend, models.file(model), on, self.options)
        with unloading(session):
            assert session.describe().batches == (1,)

    def test_inputs_of_a_wrong_name_dtype_or_shape_are_refused_by_name(
        self, session: Session
    ) -> None:
        image = stack(session.describe(), 1)["image"]
        rules.invalid_inputs_are_refused(session, {"image": image})
        wrong: list[tuple[Any, str]] = [
            ({"picture": image}, r"'picture'.*'image'"),
            ({}, "'image' is missing"),
            ({"image": [[0.0]]}, "list"),
        ]
        for dtype in ("uint8", "float64", "int32"):
            pattern = rf"'image' is {dtype}; the model takes float32"
            wrong.append(({"image": image.astype(dtype)}, pattern))
        shapes = (image[0], image[:, :-1, :-1], image.transpose(0, 2, 3, 1), image[:0])
        wrong += [({"image": shape}, "'image'") for shape in shapes]
        for inputs, pattern in wrong:
            for call in (session.infer, session.submit):
                with pytest.raises(InputMismatch, match=pattern):
                    call(inputs)

    def test_a_strided_read_only_input_is_read_and_left_alone(
        self, session: Session, models: ConformanceModels
    ) -> None:
        image = stack(session.describe(), 1)["image"]
        wide = np.repeat(image, 2, axis=-1)
        strided = wide[..., ::2]
        strided.flags.writeable = False
        before = strided.tobytes()
        same(session.infer({"image": strided}), models.answer(image))
        assert strided.tobytes() == before

    def test_outputs_are_never_overwritten(self, session: Session) -> None:
        rules.outputs_are_not_overwritten(session, *samples(session.describe().inputs, 2))

    # Tickets, threads, the GIL, unloading, and memory over time

    def test_each_ticket_gets_the_answer_to_its_own_inputs(
        self, backend: Backend, session: Session, models: ConformanceModels
    ) -> None:
        inputs = samples(session.describe().inputs, 12)
        ended: list[int] = []
        tickets = [session.submit(sample, lambda t: ended.append(t.number)) for sample in inputs]
        for sample, ticket in zip(inputs, tickets, strict=True):
            same(ticket.result(30), models.answer(sample["image"]))
        numbers = [t.number for t in tickets]
        assert numbers == list(range(numbers[0], numbers[0] + 12))
        # A ticket's callback runs just after its result becomes available.
        session.submit(inputs[0]).result(30)
        assert sorted(ended) == numbers
        if backend.caps.in_order:
            assert ended == numbers

    def test_inputs_may_change_once_submit_returned(
        self, session: Session, models: ConformanceModels
    ) -> None:
        image = stack(session.describe(), 1)["image"]
        expected = models.answer(image.copy())
        tickets = []
        for _ in range(6):
            scratch = image.copy()
            tickets.append(session.submit({"image": scratch}))
            scratch[:] = -1e6
        for ticket in tickets:
            same(ticket.result(30), expected)

    def test_a_callback_that_raises_harms_nobody(self, session: Session) -> None:
        inputs = stack(session.describe(), 1)

        def broken(ticket: Ticket) -> None:
            raise RuntimeError("the callback's own fault")

        assert session.submit(inputs, broken).result(30)
        assert session.submit(inputs).result(30)

    def test_threads_that_infer_at_once_get_their_own_answers(
        self, session: Session, models: ConformanceModels
    ) -> None:
        inputs = samples(session.describe().inputs, 4)
        expected = [models.answer(sample["image"]) for sample in inputs]

        def check(index: int, outputs: Tensors) -> None:
            for name, array in expected[index].items():
                assert close(outputs[name], array), name

        rules.threads_get_their_own_outputs(session, inputs, check)

    def test_the_gil_is_free_during_infer(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        model = needs(models.slow)
        session = open_session(backend, models.file(model), on, LoadOptions(threads=1))
        with unloading(session):
            inputs = stack(session.describe(), 1)
            session.infer(inputs)
            ticks: list[float] = []
            stop = threading.Event()

            def tick() -> None:
                while not stop.wait(0.001):
                    ticks.append(time.perf_counter())

            ticker = threading.Thread(target=tick)
            ticker.start()
            blocked_shares = []
            try:
                for _ in range(6):
                    ticks.clear()
                    start = time.perf_counter()
                    session.infer(inputs)
                    end = time.perf_counter()
                    gaps = np.diff([start, *(t for t in ticks if start < t < end), end])
                    blocked_shares.append(float(gaps.max()) / (end - start))
            finally:
                stop.set()
                ticker.join()
        # Use the best of six: a busy machine also delays the ticker, but not every time.
        assert min(blocked_shares) < 0.4, f"each call blocked another thread for {blocked_shares}"

    def test_unload_twice_is_harmless_and_infer_after_it_says_so(self, fresh: Session) -> None:
        inputs = stack(fresh.describe(), 1)
        fresh.infer(inputs)
        rules.unloading_ends_the_session(fresh, inputs)
        assert fresh.describe().batches
        assert fresh.stats().inferences == 1

    def test_unload_lets_what_was_submitted_end(self, fresh: Session) -> None:
        inputs = stack(fresh.describe(), 1)
        tickets = [fresh.submit(inputs) for _ in range(4)]
        fresh.unload()
        for ticket in tickets:
            assert ticket.done()
            assert ticket.result(0)

    def test_stats_count_inferences_and_rows(self, fresh: Session) -> None:
        spec = fresh.describe()
        largest = spec.batches[-1]
        fresh.infer(stack(spec, 1))
        fresh.infer(stack(spec, largest))
        fresh.submit(stack(spec, 1)).result(30)
        stats = fresh.stats()
        assert (stats.inferences, stats.items, stats.failures) == (3, 2 + largest, 0)
        assert stats.busy_ns > 0

    def test_warm_measures_every_batch(self, session: Session) -> None:
        costs = session.warm()
        assert tuple(sorted(costs)) == session.describe().batches
        assert all(cost > 0 for cost in costs.values())

    def test_inferring_again_and_again_does_not_grow(self, fresh: Session) -> None:
        inputs = stack(fresh.describe(), 1)
        early_bytes = 0
        for iteration in range(self.inferences):
            fresh.infer(inputs)
            fresh.submit(inputs).result(30)
            if iteration == self.inferences // 4:
                early_bytes = _live_bytes()
        assert _live_bytes() - early_bytes < self.growth_limit // 4

    def test_loading_again_and_again_does_not_grow(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        model = models.file(needs(models.heavy))
        early_bytes = 0
        for cycle in range(self.load_cycles):
            session = open_session(backend, model, on, LoadOptions(threads=1))
            session.infer(stack(session.describe(), 1))
            session.unload()
            if cycle == self.load_cycles // 4:
                early_bytes = resident_bytes()
        assert resident_bytes() - early_bytes < self.growth_limit

    # Files, cards and devices that cannot be used

    def test_a_file_that_is_truncated_no_model_or_not_there_is_invalid(
        self, backend: Backend, models: ConformanceModels, on: str, tmp_path: Path
    ) -> None:
        path = tmp_path / models.cnn.name
        with pytest.raises(ModelInvalid, match="no model file"):
            open_session(backend, ModelFile(path), on, self.options)
        data = models.cnn.read_bytes()
        truncated = [data[: int(len(data) * part)] for part in (0.1, 0.5, 0.9, 0.999)]
        for content in (*truncated, b"", b"not a model at all", bytes(4096)):
            path.write_bytes(content)
            with pytest.raises(ModelInvalid, match=path.name):
                open_session(backend, models.file(path), on, self.options)

    def test_a_file_of_another_digest_is_refused(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        with pytest.raises(DigestMismatch, match=models.cnn.name):
            open_session(backend, ModelFile(models.cnn, sha256="ab" * 32), on, self.options)

    def test_an_operator_that_it_lacks_is_named(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        model = needs(models.unsupported)
        with pytest.raises(ModelUnsupported) as caught:
            open_session(backend, models.file(model), on, self.options)
        assert any(models.unsupported_operator in name for name in caught.value.operators)

    def test_a_device_that_is_not_there_is_unavailable(
        self, backend: Backend, models: ConformanceModels
    ) -> None:
        model = models.file(models.cnn)
        support = backend.supports(model, "NO-SUCH-DEVICE")
        assert not support
        assert support.reason
        with pytest.raises(DeviceUnavailable, match="NO-SUCH-DEVICE"):
            open_session(backend, model, "NO-SUCH-DEVICE", self.options)

    def test_names_of_the_card_that_the_file_lacks_are_named(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        opens_the_file(models)
        shape = (1, 32, 32, 3)
        with pytest.raises(CardError, match=r"'imagee'.*'image'"):
            open_session(backend, ModelFile(models.cnn, inputs={"imagee": shape}), on)
        with pytest.raises(CardError, match=r"'boxes'.*'scores'"):
            open_session(backend, ModelFile(models.cnn, outputs=("boxes",)), on)

    def test_a_shape_of_the_card_that_the_file_cannot_take_is_an_error_of_the_card(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        opens_the_file(models)
        with pytest.raises(CardError, match="image"):
            open_session(backend, ModelFile(models.cnn, inputs={"image": (1, 5, 7)}), on)

    def test_a_card_cannot_ask_for_more_memory_than_there_is(
        self, backend: Backend, session: Session, models: ConformanceModels, on: str
    ) -> None:
        (image,) = session.describe().inputs
        # Batch and channels stay as they are; the sides become huge.
        bomb = tuple(10**6 if (n or 0) > 3 else n or 1 for n in image.shape)
        before = resident_bytes()
        card_fields = {**models.card, "inputs": {"image": bomb}}
        with pytest.raises(ModelError, match="image"):
            open_session(backend, ModelFile(models.cnn, **card_fields), on)
        assert resident_bytes() - before < 256 << 20

    def test_prepare_can_be_cancelled(
        self, backend: Backend, models: ConformanceModels, on: str
    ) -> None:
        cancel = threading.Event()
        cancel.set()
        with pytest.raises(Cancelled):
            backend.prepare(models.file(models.cnn), on, self.options, cancel=cancel)


def opens_the_file(models: ConformanceModels) -> None:
    """Skips the test if the runtime only forwards the file without opening it."""
    if models.card:
        pytest.skip("the runtime does not open the file itself")


def needs(path: Path | None) -> Path:
    """Returns the model at *path*, or skips the test if there is none."""
    if path is None:
        pytest.skip("this test model is not available in the backend's format")
    return path


def stack(spec: IOSpec, batch: int) -> Tensors:
    """Returns inputs with *batch* distinct rows."""
    rows = samples(spec.inputs, batch)
    return {name: np.concatenate([row[name] for row in rows]) for name in rows[0]}


def same(got: Tensors, want: Tensors) -> None:
    """Asserts equal names and shapes, and values equal to four digits."""
    assert set(got) == set(want)
    for name, array in want.items():
        assert got[name].shape == array.shape
        np.testing.assert_allclose(got[name], array, rtol=1e-4, atol=1e-4, err_msg=name)


@contextmanager
def unloading(session: Session) -> Iterator[Session]:
    """Returns the session, which is unloaded at the end."""
    try:
        yield session
    finally:
        session.unload()
