"""Records clips with a node, lets it index their events, and asks for them by description.

usage: python benchmarks/search.py FOLDER YOLOX_NANO.ONNX [CLONES] --output FILE

FOLDER has scenes.json, as for real_scenes.py, and the descriptions as the keys of "queries" in
labels.json. A scene without footage is skipped. Each clip keeps its size, and is sampled at 5 FPS.
The search model is installed in the default cache if it is missing there.

FILE gets the best matches of each description, best first. A time is in seconds from the clip's
start, and a box is in fractions of the frame:

    {"search": {"a white van": [{"scene": "highway", "time": 3.2, "box": [0.4, 0.3, 0.5, 0.4]}]}}
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import tomlkit
from real_scenes import Scene, encode_clip, find_footage, read_scenes

import edgesdk as edge

MATCHES = 200  # the labels do not cover all tracks, so a scorer skips many
POLL_S = 5.0
STALLED_S = 300.0


def edgesdk_search(config: Path, *arguments: str) -> dict[str, Any]:
    # With -I, the clone's unbuilt package does not shadow the installed one.
    command = [sys.executable, "-I", "-m", "edgesdk", "search", "--config", str(config), "--json"]
    done = subprocess.run([*command, *arguments], stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout)


def write_clips(folder: Path, clones: Path | None, scratch: Path) -> dict[str, Scene]:
    """Writes NAME.mp4 into *scratch* for each scene that has footage, and returns those scenes."""
    scenes = {}
    for name, scene in read_scenes(folder).items():
        footage = find_footage(scene, folder, clones, scratch)
        if footage is None:
            print(f"{name} is skipped: there is no clone of {scene['repository']}")
        else:
            encode_clip(scene, footage, scratch / f"{name}.mp4", height=-2)
            scenes[name] = scene
    return scenes


def write_config(scenes: dict[str, Scene], detector: Path, file: Path) -> None:
    cameras = {}
    apps = {}
    for name, scene in scenes.items():
        params = {"model": str(detector.resolve()), "classes": scene["classes"]}
        cameras[name] = {"uri": f"file:{name}.mp4?pace=fast", "keep": "1d"}
        apps[name] = {"app": "edgesdk.programs:watch", "cameras": [name], "params": params}

    history = {"path": "history", "free": "0%", "search": True}
    tables = {"node": {"state": "state"}, "history": history, "cameras": cameras, "apps": apps}
    file.write_text(tomlkit.dumps(tables))


def record(node: edge.RunningNode) -> dict[str, int]:
    """Waits for the end of the clips, and returns when each has begun, in UTC microseconds."""
    starts_us: dict[str, int] = {}
    for result in node.results():
        starts_us.setdefault(result["camera"], result["captured"]["utc_ns"] // 1000)
    return starts_us


def wait_until_indexed(config: Path) -> None:
    fewest = sys.maxsize
    progress_s = time.monotonic()
    while fewest:
        time.sleep(POLL_S)
        unindexed = edgesdk_search(config, "an object")["unindexed"]
        if unindexed < fewest:
            fewest = unindexed
            progress_s = time.monotonic()
            print(f"not indexed yet: {unindexed}", flush=True)
        elif time.monotonic() - progress_s > STALLED_S:
            sys.exit(f"the node has stopped indexing, and {unindexed} events still wait")


def best_matches(config: Path, text: str, starts_us: dict[str, int]) -> list[dict[str, Any]]:
    places = []
    for event in edgesdk_search(config, "--limit", str(MATCHES), text)["events"]:
        time_s = (event["best_us"] - starts_us[event["camera"]]) / 1e6
        places.append({"scene": event["camera"], "time": round(time_s, 2), "box": event["box"]})
    return places


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("model", type=Path)
    parser.add_argument("clones", type=Path, nargs="?")
    parser.add_argument("--output", type=Path, required=True)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    texts = list(json.loads((arguments.folder / "labels.json").read_text())["queries"])

    with tempfile.TemporaryDirectory() as temporary:
        scratch = Path(temporary)
        config = scratch / "node.toml"
        scenes = write_clips(arguments.folder, arguments.clones, scratch)
        if not scenes:
            sys.exit("no scene has footage; name the folder of the clones")
        write_config(scenes, arguments.model, config)
        edgesdk_search(config, "--install")

        with edge.start_node(config) as node:
            starts_us = record(node)
            wait_until_indexed(config)
            matches = {text: best_matches(config, text, starts_us) for text in texts}

    arguments.output.write_text(json.dumps({"search": matches}))
    print(f"{arguments.output} has the best matches of {len(texts)} descriptions")


if __name__ == "__main__":
    main()
