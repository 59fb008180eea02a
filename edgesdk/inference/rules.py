"""The rules of the backend protocol that hold for any model.

Both ``doctor --report`` and the conformance suite run them, so they need neither pytest nor a
generated model. Each raises RuleViolation, or whatever a faulty adapter raises.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np

from edgesdk.errors import InputMismatch, UsageError
from edgesdk.inference.backend import Session, Tensors, TensorSpec

_TIMEOUT_S = 60
_ROUNDS = 10

CheckOutputs = Callable[[int, Tensors], None]
"""Takes the index of an input and its outputs, and raises if they are wrong."""


class RuleViolation(AssertionError):
    """A backend breaks a rule of the protocol."""


def require(holds: bool, otherwise: str) -> None:
    if not holds:
        raise RuleViolation(otherwise)


def require_error(kind: type[Exception], call: Callable[..., object], *arguments: object) -> str:
    """Returns the message of the error of *kind* that the call must raise."""
    try:
        call(*arguments)
    except kind as error:
        return str(error)
    raise RuleViolation(f"it raised no {kind.__name__}")


def outputs_match_the_description(specs: Sequence[TensorSpec], outputs: Tensors) -> None:
    for spec in specs:
        array = outputs[spec.name]
        sizes = zip(spec.shape, array.shape, strict=True)
        fits = array.dtype == spec.dtype and all(stated in (None, size) for stated, size in sizes)
        require(fits, f"{spec.name!r} is {array.dtype} {list(array.shape)}")
        require(bool(np.isfinite(array).all()), f"{spec.name!r} is not finite")


def outputs_are_not_overwritten(session: Session, first: Tensors, second: Tensors) -> None:
    outputs = session.infer(first)
    copies = {name: array.copy() for name, array in outputs.items()}
    session.infer(second)
    session.submit(second).result(_TIMEOUT_S)
    for name, array in outputs.items():
        require(np.array_equal(array, copies[name]), "a later call changed them")
        require(array.flags.writeable, f"{name!r} is read-only")


def invalid_inputs_are_refused(session: Session, valid: Tensors) -> None:
    wrong_type = {name: array.astype(np.complex64) for name, array in valid.items()}
    wrong_shape = {name: array[np.newaxis] for name, array in valid.items()}
    for inputs in (wrong_type, wrong_shape):
        require_error(InputMismatch, session.infer, inputs)
        require_error(InputMismatch, session.submit, inputs)


def threads_get_their_own_outputs(
    session: Session, inputs: Sequence[Tensors], check: CheckOutputs
) -> None:
    def infer_repeatedly(index: int) -> None:
        for _ in range(_ROUNDS):
            check(index, session.infer(inputs[index]))

    threads = ThreadPoolExecutor(len(inputs))
    calls = [threads.submit(infer_repeatedly, index) for index in range(len(inputs))]
    threads.shutdown(wait=False)  # a deadlocked backend must fail the rule instead of hanging it
    for call in calls:
        is_done = bool(wait([call], _TIMEOUT_S).done)
        require(is_done, f"concurrent calls did not end within {_TIMEOUT_S} s")
        call.result()


def unloading_ends_the_session(session: Session, inputs: Tensors) -> None:
    session.unload()
    session.unload()
    for call in (session.infer, session.submit):
        message = require_error(UsageError, call, inputs)
        require("unloaded" in message, f"its error does not mention the unloading: {message}")
