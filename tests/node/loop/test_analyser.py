"""edge.Analyser gives each image the result that edge.run gives it, from any number of threads."""

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import CaptureError, UsageError
from tests.node.loop.test_run import grey, levels, mean_level, means, node_threads


def with_bright_cell(number, height=128, width=256):
    image = grey(0, height, width)
    image[32:64, 64 * number : 64 * number + 64] = 250
    return image


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"regions": "tiles"}, {"regions": "auto"}])
def test_each_thread_gets_the_result_that_the_loop_gives_for_its_image(cards, options):
    @edge.app(deadline="1ms")
    def cells(camera):
        return camera.sample(fps=0.1).gate().detect(cards.cells, score=0.3, **options)

    images = [with_bright_cell(number) for number in (0, 2, 2, 3)]
    expected = [result["output"] for image in images for result in edge.run(cells, image)]
    assert all(len(detections) for detections in expected)

    with edge.Analyser(cells) as analyser, ThreadPoolExecutor(24) as threads:
        results = list(threads.map(analyser.analyse, images * 25))
    for result, image, detections in zip(results, images * 25, expected * 25, strict=True):
        assert result.state == "ok"
        np.testing.assert_allclose(result["output"].boxes, detections.boxes, atol=0.01)
        assert np.array_equal(result.frame, image)
    assert not np.array_equal(results[0].plot(), images[0])
    assert not node_threads()


def test_arrays_files_and_bytes_are_accepted_and_the_result_owns_its_frame():
    cv2.imwrite("a.png", grey(20))
    array = grey(10)
    with edge.Analyser(levels) as analyser:
        images = [array, "a.png", Path("a.png").read_bytes(), grey(30, 1, 1)[..., 0]]
        results = [analyser.analyse(image) for image in images]
    array[:] = 0

    assert means(results) == [10, 20, 20, 30]
    assert [result.path for result in results] == [None, Path("a.png"), None, None]
    assert results[0].frame.mean() == 10
    assert results[0].frame.flags.writeable
    assert means(pickle.loads(pickle.dumps(results))) == means(results)


def test_a_bad_image_or_a_failure_affects_only_its_own_call():
    with edge.Analyser(levels) as analyser:
        for image, error, message in [
            (None, UsageError, "the image is a NoneType"),
            (grey(1) / 255, UsageError, "the image is float64"),
            (b"<html>", CaptureError, "not an image"),
            ("missing.jpg", CaptureError, "missing.jpg: No such file"),
        ]:
            with pytest.raises(error, match=message):
                analyser.analyse(image)
        with pytest.raises(edge.EdgeError, match="overexposed"):
            analyser.analyse(grey(255))["level"]
        assert means([analyser.analyse(grey(7))]) == [7]


def test_a_class_operator_is_constructed_once_and_closed(tmp_path):
    @edge.operator(version=1)
    class Numbering:
        def __init__(self, log):
            self.log = Path(log)
            self.count = 0

        def step(self, frame):
            self.count += 1
            return self.count

        def close(self):
            self.log.write_text(f"closed after {self.count}")

    @edge.app
    def numbered(camera):
        return camera.apply(Numbering, log=str(tmp_path / "log"))

    with edge.Analyser(numbered) as analyser, ThreadPoolExecutor(8) as threads:
        numbers = [result["output"] for result in threads.map(analyser.analyse, [grey(1)] * 40)]
    assert sorted(numbers) == list(range(1, 41))
    assert (tmp_path / "log").read_text() == "closed after 40"


@pytest.mark.slow
def test_tracking_is_refused(cards):
    @edge.app
    def tracked(camera):
        return camera.detect(cards.cells).track()

    with pytest.raises(UsageError, match=r"track\(\) at .* needs consecutive frames"):
        edge.Analyser(tracked)
    assert not node_threads()


@pytest.mark.slow
def test_closing_ends_the_calls_that_are_under_way():
    @edge.app
    def level(camera):
        return camera.apply(mean_level)

    analyser = edge.Analyser(level)
    has_result = threading.Event()

    def analyse_until_closed():
        while analyser.analyse(grey(1)).state == "ok":
            has_result.set()

    with ThreadPoolExecutor(12) as threads:
        calls = [threads.submit(analyse_until_closed) for _ in range(12)]
        has_result.wait()
        analyser.close()
    for call in calls:
        with pytest.raises(UsageError, match="is closed"):
            call.result()
    analyser.close()
