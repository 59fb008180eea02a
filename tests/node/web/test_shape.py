"""The lines and zones that are drawn on the page: what its script makes of points."""

import json
import shutil
import subprocess
from importlib.resources import files
from typing import Any

import pytest

import edgesdk as edge

node = shutil.which("node")
pytestmark = pytest.mark.skipif(node is None, reason="Node.js runs the page's script")


def script(expression: str) -> Any:
    """The value of *expression*, which may use all that ``shape.js`` exports."""
    source = (files("edgesdk.node.web") / "page" / "shape.js").read_text()
    program = f"{source}\nconsole.log(JSON.stringify({expression}));"
    command = [str(node), "--input-type=module", "-"]
    done = subprocess.run(command, input=program, capture_output=True, text=True, check=True)
    return json.loads(done.stdout)


def test_a_copied_shape_can_be_pasted_into_an_application():
    line, zone, unfinished = script(
        "[code('line', [[0, 0.25], [1, 0.123456]]), code('zone', [[0, 0], [1, 0], [0.5, 1]]), "
        "code('zone', [[0, 0], [1, 0]])]"
    )
    assert line == "line_count(line=[(0.0, 0.25), (1.0, 0.123)])"
    assert zone == "zone_count(polygon=[(0.0, 0.0), (1.0, 0.0), (0.5, 1.0)])"
    assert unfinished == ""

    @edge.app
    def pasted(camera: edge.Camera) -> dict[str, object]:
        tracks = camera.detect("person-ssdlite").track()
        names = {"tracks": tracks}
        return {"a": eval(f"tracks.{line}", names), "b": eval(f"tracks.{zone}", names)}

    assert set(pasted.build().outputs) == {"a", "b"}


@pytest.mark.slow
def test_a_point_outside_the_image_is_clamped_to_its_border():
    box = "{left: 100, top: 50, width: 400, height: 200}"
    assert script(f"[pointAt(300, 100, {box}), pointAt(0, 999, {box})]") == [[0.5, 0.25], [0, 1]]
    assert script(f"[drawnAt(300, 52, {box}), drawnAt(496, 150, {box})]") == [[0.5, 0], [1, 0.5]]


def test_the_arrow_of_a_line_points_to_its_right():
    middle, tip = script("arrow([[0.5, 0], [0.5, 1]], 2)")
    assert middle == [0.5, 0.5]
    assert tip[0] < 0.5
    assert tip[1] == pytest.approx(0.5)
