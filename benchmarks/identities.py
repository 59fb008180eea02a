"""Measures re-identification between two real cameras of Market-1501 (Zheng et al., 2015).

usage: python benchmarks/identities.py MARKET [--cameras c1 c3] [--calibrate] MODEL...

MARKET is a folder with the dataset's images, which may not be redistributed. In each scene, 30
people pass one camera; four in five of them, and strangers, then pass the other. A track is three
consecutive crops. Thresholds are chosen with --calibrate on the people with even numbers; the
figures are of those with odd numbers.
"""

from __future__ import annotations

import argparse
import random
from collections import Counter, defaultdict
from itertools import combinations
from pathlib import Path

import cv2
import numpy as np

from edgesdk.graph.identity.directory import CameraIdentities, IdentityDirectory
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.inference import discover, open_session
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.codec import Codec
from edgesdk.support.time_units import SECOND
from edgesdk.values import Embedding

FPS, SCENES, PEOPLE = 5, 20, 30
APART, STAY, DELAY = 11, 18, 25  # frames between people, in view, and between the cameras
MAX_SPAN = 150  # of a track's crops, in the dataset's frames

Tracks = dict[tuple[str, int], list[np.ndarray]]
"""Three embeddings by camera and person."""


def track_files(market: Path, cameras: list[str]) -> dict[tuple[str, int], tuple[Path, ...]]:
    """Returns the first three consecutive crops of each camera and person."""
    sequences: dict[tuple[str, int], dict[int, Path]] = defaultdict(dict)
    for file in sorted(market.rglob("*_c?s?_*.jpg"), key=lambda file: file.name):
        person, sequence, frame = file.stem.split("_")[:3]
        if int(person) > 0 and sequence[:2] in cameras:
            sequences[sequence, int(person)].setdefault(int(frame), file)
    tracks: dict[tuple[str, int], tuple[Path, ...]] = {}
    for (sequence, person), files in sequences.items():
        frames = list(files)
        for three in zip(frames, frames[1:], frames[2:], strict=False):
            if three[2] - three[0] <= MAX_SPAN:
                tracks.setdefault((sequence[:2], person), tuple(files[frame] for frame in three))
    return tracks


def embed(card: ModelCard, files: dict[tuple[str, int], tuple[Path, ...]]) -> Tracks:
    variant = card.variants[0]
    backend = next(entry.backend for entry in discover() if entry.name in variant.backends)
    session = open_session(backend, card.model_file(variant))
    codec = Codec(card, variant, session.describe())
    tracks: Tracks = defaultdict(list)
    for key, crops in files.items():
        for crop in crops:
            pixels = np.asarray(cv2.imread(str(crop)), np.uint8)
            feeds, geometries = codec.encode([(pixels, "BGR", None)])
            (embedding,) = codec.decode(session.infer(feeds), geometries)
            assert isinstance(embedding, Embedding)
            tracks[key].append(embedding.vector)
    session.unload()
    return tracks


def play(tracks: Tracks, casts: dict[str, list[int]], threshold: float | None) -> Counter[str]:
    """Identifies the people who pass each camera, and counts the right and wrong pairs."""
    directory = IdentityDirectory(TravelTimes(), 300 * SECOND, similarity=threshold)
    views = {camera: CameraIdentities(camera, directory) for camera in casts}
    identity: dict[tuple[str, int], str] = {}
    for frame in range(max(map(len, casts.values())) * APART + STAY + DELAY):
        now_ns = 1000 * SECOND + frame * SECOND // FPS
        for delay, (camera, cast) in zip((0, DELAY), casts.items(), strict=True):
            ages = {person: frame - delay - place * APART for place, person in enumerate(cast)}
            people = [person for person, age in ages.items() if 0 <= age < STAY]
            due = [people[row] for row in views[camera].due(people, now_ns)]
            vectors = {person: tracks[camera, person][ages[person] * 3 // STAY] for person in due}
            names = views[camera].identify(people, vectors, now_ns)
            identity |= {(camera, p): name for p, name in zip(people, names, strict=True) if name}
    pairs = [a[1] == b[1] for a, b in combinations(identity, 2) if identity[a] == identity[b]]
    possible = len(set.intersection(*map(set, casts.values())))
    return Counter(right=sum(pairs), wrong=len(pairs) - sum(pairs), possible=possible)


def measure(tracks: Tracks, people: list[int], threshold: float | None) -> str:
    """Returns the recognised people and the wrong pairs of all scenes, as table cells."""
    counts: Counter[str] = Counter()
    cameras = sorted({camera for camera, _ in tracks})
    for seed in range(SCENES):
        chosen = random.Random(seed).sample(people, PEOPLE + PEOPLE // 5)
        later = [chosen[PEOPLE + n // 5] if n % 5 == 4 else chosen[n] for n in range(PEOPLE)]
        first, second = cameras if seed % 2 else cameras[::-1]
        counts += play(tracks, {first: chosen[:PEOPLE], second: later}, threshold)
    wrong = counts["wrong"] / max(1, counts["wrong"] + counts["right"])
    return f"{counts['right'] / counts['possible']:.0%} | {wrong:.0%}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("market", type=Path)
    parser.add_argument("models", nargs="+")
    parser.add_argument("--cameras", nargs=2, default=["c1", "c3"])
    parser.add_argument("--calibrate", action="store_true")
    options = parser.parse_args()
    files = track_files(options.market, options.cameras)
    in_both = Counter(person for _, person in files)
    people = [p for p, count in in_both.items() if count == 2 and p % 2 != options.calibrate]
    print(f"{len(people)} people\n| Model | Threshold | Recognised | Wrong pairs |")
    for name in options.models:
        card = ModelRegistry().resolve(name)
        tracks = embed(card, {key: crops for key, crops in files.items() if key[1] in people})
        sweep = [round(0.4 + step * 0.025, 3) for step in range(14)]
        for threshold in sweep if options.calibrate else [card.similarity, None]:
            cells = measure(tracks, people, threshold)
            print(f"| {name} | {threshold or 'learnt'} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
