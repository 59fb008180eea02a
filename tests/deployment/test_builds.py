"""A rollout waits for a model that a node is still building, if its frames need that."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

from concurrent.futures import ThreadPoolExecutor

import pytest

from edgesdk import deployment
from edgesdk.deployment import installer, service
from tests.deployment.test_rollout import site, states  # noqa: F401
from tests.runtime.models.test_builds import card_for, compiler  # noqa: F401
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

APP = """
import edgesdk as edge

@edge.operator(version=1)
def count(found) -> edge.Measurement:
    return edge.Measurement("count", {{"n": len(found.{attribute})}})

@edge.app(deadline="30s")
def cells(camera):
    return camera.detect("{model}").apply(count)
"""


@pytest.fixture(autouse=True)
def short_requests(monkeypatch):
    monkeypatch.setattr(service, "_TRIAL_WAIT_S", 0.1)


def deploy(site, model, attribute="boxes", **options):
    file = site.folder / "source" / "cells.py"
    file.write_text(APP.format(model=model, attribute=attribute))
    return deployment.deploy(site.connect(), f"{file}:cells", cameras=["door"], watch=2, **options)


def start_waiting(pool, site, model, attribute):
    """Returns the future report of a command, once the node a waits for the build."""
    steps = []
    report = pool.submit(deploy, site, model, attribute, progress=lambda *step: steps.append(step))

    def has_waited():
        stream = site.nodes["a"].node.result_streams.get(("cells", "door"))
        failed = 0 if stream is None else stream.channel.counts.snapshot().failed
        return failed > 25 and "waiting for a, which is building cells" in str(steps)

    wait_for(has_waited, "more failed frames than one watch has")
    return report


@pytest.fixture
def pool(site, compiler):
    with ThreadPoolExecutor() as executor:
        yield executor
        compiler.may_finish.set()


@pytest.mark.parametrize(
    ("attribute", "failure", "detail"),
    [("boxs", "", "no attribute 'boxs'"), ("boxes", "a layer is not supported", "a layer")],
)
def test_a_fault_that_shows_after_the_build_stops_the_rollout(
    site, compiler, card_for, pool, attribute, failure, detail
):
    site.start("a")
    site.start("b")
    future = start_waiting(pool, site, card_for("compiler"), attribute)
    compiler.failure = failure
    compiler.may_finish.set()

    report = future.result(PATIENCE)
    assert states(report) == ["failed", "not attempted", "offline"]
    assert detail in report.nodes[0].detail
    assert not site.nodes["a"].node.spec.placements


def test_a_pause_between_frames_does_not_end_the_wait(site, compiler, card_for, pool, monkeypatch):
    site.start("a")
    future = start_waiting(pool, site, card_for("compiler"), "boxs")
    totals = installer.totals_of(site.nodes["a"].node, "cells")
    readings = []
    with monkeypatch.context() as pause:
        pause.setattr(installer, "totals_of", lambda *_: readings.append(totals) or totals)
        wait_for(lambda: len(readings) > 3 or future.done(), "several watches without a frame")
    compiler.may_finish.set()
    assert states(future.result(PATIENCE))[0] == "failed"


def test_a_later_version_takes_the_build_over(site, compiler, card_for, pool):
    site.start("a")
    model = card_for("compiler")
    faulty = start_waiting(pool, site, model, "boxs")
    assert site.deploy("1").nodes[0].verified  # another application

    corrected = pool.submit(deploy, site, model)
    assert "a later command" in faulty.result(PATIENCE).nodes[0].detail
    compiler.may_finish.set()
    assert corrected.result(PATIENCE).nodes[0].verified
    assert not compiler.was_cancelled.is_set()


def test_a_removal_ends_the_wait(site, compiler, card_for, pool):
    site.start("a")
    waiting = start_waiting(pool, site, card_for("compiler"), "boxes")
    assert states(deployment.undeploy(site.connect(), "cells"))[0] == "removed"
    assert not waiting.result(PATIENCE).complete
    assert not site.nodes["a"].node.spec.placements


def test_nobody_waits_if_the_cpu_stands_in(site, compiler, card_for):
    site.start("a")
    assert deploy(site, card_for("compiler", "onnxruntime")).nodes[0].verified
    assert site.nodes["a"].node.model_manager.builds.in_progress()
