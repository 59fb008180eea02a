"""Generates street videos for the motion gate, with the ground truth of each frame."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import NamedTuple

import av
import cv2
import numpy as np

WIDTH, HEIGHT, FPS = 320, 180, 10
ROAD = (110, 150)  # rows
SCREEN = (28, 68, 60, 116)  # top, bottom, left, right

SCENES = {
    "day": "the sun, and little noise",
    "night": "noise, and headlights that shine on the road",
    "dark": "a tenth of the light, and no headlights",
    "rain": "streaks, and noise",
    "snow": "flakes that fall slowly",
    "clouds": "shadows that drift over the street",
    "exposure": "automatic exposure that brightens and darkens the frame",
    "lamps": "lamps on mains, seen by a rolling shutter",
    "flicker": "a lamp in a corner, brighter in every second frame",
    "wind": "a tree that sways",
    "shaken": "a camera on a mast in the wind",
    "coded": "a low bit rate, with visibly different keyframes",
    "television": "a screen in a window, with cuts and moving images",
    "sign": "a sign that blinks",
    "parked": "a car that parks for long",
    "far": "a slow, distant pedestrian",
    "dense": "cars behind one another on two lanes, in the phases of a traffic light",
}


class LabelledFrame(NamedTuple):
    """A uint8 ``[180, 320, 3]`` frame, and the objects that are *moving* in it."""

    seconds: float
    image: np.ndarray
    moving: frozenset[str]


class MovingObject(NamedTuple):
    """A car or a person: its start time and position *x*, speed in pixels per second, ground
    line, size, shade, and the interval in which it stands still.
    """

    name: str
    start: float
    x: float
    pace: float
    feet: int
    size: tuple[int, int]
    shade: float
    stands: tuple[float, float] = (1e9, 1e9)

    def place(self, t: float) -> tuple[float, bool]:
        """Returns where its left edge is at *t*, and whether it moves."""
        stop, go = self.stands
        gone = min(t, stop) - self.start + max(t - go, 0)
        return self.x + self.pace * gone, not stop <= t < go


def generate_video(
    kind: str, *, seed: int = 1, seconds: int = 60, dry: bool = False
) -> Iterator[LabelledFrame]:
    """Generates a video of a kind in SCENES, with events spread over *seconds*.

    With *dry*, rain and snow are left to :func:`enlarged`.
    """
    rng = np.random.default_rng([seed, *kind.encode()])
    shots = _filmed("day" if dry and kind in ("rain", "snow") else kind, rng, seconds)
    return _coded(list(shots)) if kind == "coded" else shots


def enlarged(shot: LabelledFrame, kind: str, height: int) -> np.ndarray:
    """Returns the image of a dry *shot* at *height* rows, with rain or snow at that resolution."""
    width, scale = height * WIDTH // HEIGHT, height / 1080
    image = cv2.resize(shot.image[..., 0], (width, height), interpolation=cv2.INTER_LINEAR)
    weather = np.zeros_like(image)
    if kind == "rain":
        rng = np.random.default_rng(round(shot.seconds * FPS))
        bounds = (0, 0, 25 * scale, 50, 1), (width, height, 90 * scale, 140, 1 + 3 * scale)
        for x, y, length, level, thickness in rng.integers(*bounds, (350, 5)).tolist():
            cv2.line(weather, (x, y), (x + length // 6, y + length), level, thickness)
    if kind == "snow":
        flakes = np.random.default_rng(7).uniform((0, 0, 0.14), (width, height, 0.33), (300, 3))
        for x, y, pace in flakes:
            x, y = x + 24 * scale * np.sin(shot.seconds + y), y + pace * height * shot.seconds
            cv2.circle(weather, (int(x) % width, int(y) % height), round(5 * scale), 150, -1)
    return cv2.cvtColor(cv2.add(image, weather), cv2.COLOR_GRAY2BGR)


def _coded(shots: list[LabelledFrame]) -> Iterator[LabelledFrame]:
    """Encodes and decodes a video at too low a bit rate."""
    options = {"g": str(2 * FPS), "bf": "0", "preset": "veryfast", "crf": "36"}
    written = io.BytesIO()
    with av.open(written, "w", "mp4") as container:
        stream = container.add_stream("libx264", rate=FPS, options=options)
        stream.codec_context.width = WIDTH
        stream.codec_context.height = HEIGHT
        stream.codec_context.pix_fmt = "yuv420p"
        for shot in shots:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(shot.image, format="bgr24")))
        container.mux(stream.encode())
    written.seek(0)
    with av.open(written, "r") as video:
        for shot, frame in zip(shots, video.decode(video=0), strict=True):
            yield shot._replace(image=frame.to_ndarray(format="bgr24"))


def _filmed(kind: str, rng: np.random.Generator, seconds: int) -> Iterator[LabelledFrame]:
    street, phase, movers = _street(rng), rng.uniform(0, 6), _traffic(kind, rng, seconds)
    cuts = np.cumsum(rng.exponential(3, seconds))
    for k in range(seconds * FPS):
        t = k / FPS
        image = street * (0.22 if kind == "night" else 1)
        if kind == "wind":
            _sway(image, street, t)
        if kind == "television":
            _play(image, int(np.searchsorted(cuts, t)), t)
        if kind == "sign" and (t + phase) % 1.3 < 0.6:
            image[SCREEN[0] : SCREEN[1], SCREEN[2] : SCREEN[3]] = 235
        moving = frozenset(m.name for m in movers if _paint(image, m, t, kind == "night"))
        image = _weather(image, kind, t, phase, rng)
        noise = {"night": 6, "rain": 4}.get(kind, 3)
        image = np.clip(image + rng.normal(0, noise, image.shape), 0, 255).astype(np.uint8)
        yield LabelledFrame(t, cv2.cvtColor(image, cv2.COLOR_GRAY2BGR), moving)


def _street(rng: np.random.Generator) -> np.ndarray:
    coarse = rng.integers(60, 190, (12, 20)).astype(np.float32)
    image = cv2.resize(coarse, (WIDTH, HEIGHT), interpolation=cv2.INTER_CUBIC)
    texture = cv2.GaussianBlur(np.float32(rng.normal(0, 40, image.shape)), (0, 0), 1.5)
    image[slice(*ROAD)] = 95
    texture[slice(*ROAD)] *= 0.3
    return np.clip(image + texture, 20, 235)


def _traffic(kind: str, rng: np.random.Generator, seconds: int) -> list[MovingObject]:
    def shade() -> float:
        return float(rng.choice([rng.uniform(15, 75), rng.uniform(115, 230)]))

    def car(name: str, start: float, stands: tuple[float, float] = (1e9, 1e9)) -> MovingObject:
        return MovingObject(name, start, -46, rng.uniform(60, 130), 138, (46, 20), shade(), stands)

    if kind == "far":
        starts = np.array([0.1, 0.55]) * seconds
        return [MovingObject(f"walker {t:.0f}", t, 120, 6, 100, (7, 17), 30) for t in starts]
    if kind == "dense":
        return _queue(rng, seconds)
    passes, walks, parks, leaves = (
        (share + rng.uniform(0, 0.08)) * seconds
        for share in (0.08, 0.3, 0.2 if kind == "parked" else 0.5, 0.78)
    )
    parked = car("car that parks", parks, (parks + 2.2, leaves))
    person = MovingObject("person", walks, -8, 18, 112, (8, 24), 35 if kind != "night" else 200)
    walk = (0.3 * seconds) if kind == "parked" else 0
    return [car("car", passes), person._replace(start=walks + walk, pace=24), parked]


def _queue(rng: np.random.Generator, seconds: int) -> list[MovingObject]:
    """Lets cars go for 20 of each 30 seconds, in both directions."""
    movers: list[MovingObject] = []
    t = 2.0
    while t < seconds:
        pace, width = rng.uniform(25, 100), int(rng.integers(20, 56))
        size = (width, round(0.42 * width))
        back = bool(rng.integers(2))
        x, feet = (WIDTH, 126) if back else (-size[0], 146)
        pace, shade = -pace if back else pace, rng.uniform(20, 230)
        if all(t - m.start > 1.2 * m.size[0] / abs(m.pace) for m in movers if m.feet == feet):
            movers.append(MovingObject(f"car {len(movers)}", t, x, pace, feet, size, shade))
        t += rng.exponential(0.8)
        if t % 30 > 20:
            t += 30 - t % 30
    return movers


def _paint(image: np.ndarray, mover: MovingObject, t: float, night: bool) -> bool:
    """Paints an object, and returns whether it is visible and moving."""
    x, moves = mover.place(t)
    width, height = mover.size
    left, right = round(max(x, 0)), round(min(x + width, WIDTH))
    if t < mover.start or right <= 0 or left >= WIDTH:
        return False
    top = mover.feet - height
    if right > left:
        image[top : mover.feet, left:right] = mover.shade * (0.3 if night else 1)
    if width > height:  # a car has windows, a shadow, and lights if it is night
        glass = slice(round(max(x + 0.2 * width, 0)), round(max(min(x + 0.8 * width, WIDTH), 0)))
        image[top + 2 : top + 2 + height // 3, glass] *= 0.6
        image[mover.feet : mover.feet + 2, left:right] *= 0.5
        if night and moves:
            shine = slice(round(max(x + width, 0)), round(max(min(x + 2.2 * width, WIDTH), 0)))
            image[top - 2 : mover.feet + 4, shine] += 60
    return right > left and moves


def _sway(image: np.ndarray, street: np.ndarray, t: float) -> None:
    """Moves the leaves of a tree to and fro."""
    tree = (slice(20, 80), slice(230, 300))
    shift = np.array([[1, 0, 2 * np.sin(3.8 * t) + 0.3 * np.sin(31 * t)], [0, 1, 0]], np.float32)
    image[tree] = cv2.warpAffine(street, shift, (WIDTH, HEIGHT), borderMode=cv2.BORDER_REFLECT)[
        tree
    ]


def _play(image: np.ndarray, scene: int, t: float) -> None:
    """Draws a television scene: two shapes that move over a changing background."""
    top, bottom, left, right = SCREEN
    rng = np.random.default_rng(scene)
    coarse = np.float32(rng.uniform(20, 235, (3, 4)))
    shown = cv2.resize(coarse, (right - left, bottom - top), interpolation=cv2.INTER_CUBIC)
    for phase, pace, size in rng.uniform((0, 0.1, 6), (6, 1.5, 16), (2, 3)):
        x = int((0.5 + 0.5 * np.sin(phase + pace * t)) * (right - left - size))
        shown[8:, x : x + int(size)] = rng.uniform(20, 235)
    image[top:bottom, left:right] = shown


def _weather(
    image: np.ndarray, kind: str, t: float, phase: float, rng: np.random.Generator
) -> np.ndarray:
    if kind == "clouds":
        edge = t * 9 % (2 * WIDTH) - WIDTH / 2
        shade = 1 - 0.35 / (1 + np.exp((edge - np.arange(WIDTH)) / 25))
        return image * shade * (1 + 0.25 * np.sin(2 * np.pi * t / 11 + phase))
    if kind == "lamps":
        bands = 1 + 0.1 * np.sin(2 * np.pi * (np.arange(HEIGHT) / 120 + t * 3.7))
        return image * bands[:, None] * (1 + 0.05 * np.sin(t * 23))
    if kind == "dark":
        return image / 10
    if kind == "flicker":
        image[:60, :100] *= 1 + 0.25 * (round(t * FPS) % 2)
    if kind == "shaken":
        shift = np.array([[1, 0, 0.8 * np.sin(9 * t)], [0, 1, 0.5 * np.sin(13 * t)]], np.float32)
        return cv2.warpAffine(image, shift, (WIDTH, HEIGHT), borderMode=cv2.BORDER_REFLECT)
    if kind == "exposure" and int(t) % 9 == 4:
        return image * 1.35 - 5
    if kind == "rain":
        for x, y, length in rng.integers((0, 0, 8), (WIDTH, HEIGHT, 22), (120, 3)).tolist():
            shade = float(image[y, x] + 45)
            cv2.line(image, (x, y), (x + length // 5, y + length), shade, 1)
    if kind == "snow":
        flakes = np.random.default_rng(7).uniform((0, 0, 25), (WIDTH, HEIGHT, 60), (150, 3))
        for x, y, pace in flakes:
            at = (int(x + 4 * np.sin(t + y)) % WIDTH, int(y + pace * t) % HEIGHT)
            cv2.circle(image, at, 1, 235.0, -1)
    return image
