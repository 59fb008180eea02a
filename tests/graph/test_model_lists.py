"""A list of models compiles to an explicit ladder, whose rungs give values of one form."""

from types import SimpleNamespace

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import GraphError
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.ladders import add_model_lists
from edgesdk.graph.model_lists import check_substitute, in_score_scale_of, without_unfit_default
from edgesdk.graph.regions import RegionPlanner
from edgesdk.graph.regions.layout import contains
from edgesdk.models.card_schema import Thresholds
from edgesdk.programs import watch


def mock_card(name, **changes):
    fields = {"task": "detect", "labels": {0: "person", 1: "car"}, "backbone": None}
    return SimpleNamespace(name=name, digest=name, **fields | changes)


def compiled(model, **options):
    @edge.app(**options)
    def cars(camera):
        return camera.detect(model).track().filter(classes=["Car"])

    plan = edge.compile_applications([(cars, "yard")], mock_card)
    return plan, next(operator for operator in plan.operators if operator.kind == "detect")


def test_only_a_list_of_several_models_has_another_id():
    models = "nano", ["nano"], ["large", "nano"], ("large", "nano"), ["huge", "nano"]
    single, alone, pair, as_tuple, other = (compiled(model)[1].id for model in models)
    assert single == alone != pair == as_tuple != other


def test_the_list_that_init_writes_follows_the_classes_of_watch():
    app = watch.with_params(classes=["car"], model=["best", "detect, has class person"])
    plan = edge.compile_applications([(app, "yard")], mock_card)
    assert [each.model.name for each in plan.operators if each.model] == ["detect, has class car"]


def watched(model, classes, **card_fields):
    """Returns the plan of watch. Its last model has the *classes*."""
    app = watch.with_params(classes=classes, model=model)
    fields = {"labels": dict(enumerate(classes))} | card_fields
    return edge.compile_applications([(app, "yard")], lambda name: mock_card(name, **fields))


def detector_of(plan):
    return next(operator for operator in plan.operators if operator.kind == "detect")


@pytest.mark.parametrize("last", ["detect, has class person", "yolox-nano"])
@pytest.mark.parametrize(
    ("classes", "better_models"),
    [(["Car"], ("yolox-s",)), (["helmet"], ()), (["person", "helmet"], ())],
)
def test_the_lists_of_init_give_way_to_the_owners_model(last, classes, better_models):
    plan = watched(["yolox-s", last], classes)
    detector = detector_of(without_unfit_default(plan, mock_card))
    assert detector.better_models == better_models
    assert detector.id == detector_of(plan).id
    is_named = better_models and last == "yolox-nano"
    assert detector.model.name.endswith(last if is_named else f"has class {classes[-1]}")


def test_the_list_of_init_gives_way_to_a_pose_model():
    plan = watched(["yolox-s", "detect, has class person"], ["car"], keypoints=(4, 3))
    assert detector_of(without_unfit_default(plan, mock_card)).better_models == ()


@pytest.mark.parametrize("model", [["yolox-s", "helmets"], ["large", "detect, has class person"]])
def test_an_owners_list_keeps_its_unfit_model_for_the_error(model):
    plan = without_unfit_default(watched(model, ["helmet"]), mock_card)
    assert detector_of(plan).better_models == (model[0],)


def test_rungs_keep_their_numbers_while_a_card_is_missing():
    plan, detector = compiled(["huge", "large", "nano"])
    cards = {"large": mock_card("large")}
    plan = add_model_lists(plan, ["yard"], lambda detector, reference: cards.get(reference))
    rungs = plan.ladders[detector.index].rungs
    assert [(rung.number, rung.model) for rung in rungs] == [(1, "large"), (2, "nano")]
    assert plan.models == {"nano": "nano"}


@pytest.mark.parametrize(
    "model", [[], ["a", "a"], ["a", ""], ["a", 3], [["a"], "b"], [*"abcdefghi"]]
)
def test_a_malformed_list_is_an_error(model):
    with pytest.raises(GraphError, match="model"):
        compiled(model)


def test_exact_results_need_one_model():
    with pytest.raises(GraphError, match="remove exact"):
        compiled(["large", "nano"], exact=True)


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"task": "classify"}, "the task classify"),
        ({"labels": {0: "Person"}}, "no class 'car'"),
        ({"labels": {}}, "no labels"),
        ({"keypoints": (17, 3)}, "key points"),
    ],
)
def test_a_model_that_cannot_do_the_work_is_an_error(changes, problem):
    with pytest.raises(GraphError, match=f"'large' cannot replace 'nano'.*{problem}"):
        check_substitute(*compiled(["large", "nano"]), mock_card("large", **changes))


def test_scores_reach_the_last_models_thresholds_at_their_own():
    scores = np.float32([0.45, 0.9, 0.95, 1])
    detections = edge.Detections(np.ones((4, 4), "f"), scores, np.zeros(4, "i"), ("car",) * 4)
    detr = mock_card("detr", thresholds=Thresholds(high=0.9, start=0.95))
    mapped = in_score_scale_of(detections, detr, mock_card("nano"))
    assert mapped.scores == pytest.approx([0.25, 0.5, 0.6, 1], abs=1e-6)
    assert in_score_scale_of(detections, mock_card("large"), mock_card("nano")) is detections


@pytest.mark.parametrize("mode", ["auto", "motion", "tiles"])
@pytest.mark.parametrize(("size", "stretches"), [((640, 640), False), ((854, 480), True)])
def test_another_model_sees_a_distant_person_in_as_much_detail(mode, size, stretches):
    planner = RegionPlanner(mode, (416, 416), packs=True)
    for number in range(5):
        box = 900 + 12 * number, 500, 920 + 12 * number, 555
        image = np.zeros((1080, 1920, 3), np.uint8)
        image[box[1] : box[3], box[0] : box[2]] = 255
        time_ns = number * 200_000_000
        plan = planner.plan(FrameView(image), FrameInfo(number, 1, time_ns, time_ns, 1920, 1080))
        other = planner.for_model(plan, size, stretches=stretches)

        shows = [contains(region.box, box) for region in other.regions]
        assert min(np.array(other.scales)[shows]) < 1.6
        assert other.image_count <= plan.image_count + 1
        person = edge.Detections(np.float32([box]), np.float32([0.9]), np.int32([0]), ("person",))
        per_region = [person.select([is_shown]) for is_shown in shows]
        assert planner.finish(other, per_region).boxes.tolist() == [list(box)]
