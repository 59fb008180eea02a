"""The public functions have examples, and these run as printed."""

import doctest
import importlib
import inspect
from pathlib import Path

import cv2
import numpy as np
import pytest

import edgesdk as edge
from tests.site.search.colour_model import install_in
from tests.site.search.sites import Site, index_a_red_car

ROOT = Path(__file__).parents[1]
STREAMS = (edge.Stream, edge.Frames, edge.DetectionStream, edge.TrackStream)
MODULES = [
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for file in sorted((ROOT / "edgesdk").rglob("*.py"))
    if "    >>> " in file.read_text(encoding="utf-8")
]
PEOPLE = """
import edgesdk as edge

@edge.app(deadline="60s")
def people(camera):
    return {{"tracks": camera.detect({model!r}).track()}}
"""
NODE = '[cameras.door]\nuri = "{clip}?pace=fast"\n[apps.people]\napp = "people.py:people"\n'


def test_every_public_function_and_stream_method_has_an_example():
    members = [getattr(edge, name) for name in edge.__all__ if name != "Plan"]
    members += [m for stream in STREAMS for name, m in vars(stream).items() if name[0] != "_"]
    functions = [member for member in members if inspect.isfunction(member)]
    assert len(functions) > 30
    assert [f.__qualname__ for f in functions if ">>> " not in f.__doc__] == []


@pytest.mark.slow
@pytest.mark.parametrize("module", MODULES)
def test_the_examples_run_as_printed(module, cards, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    Path("people.py").write_text(PEOPLE.format(model=cards.cells))
    Path("node.toml").write_text(NODE.format(clip=tmp_path / "clip.mp4"))
    if module == edge.search_events.__module__:
        with Site(tmp_path, install_in(tmp_path / "model")) as site:
            index_a_red_car(site, "node")
    video = cv2.VideoWriter("clip.mp4", cv2.VideoWriter_fourcc(*"mp4v"), 10, (64, 48))
    for _ in range(3):
        video.write(np.full((48, 64, 3), 220, np.uint8))
    video.release()
    names = {"edge": edge, "np": np, "cv2": cv2, "people": edge.load_application("people.py")}

    @edge.app
    def provide_streams(camera):
        detections = camera.detect(cards.cells)
        names.update(camera=camera, detections=detections, tracks=detections.track())
        return detections

    provide_streams.build()
    outcome = doctest.testmod(importlib.import_module(module), globs=names)
    assert outcome.attempted
    assert not outcome.failed
