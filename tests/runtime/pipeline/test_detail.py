"""A frame from a sub-stream waits for the main stream's pixels only if a stage needs them."""

import time

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.integrations.home_assistant.activity import ActivityTracker
from edgesdk.runtime.execution.request import SparseImage
from tests.runtime.mock_node import MockNode

SIZE = 1920, 1080


class ReducedNode(MockNode):
    """Gives its pipeline frames of a 640x480 sub-stream. Requests wait in ``asked``."""

    def __init__(self, build):
        super().__init__([edge.app(name="app", deadline="600s")(build)], lossless=False)
        self.asked = []

    def frame(self, people):
        self.frames += 1
        image = np.full(SIZE[::-1], 90, np.uint8)
        for x1, y1, x2, y2 in people:
            image[y1:y2, x1:x2] = 200
        image[-20:, ::2] = 130  # too fine for the sub-stream
        small = FrameView(cv2.resize(image, (640, 480), interpolation=cv2.INTER_AREA), "GRAY")
        full = FrameView(image, "GRAY")
        reduced = ReducedFrame(small, SIZE, lambda frame: self.asked.append((frame, full)))
        captured_ns = time.monotonic_ns() - 10**11 + self.frames * 2 * 10**8
        info = FrameInfo(self.frames, 1, captured_ns, self.frames * 10**8, *SIZE)
        self.pipeline.frame(info, FrameView.of_reduced(reduced), time.monotonic_ns())

    def settle(self, *, has_detail=True):
        """Answers the requests, and returns their number."""
        asked, self.asked = self.asked, []
        for frame, full in asked:
            frame.settle(full if has_detail else None)
        return len(asked)

    def walk(self, height, frames=20):
        """Returns the requests per frame for a person of *height*, who must be found in all."""
        requests = []
        for number in range(frames):
            box = (300 + 12 * number, 300, 300 + 12 * number + height // 2, 300 + height)
            self.frame([box])
            requests.append(self.settle())
            self.drain()
            (item,) = self.outputs("app")[-1][2]["found"]["items"]
            assert item["box"] == pytest.approx(box, abs=4)
        return requests


def with_regions(camera):
    return {"found": camera.detect("mock", regions="auto")}


@pytest.mark.slow
def test_small_people_need_the_main_stream_and_large_ones_do_not():
    assert ReducedNode(with_regions).walk(80) == [1] * 20
    assert ReducedNode(with_regions).walk(400) == [1] + [0] * 19


def test_patches_are_cut_from_the_sub_stream_if_that_has_their_detail():
    node = ReducedNode(with_regions)
    assert node.walk(200, frames=4) == [1, 0, 0, 0]
    node.frame([(348, 300, 448, 500)])
    (request,) = node.pending
    assert isinstance(request.images[0], SparseImage)


@pytest.mark.parametrize(
    ("part", "requests"), [((0, 0, 1, 1), 0), ((0.1, 0.2, 0.4, 0.7), 1)], ids=["whole", "crop"]
)
def test_a_detector_needs_the_main_stream_if_it_would_enlarge_the_sub_stream(part, requests):
    node = ReducedNode(lambda camera: {"found": camera.crop(box=part).detect("mock")})
    assert node.walk(300, frames=3) == [requests] * 3


def test_a_frame_goes_on_with_the_sub_stream_if_the_main_stream_does_not_come():
    node = ReducedNode(with_regions)
    node.frame([(300, 300, 360, 420)])
    assert not node.pending
    node.settle(has_detail=False)
    node.drain()
    assert len(node.outputs("app")[0][2]["found"]["items"]) == 1


def test_a_frame_that_waits_for_the_main_stream_can_be_abandoned():
    node = ReducedNode(with_regions)
    node.frame([])
    node.pipeline.abandon()
    node.settle()
    assert (node.outputs("app"), node.pipeline.open_tasks) == ([(1, "dropped", None)], 0)
    assert not node.pending


def test_the_image_of_an_event_is_from_the_main_stream():
    node = ReducedNode(lambda camera: {"found": camera.detect("mock").track(confirm=1)})
    node.pipeline.keep_pixels = True
    activity = ActivityTracker(lambda camera: True)
    node.frame([(300, 300, 500, 700)])
    node.drain()
    assert not node.asked

    activity.on_result(node.results["app"][0])
    assert activity.take_events(["c"]) == ({}, [])
    assert node.settle() == 1
    images, events = activity.take_events(["c"])
    assert len(events) == 1
    bottom_row = cv2.imdecode(np.frombuffer(images["c"], np.uint8), cv2.IMREAD_GRAYSCALE)[-5]
    assert bottom_row.std() > 6
