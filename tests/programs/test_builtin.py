"""The five programs, run as users run them, on a scene whose moving things are known."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk import load_application
from edgesdk.capture.readers.synthetic import scene
from edgesdk.programs.builtin import find_humans, show_people
from edgesdk.runtime import Node
from tests.waiting import PATIENCE

SCENE = "synthetic:?width=320&height=240&fps=10&frames=30&seed=3&pace=fast"
PROGRAMS = {
    "image_archival": {"bytes", "input"},
    "motion_estimation": {"foreground", "mask", "input"},
    "moving_objects_detection": {"objects", "boxes", "annotated", "input"},
    "feature_tracking": {"features", "moving", "speed", "annotated", "input"},
    "human_detection": {"humans", "boxes", "annotated", "input"},
}


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, list[Any]]]:
    """What each program says of each frame of the scene, and the folder of its pictures."""
    from tests.conftest import records_of

    folder = tmp_path_factory.mktemp("programs")
    apps = [load_application(f"edgesdk.programs:{name}").at_rate(10) for name in PROGRAMS]
    with Node(apps, {"street": SCENE}, out=folder / "results.jsonl") as node:
        assert node.wait(PATIENCE)
    found: dict[str, list[Any]] = {name: [] for name in PROGRAMS}
    for record in records_of(folder / "results.jsonl"):
        assert record["state"] == "ok", record["reason"]
        found[record["app"]].append(record["outputs"]["output"])
    return folder, found


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_each_frame_has_all_outputs_with_images_as_files(
    name: str, results: tuple[Path, dict[str, list[Any]]]
) -> None:
    folder, found = results
    assert len(found[name]) == 30
    for output in found[name]:
        assert output.keys() == {"type", *PROGRAMS[name]}
        for value in output.values():
            if isinstance(value, dict):
                picture = cv2.imread(str(folder / value["file"]))
                assert picture.shape == (value["height"], value["width"], 3) == (240, 320, 3)


@pytest.mark.slow
def test_motion_is_found_where_objects_move(results: tuple[Path, dict[str, list[Any]]]) -> None:
    folder, found = results
    last = found["motion_estimation"][-1]
    assert 0 < last["foreground"] < 60
    mask = cv2.imread(str(folder / last["mask"]["file"]), cv2.IMREAD_GRAYSCALE) > 127
    assert abs(100 * mask.mean() - last["foreground"]) < 1
    moving = np.zeros(mask.shape, bool)
    for x1, y1, x2, y2 in scene(3, 320, 240).boxes(29).astype(int):
        moving[y1:y2, x1:x2] = True
    assert (mask & moving).sum() > 3 * (mask & ~moving).sum()


def test_moving_objects_have_boxes(results: tuple[Path, dict[str, list[Any]]]) -> None:
    for output in results[1]["moving_objects_detection"][10:]:
        assert output["objects"] == len(output["boxes"]) > 0


def test_features_are_tracked_and_their_speed_is_reported(
    results: tuple[Path, dict[str, list[Any]]],
) -> None:
    first, *others = results[1]["feature_tracking"]
    assert (first["features"], first["moving"]) == (0, 0)
    for output in others:
        assert output["features"] >= output["moving"] > 0
    fastest = np.abs(scene(3, 320, 240)._speeds).max() * 10 * 2
    assert all(0 < output["speed"] < fastest for output in others)


def test_an_empty_scene_has_no_people(results: tuple[Path, dict[str, list[Any]]]) -> None:
    assert find_humans(np.full((60, 40, 3), 90, np.uint8)).boxes.shape == (0, 4)


def test_people_are_counted_and_have_boxes() -> None:
    one = np.array([[10, 10, 30, 50]], np.float32)
    found = edge.Detections(one, np.ones(1, np.float32), np.ones(1, np.int32), ("person",))
    shown = show_people(np.full((60, 80, 3), 90, np.uint8), found).to_json()
    assert (shown["people"], shown["boxes"]) == (1, [[10, 10, 30, 50]])


def test_results_embed_their_images_when_there_is_no_output_file(
    wait_for: Callable[..., None],
) -> None:
    seen: list[dict[str, Any]] = []
    apps = [load_application("edgesdk.programs:image_archival")]
    with Node(apps, {"street": SCENE}, on_result=seen.append) as node:
        assert node.wait(PATIENCE)
        summary = node.summary()
    wait_for(lambda: seen)
    assert seen[0]["outputs"]["output"]["input"]["jpeg"].startswith("/9j/")
    last = summary.applications["image_archival"].cameras["street"].outputs
    assert last["output"].keys() == {"type", "bytes"}
