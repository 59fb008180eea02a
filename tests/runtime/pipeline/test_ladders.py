"""A node that cannot serve all frames: less exact results instead of none."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.graph.ladders import Ladder, MeasuredRung
from edgesdk.models.score_head import ScoreHead
from edgesdk.runtime import Node
from edgesdk.runtime.pipeline.ladders import RungChoice, with_ladders, write_ladders
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, write_heads
from edgesdk.runtime.pipeline.stages import ActiveStages, StageGraph
from tests.conftest import Cards
from tests.waiting import wait_for

# More than any machine's slow-cells do.
LIVE = "synthetic:?width=128&height=96&fps=400&seed=3"


def bright(card: str, accuracy: float, deadline: str = "5s") -> edge.Application[Any]:
    """The default deadline lets a busy machine admit slow-cells."""

    @edge.app(name="bright", deadline=deadline, accuracy=accuracy)
    def bright(camera: edge.Camera) -> dict[str, object]:
        found = camera.detect(card, score=0.3)
        return {"found": found, "n": found.track().count()}

    return bright


@pytest.fixture
def measured(cards: Cards, tmp_path: Path) -> Config:
    """The configuration of a node that has a ladder for slow-cells on the camera ``yard``."""
    config = Config(node=NodeConfig(state=str(tmp_path / "state")))
    node = Node([bright(cards.slow_cells, 1.0)], {"yard": LIVE}, config=config)
    plan = node.spec.compile(node.registry.resolve, {})
    (detector,) = (p for p in plan.operators if p.kind == "detect")
    rungs = (
        MeasuredRung(model="slow-cells", accuracy=1.0, work_ms=30),
        MeasuredRung(model=cards.cells, accuracy=0.9, work_ms=1),
        MeasuredRung(model=cards.cells, frames=0.25, accuracy=0.7, work_ms=0.25),
    )
    ladder = Ladder(rungs=rungs, pictures=100, things=100, interval_ns=100_000_000)
    write_ladders(tmp_path / "state", "yard", {detector.id: ladder})
    return config


@pytest.mark.slow
def test_under_load_records_name_their_rung_and_model(cards: Cards, measured: Config) -> None:
    found: list[dict[str, Any]] = []
    app = bright(cards.slow_cells, 0.8)
    with Node([app], {"yard": LIVE}, config=measured, on_result=found.append) as node:
        wait_for(lambda: any(r["rung"] == 1 and r["state"] == "ok" for r in found))
        wait_for(lambda: node.summary().applications["bright"].cameras["yard"].rung == 1)
    ok = [record for record in found if record["state"] == "ok"]
    cards_used = {(r["rung"], r["accuracy"], r["provenance"][0]["card"]) for r in ok}
    assert cards_used <= {(0, 1.0, "slow-cells"), (1, 0.9, "cells")}
    assert (1, 0.9, "cells") in cards_used
    totals = [record["outputs"]["n"]["total"] for record in ok]
    assert totals == sorted(totals), "counts go on from rung to rung"


@pytest.mark.slow
def test_a_rung_with_another_spelling_and_ids_reports_those_of_the_first_model(
    cards: Cards, measured: Config, tmp_path: Path
) -> None:
    source = Path(cards.cells)
    (tmp_path / "cells.onnx").symlink_to(source.with_suffix(".onnx"))
    other = tmp_path / "cells.toml"
    other.write_text(
        source.read_text().replace('1 = "bright"', '5 = "BRIGHT"') + "class_offset = 4"
    )
    (file,) = (tmp_path / "state" / "ladders").glob("*.json")
    file.write_text(file.read_text().replace(cards.cells, str(other)))
    found: list[dict[str, Any]] = []

    def classes() -> set[tuple[str, int]]:
        ok = [r for r in list(found) if r["rung"] == 1 and r["state"] == "ok"]
        return {(i["label"], i["label_id"]) for r in ok for i in r["outputs"]["found"]["items"]}

    app = bright(cards.slow_cells, 0.8)
    with Node([app], {"yard": LIVE}, config=measured, on_result=found.append):
        wait_for(classes)
    assert classes() == {("bright", 1)}


def planned(config: Config, *apps: edge.Application[Any]) -> edge.ExecutionPlan:
    """Returns what a node would run."""
    node = Node(apps, {"yard": LIVE}, config=config)
    resolve = node.registry.resolve
    return with_ladders(node.spec.compile(resolve, {}), node.spec, resolve)


def test_an_application_without_an_accuracy_setting_is_never_degraded(
    cards: Cards, measured: Config
) -> None:
    plan = planned(measured, bright(cards.slow_cells, 1.0))
    assert not plan.ladders
    assert len(plan.models) == 1


def test_no_rung_is_planned_below_an_applications_accuracy(cards: Cards, measured: Config) -> None:
    for accuracy, rungs in ((0.95, []), (0.9, [0, 1]), (0.5, [0, 1, 2])):
        ladders = planned(measured, bright(cards.slow_cells, accuracy)).ladders.values()
        assert [rung.number for ladder in ladders for rung in ladder.rungs] == rungs


def test_cameras_with_equal_ladders_each_get_their_own_rungs(
    cards: Cards, measured: Config, tmp_path: Path
) -> None:
    ladders = tmp_path / "state" / "ladders"
    (ladders / "gate.json").write_bytes((ladders / "yard.json").read_bytes())
    node = Node([bright(cards.slow_cells, 0.5)], {"yard": LIVE, "gate": LIVE}, config=measured)
    resolve = node.registry.resolve

    plan = with_ladders(node.spec.compile(resolve, {}), node.spec, resolve)

    assert len(plan.ladders) == 2
    for index, ladder in plan.ladders.items():
        cameras = {plan.operators[rung.operator].camera for rung in ladder.rungs}
        assert cameras == {plan.operators[index].camera}


def test_an_inference_that_is_shared_is_as_exact_as_the_stricter_one_wants(
    cards: Cards, measured: Config
) -> None:
    @edge.app(name="strict")
    def strict(camera: edge.Camera) -> object:
        return camera.detect(cards.slow_cells, score=0.5)

    assert not planned(measured, bright(cards.slow_cells, 0.8), strict).ladders


def test_an_unmeasured_ladder_is_requested(
    cards: Cards, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = Config(node=NodeConfig(state=str(tmp_path / "state")))
    planned(config, bright(cards.cells, 0.8))
    assert "edgesdk ladder APP --camera yard" in caplog.text


@pytest.mark.slow
def test_a_ladder_that_was_measured_meanwhile_is_taken_up_by_a_reload(
    cards: Cards, measured: Config, tmp_path: Path
) -> None:
    (file,) = (tmp_path / "state" / "ladders").glob("*.json")
    ladder = file.read_bytes()
    file.unlink()
    app = bright(cards.slow_cells, 0.8, deadline="60s")  # admitted however busy the machine is
    with Node([app], {"yard": LIVE}, config=measured, standing=True) as node:
        assert node.plan is not None
        assert not node.plan.ladders
        file.write_bytes(ladder)
        changes = node.apply(measured)
        assert changes.apps_changed == ["bright"]
        assert node.plan.ladders
        assert node.feeds["yard"].pipeline.graph.ladders


@pytest.mark.parametrize(("apart_ms", "looked_at"), [(40, 10), (100, 10), (500, 40)])
def test_frames_are_left_out_for_no_longer_than_was_measured(
    cards: Cards, measured: Config, apart_ms: int, looked_at: int
) -> None:
    graph = StageGraph(planned(measured, bright(cards.slow_cells, 0.5)), "yard")
    choice = RungChoice(graph)
    choice.chosen = {index: ladder.rungs[-1] for index, ladder in graph.ladders.items()}
    wanted = ActiveStages((), tuple(graph.stages.values()))
    done = [choice.thinned(wanted, (10_000 + n * apart_ms) * 10**6).stages for n in range(40)]
    assert sum(map(bool, done)) == looked_at


def test_a_ladder_does_not_hold_for_a_model_that_was_adapted_since(
    cards: Cards, measured: Config, tmp_path: Path
) -> None:
    head = ScoreHead(seen_ns=0, mean=(0.0,), spread=(1.0,), weights={})
    adapted = AdaptedModel(name="slow-cells").accept(head)
    write_heads(tmp_path / "state", "yard", "digest", adapted)
    assert not planned(measured, bright(cards.slow_cells, 0.8)).ladders
    write_heads(tmp_path / "state", "yard", "digest", adapted.undo())
    assert planned(measured, bright(cards.slow_cells, 0.8)).ladders
