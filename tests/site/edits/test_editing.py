"""An invitation edits a configuration file in any of the forms that TOML allows."""

import pytest

from edgesdk.config import load_config
from edgesdk.config.editing import set_values
from edgesdk.site.edits.setup import cameras_to_share, share_cameras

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


@pytest.mark.parametrize(
    "text",
    [
        '# mine\n[cameras.door]\nuri = "a.mp4"\n[web]\nlisten = "127.0.0.1:1"\n',
        '# mine\ncameras.door.uri = "a.mp4"\nweb.listen = "127.0.0.1:1"\n',
        '# mine\ncameras = { door = { uri = "a.mp4" } }\nweb = { listen = "127.0.0.1:1" }\n',
    ],
)
def test_tables_are_set_in_a_file_of_any_style(tmp_path, text):
    file = tmp_path / "node.toml"
    file.write_text(text)
    params = {"zones": {"a b": [[0, 0], [1, 0], [1, 1]]}}
    values = {
        ("cameras", "door"): {"uri": "synthetic:"},
        ("cameras", "yard.2"): {"uri": "synthetic:", "title": "Yard"},
        ("apps", "door"): {"app": "edgesdk.programs:watch", "params": params},
        ("node", "time_zone"): "JST-9",
        ("web", "listen"): None,
    }
    set_values(file, values)
    config = load_config(file)
    assert [camera.uri for camera in config.cameras.values()] == ["synthetic:"] * 2
    assert (config.apps["door"].params, config.node.time_zone) == (params, "JST-9")
    assert config.web.listen is None
    assert file.read_text().startswith("# mine\n")
