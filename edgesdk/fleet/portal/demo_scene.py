"""Renders the demo portal's scenes: a street or a harbour, lit by the local solar time.

Sizes and positions are in pixels, and colours are BGR. *light* runs from 0 at night to 1 by day.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any, NamedTuple

import cv2
import numpy as np
from numpy.typing import NDArray

__all__ = ["FPS", "DrawnScene"]

FPS = 8
WIDTH = 640
HEIGHT = 360
# Rows of the image.
_HORIZON = 196
_KERB = 226
_LEFTWARD_LANE = 262
_RIGHTWARD_LANE = 312

Image = NDArray[np.uint8]
Colour = tuple[float, float, float]

# BGR, from deep night to noon.
_SKY_TOP = ((46, 24, 12), (92, 58, 52), (214, 150, 92))
_SKY_LOW = ((74, 44, 28), (120, 158, 236), (244, 222, 190))
_PAINTS: tuple[Colour, ...] = (
    (60, 62, 200),
    (190, 120, 50),
    (235, 235, 235),
    (70, 70, 74),
    (60, 170, 215),
    (110, 150, 90),
)


@dataclass(frozen=True, slots=True)
class _Mover:
    """A car, a bus or a ship. *speed* is in pixels per second, and negative to the left."""

    speed: float
    start_x: float
    paint: Colour
    is_bus: bool


class _Walker(NamedTuple):
    speed: float
    start_x: float
    paint: Colour


class DrawnScene:
    """Renders the frames of a scene deterministically. Not thread-safe.

    lon: degrees east, which determines day and night.
    seed: selects the buildings and traffic.
    """

    def __init__(self, caption: str, lon: float, seed: int, *, harbour: bool = False) -> None:
        self._caption = caption
        self._lon = lon
        self._harbour = harbour
        self._seed = seed
        random = np.random.default_rng(seed)
        self._movers = [
            _Mover(
                speed=float(random.uniform(55, 130)) * (1 if i % 2 else -1),
                start_x=float(random.uniform(0, 1400)),
                paint=_PAINTS[int(random.integers(len(_PAINTS)))],
                is_bus=bool(random.random() < 0.25),
            )
            for i in range(6)
        ]
        self._walkers = [
            _Walker(
                speed=float(random.uniform(8, 20)) * (1 if i % 2 else -1),
                start_x=float(random.uniform(0, 900)),
                paint=_PAINTS[int(random.integers(len(_PAINTS)))],
            )
            for i in range(5)
        ]
        self._background: Image = np.zeros((HEIGHT, WIDTH, 3), np.uint8)
        self._background_minute = -1  # it is drawn again each minute

    def jpeg(self, frame: int) -> bytes:
        """Returns frame *frame*, counted in 1/:data:`FPS` s since 1970, as a JPEG."""
        time_s = frame / FPS
        light = self._light(time_s)
        minute = int(time_s // 60)
        if self._background_minute != minute:
            self._background = self._draw_background(light)
            self._background_minute = minute

        image = self._background.copy()
        if self._harbour:
            self._draw_ships(image, time_s)
        else:
            self._draw_traffic(image, time_s, light)

        caption = f"DEMO  {self._caption}  {time.strftime('%H:%M:%S', time.gmtime(time_s))} UTC"
        cv2.rectangle(image, (0, 0), (WIDTH, 22), (24, 22, 20), -1)
        cv2.putText(
            image, caption, (9, 16), cv2.FONT_HERSHEY_SIMPLEX, 0.45, (235,) * 3, 1, cv2.LINE_AA
        )
        return cv2.imencode(".jpg", image, (cv2.IMWRITE_JPEG_QUALITY, 82))[1].tobytes()

    def _light(self, time_s: float) -> float:
        """Returns 0 at night to 1 by day, by the place's solar time."""
        hour = (time_s / 3600 + self._lon / 15) % 24
        return float(np.clip(0.5 - 1.3 * np.cos(hour / 12 * np.pi), 0, 1))

    def _draw_background(self, light: float) -> Image:
        top_colour = _mix(_SKY_TOP, light)
        low_colour = _mix(_SKY_LOW, light)
        blend = np.linspace(0, 1, _HORIZON)[:, None, None]
        image = np.zeros((HEIGHT, WIDTH, 3), np.uint8)
        sky = np.array(top_colour) * (1 - blend) + np.array(low_colour) * blend
        image[:_HORIZON] = sky.astype(np.uint8)

        random = np.random.default_rng(self._seed)
        if self._harbour:
            self._draw_shore(image, light, random)
        else:
            self._draw_houses(image, light, random)
        return image

    def _draw_houses(self, image: Image, light: float, random: np.random.Generator) -> None:
        x = -int(random.integers(0, 40))
        while x < WIDTH:
            width = int(random.integers(58, 112))
            height = int(random.integers(58, 150))
            brightness = random.uniform(105, 175)
            tint = random.uniform((0.78, 0.92, 1.0), (1.0, 1.06, 1.2))
            wall_colour = brightness * tint
            roof = _HORIZON - height
            _box(image, x, roof, width, height, wall_colour * (0.35 + 0.65 * light))
            for row in range(roof + 12, _HORIZON - 16, 22):
                for column in range(x + 10, x + width - 14, 18):
                    is_lit = random.random() < 0.55 - 0.5 * light
                    window_colour: Any = (
                        (120, 215, 250) if is_lit else wall_colour * (0.12 + 0.45 * light)
                    )
                    _box(image, column, row, 9, 12, window_colour)
            x += width + int(random.integers(0, 9))

        # The far pavement, the road, the near pavement and the lane markings.
        shade = _shade(light)
        _box(image, 0, _HORIZON, WIDTH, _KERB - _HORIZON, np.array((168, 172, 176)) * shade)
        _box(image, 0, _KERB, WIDTH, 110, np.array((88, 84, 82)) * shade)
        _box(image, 0, _KERB + 110, WIDTH, 30, np.array((150, 155, 160)) * shade)
        for x in range(8, WIDTH, 56):
            _box(image, x, 281, 28, 3, np.array((225, 230, 232)) * shade)

    def _draw_traffic(self, image: Image, time_s: float, light: float) -> None:
        shade = _shade(light)
        for walker in self._walkers:
            _draw_walker(image, walker, time_s, shade)
        # The far lane, which runs to the left, is drawn first.
        for mover in sorted(self._movers, key=lambda mover: mover.speed > 0):
            _draw_vehicle(image, mover, time_s, shade)

    def _draw_shore(self, image: Image, light: float, random: np.random.Generator) -> None:
        shade = _shade(light)
        x = np.arange(WIDTH)
        for height, colour in ((44, (150, 140, 118)), (24, (112, 118, 92))):
            waves = [np.sin(x / random.uniform(40, 120) + random.uniform(0, 6)) for _ in range(3)]
            ridge = _HORIZON - height - height * 0.25 * np.sum(waves, axis=0)
            rows = np.arange(_HORIZON)[:, None]
            image[:_HORIZON][rows > ridge[None, :]] = _dim(colour, shade)

        depth = np.linspace(1, 0.62, HEIGHT - _HORIZON)[:, None, None]
        image[_HORIZON:] = (np.array((168, 132, 78)) * shade * depth).astype(np.uint8)

    def _draw_ships(self, image: Image, time_s: float) -> None:
        shade = _shade(self._light(time_s))
        # Waves.
        for row in range(_HORIZON + 8, HEIGHT, 13):
            near = (row - _HORIZON) / (HEIGHT - _HORIZON)
            for x in range(int(time_s * (8 + 22 * near) + row * 37) % 90 - 90, WIDTH, 90):
                end = x + 14 + int(26 * near)
                cv2.line(image, (x, row), (end, row), _dim((205, 178, 128), shade), 1, cv2.LINE_AA)

        for index, mover in enumerate(self._movers[:4]):
            size = 0.7 + 0.35 * index
            y = _HORIZON + 16 + 34 * index + round(2 * np.sin(time_s * 1.4 + index))
            x = _position_x(mover.speed / 4, mover.start_x, time_s, 160)
            hull = [(-46, -10), (50, -10), (38, 6), (-38, 6)]
            deck = [(-34, -10), (-34, -24), (2, -24), (8, -10)]
            funnel = [(-16, -24), (-16, -37), (-8, -37), (-8, -24)]
            _shape(image, x, y, hull, _dim(mover.paint, shade), size)
            _shape(image, x, y, deck, _dim((238, 238, 238), shade), size)
            _shape(image, x, y, funnel, _dim((60, 70, 190), shade), size)


def _draw_walker(image: Image, walker: _Walker, time_s: float, shade: float) -> None:
    x = _position_x(walker.speed, walker.start_x, time_s, 40)
    foot_y = _HORIZON + 24
    stride = round(3 * np.sin(time_s * 7 + walker.start_x))
    leg_colour = (45 * shade,) * 3
    body_colour = _dim(walker.paint, shade)
    head_colour = _dim((130, 165, 205), shade)

    cv2.line(image, (x, foot_y - 11), (x - stride, foot_y), leg_colour, 2, cv2.LINE_AA)
    cv2.line(image, (x, foot_y - 11), (x + stride, foot_y), leg_colour, 2, cv2.LINE_AA)
    cv2.ellipse(image, (x, foot_y - 17), (4, 8), 0, 0, 360, body_colour, -1, cv2.LINE_AA)
    cv2.circle(image, (x, foot_y - 28), 4, head_colour, -1, cv2.LINE_AA)


def _draw_vehicle(image: Image, mover: _Mover, time_s: float, shade: float) -> None:
    is_rightward = mover.speed > 0
    length, height = (104, 40) if mover.is_bus else (68, 17)
    x = _position_x(mover.speed, mover.start_x, time_s, 140)
    road_y = _RIGHTWARD_LANE if is_rightward else _LEFTWARD_LANE
    paint = _dim(mover.paint, shade)
    glass = _dim((215, 190, 160), shade)
    shadow = (40 * shade,) * 3

    cv2.ellipse(image, (x, road_y + 2), (length // 2 + 4, 5), 0, 0, 360, shadow, -1)
    _box(image, x - length // 2, road_y - 6 - height, length, height, paint)
    if mover.is_bus:
        _box(image, x - length // 2 + 8, road_y - 40, length - 16, 12, glass)
    else:
        _shape(image, x, road_y, [(-22, -22), (-14, -36), (14, -36), (23, -22)], paint)
        _shape(image, x, road_y, [(-16, -23), (-11, -33), (11, -33), (17, -23)], glass)

    for wheel_x in (-length // 3, length // 3):
        cv2.circle(image, (x + wheel_x, road_y - 5), 8, (28, 26, 26), -1, cv2.LINE_AA)
        cv2.circle(image, (x + wheel_x, road_y - 5), 3, (150 * shade,) * 3, -1, cv2.LINE_AA)
    headlight_x = x + (length // 2 - 2) * (1 if is_rightward else -1)
    cv2.circle(image, (headlight_x, road_y - 15), 3, (190, 245, 255), -1, cv2.LINE_AA)


def _position_x(speed: float, start_x: float, time_s: float, margin: int) -> int:
    """Returns the x position of an object that repeatedly crosses the frame."""
    return int((start_x + speed * time_s) % (WIDTH + 2 * margin + 300)) - margin


def _shade(light: float) -> float:
    """Returns the factor by which *light* dims daytime colours."""
    return 0.42 + 0.58 * light


def _mix(colours: tuple[Colour, Colour, Colour], light: float) -> Colour:
    """Interpolates between the *colours* of night, twilight and noon."""
    first = int(light >= 0.5)
    blend = light * 2 - first
    low = np.array(colours[first])
    high = np.array(colours[first + 1])
    return tuple(low * (1 - blend) + high * blend)


def _dim(colour: Colour, shade: float) -> Colour:
    return colour[0] * shade, colour[1] * shade, colour[2] * shade


def _box(image: Image, x: int, y: int, width: int, height: int, colour: Any) -> None:
    left = max(0, x)
    top = max(0, y)
    image[top : max(0, y + height), left : max(0, x + width)] = np.asarray(colour, np.uint8)


def _shape(
    image: Image, x: int, y: int, corners: list[tuple[int, int]], colour: Colour, size: float = 1
) -> None:
    points = np.array([(x + size * dx, y + size * dy) for dx, dy in corners], np.int32)
    cv2.fillPoly(image, [points], colour, cv2.LINE_AA)
