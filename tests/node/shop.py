"""The configuration of a node that watches one mock camera."""

from tests.integrations.home_assistant.mock_camera import write_detector

SHOP = """\
# The shop
[node]
name = "shop"
state = "state"
cache = "cache"

[web]
listen = "127.0.0.1:0"
{web}
[history]
path = "history"
free = "0%"

[cameras.door]
uri = "{url}"  # by the window
title = "=Door"

[apps.door]
app = "edgesdk.programs:watch"
cameras = ["door"]
deadline = "60s"
params = {{ model = "{model}"{params} }}  # mine
{tables}"""
PORCH_ZONE = ", zones = { porch = [[0.1, 0.5], [0.6, 0.5], [0.6, 1], [0.1, 1]] }"


def write_shop(folder, camera, params="", tables="", web=""):
    """Returns the path of the file."""
    model = write_detector(folder)
    file = folder / "node.toml"
    file.write_text(SHOP.format(url=camera.url, model=model, params=params, tables=tables, web=web))
    return file
