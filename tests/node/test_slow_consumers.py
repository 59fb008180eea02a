"""Files with pace=fast wait for those who read their records."""

import time

import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig, OutboxConfig
from edgesdk.errors import UsageError

FRAMES = 60
CAMERAS = dict.fromkeys("ab", f"synthetic:?width=64&height=64&frames={FRAMES}&pace=fast")


@edge.operator(version=1)
def padding(frame, size: int) -> edge.Measurement:
    return edge.Measurement("padding", {"text": "x" * size})


def start(tmp_path, size=1, callback=None, **limits):
    @edge.app
    def app(camera):
        stream = camera.apply(padding, size=size)
        return stream if callback is None else stream.to_callback(callback)

    config = Config(node=NodeConfig(state=str(tmp_path)), outbox=OutboxConfig(**limits))
    return edge.start_node(config, [app], CAMERAS, standing=False)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "limits"), [(1, {"records": 5}), (200_000, {"megabytes": 1})])
def test_a_slow_loop_over_results_receives_every_frame(tmp_path, size, limits):
    with start(tmp_path, size, **limits) as node:
        assert not node.wait(0.2)
        records = node.results()
        next(records)
        assert not node.wait(0.5)
        assert sum(1 for _ in records) == 2 * FRAMES - 1
        assert node.results_discarded == 0


@pytest.mark.slow
def test_a_program_that_waits_instead_of_reading_still_ends(tmp_path):
    with start(tmp_path, records=5) as node:
        records = node.results()
        next(records)
        assert node.wait()
        assert node.results_discarded == 2 * FRAMES - 6
        with pytest.raises(UsageError, match=rf"{2 * FRAMES - 6} records .* without wait\(\)"):
            next(records)
        assert len(list(node.results())) == 5


@pytest.mark.slow
def test_a_slow_callback_receives_every_record_before_the_run_ends(tmp_path):
    received = []

    def slow(record):
        time.sleep(0.02)
        received.append(record["id"])

    with start(tmp_path, callback=slow) as node:
        node.wait()
        assert len(set(received)) == 2 * FRAMES
