"""``edgesdk sim`` as a user meets it."""

import json
from collections.abc import Callable

import pytest

Command = Callable[..., tuple[int, str, str]]


@pytest.mark.slow
def test_one_document_with_the_figures_asked_for(in_process: Command) -> None:
    words = ("sim", "--nodes", 12, "--load", 0.8, "--seed", 4, "--json")
    words += ("--duration", 4, "--warm-up", 2)
    raw = json.loads(in_process(*words)[1])
    for name in ("goodput", "oracle", "control_bytes_mean", "control_bytes_max", "p10_camera",
                 "worst_model"):  # fmt: skip
        assert isinstance(raw[name], float)
    assert 0 < raw["worst_model"] <= raw["goodput"] <= 1
    assert 0 < raw["control_bytes_mean"] <= raw["control_bytes_max"]
    again = json.loads(in_process(*words)[1])
    assert {**again, "seconds": 0} == {**raw, "seconds": 0}


@pytest.mark.slow
def test_people_see_the_balancer_beside_the_central_dispatcher(in_process: Command) -> None:
    _, out, _ = in_process("sim", "--nodes", 6, "--duration", 8, "--case", "nic20")
    assert "balancer" in out
    assert "\ncentral " in out


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("--nodes", 0), "nodes is 0; it must be between 1 and 20000"),
        (("--load", "nan"), "load is nan"),
        (("--case", "moon"), "unknown case 'moon'; available: reference"),
        (("--duration", 3), "more than the warm-up"),
        (("--gossip", 1e-6), "--gossip is 1e-06; it must be 0 (the policy's own) or at least 0.1"),
        (("--nodes", 20000, "--duration", 3600), "at most 2,000,000"),
    ],
)
def test_an_error_is_one_message(in_process: Command, words: tuple[object, ...], says: str) -> None:
    code, out, errors = in_process("sim", *words)
    assert (code, out, errors.count("\n")) == (2, "", 1)
    assert says in errors


def test_a_crash_after_the_end_is_reported(in_process: Command) -> None:
    words = ("--nodes", 4, "--duration", 5, "--case", "crash10", "--no-oracle", "--json")
    _, _, errors = in_process("sim", *words)
    assert "nothing crashes: --crash-at 20 is not before 5 s" in errors
