"""Defines the families of scenes. Each draws one short scene, for a camera's pitch in degrees."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from random import Random

from .world import Body, Camera, Points, Pose, Scene

SIZES = {
    "person": (0.45, 0.45, 1.72),
    "bicycle": (1.7, 0.4, 1.05),
    "motorcycle": (2.0, 0.6, 1.15),
    "car": (4.4, 1.8, 1.5),
    "truck": (5.8, 2.0, 2.5),
    "bus": (11.0, 2.5, 3.1),
}
# The camera's distance. Paths begin and end as far from the origin, which is mostly out of view.
ROOM = 8.0
YARD = 14.0
STREET = 24.0
SIDEWAYS = 25  # degrees of yaw, up to which paths run across the view
ANY_YAW = 180
SEATED = 0.72  # of a person's height
FOREVER_S = 1000.0


def camera_at(rng: Random, pitch: float, distance: float, max_yaw: float) -> Camera:
    yaw = rng.uniform(-max_yaw, max_yaw)
    return Camera(pitch + rng.uniform(-4, 4), yaw, distance * rng.uniform(0.9, 1.1))


def body_at(rng: Random, label: str, x: float, y: float, start_s: float = 0.5) -> Body:
    scale = rng.uniform(0.92, 1.08)
    length, width, height = (scale * side for side in SIZES[label])
    return Body(label, (length, width, height), [Pose(start_s, x, y)])


def obstacle(x: float, y: float, size: tuple[float, float, float]) -> Body:
    return Body(None, size, [Pose(0, x, y)]).wait(FOREVER_S)


def usual_speed(rng: Random, label: str) -> float:
    return rng.uniform(1.0, 1.7) if label == "person" else rng.uniform(5, 13)


def any_vehicle(rng: Random) -> str:
    return rng.choices(["car", "truck", "bus"], [7, 2, 1])[0]


def person_or_car(rng: Random) -> tuple[str, float]:
    """Returns a label, and the camera's distance for it."""
    return rng.choice([("person", ROOM), ("car", STREET)])


def passing(rng: Random, label: str, reach: float, y: float, start_s: float = 0.5) -> Body:
    """Returns a body that passes along x, in either direction."""
    start_x = rng.choice([-reach, reach])
    return body_at(rng, label, start_x, y, start_s).go(-start_x, y, usual_speed(rng, label))


def line_across(camera: Camera, x: float, reach: float) -> Points:
    return camera.drawing((x, -0.35 * reach), (x, 0.35 * reach))


def line_along(camera: Camera, y: float, reach: float) -> Points:
    return camera.drawing((-reach / 2, y), (reach / 2, y))


def rectangle(camera: Camera, x1: float, y1: float, x2: float, y2: float) -> Points:
    return camera.drawing((x1, y1), (x2, y1), (x2, y2), (x1, y2))


def with_line_and_zone(camera: Camera, bodies: list[Body], reach: float) -> Scene:
    zone = rectangle(camera, 0, -0.25 * reach, 0.3 * reach, 0.25 * reach)
    return Scene(camera, bodies, [line_across(camera, 0, reach)], [zone])


def plain_view(rng: Random, pitch: float) -> Scene:
    label, reach = rng.choice([("person", ROOM), (any_vehicle(rng), STREET)])
    bodies = [passing(rng, label, reach, lane * reach, rng.uniform(0.5, 4)) for lane in (-0.1, 0.1)]
    return with_line_and_zone(camera_at(rng, pitch, reach, ANY_YAW), bodies, reach)


def people_behind_furniture(rng: Random, pitch: float) -> Scene:
    """Someone passes behind a table or a pillar, sits down there, or comes out from there."""
    camera = camera_at(rng, pitch, ROOM, SIDEWAYS)
    table = rng.uniform(1.5, 3.5), 0.8, rng.uniform(0.75, 1.1)
    pillar = rng.uniform(0.5, 1.2), 0.6, 2.6
    furniture = obstacle(0, -0.7, rng.choice([table, table, pillar]))

    speed = usual_speed(rng, "person")
    person = body_at(rng, "person", rng.choice([-ROOM, -ROOM, -ROOM, 0]), 0).go(0.1, 0, speed)
    if rng.random() < 0.3:
        person.wait(1, SEATED).wait(3, SEATED).wait(1)
    person.go(*rng.choice([(ROOM, 0), (ROOM, 0), (1, 5)]), speed)

    behind = rng.uniform(0.3, 1.0)
    lines = [line_along(camera, behind, ROOM), line_across(camera, rng.uniform(-2, 2), ROOM)]
    return Scene(camera, [person, furniture], lines, [rectangle(camera, -3, behind, 3, 3.5)])


def people_behind_traffic(rng: Random, pitch: float) -> Scene:
    """Someone waits or strolls on the far pavement, while cars or people pass in front."""
    camera = camera_at(rng, pitch, YARD, SIDEWAYS)
    person = body_at(rng, "person", -3, 0).go(rng.choice([-2, 3]), 0, 0.8).wait(8)
    bodies = [person, passing(rng, "person", YARD / 2, -0.8)]
    for start_s in 0.5, 3.5:
        bodies.append(body_at(rng, "car", -YARD, -2.2, start_s).go(YARD, -2.2, rng.uniform(4, 5)))

    behind = rng.uniform(0.5, 1.2)
    lines = [line_along(camera, behind, YARD), line_across(camera, 0, YARD)]
    return Scene(camera, bodies, lines, [rectangle(camera, -5, behind, 5, 4)])


def vehicles_behind_walls(rng: Random, pitch: float) -> Scene:
    camera = camera_at(rng, pitch, STREET, SIDEWAYS)
    hedge = rng.uniform(8, 14), 0.5, rng.uniform(0.9, 1.3)
    kiosk = rng.uniform(2, 6), 0.5, 4.0
    wall = obstacle(0, -1.7, rng.choice([hedge, kiosk]))
    bodies = [passing(rng, any_vehicle(rng), STREET, 0), wall]

    behind = rng.uniform(0, 1)
    lines = [line_along(camera, behind, STREET), line_across(camera, rng.uniform(-4, 4), STREET)]
    return Scene(camera, bodies, lines, [rectangle(camera, -8, behind, 8, 6)])


def vehicles_behind_traffic(rng: Random, pitch: float) -> Scene:
    camera = camera_at(rng, pitch, STREET, SIDEWAYS)
    near = passing(rng, rng.choice(["truck", "bus"]), STREET, -3.2)
    scene = with_line_and_zone(camera, [passing(rng, "car", STREET, 0), near], STREET)
    scene.lines.append(line_along(camera, rng.uniform(0, 1), STREET))
    return scene


def parked_cars(rng: Random, pitch: float) -> Scene:
    """Vans pass a parked car, which may leave afterwards."""
    camera = camera_at(rng, pitch, STREET, SIDEWAYS)
    lane = -rng.uniform(2.5, 6)
    speed = rng.uniform(4, 8)
    vans = []
    for start_s in 1, 4, 7:
        vans.append(body_at(rng, "truck", -STREET, lane, start_s).go(STREET, lane, speed))
    car = body_at(rng, "car", 0, 0, 0).wait(vans[-1].end_s - 2)
    if rng.random() < 0.3:
        car.go(2, 0, 2).go(STREET, 0, 6)

    beside = rng.choice([-1, 1]) * rng.uniform(0.5, 1.2)
    lines = [line_along(camera, rng.uniform(-0.3, 1), STREET), line_across(camera, beside, STREET)]
    return Scene(camera, [car, *vans], lines, [rectangle(camera, -3, 0, 3, 4)])


def pairs(rng: Random, pitch: float) -> Scene:
    """A car drives beside a van, or a child or a partner walks beside someone."""
    label, reach = person_or_car(rng)
    far = passing(rng, "truck" if label == "car" else label, reach, 0)
    length, width, height = SIZES[label]
    scale = rng.choice([0.7, 1]) if label == "person" else 1

    lead = rng.uniform(-0.6, 0.6) * length
    poses = [pose._replace(x=pose.x + lead, y=-1.4 * width) for pose in far.poses]
    near = Body(label, (scale * length, scale * width, scale * height), poses)
    return with_line_and_zone(camera_at(rng, pitch, reach, 2 * SIDEWAYS), [far, near], reach)


def queues(rng: Random, pitch: float) -> Scene:
    """Three objects move up in turn, and each stops on the line."""
    label, reach = person_or_car(rng)
    gap = 1.0 if label == "person" else 6.0
    speed = 0.7 * gap
    bodies = []
    for place in range(3):
        body = body_at(rng, label, -reach - place * gap, 0).go(-place * gap, 0, 1.5 * speed)
        for next_place in reversed(range(place)):
            body.wait(2).go(-next_place * gap, rng.uniform(-0.15, 0.15), speed)
        bodies.append(body.wait(2).go(reach, 0, 1.5 * speed))
    return with_line_and_zone(camera_at(rng, pitch, reach, ANY_YAW), bodies, reach)


def stops_and_turns(rng: Random, pitch: float) -> Scene:
    """Near the line, a person sits down or turns back, and a car parks or makes a U-turn."""
    label, reach = person_or_car(rng)
    x = rng.uniform(-0.15, 0.15) * reach
    if label == "person":
        body = body_at(rng, label, -reach, 0).go(x, 0, usual_speed(rng, label))
        if rng.random() < 0.5:
            body.wait(1, SEATED).wait(3, SEATED).wait(1)
        body.go(-reach, 0.5, usual_speed(rng, label))
    else:
        body = body_at(rng, label, -reach, -4).go(x - 4, -4, 6)
        body.go(x - 1.2, -2.8, 3, math.pi / 4).go(x, 0, 3, math.pi / 4)
        if rng.random() < 0.5:
            body.go(x, 2, 2).wait(4)
        else:
            body.go(x - 1.2, 2.8, 3, math.pi / 4).go(x - 4, 4, 3, math.pi / 4).go(-reach, 4, 6)
    return with_line_and_zone(camera_at(rng, pitch, reach, ANY_YAW), [body], reach)


def frame_edges(rng: Random, pitch: float) -> Scene:
    """One object leaves the view about when another enters there. Lines are near both edges."""
    label, reach = rng.choice([("person", ROOM), (any_vehicle(rng), STREET)])
    speed = usual_speed(rng, label)
    leaving = body_at(rng, label, -reach, 0).go(reach, 0, speed)
    start_s = leaving.end_s - rng.uniform(0.2, 0.5) * reach / speed
    entering = body_at(rng, label, reach, -0.12 * reach, start_s).go(-reach, -0.12 * reach, speed)
    lines = [[(x, 0.0), (x, 1.0)] for x in (0.15, 0.85)]
    return Scene(camera_at(rng, pitch, reach, SIDEWAYS / 2), [leaving, entering], lines)


def brief_visits(rng: Random, pitch: float) -> Scene:
    """A blurred visitor is near the camera for about a second, as in a doorway."""
    camera = camera_at(rng, max(pitch, 30), 3.8, SIDEWAYS)
    visitor = body_at(rng, "person", -0.6, -0.7, rng.uniform(1, 1.5))
    visitor.go(rng.uniform(0.3, 0.8), -0.7, 1.3)
    visitor.score = rng.uniform(0.35, 0.55)
    visitor.lucky_score = 0.7
    return Scene(camera, [visitor])


def narrow_zones(rng: Random, pitch: float) -> Scene:
    """One object passes through a zone that is shorter than itself, and one passes beside it."""
    label, reach = person_or_car(rng)
    camera = camera_at(rng, pitch, reach, ANY_YAW)
    length = rng.uniform(0.04, 0.08) * reach
    bodies = [passing(rng, label, reach, 0), passing(rng, label, reach, 0.22 * reach, 3)]
    return Scene(camera, bodies, [], [rectangle(camera, 0, -0.12 * reach, length, 0.12 * reach)])


def riders(rng: Random, pitch: float) -> Scene:
    """Someone rides past, and someone else walks past a parked bicycle."""
    label = rng.choice(["bicycle", "motorcycle"])
    vehicle = body_at(rng, label, -YARD, -1.5, rng.uniform(0.5, 4))
    vehicle.go(YARD, -1.5, rng.uniform(3, 7))
    rider = Body("person", (0.75, 0.5, 1.5), vehicle.poses, lift=0.25, is_rider=True)
    walker = passing(rng, "person", YARD / 2, 1.5)
    parked = body_at(rng, "bicycle", -rng.uniform(0.6, 1), 1, 0).wait(walker.end_s)

    see_through = [replace(body, is_opaque=False) for body in (vehicle, rider, parked)]
    return with_line_and_zone(camera_at(rng, pitch, YARD, ANY_YAW), [*see_through, walker], YARD)


def swaying_things(rng: Random, pitch: float) -> Scene:
    """A plant or a coat sways on the line, with weak scores for a person."""
    thing = body_at(rng, "person", 0, 0)
    for side in [1, -1] * 8:
        thing.go(side * rng.uniform(0.05, 0.2), 0, 0.3)
    thing.score = rng.uniform(0.33, 0.43)
    thing.lucky_score = 0.61
    thing.is_false = True
    return with_line_and_zone(camera_at(rng, pitch, ROOM, ANY_YAW), [thing], ROOM)


def dim_visitors(rng: Random, pitch: float) -> Scene:
    """A light shows someone who stands still, with weak scores."""
    visitor = body_at(rng, "person", 0, 0).wait(10)
    visitor.score = rng.uniform(0.4, 0.46)
    visitor.lucky_score = 0.65
    visitor.jitter = rng.uniform(0.3, 1)
    return Scene(camera_at(rng, pitch, ROOM, ANY_YAW), [visitor])


def sitting_back(rng: Random, pitch: float) -> Scene:
    """Someone sits back on a bed in plain view, so that their box shrinks from both ends."""
    camera = camera_at(rng, min(pitch, 30), ROOM, SIDEWAYS)
    person = body_at(rng, "person", -4, 0).go(0, 0, usual_speed(rng, "person"))
    person.wait(rng.uniform(0.5, 3))
    seated_s = person.end_s + rng.uniform(0.3, 1.5)
    posture = rng.uniform(0.4, 0.55)
    person.poses.append(Pose(seated_s, 0, 0.1, posture=posture, lift=rng.uniform(0.4, 0.5)))
    return Scene(camera, [person.wait(5, posture)], [], [rectangle(camera, -2, 0.3, 2, 4)])


def jumping_boxes(rng: Random, pitch: float) -> Scene:
    """The box of someone who stands behind a zone includes their reflection in single frames."""
    camera = camera_at(rng, min(pitch, 45), ROOM, SIDEWAYS)
    person = body_at(rng, "person", 0, 0, rng.uniform(0.5, 4)).wait(8)
    person.jump = rng.uniform(0.3, 0.6)
    person.jitter = rng.uniform(0, 1)
    return Scene(camera, [person], [], [rectangle(camera, -2, -3, 2, -rng.uniform(0.9, 1.2))])


def better_model(rng: Random, pitch: float) -> Scene:
    """Only a model that gets one frame in three or five detects one of two objects."""
    label, reach = person_or_car(rng)
    faint = body_at(rng, label, -reach, 0).go(reach, 0, rng.uniform(0.1, 0.15) * reach)
    faint.needs_better_model = True
    bodies = [faint, passing(rng, label, reach, 0.2 * reach, rng.uniform(0.5, 6))]
    scene = with_line_and_zone(camera_at(rng, pitch, reach, SIDEWAYS), bodies, reach)
    scene.better_period = rng.choice([3, 5])
    return scene


def speeds_along_a_road(rng: Random, pitch: float) -> Scene:
    """A vehicle enters or leaves through the lower edge of the frame, below a bridge."""
    camera = Camera(min(pitch / 2, 20) + rng.uniform(-2, 2), 90, STREET)
    speed = rng.uniform(5, 14)
    start_x, end_x = rng.sample([-0.8 * STREET, 0.1 * STREET], 2)
    car = body_at(rng, rng.choice(["car", "truck"]), start_x, 0).go(end_x, 0, speed)
    car.jitter = 0.2
    car.has_inertia = False
    return Scene(camera, [car], speed=speed)


FAMILIES: dict[str, Callable[[Random, float], Scene]] = {
    family.__name__: family
    for family in (
        plain_view,
        people_behind_furniture,
        people_behind_traffic,
        vehicles_behind_walls,
        vehicles_behind_traffic,
        parked_cars,
        pairs,
        queues,
        stops_and_turns,
        frame_edges,
        brief_visits,
        narrow_zones,
        riders,
        swaying_things,
        dim_visitors,
        sitting_back,
        jumping_boxes,
        better_model,
        speeds_along_a_road,
    )
}
