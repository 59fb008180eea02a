"""The built-in application ``watch``, with a mock detector."""

import edgesdk as edge
from edgesdk.programs import watch
from edgesdk.testing import ScriptedDetector


def test_it_counts_the_chosen_classes_in_zones_and_across_lines():
    script = [
        [("person", (x, 80, x + 60, 200)), ("car", (10, 10, 100, 60))] for x in range(10, 250, 8)
    ]
    detector = ScriptedDetector(script)
    app = detector.replace_in(watch).with_params(
        zones={
            "right": [[0.6, 0], [1, 0], [1, 1], [0.6, 1]],
            "top": [[0, 0], [1, 0], [1, 0.4], [0, 0.4]],
        },
        lines={"middle": [[0.5, 1], [0.5, 0]]},
    )
    *_, last = edge.run(app, detector.frames(320, 240))
    assert [last[name].fields["total"] for name in ("objects", "right", "top")] == [1, 1, 0]
    assert (last["middle"].fields["in"], last["middle"].fields["out"]) == (1, 0)
    assert watch.params == {}
