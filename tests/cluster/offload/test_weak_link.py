"""Two real agents in a cell whose rate falls and recovers."""

import av
import numpy as np
import pytest

from tests.cluster.agents import Cluster
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.realtime, needs_namespaces]


def write_noise(path):
    """Writes a video of 10 FPS that JPEG cannot compress well."""
    pixels = np.random.default_rng(1).integers(0, 100, (128, 128, 3), np.uint8)
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", 10, {"crf": "10"}, width=128, height=128)
        for shift in range(50):
            frame = av.VideoFrame.from_ndarray(np.roll(pixels, shift, axis=1), "bgr24")
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def wait_for_quality(camera, qualities):
    """Waits until a new result in time, and the camera's status, have one of *qualities*."""
    earlier = len(camera.records())
    codecs = tuple(f"jpeg-{quality}," for quality in qualities)

    def is_in_use():
        timely = [record for record in camera.records()[earlier:] if record["state"] == "ok"]
        offloads = filter(None, (record["provenance"][0].get("offload") for record in timely))
        if not any(offload["codec"].startswith(codecs) for offload in offloads):
            return False
        return any(link["jpeg_quality"] in qualities for link in camera.status().get("links", ()))

    wait_for(is_in_use, f"a JPEG quality among {qualities}")


def test_the_quality_follows_the_rate_of_the_link(cards, tmp_path):
    uri = f"file:{write_noise(tmp_path / 'noise.mp4')}?loop=1"
    with Lan(2) as lan, Cluster(tmp_path, cards.large_cells, lan=lan) as cluster:
        lan.share(50)
        camera = cluster.add("camera", uri=uri, service_ms=500, deadline="2s")
        cluster.add("helper", fps=1, service_ms=10)
        cluster.start()
        wait_for_quality(camera, [95])

        lan.share(0.4)
        wait_for_quality(camera, [50, 70, 85])
        lan.share(50)
        wait_for_quality(camera, [95])
        assert lan.shared_bytes() > 50_000
