"""Checks the rules of the backend protocol on this machine's devices, for ``doctor --report``.

The checks hold for any model, so they also run on an accelerator for which no model can be
generated. :mod:`edgesdk.inference.rules` has those that the conformance suite shares.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from edgesdk.errors import EdgeError
from edgesdk.inference import Backend, LoadOptions, ModelFile, Session, Tensors, open_session, rules
from edgesdk.inference.artifacts import ArtifactCache
from edgesdk.inference.selftest import TOLERANCE, SelfTest, self_test_of
from edgesdk.inference.session import rows_agree, samples
from edgesdk.node.diagnostics.trials import installed_for

_LOAD_INFERENCES = 100
_TIMEOUT_S = 60


def check_conformance(backend: Backend, device: str, cache: Path) -> dict[str, Any]:
    """Checks *device* with its self-test model, or else with one from the model cache *cache*.

    Returns the ``outcome`` (``passed``, ``failed`` or ``not tested``) and each of the ``checks``.
    """
    target = {"backend": backend.name, "device": device}
    test = self_test_of(backend, device)
    if test is not None:
        with test.file() as model:
            return target | _Suite(backend, device, model, test).run()
    for _, model in installed_for(backend, device, cache):
        return target | _Suite(backend, device, model, None).run()
    detail = "no installed model has a variant for it: run edgesdk models add FILE"
    return target | {"model": "", "outcome": "not tested", "detail": detail, "checks": []}


class _Suite:
    """Runs the checks in order on one session. Each raises an exception if its rule is violated."""

    session: Session

    def __init__(self, backend: Backend, device: str, model: ModelFile, test: SelfTest | None):
        self._backend = backend
        self._device = device
        self._model = model
        self._test = test
        self._options = LoadOptions(threads=1, batches=(1, 2, 4))
        self._inputs: list[Tensors] = []
        self._outputs: list[Tensors] = []

    def run(self) -> dict[str, Any]:
        remaining = [
            *([self.outputs_match_the_cpu] if self._test else []),
            self.outputs_match_the_description,
            self.outputs_are_not_overwritten,
            self.batches_match_single_inferences,
            self.invalid_inputs_are_refused,
            self.submitted_inferences_get_their_own_outputs,
            self.threads_get_their_own_outputs,
            self.results_are_stable_under_load,
            self.a_truncated_file_is_refused,
            self.unloading_ends_the_session,
            self.the_model_loads_again,
        ]

        with tempfile.TemporaryDirectory(prefix="edgesdk-") as self._folder:
            # With a store, a model that takes minutes to compile is compiled once.
            self._options = replace(self._options, store=ArtifactCache(self._folder))
            checks = [_run_check(self.the_model_loads_and_runs)]
            try:
                if checks[0]["passed"]:
                    checks += map(_run_check, remaining)
            finally:
                if hasattr(self, "session"):
                    self.session.unload()

        failed = [check for check in checks if not check["passed"]]
        return {
            "model": self._model.path.name,
            "outcome": "failed" if failed else "passed",
            "detail": "; ".join(f"{check['name']}: {check['detail']}" for check in failed[:1]),
            "description": self.session.describe() if checks[0]["passed"] else None,
            "checks": checks,
        }

    def the_model_loads_and_runs(self) -> None:
        self.session = self._open(self._model)
        self._inputs = samples(self.session.describe().inputs, 4)
        for inputs in self._inputs:
            self._outputs.append({k: v.copy() for k, v in self.session.infer(inputs).items()})

    def outputs_match_the_cpu(self) -> None:
        assert self._test is not None
        difference = self._test.difference(self.session)
        rules.require(difference <= TOLERANCE, f"they differ by {difference:.2g} of the range")

    def outputs_match_the_description(self) -> None:
        rules.outputs_match_the_description(self.session.describe().outputs, self._outputs[0])

    def outputs_are_not_overwritten(self) -> None:
        rules.outputs_are_not_overwritten(self.session, self._inputs[0], self._inputs[1])

    def batches_match_single_inferences(self) -> None:
        spec = self.session.describe()
        run = self.session.infer
        for size in spec.batches[1:]:
            rules.require(rows_agree(spec.inputs, run, run, size), f"a batch of {size} differs")

    def invalid_inputs_are_refused(self) -> None:
        rules.invalid_inputs_are_refused(self.session, self._inputs[0])

    def submitted_inferences_get_their_own_outputs(self) -> None:
        tickets = [self.session.submit(inputs) for inputs in self._inputs]
        self._expect([ticket.result(_TIMEOUT_S) for ticket in tickets])

    def threads_get_their_own_outputs(self) -> None:
        rules.threads_get_their_own_outputs(self.session, self._inputs, self._check_outputs)

    def results_are_stable_under_load(self) -> None:
        for _ in range(_LOAD_INFERENCES // len(self._inputs)):
            self._expect([self.session.infer(inputs) for inputs in self._inputs])

    def a_truncated_file_is_refused(self) -> None:
        path = Path(self._folder, f"truncated{self._model.path.suffix}")
        with self._model.path.open("rb") as file:
            path.write_bytes(file.read(3))
        model = replace(self._model, path=path, sha256="")
        rules.require_error(EdgeError, lambda: self._open(model).unload())

    def unloading_ends_the_session(self) -> None:
        rules.unloading_ends_the_session(self.session, self._inputs[0])

    def the_model_loads_again(self) -> None:
        self.session = self._open(self._model)
        self._expect([self.session.infer(inputs) for inputs in self._inputs])

    def _open(self, model: ModelFile) -> Session:
        return open_session(self._backend, model, self._device, self._options)

    def _expect(self, results: list[Tensors]) -> None:
        for index, outputs in enumerate(results):
            self._check_outputs(index, outputs)

    def _check_outputs(self, index: int, outputs: Tensors) -> None:
        """Requires the outputs that input *index* gave at first."""
        for name, expected in self._outputs[index].items():
            actual = outputs[name]
            margin = 1e-3 * float(np.abs(expected.astype(np.float64)).max(initial=0))
            is_same = actual.shape == expected.shape and np.allclose(actual, expected, 0, margin)
            rules.require(is_same, f"{name!r} differs from its first result for the same input")


def _run_check(rule: Callable[[], None]) -> dict[str, Any]:
    result = {"name": rule.__name__.replace("_", " "), "passed": True, "detail": ""}
    try:
        rule()
    except Exception as error:  # a faulty adapter may raise anything
        text = str(error)
        if not isinstance(error, rules.RuleViolation):
            text = f"{type(error).__name__}: {text}"
        result |= {"passed": False, "detail": text, "log": getattr(error, "detail", "")}
    return result
