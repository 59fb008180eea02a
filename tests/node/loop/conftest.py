import av
import numpy as np
import pytest


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def make_clip(tmp_path):
    """Returns a function that writes a grey video in which frame n has the level 2 n."""

    def write(frames, name="clip.mp4", rate=25):
        with av.open(str(tmp_path / name), "w") as output:
            stream = output.add_stream("libx264", rate=rate, options={"qp": "0"})
            stream.codec_context.width = 160
            stream.codec_context.height = 120
            for index in range(frames):
                pixels = np.full((120, 160, 3), 2 * index % 256, np.uint8)
                output.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "bgr24")))
            output.mux(stream.encode())
        return tmp_path / name

    return write
