"""Renders the demo portal's scenes: a street or a harbour, lit by the local solar time."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

__all__ = ["FPS", "DrawnScene"]

FPS = 8
WIDTH, HEIGHT = 640, 360
_HORIZON, _KERB = 196, 226
_LANES = (262, 312)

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
    """A car, a bus (*long*) or a ship. *speed* is in pixels per second."""

    speed: float
    begin: float
    paint: Colour
    long: bool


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
                float(random.uniform(55, 130)) * (1 if i % 2 else -1),
                float(random.uniform(0, 1400)),
                _PAINTS[int(random.integers(len(_PAINTS)))],
                bool(random.random() < 0.25),
            )
            for i in range(6)
        ]
        self._walkers = [
            (float(random.uniform(8, 20)) * (1 if i % 2 else -1), float(random.uniform(0, 900)),
             _PAINTS[int(random.integers(len(_PAINTS)))])
            for i in range(5)
        ]  # fmt: skip
        self._background: tuple[int, Image] = (-1, np.zeros((HEIGHT, WIDTH, 3), np.uint8))

    def jpeg(self, frame: int) -> bytes:
        """Returns frame *frame*, counted in 1/:data:`FPS` s since 1970, as a JPEG."""
        time_s = frame / FPS
        light = self._light(time_s)
        minute = int(time_s // 60)
        if self._background[0] != minute:
            self._background = minute, self._draw_background(light)
        image = self._background[1].copy()
        if self._harbour:
            self._draw_ships(image, time_s)
        else:
            self._traffic(image, time_s, light)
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
        top, low = _mix(_SKY_TOP, light), _mix(_SKY_LOW, light)
        part = np.linspace(0, 1, _HORIZON)[:, None, None]
        image = np.zeros((HEIGHT, WIDTH, 3), np.uint8)
        image[:_HORIZON] = (np.array(top) * (1 - part) + np.array(low) * part).astype(np.uint8)
        random = np.random.default_rng(self._seed)
        if self._harbour:
            self._draw_shore(image, light, random)
        else:
            self._draw_houses(image, light, random)
        return image

    def _draw_houses(self, image: Image, light: float, random: np.random.Generator) -> None:
        x = -int(random.integers(0, 40))
        while x < WIDTH:
            width, height = int(random.integers(58, 112)), int(random.integers(58, 150))
            wall = random.uniform(105, 175) * random.uniform((0.78, 0.92, 1.0), (1.0, 1.06, 1.2))
            roof = _HORIZON - height
            _box(image, x, roof, width, height, wall * (0.35 + 0.65 * light))
            for row in range(roof + 12, _HORIZON - 16, 22):
                for column in range(x + 10, x + width - 14, 18):
                    lit = random.random() < 0.55 - 0.5 * light
                    shade: Any = (120, 215, 250) if lit else wall * (0.12 + 0.45 * light)
                    _box(image, column, row, 9, 12, shade)
            x += width + int(random.integers(0, 9))
        ground = 0.42 + 0.58 * light
        _box(image, 0, _HORIZON, WIDTH, _KERB - _HORIZON, np.array((168, 172, 176)) * ground)
        _box(image, 0, _KERB, WIDTH, 110, np.array((88, 84, 82)) * ground)
        _box(image, 0, _KERB + 110, WIDTH, 30, np.array((150, 155, 160)) * ground)
        for x in range(8, WIDTH, 56):
            _box(image, x, 281, 28, 3, np.array((225, 230, 232)) * ground)

    def _traffic(self, image: Image, time_s: float, light: float) -> None:
        shade = 0.42 + 0.58 * light
        for speed, begin, paint in self._walkers:
            x, foot = _place(speed, begin, time_s, 40), _HORIZON + 24
            step = round(3 * np.sin(time_s * 7 + begin))
            legs = (45 * shade,) * 3
            cv2.line(image, (x, foot - 11), (x - step, foot), legs, 2, cv2.LINE_AA)
            cv2.line(image, (x, foot - 11), (x + step, foot), legs, 2, cv2.LINE_AA)
            cv2.ellipse(
                image, (x, foot - 17), (4, 8), 0, 0, 360, _dim(paint, shade), -1, cv2.LINE_AA
            )
            cv2.circle(image, (x, foot - 28), 4, _dim((130, 165, 205), shade), -1, cv2.LINE_AA)
        for mover in sorted(self._movers, key=lambda mover: mover.speed > 0):
            forward = mover.speed > 0
            length, height = (104, 40) if mover.long else (68, 17)
            x, ground = _place(mover.speed, mover.begin, time_s, 140), _LANES[forward]
            paint = _dim(mover.paint, shade)
            cv2.ellipse(
                image, (x, ground + 2), (length // 2 + 4, 5), 0, 0, 360, (40 * shade,) * 3, -1
            )
            _box(image, x - length // 2, ground - 6 - height, length, height, paint)
            glass: Colour = _dim((215, 190, 160), shade)
            if mover.long:
                _box(image, x - length // 2 + 8, ground - 40, length - 16, 12, glass)
            else:
                _shape(image, x, ground, [(-22, -22), (-14, -36), (14, -36), (23, -22)], paint)
                _shape(image, x, ground, [(-16, -23), (-11, -33), (11, -33), (17, -23)], glass)
            for wheel in (-length // 3, length // 3):
                cv2.circle(image, (x + wheel, ground - 5), 8, (28, 26, 26), -1, cv2.LINE_AA)
                cv2.circle(image, (x + wheel, ground - 5), 3, (150 * shade,) * 3, -1, cv2.LINE_AA)
            front = x + (length // 2 - 2) * (1 if forward else -1)
            cv2.circle(image, (front, ground - 15), 3, (190, 245, 255), -1, cv2.LINE_AA)

    def _draw_shore(self, image: Image, light: float, random: np.random.Generator) -> None:
        shade = 0.42 + 0.58 * light
        x = np.arange(WIDTH)
        for height, colour in ((44, (150, 140, 118)), (24, (112, 118, 92))):
            waves = [np.sin(x / random.uniform(40, 120) + random.uniform(0, 6)) for _ in range(3)]
            ridge = _HORIZON - height - height * 0.25 * np.sum(waves, axis=0)
            rows = np.arange(_HORIZON)[:, None]
            image[:_HORIZON][rows > ridge[None, :]] = _dim(colour, shade)
        depth = np.linspace(1, 0.62, HEIGHT - _HORIZON)[:, None, None]
        image[_HORIZON:] = (np.array((168, 132, 78)) * shade * depth).astype(np.uint8)

    def _draw_ships(self, image: Image, time_s: float) -> None:
        shade = 0.42 + 0.58 * self._light(time_s)
        for row in range(_HORIZON + 8, HEIGHT, 13):
            near = (row - _HORIZON) / (HEIGHT - _HORIZON)
            for x in range(int(time_s * (8 + 22 * near) + row * 37) % 90 - 90, WIDTH, 90):
                end = x + 14 + int(26 * near)
                cv2.line(image, (x, row), (end, row), _dim((205, 178, 128), shade), 1, cv2.LINE_AA)
        for index, mover in enumerate(self._movers[:4]):
            size = 0.7 + 0.35 * index
            y = _HORIZON + 16 + 34 * index + round(2 * np.sin(time_s * 1.4 + index))
            x = _place(mover.speed / 4, mover.begin, time_s, 160)
            hull = [(-46, -10), (50, -10), (38, 6), (-38, 6)]
            deck = [(-34, -10), (-34, -24), (2, -24), (8, -10)]
            funnel = [(-16, -24), (-16, -37), (-8, -37), (-8, -24)]
            _shape(image, x, y, hull, _dim(mover.paint, shade), size)
            _shape(image, x, y, deck, _dim((238, 238, 238), shade), size)
            _shape(image, x, y, funnel, _dim((60, 70, 190), shade), size)


def _place(speed: float, begin: float, time_s: float, margin: int) -> int:
    """Returns the x position of an object that repeatedly crosses the frame."""
    return int((begin + speed * time_s) % (WIDTH + 2 * margin + 300)) - margin


def _mix(colours: tuple[Colour, Colour, Colour], light: float) -> Colour:
    first = int(light >= 0.5)
    part = light * 2 - first
    low, high = np.array(colours[first]), np.array(colours[first + 1])
    return tuple(low * (1 - part) + high * part)


def _dim(colour: Colour, shade: float) -> Colour:
    return colour[0] * shade, colour[1] * shade, colour[2] * shade


def _box(image: Image, x: int, y: int, width: int, height: int, colour: Any) -> None:
    left, top = max(0, x), max(0, y)
    image[top : max(0, y + height), left : max(0, x + width)] = np.asarray(colour, np.uint8)


def _shape(
    image: Image, x: int, y: int, corners: list[tuple[int, int]], colour: Colour, size: float = 1
) -> None:
    points = np.array([(x + size * dx, y + size * dy) for dx, dy in corners], np.int32)
    cv2.fillPoly(image, [points], colour, cv2.LINE_AA)
