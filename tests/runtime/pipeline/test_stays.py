"""Each entry gets one stay, whose length is right or absent, whatever interrupts the frames."""

import random
from collections import Counter
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph.frames import FrameInfo, FrameView, with_camera_detections
from edgesdk.history.store.blank_history import BlankHistory
from edgesdk.runtime.accounting.totals import TotalsStore
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.pipeline.operator_state import StateBundle, export_states, restore, states_of
from edgesdk.runtime.pipeline.services import Replay
from edgesdk.runtime.pipeline.tracking import LOSS_KEY
from edgesdk.support.time_units import SECOND
from tests.runtime.mock_node import MockNode, mock_detect

FPS = 5
SIZE = 320, 180
BOOT_S = 1000
SPOT = 145
ARRIVAL = list(range(SPOT - 120, SPOT, 10))
DEPARTURE = ARRIVAL[::-1]
WALK_S = 3.8  # of both, within the zone
ZONE = [(0.2, 0.2), (0.8, 0.2), (0.8, 1), (0.2, 1)]
INTERRUPTIONS = "pause", "freeze", "overrun", "failure", "reconnection", "restart", "migration"


@edge.app
def queue(camera, *, model: str, hold: str):
    frames = camera.sample(fps=FPS).gate(hold=hold, every="10s")
    return {"zone": frames.detect(model).track().zone_count(polygon=ZONE)}


class Scene:
    """Shows one spot to a node, in simulated time, and collects its zone's values."""

    def __init__(
        self, state, *, has_lists=False, has_traffic=False, hold="2s", jitter_s=0.0, history=None
    ):
        self._history = history
        self._app = queue.with_params(model="camera" if has_lists else "detect", hold=hold)
        self._jitter_s = jitter_s
        self._rng = random.Random(0)
        self._has_lists = has_lists
        self._has_traffic = has_traffic  # which is too low to be detected, but opens the gate
        self._totals = TotalsStore(state)
        self._steps = self._sequence = self._incarnation = 0
        self._nodes = []
        self._start_node()

    def _start_node(self):
        self._incarnation += 1
        self._nodes.append(
            MockNode([self._app], size=SIZE, totals=self._totals, history=self._history)
        )

    def play(self, presence, interruption=None, missed=range(0)):
        """Plays one frame for each left edge in *presence*, with *missed* inferences."""
        node = self._nodes[-1]
        first_inference = node.inferences
        for left in presence:
            self._steps += 1
            self._sequence += interruption != "freeze"
            if interruption in (None, "pause", "failure"):
                self._send(left, has_list=self._has_lists and interruption is None)
            while node.pending:
                if node.inferences - first_inference in missed:
                    node.pending[0].images = [ImageRegion(np.zeros(SIZE[::-1], np.uint8), "GRAY")]
                node.answer(dropped="deadline" if interruption else None)

        if interruption == "overrun":
            node.pipeline.count_lost(len(presence))
        elif interruption == "reconnection":
            self._incarnation += 1
        elif interruption == "restart":
            self._start_node()
        elif interruption == "migration":
            self._migrate()

    def cut(self):
        """Notes that a jump of the timestamps was removed before the next frame."""
        next_ns = BOOT_S * SECOND + (self._steps + 1) * SECOND // FPS
        self._nodes[-1].pipeline.tracking.note_cuts(1, FrameInfo(0, 0, next_ns, next_ns, *SIZE))

    def _migrate(self):
        graph = self._nodes[-1].pipeline.graph
        dispatcher = SimpleNamespace(post=lambda calls: [call() for call in calls])
        bundle = export_states([graph], [("queue", graph.camera)], dispatcher, None)
        bundle = msgspec.msgpack.decode(msgspec.msgpack.encode(bundle), type=StateBundle)
        self._start_node()
        restore(self._nodes[-1].pipeline.graph, states_of(bundle, bundle.taken_ns))

    def _send(self, left, *, has_list):
        image = np.full(SIZE[::-1], 90, np.uint8)
        if left is not None:
            image[70:150, left : left + 30] = 200
        if self._has_traffic:
            image[5:23, 10 * self._steps % 280 :][:, :40] = 200
        view = FrameView(image, "GRAY")
        if has_list:
            view = with_camera_detections(view, mock_detect(ImageRegion(image, "GRAY")))
        time_ns = BOOT_S * SECOND + self._steps * SECOND // FPS
        time_ns += round(self._rng.uniform(0, self._jitter_s) * SECOND)
        rate = 0 if self._jitter_s else FPS
        info = FrameInfo(self._sequence, self._incarnation, time_ns, time_ns, *SIZE, rate)
        self._nodes[-1].pipeline.frame(info, view, time_ns)

    def take(self):
        """Returns the numbers of entries and of stays without a length, and the other lengths."""
        counts, lengths = Counter(), []
        for node in self._nodes:
            for _, _, outputs in node.outputs("queue"):
                zone = (
                    outputs["zone"] if outputs else {"entries": [], "unmeasured": [], "exits": []}
                )
                counts.update(entries=len(zone["entries"]), unmeasured=len(zone["unmeasured"]))
                lengths += [stay["seconds"] for stay in zone["exits"]]
            node.results["queue"].clear()
        return counts["entries"], counts["unmeasured"], lengths

    def close(self):
        self._totals.close(5)


@pytest.fixture
def make_scene(tmp_path):
    scenes = []

    def make(**options):
        scenes.append(Scene(tmp_path, **options))
        scenes[-1].play(away(5))
        return scenes[-1]

    yield make
    for scene in scenes:
        scene.close()


def there(seconds):
    return [SPOT] * round(seconds * FPS)


def away(seconds):
    return [None] * round(seconds * FPS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_each_entry_gets_one_stay_with_its_true_length_or_none(make_scene, interruption, seed):
    rng = random.Random(f"{interruption} {seed}")
    # Behind a closed gate, a failure may cost too few frames to be an interruption.
    has_traffic = interruption == "failure" or seed == 1
    scene = make_scene(has_lists=interruption == "pause" or seed == 0, has_traffic=has_traffic)
    for _ in range(4):
        seconds = rng.randrange(3, 30)
        presence = away(rng.randrange(5, 15)) + ARRIVAL + there(seconds) + DEPARTURE + away(15)
        start = rng.randrange(len(presence) - 10 * FPS)
        end = start + rng.randrange(3 * FPS, 15 * FPS)
        is_interrupted = rng.random() < 0.8

        scene.play(presence[:start])
        scene.play(presence[start:end], interruption if is_interrupted else None)
        scene.play(presence[end:] + away(60))

        entries, unmeasured, lengths = scene.take()
        assert entries == unmeasured + len(lengths)
        assert lengths == pytest.approx([seconds + WALK_S] * len(lengths), abs=0.5)
        assert len(lengths) == 1 or is_interrupted


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_a_stay_that_ends_in_an_interruption_has_no_length(make_scene, interruption):
    scene = make_scene(has_lists=interruption == "pause")
    scene.play(there(3))
    scene.play(there(6) + away(6), interruption)
    scene.play(away(60))
    assert scene.take() == (1, 1, [])


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_two_people_who_swap_in_an_interruption_are_no_long_stay(make_scene, interruption):
    scene = make_scene(has_lists=interruption == "pause")
    scene.play(there(3))
    scene.play(away(5), interruption)
    scene.play(there(3) + away(60))
    entries, unmeasured, lengths = scene.take()
    assert (unmeasured, lengths) == (entries, [])


@pytest.mark.parametrize("interruption", INTERRUPTIONS[:4])
def test_a_brief_interruption_costs_no_length(make_scene, interruption):
    scene = make_scene(has_lists=interruption == "pause")
    scene.play(ARRIVAL + there(1))
    scene.play(there(1), interruption)
    scene.play(there(28) + DEPARTURE + away(15))
    assert scene.take() == (1, 0, [pytest.approx(30 + WALK_S, abs=0.5)])


@pytest.mark.parametrize("frames_before", [3, 20, 34])
def test_a_migration_neither_loses_a_stay_nor_adds_one(make_scene, frames_before):
    scene = make_scene()
    presence = ARRIVAL + there(2) + DEPARTURE + away(60)
    scene.play(presence[: 5 + frames_before])
    scene.play([], "migration")
    scene.play(presence[5 + frames_before :])
    assert scene.take() == (1, 1, [])


@pytest.mark.parametrize("misses", [1, 2, 3])
def test_missed_detections_behind_the_gate_do_not_split_a_stay(make_scene, misses):
    scene = make_scene()
    scene.play(ARRIVAL + there(20))
    scene.play(there(80) + DEPARTURE + away(15), missed=range(1, 1 + misses))
    assert scene.take() == (1, 0, [pytest.approx(100 + WALK_S, abs=0.5)])


def test_an_object_that_vanishes_behind_a_closed_gate_has_no_length(make_scene):
    scene = make_scene()
    scene.play(ARRIVAL + there(5) + away(70))
    assert scene.take() == (1, 1, [])


@pytest.mark.parametrize("options", [{"jitter_s": 0.1}, {"hold": "400ms"}])
def test_uneven_times_and_a_short_hold_cost_no_length(make_scene, options):
    scene = make_scene(**options)
    for _ in range(4):
        scene.play(ARRIVAL + there(30) + DEPARTURE[:4] + away(40))
        assert scene.take() == (1, 0, [pytest.approx(32.6, abs=0.6)])


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_gated_replay_takes_only_stored_gaps_for_gaps(tmp_path, is_stored):
    """It gets none of the held frames, so a still visitor looks like a camera that has paused."""

    class StoredGaps(BlankHistory, Replay):
        def gate(self, camera, operator, info):
            return is_stored if operator == LOSS_KEY else None

        def keep(self, *_):
            pass

        keep_gate = keep

    scene = Scene(tmp_path, history=StoredGaps())
    scene.play(away(5) + ARRIVAL + there(1))
    scene.play(there(8), "freeze")
    scene.play(there(1) + DEPARTURE + away(15))
    expected = (1, 1, []) if is_stored else (1, 0, [pytest.approx(10 + WALK_S, abs=0.5)])
    assert scene.take() == expected
    scene.close()


def test_someone_who_is_missed_just_before_a_cut_has_one_stay(make_scene):
    scene = make_scene(has_traffic=True)
    scene.play(ARRIVAL + there(3) + away(0.8))
    scene.cut()
    scene.play(there(3) + DEPARTURE + away(15))
    assert scene.take() == (1, 1, [])
