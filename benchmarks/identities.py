"""Measures re-identification between views that are cut from one wide video.

usage: python benchmarks/identities.py vtest.avi

The video is one of OpenCV's samples (Debian: opencv-doc). vtest_people.npz has model-labelled boxes
and identities at 5 FPS, which replace the detector; about a quarter of the people are missing. The
embedder is that of examples/identify.py: the colours of clothes.
"""

from __future__ import annotations

import random
import sys
from collections import Counter, defaultdict
from itertools import combinations
from pathlib import Path
from runpy import run_path
from typing import Any, NamedTuple

import av
import numpy as np

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.identity.directory import SECOND, CameraIdentities, IdentityDirectory
from edgesdk.identity.travel import TravelTimes
from edgesdk.values import Detections

colours = run_path(str(Path(__file__).parents[1] / "examples" / "identify.py"))["colours"]


def random_cuts(least: int, most: int) -> list[list[tuple[int, int]]]:
    """Returns 30 ways to cut the film into two or three views, each from a column to another. They
    reach into their neighbours by *least* to *most* columns in all."""
    draw = random.Random(20261225).randint  # not the cuts by which the rules were chosen
    cuts = []
    for n in range(30):
        edges = [draw(300, 520)] if n % 3 else [draw(240, 340), draw(480, 580)]
        over = draw(least, most) // len(edges)
        lefts = [draw(0, 60), *(x - over for x in edges)]
        cuts.append(list(zip(lefts, [*(x + over for x in edges), draw(710, 768)], strict=True)))
    return cuts


CUTS = {"the views overlap": random_cuts(40, 130), "they do not": random_cuts(-45, -12)}


class Observation(NamedTuple):
    """What a camera saw at *now* ns: its tracks, with an embedding and the person's letter each."""

    now: int
    tracks: list[int]
    embeddings: list[Any]
    people: list[str]


class CameraView:
    """Follows a camera that sees the film from column *left* to *right*, in tracks of its own."""

    def __init__(self, left: int, right: int) -> None:
        self.left, self.right = left, right
        self.seen: list[Observation] = []
        self._tracker = ByteTrack(
            high=0.5, low=0.1, start=0.6, overlap=0.2, lost_ns=2 * SECOND, confirm=2
        )

    def look(self, number: int, image: Any, whole: Any, names: Any) -> None:
        """Sees frame *number*, where people with *names* are in the boxes *whole*."""
        boxes = whole.clip([self.left, 0, self.left, 0], [self.right, 576, self.right, 576])
        visible = boxes[:, 2] - boxes[:, 0] > 0.45 * (whole[:, 2] - whole[:, 0])
        count = int(visible.sum())
        people = Detections(
            (boxes[visible] - [self.left, 0, self.left, 0]).astype(np.float32),
            np.ones(count, np.float32),
            np.zeros(count, np.int32),
            ("person",) * count,
        ).with_attribute("who", tuple(names[visible].tolist()))
        now = 1000 * SECOND + number * SECOND // 10
        info = FrameInfo(number, 1, now, now, self.right - self.left, 576)
        tracks = self._tracker.step(people, info)
        ids = [] if tracks.track_ids is None else tracks.track_ids.tolist()
        embeddings = colours(image[:, self.left : self.right], tracks)
        self.seen.append(Observation(now, ids, embeddings, [*tracks.attributes["who"]]))


def watch(film: str) -> dict[str, list[list[CameraView]]]:
    """Shows the film to all views of all cuts."""
    cuts = {name: [[CameraView(*at) for at in cut] for cut in cuts] for name, cuts in CUTS.items()}
    views = [view for each in cuts.values() for cut in each for view in cut]
    truth = np.load(Path(__file__).with_name("vtest_people.npz"))
    with av.open(film) as opened:
        for number, frame in enumerate(opened.decode(video=0)):
            if number % 2 == 0:
                there = truth["frame"] == number
                image = frame.to_ndarray(format="bgr24")
                for view in views:
                    view.look(
                        number, image, truth["box"][there], truth["person"][there].astype(str)
                    )
    return cuts


def play(views: list[CameraView], everywhere: bool) -> Counter[str]:
    """Gives the tracks of all *views* identities, and counts which are right."""
    directory = IdentityDirectory(TravelTimes(), 300 * SECOND, everywhere=everywhere)
    cameras = [CameraIdentities(f"camera-{n}", directory) for n in range(len(views))]
    counts: Counter[str] = Counter()
    identity: dict[tuple[int, int], str] = {}
    votes: dict[tuple[int, int], Counter[str]] = defaultdict(Counter)
    for moment in zip(*(view.seen for view in views), strict=True):
        for n, seen in enumerate(moment):
            wanted = cameras[n].due(seen.tracks, seen.now)
            counts += Counter(frames=bool(seen.tracks), looked=bool(wanted))
            vectors = {seen.tracks[at]: seen.embeddings[at] for at in wanted}
            names = cameras[n].identify(seen.tracks, vectors, seen.now)
            for track, name, person in zip(seen.tracks, names, seen.people, strict=True):
                votes[n, track][person] += 1
                if name is not None:
                    identity[n, track] = name
    # Tracks in which the tracker took one for another do not count, nor do those under a second.
    person = {
        track: who
        for track in votes
        for who, n in votes[track].most_common(1)
        if who != "?" and n >= max(5, 0.7 * votes[track].total())
    }
    identity = {track: identity.get(track, str(track)) for track in person}  # or it was missed
    possible, known = set(), set()
    for pair in combinations(person, 2):
        same, equal = (len({of[track] for track in pair}) == 1 for of in (person, identity))
        possible |= set(pair) if same else set()
        known |= set(pair) if same and equal else set()
        counts["right"] += same and equal
        counts["wrong"] += equal and not same
    return counts + Counter(known=len(known), possible=len(possible))


def main() -> None:
    (film,) = sys.argv[1:] or sys.exit(__doc__)
    print("| | looking | known again | wrong pairs | frames looked at |\n|---|---|---|---|---|")
    for name, cuts in watch(film).items():
        for everywhere in (False, True):
            n = sum((play(views, everywhere) for views in cuts), Counter())
            wrong = n["wrong"] / (n["wrong"] + n["right"])
            print(
                f"| {name} | {'everywhere' if everywhere else 'a few times'} "
                f"| {n['known'] / n['possible']:.1%} | {wrong:.0%} "
                f"| 1 in {n['frames'] / n['looked']:.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
