"""A camera pipeline on mock services, whose detector finds bright rectangles."""

from __future__ import annotations

import time
from types import SimpleNamespace

import cv2
import numpy as np

from edgesdk.graph import compile_applications
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.ladders import add_model_lists
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.results import ResultStream
from edgesdk.runtime.execution.request import Outcome, Request
from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
from edgesdk.runtime.pipeline.services import Port
from edgesdk.runtime.pipeline.stages import StageClock, StageGraph
from edgesdk.values import Detections

CARD = SimpleNamespace(
    name="mock", task="detect", digest="a1" * 32, labels={0: "Person"}, backbone=None,
    input_size=(416, 416),
)  # fmt: skip


def _better_card(detector, name):
    changes = {"name": name, "digest": name.encode().hex(), "stretches_images": False}
    return SimpleNamespace(**vars(CARD) | changes)


def mock_detect(region):
    """Finds bright rectangles that are at least 30 px tall in the model's input."""
    x1, y1, x2, y2 = region.box or (0, 0, *region.image.shape[1::-1])
    grey = np.atleast_3d(region.image)[y1:y2, x1:x2, 0]
    _, _, blobs, _ = cv2.connectedComponentsWithStats((grey > 150).view(np.uint8))
    least = 30 * max(x2 - x1, y2 - y1) / 416
    boxes = [(x1 + x, y1 + y, x1 + x + w, y1 + y + h) for x, y, w, h in blobs[1:, :4] if h >= least]
    n = len(boxes)
    found = np.array(boxes, np.float32).reshape(n, 4)
    return Detections(found, np.full(n, 0.8, np.float32), np.zeros(n, np.int32), ("Person",) * n)


class MockNode:
    """Runs *apps* on one camera. Requests wait in ``pending`` until the test answers them."""

    name = "mock"

    def __init__(
        self,
        apps,
        *,
        size=(1920, 1080),
        lossless=True,
        heads=None,
        history=None,
        budget=None,
        totals=None,
        clock=time.monotonic_ns,
    ):
        self.size, self.heads, self.history = size, heads, history
        self.pending, self.inferences, self.frames = [], 0, 0
        self.clock = clock
        self.unloaded = set()
        self.results = {app.name: [] for app in apps}
        self.plan = compile_applications([(app, "c") for app in apps], lambda _: CARD)
        self.plan = add_model_lists(self.plan, ["c"], _better_card)
        graph, ledger = StageGraph(self.plan, "c"), Ledger()
        streams = {
            name: ResultStream(ledger.channel(name, "c"), self._deliver) for name in self.results
        }
        ports = {
            stage.index: Port(
                0, 8, stage.planned.model, exact=stage.planned.exact, sweep_budget=budget
            )
            for stage in (*graph.inferences, *graph.optional_inferences)
        }
        clocks = {index: StageClock("", "") for index in graph.stages}
        self.pipeline = CameraPipeline(
            graph, streams, ports, clocks, self, lossless=lossless, totals=totals, clock=clock
        )

    def frame(self, people):
        self.frames += 1
        image = np.full(self.size[::-1], 90, np.uint8)
        for x1, y1, x2, y2 in people:
            image[y1:y2, x1:x2] = 200
        now = self.clock()
        captured = self.frames * 10**8 if self.pipeline.lossless else now
        info = FrameInfo(self.frames, 1, captured, self.frames * 10**8, *self.size)
        self.pipeline.frame(info, FrameView(image, "GRAY"), now)

    def answer(self, at=0, dropped=None):
        request = self.pending.pop(at)
        values = None if dropped else [mock_detect(image) for image in request.images]
        self.inferences += len(values or ())
        request.done(Outcome(request, values=values, dropped=dropped))

    def drain(self):
        while self.pending:
            self.answer()

    def outputs(self, app):
        return [(r.record.sequence, r.record.state, r.record.outputs) for r in self.results[app]]

    def infer(self, port, pictures, deadline_ns, done, captured_ns=0, holds_frame=False):
        self.pending.append(Request(0, port.model, pictures, deadline_ns, done))

    def is_loaded(self, port, *, here=False):
        return port.model.name not in self.unloaded

    def provenance(self, stage, camera):
        return None

    def observed(self, *shown):
        pass

    def _deliver(self, result, done):
        self.results[result.record.app].append(result)
        done()
