"""An invitation edits a configuration file in any of the forms that TOML allows."""

import pytest

from edgesdk.config import load_config
from edgesdk.node.site.setup import cameras_to_share, share_cameras

CLUSTER = 'cluster.bundle = "b"  # mine\n'
FILES = {
    "table": '[cameras.door]\nuri = "rtsp://door/"\n\n# next\n[web]\n',
    "inline": 'cameras = { door = { uri = "rtsp://door/" } }\n',
    "dotted": (
        'cameras.door.uri = "rtsp://door/"\nweb.require_token = true\ncameras.door.queue = 2\n'
    ),
    "split": '[cameras.door]\nuri = "rtsp://door/"\n[web]\n[cameras.file]\nuri = "a.mp4"',
    "listed": '[cameras.door]\nuri = "rtsp://door/"\nnodes = [\n  "a",  # first\n]\n',
}


@pytest.mark.parametrize("form", FILES)
@pytest.mark.parametrize(("prefix", "line_end"), [("", "\n"), ("\ufeff", "\r\n")])
def test_the_node_is_added_and_everything_else_stays(tmp_path, form, prefix, line_end):
    original = (prefix + CLUSTER + FILES[form]).replace("\n", line_end)
    target = tmp_path / "real.toml"
    target.write_bytes(original.encode())
    target.chmod(0o640)
    link = tmp_path / "node.toml"
    link.symlink_to(target)

    share_cameras(link, cameras_to_share(load_config(link)), "a", "b")

    cameras = load_config(link).cameras
    assert {name: camera.nodes for name, camera in cameras.items() if camera.nodes} == {
        "door": ("a", "b")
    }
    edited = iter(target.read_bytes().decode())
    assert all(character in edited for character in original)
    assert link.is_symlink()
    assert target.stat().st_mode & 0o777 == 0o640
