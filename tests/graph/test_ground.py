"""A ground fits a bending lens, refuses a misfit, and gives speeds only where the view allows."""

import numpy as np
import pytest

from edgesdk.graph.counting.speed_coverage import areas_without_speed
from edgesdk.graph.operators.objects.ground import check_ground
from edgesdk.graph.operators.objects.ground_map import WALKING_SPEED
from edgesdk.graph.operators.speed import Speed
from edgesdk.graph.operators.track_context import ObjectEstimate
from edgesdk.support.time_units import SECOND
from tests.graph.scripted_tracks import SIZE
from tests.graph.test_tracking import frame

STREET = [(x, y) for x in np.linspace(-12, 12, 7) for y in (0, 3.5, 7)]


def seen(metres, *, height=5.0, degrees=105, is_bent=False, aspect=16 / 9):
    """Returns where a camera, 9 m beside the street, shows points of the ground."""
    pitch = np.arctan2(height, 12.5)
    right, away = np.transpose(np.add(metres, (0, 9)))
    down = height * np.cos(pitch) - away * np.sin(pitch)
    ahead = height * np.sin(pitch) + away * np.cos(pitch)
    radius = np.maximum(np.hypot(right, down), 1e-9)
    bend = np.positive if is_bent else np.tan
    scale = bend(np.arctan2(radius, ahead)) / bend(np.radians(degrees / 2)) / 2 / radius
    return 0.5 + np.column_stack([right * scale, down * scale * aspect])


def ground(metres, noise=0.0, seed=0, **view):
    clicks = seen(metres, **view) + np.random.default_rng(seed).normal(0, noise, (len(metres), 2))
    return np.hstack([clicks, metres])


def worst_scale_error(mapping, **view):
    starts = np.array([(x, y) for x in (-9, -3, 3, 7) for y in (1.75, 5.25)])
    ends = [mapping.to_ground(seen(points, **view)) for points in (starts, np.add(starts, (2, 0)))]
    return np.abs(np.hypot(*(ends[1] - ends[0]).T) / 2 - 1).max()


@pytest.mark.parametrize("aspect", [16 / 9, 4 / 3])
@pytest.mark.parametrize("degrees", [105, 130])
@pytest.mark.parametrize(("step", "noise"), [(1, 0), (1, 0.001), (2, 0)])
def test_a_bending_lens_is_fitted(aspect, degrees, step, noise):
    view = {"degrees": degrees, "is_bent": True, "aspect": aspect}
    mapping = check_ground(ground(STREET[::step], noise, **view)).mapping
    assert worst_scale_error(mapping, **view) < 0.03
    assert mapping.to_frame(np.array(STREET)) == pytest.approx(seen(STREET, **view), abs=0.005)


@pytest.mark.parametrize("seed", range(10))
def test_inexact_clicks_are_accepted_without_a_lens(seed):
    mapping = check_ground(ground(STREET[::2], noise=0.002, seed=seed)).mapping
    assert mapping.lens == (0, 0)
    assert worst_scale_error(mapping) < 0.05


def test_too_few_points_for_a_bending_lens_are_refused_with_the_remedy():
    points = [(-12, 0), (12, 0), (12, 7), (-12, 7), (4, 0)]
    with pytest.raises(ValueError, match="If the lens bends straight lines, give at least 6"):
        check_ground(ground(points, is_bent=True))


def test_a_mistyped_point_is_named():
    rows = ground(STREET, is_bent=True)
    rows[10, 2] += 2
    with pytest.raises(ValueError, match=r"point 11 is 1\.\d m from where the others put it"):
        check_ground(rows)


def speed_of(label, metres_per_second, height):
    corners = [(-5, 0), (5, 0), (5, 7), (-5, 7)]
    mapping = check_ground(ground(corners, height=height)).mapping
    times = np.arange(-2, 3) / 5
    feet = seen([(metres_per_second * time, 6) for time in times], height=height) * SIZE
    sightings = []
    for time, (x, y) in zip(times, feet, strict=True):
        box = x - 15, y - 60, x + 15, y
        sightings.append((ObjectEstimate(1, box, label, box, label), round((time + 1) * SECOND)))

    x, y = feet[-1] / SIZE
    areas = areas_without_speed(mapping, 16 / 9, metres_per_second)
    is_shaded = any(x1 <= x < x2 and y1 <= y < y2 for x1, y1, x2, y2 in areas)
    return Speed(scale=mapping, over_ns=SECOND, name="").speed_along(sightings, frame(2)), is_shaded


def test_from_eye_level_only_fast_vehicles_have_a_speed_and_the_editor_knows():
    assert speed_of("person", WALKING_SPEED, height=5) == (WALKING_SPEED, False)
    assert speed_of("person", WALKING_SPEED, height=1.6) == (None, True)
    assert speed_of("car", WALKING_SPEED, height=1.6) == (None, True)
    assert speed_of("car", 14, height=1.6) == (14, False)
    assert speed_of("person", 14, height=1.6)[0] is None
