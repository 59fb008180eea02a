"""Counts the errors of watch on clips of fixed cameras, beside those with regions="frame".

usage: python benchmarks/real_scenes.py FOLDER YOLOX_NANO.ONNX [CLONES] [--phases 3] [--better NAME]

FOLDER has the labels in scenes.json, whose format is in README.md. CLONES has a git clone, at
OWNER+NAME/repo, of each repository that they name. A scene without footage is skipped. The program
ffmpeg samples each clip at 5 FPS, and encodes it as H.264 with 1080 rows.

A true crossing without a count of its direction at about its time is missed, and any other count is
extra. Each track is an event. Events are only compared with the number of true objects, so a missed
object and a duplicate in one scene cancel out. With several phases, the figures are their means.

With --better, it compares the defaults with a list of that model and YOLOX-Nano instead. The better
model gets all frames, and then every fifth one.

With --ring, it compares frames of 360 rows from a file with the same frames through a ring, in real
time.

If the packages supervision and trackers are installed, ByteTrack counts the clips too.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import edgesdk as edge
from edgesdk.history.audit.matching import matched_pairs
from edgesdk.models import ModelRegistry
from edgesdk.programs import watch

RATE = 5
HEIGHT = 1080
SMALL_HEIGHT = 360
EARLY_S = 0.7  # how long a count may precede its crossing
LATE_S = 1.5  # and how long it may follow it
MARGIN_S = 0.6  # crossings this near to either end of a clip are optional
COLUMNS = "crossings", "missed", "extra", "objects", "lacking", "surplus"

Scene = dict[str, Any]
Crossings = dict[tuple[str, str], list[float]]  # times by line and direction


def read_scenes(folder: Path) -> dict[str, Scene]:
    return json.loads((folder / "scenes.json").read_text())


def find_footage(scene: Scene, folder: Path, clones: Path | None, scratch: Path) -> Path | None:
    """Returns the scene's file. One from a clone is extracted into *scratch*."""
    if "file" in scene:
        return folder / scene["file"]
    if clones is None:
        return None
    clone = clones / scene["repository"].replace("/", "+") / "repo"
    if not clone.is_dir():
        return None

    paths = [scene["path"]]
    if "images" in scene:
        paths = [scene["path"] % number for number in range(*scene["images"])]
    footage = scratch / "footage"
    with footage.open("wb") as output:
        for path in paths:
            command = ["git", "-C", str(clone), "cat-file", "blob", f"HEAD:{path}"]
            subprocess.run(command, stdout=output, check=True)
    return footage


def encode_clip(
    scene: Scene, footage: Path, clip: Path, delay_s: float = 0, height: int = HEIGHT
) -> None:
    """Writes the frames that watch gets if its sampling begins *delay_s* into the scene."""
    command = ["ffmpeg", "-nostdin", "-loglevel", "error", "-y"]
    if "images" in scene:
        command += ["-f", "image2pipe", "-framerate", str(RATE)]
    else:
        command += ["-ss", str(scene.get("start", 0))]

    filters = [f"fps={RATE}:round=up"]
    if delay_s:
        filters = [f"setpts=PTS-{delay_s}/TB", f"fps={RATE}:round=up:start_time=0"]
    if not scene.get("unscaled"):
        filters.append(f"scale=-2:{height}")

    command += ["-i", str(footage), "-t", str(scene["seconds"]), "-vf", ",".join(filters), "-an"]
    command += ["-pix_fmt", "yuv420p", "-preset", "ultrafast", "-crf", "20", "-threads", "1"]
    subprocess.run([*command, str(clip)], check=True)


def count_matches(true: Iterable[float], counted: Iterable[float]) -> int:
    """Returns how many *true* times can be paired with a *counted* time of their own."""
    return len(matched_pairs(list(true), list(counted), EARLY_S, LATE_S))


def score(scene: Scene, crossings: Crossings, events: int) -> Counter[str]:
    """Compares the counts of one run with the labels, and returns the figures of COLUMNS."""
    figures: Counter[str] = Counter()
    last_s = scene["seconds"] - MARGIN_S
    for name, line in scene["lines"].items():
        for direction in ("in", "out"):
            counted = crossings.get((name, direction), [])
            required = [true_s for true_s in line[direction] if MARGIN_S <= true_s <= last_s]
            figures["crossings"] += len(required)
            figures["missed"] += len(required) - count_matches(required, counted)
            figures["extra"] += len(counted) - count_matches(line[direction], counted)

    if "objects" in scene:
        fewest, most = scene["objects"]
        figures["objects"] = fewest
        figures["lacking"] = max(fewest - events, 0)
        figures["surplus"] = max(events - most, 0)
    return figures


def measure(
    scene: Scene, source: Any, model: Path, delay_s: float = 0, better: str = "", **params: Any
) -> Counter[str]:
    """Runs watch on *source*, and returns its score with the numbers of frames and inferences."""
    lines = {name: line["points"] for name, line in scene["lines"].items()}
    models = [better, str(model)] if better else str(model)
    app = watch.with_params(model=models, classes=scene["classes"], lines=lines, **params)

    crossings: Crossings = defaultdict(list)
    track_ids = set()
    run = edge.run(app, source, progress=False)
    for result in run:
        track_ids.update(result["tracks"].track_ids)
        for name in lines:
            for crossing in result[name].fields["crossings"]:
                crossings[name, crossing["direction"]].append(delay_s + result.index / RATE)

    figures = score(scene, crossings, len(track_ids))
    figures["frames"] = round(scene["seconds"] * RATE)
    figures["inferences"] = sum(run.summary().inferences.values())
    return figures


def measure_with_substream(scene: Scene, clip: Path, model: Path, delay_s: float) -> Counter[str]:
    from with_substream import decoded_frames, emulated_substream, encode_substream

    with emulated_substream(encode_substream(clip)) as requests:
        figures = measure(scene, clip, model, delay_s)
    figures["decoded"] = decoded_frames(requests)
    return figures


def measure_settings(
    scene: Scene,
    footage: Path,
    model: Path,
    phases: int,
    scratch: Path,
    better: str = "",
    *,
    substream: bool = False,
    ring: bool = False,
) -> dict[str, Counter[str]]:
    """Returns the figures of each setting, summed over evenly spaced sampling phases."""
    clip = scratch / "clip.mp4"
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    for phase in range(phases):
        # Numbered images have no frames between the sampled ones.
        delay_s = 0 if "images" in scene else phase / phases / RATE
        encode_clip(scene, footage, clip, delay_s, SMALL_HEIGHT if ring else HEIGHT)
        sums["defaults"] += measure(scene, clip, model, delay_s)
        if ring:
            from through_ring import played_in_ring

            with played_in_ring(clip, RATE) as uri:
                sums["ring"] += measure(scene, uri, model, delay_s)
            continue
        if substream:
            sums["sub-stream"] += measure_with_substream(scene, clip, model, delay_s)
            continue
        if not better:
            sums["whole frame"] += measure(scene, clip, model, delay_s, regions="frame")
            if find_spec("trackers"):
                from bytetrack_counts import measure_bytetrack

                sums["ByteTrack"] += measure_bytetrack(scene, clip, model, delay_s)
            continue

        from better_detector import capacity_for_one_frame_in

        for setting, period in (("better", 1), ("1/5 better", 5)):
            with capacity_for_one_frame_in(period):
                sums[setting] += measure(scene, clip, model, delay_s, better)
    return sums


def print_row(name: str, setting: str, cells: Iterable[str]) -> None:
    print(f"{name:16}{setting:12}", *(f"{cell:>9}" for cell in cells), flush=True)


def print_figures(name: str, setting: str, sums: Counter[str], phases: int) -> None:
    means = [f"{round(sums[column] / phases, 1):g}" for column in COLUMNS]
    cells = [*means, f"{sums['inferences'] / sums['frames']:.2f}"]
    if sums["decoded"]:
        cells.append(f"({sums['decoded'] / sums['frames']:.0%} of the main stream decoded)")
    print_row(name, setting, cells)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("model", type=Path)
    parser.add_argument("clones", type=Path, nargs="?")
    parser.add_argument("--phases", type=int, default=1, help="the number of sampling phases")
    parser.add_argument("--only", nargs="+", default=[], metavar="SCENE")
    parser.add_argument("--jpeg", type=int, metavar="QUALITY", help="compress as for offloading")
    parser.add_argument("--substream", action="store_true", help="compare with a 360p sub-stream")
    parser.add_argument("--ring", action="store_true", help="compare 360p from a file and a ring")
    parser.add_argument("--better", default="", metavar="MODEL", help="the first model of a list")
    parser.add_argument("--cache", type=Path, metavar="DIR", help="keep that model's outputs here")
    arguments = parser.parse_args()

    if shutil.which("ffmpeg") is None:
        parser.error("ffmpeg is not on the PATH; install it")
    if arguments.phases < 1:
        parser.error(f"--phases is {arguments.phases}; give 1 or more")
    for path in (arguments.folder / "scenes.json", arguments.model):
        if not path.is_file():
            parser.error(f"{path} is not a file; check the path")

    scenes = read_scenes(arguments.folder)
    for name in arguments.only:
        if name not in scenes:
            parser.error(f"there is no scene {name!r}; choose from {', '.join(scenes)}")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    if arguments.jpeg:
        from as_offloaded import compress_inputs

        compress_inputs(arguments.jpeg)
    if arguments.better and arguments.cache:
        from better_detector import cache_outputs

        cache_outputs(ModelRegistry().resolve(arguments.better).digest, arguments.cache)

    scenes = read_scenes(arguments.folder)
    model = arguments.model.resolve()
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    print_row("scene", "setting", [*COLUMNS, "inferences per frame"])

    with tempfile.TemporaryDirectory() as temporary:
        scratch = Path(temporary)
        for name in arguments.only or scenes:
            scene = scenes[name]
            footage = find_footage(scene, arguments.folder, arguments.clones, scratch)
            if footage is None:
                print(f"{name:16}skipped: there is no clone of {scene['repository']}")
                continue

            by_setting = measure_settings(
                scene,
                footage,
                model,
                arguments.phases,
                scratch,
                arguments.better,
                substream=arguments.substream,
                ring=arguments.ring,
            )
            for setting, sums in by_setting.items():
                print_figures(name, setting, sums, arguments.phases)
                totals[setting] += sums

    for setting, sums in totals.items():
        print_figures("total", setting, sums, arguments.phases)


if __name__ == "__main__":
    main()
